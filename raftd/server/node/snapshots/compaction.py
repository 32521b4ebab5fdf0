"""The snapshots of a node, from their start until the files that they replace have been removed.

    snapshot due ──▶ body files closed ──▶ written by a forked process ──▶ verified
                 ──▶ log purged ──▶ older snapshots and unused body files removed

One snapshot is written at a time, and the next does not start before the removal has ended, because
the disk may not have room for both.
"""

from collections.abc import Callable, Iterable
from functools import partial

from raftd.common.limits import TICK_MS
from raftd.raft.messages import Entry, Snapshot, total_bytes
from raftd.server.jobs.machine import StateMachine
from raftd.server.jobs.snapshot.write import dump
from raftd.server.node.bodies.fetch_from_peer import BodyCopies
from raftd.server.node.bodies.file_repair import BodyRepair
from raftd.server.node.bodies.writer import BodyWriter
from raftd.server.node.snapshots.backups import Backups
from raftd.server.node.snapshots.damaged_files import DamagedFiles
from raftd.server.node.snapshots.disk_space import DiskSpaceMonitor
from raftd.server.node.snapshots.purge import LogPurge
from raftd.server.node.snapshots.timing import SNAPSHOT_RETRY_TICKS, SnapshotTiming
from raftd.server.node.snapshots.vacuum import Vacuum
from raftd.server.node.state import NodeState
from raftd.server.storage.bodies import BodyFile
from raftd.server.storage.snapshots import Meta


class Compaction:
    """Snapshots and log compaction for one node."""

    def __init__(
        self, node: NodeState, copies: BodyCopies, replace_state: Callable[[StateMachine], None]
    ) -> None:
        self._node = node
        self._copies = copies
        self._raft = raft = node.raft
        self._store = store = node.store
        #: Called to replace this node's state with the state from a leader's snapshot.
        self.replace_state = replace_state
        #: Returns whether the leader's files are known to be intact. Set by the owner.
        self.confirm_leader: Callable[[], bool] = lambda: False
        self.damaged = DamagedFiles(node)
        self._space = DiskSpaceMonitor(node)
        self._timing = SnapshotTiming(node, self._space)
        self._purge = LogPurge(node, self._space)
        self.backups = Backups(node, self._space)
        self._bodies = BodyWriter(node, copies.reader, self._space.reserved_bytes // 2)
        self.repair = BodyRepair(node, copies, self._bodies)
        self.vacuum = Vacuum(node, self._bodies.rewriter, self.repair, self.backups)
        self.is_taking = False
        #: Number of snapshots that this process has written.
        self.written = 0
        #: Number of snapshots that this process failed to write.
        self.failures = 0
        self._failing_since_s: float | None = None
        self._is_removing = False
        #: The tick at which an entry was requested, as the newest snapshot has the applied index.
        self._entry_requested_tick: int | None = None
        self._next_poll_tick = 0
        store.incoming.has_room = self._has_room_to_receive
        raft.snapshot, raft.recorded_commit = store.snapshots.newest, store.committed
        self.check_disk_space()

    # -- disk space ---------------------------------------------------------------------------

    def tick(self) -> None:
        """Periodically measure and check the free disk space, and log damaged files."""
        self.damaged.poll()
        store, log = self._store, self._raft.log
        if log.commit_index > store.committed[0]:
            store.committed = (log.commit_index, log.term_at(log.commit_index) or 0)
        if self._space.measure_if_due():
            files = store.snapshots.body_files
            self._timing.reclaimable_bytes = self._bodies.rewriter.count_reclaimable_bytes(files)
        self.check_disk_space()

    def check_disk_space(self) -> None:
        """Check whether disk space is low, and reclaim space if so."""
        newest = self._store.snapshots.newest
        is_idle = not (
            self.is_taking
            or self._is_removing
            or self._raft.is_installing
            or self._store.incoming.is_receiving
        )
        was_low, was_full = self._space.is_low, self._raft.room.is_full
        self._space.update(self._timing.next_snapshot_bytes, is_idle)
        if newest is None or self._raft.is_installing:
            return
        if self._raft.room.is_full and not was_full:
            self._store.end_segment()
            self._purge.run(newest)
        elif self._space.is_low and not was_low:
            self._purge.run(newest)
        else:
            self._purge.resume(newest)
        if self.backups.expire():
            self._remove_older()

    def _has_room_to_receive(self, snapshot: Snapshot, size_bytes: int) -> bool:
        if size_bytes <= self._space.count_spare_bytes():
            return True
        self._raft.room.refuse(size_bytes, self._raft.tick_count)
        if not self._is_removing:
            self._space.make_room(snapshot, self.confirm_leader)
            self._remove_older()  # also the body files of earlier transfers
        return False

    # -- taking snapshots ---------------------------------------------------------------------

    @property
    def failing_s(self) -> float:
        """Seconds since the first failure after the last successful snapshot, or 0."""
        if self._failing_since_s is None:
            return 0.0
        return self._node.environment.clock.seconds() - self._failing_since_s

    @property
    def is_failing(self) -> bool:
        """Whether the last snapshot has failed."""
        return self._failing_since_s is not None

    @property
    def is_replacing(self) -> bool:
        """Whether damaged files are being replaced, or will be as soon as possible."""
        is_active = self.is_taking or self.damaged.is_snapshot_due
        return is_active and self.damaged.count > 0 and not self.is_failing

    def applied(self, entries: Iterable[Entry]) -> None:
        """Count the size of applied entries towards the next snapshot."""
        self._timing.applied(total_bytes(entries))

    def poll(self, machine: StateMachine) -> None:
        """Take a snapshot or write bodies if either is due. Called in each iteration."""
        raft = self._raft
        if raft.is_installing:
            return
        if raft.room.is_limited:
            self.check_disk_space()
        if is_due := raft.tick_count >= self._next_poll_tick:
            self._store.incoming.discard(raft.reachable_index)
            self._poll_snapshot(machine)
        if is_due or machine.bodies.resident:
            self._bodies.poll()

    def _poll_snapshot(self, machine: StateMachine) -> None:
        # Wait until the hard state is durable. Otherwise the snapshot could contain a term that is
        # newer than the vote file, and the vote file would be rejected as stale on the next
        # startup.
        is_blocked = self.is_taking or self._is_removing or self._bodies.is_busy
        is_blocked = is_blocked or self._node.is_hashing
        if is_blocked or not self._raft.writes.is_hard_state_durable or not machine.applied_index:
            return
        tick, newest = self._raft.tick_count, self._store.snapshots.newest
        is_due = self._timing.is_due(self.repair.is_snapshot_due, self.damaged.is_snapshot_due)
        is_due |= self.vacuum.poll()
        if not is_due and not self.backups.is_due:
            self._next_poll_tick = tick + 1  # checking in each iteration would slow down commands
            return
        if newest is not None and newest.index == machine.applied_index and self._await_entry():
            return
        body_files = self._bodies.prepare_snapshot()
        if body_files is None:
            return
        # This snapshot may start right after the previous one, before a tick has checked the disk
        # space.
        self.check_disk_space()
        self._purge.includes_newest = (
            self._timing.is_useful or self._space.is_low or self.vacuum.is_running
        )
        if self._purge.includes_newest or self._store.damaged_segments:
            self._store.end_segment()
        self.take(machine, is_due, body_files)

    def _await_entry(self) -> bool:
        """Request an entry for the next snapshot, and return whether to wait for it.

        File names and backups identify a snapshot by its index. A repair replaces the snapshot
        nevertheless if no entry is committed, because the quorum may depend on the repair.
        """
        tick = self._raft.tick_count
        if self._entry_requested_tick is None:
            self._entry_requested_tick = tick
            self._node.gateway.request_entry()
        is_repair = self.damaged.count > 0 or self.repair.is_snapshot_due
        return not is_repair or tick - self._entry_requested_tick < self._raft.election_ticks

    def take(self, machine: StateMachine, is_due: bool, body_files: tuple[BodyFile, ...]) -> None:
        """Write a snapshot of `machine`, whose stored bodies are in `body_files`.

        If `is_due` is true, the log before the previous snapshot can be purged afterwards.
        """
        assert not self.is_taking, "one snapshot is written at a time"
        index = machine.applied_index
        assert index <= self._raft.log.commit_index, "a snapshot has only committed entries (I11)"
        term = self._raft.log.term_at(index)
        assert term is not None
        self.is_taking = True
        self._entry_requested_tick = None
        max_bytes = self._space.snapshot_started(self._timing.next_snapshot_bytes)
        self._timing.snapshot_started(machine, is_due)
        self.repair.snapshot_taken()
        self.damaged.snapshot_taken()
        config = self._node.config
        configuration = self._raft.membership.configuration_at(index)
        meta = Meta(config.cluster, configuration, index, term, machine.now_ms, body_files)
        self._store.snapshots.take(
            meta,
            lambda: dump(machine, config.limits.snapshot_piece_bytes),
            max_bytes,
            partial(self._node.run_guarded, self._snapshot_written, is_due),
        )

    def _snapshot_written(self, is_due: bool, snapshot: Snapshot | None, problem: str) -> None:
        self.is_taking = False
        self.backups.taken(snapshot, problem)
        self.vacuum.snapshot_ended()
        if snapshot is None:
            self.failures += 1
            self._timing.snapshot_failed(is_due)
            self._remove_older()
            if self._failing_since_s is None:
                self._failing_since_s = self._node.environment.clock.seconds()
            text = "failed to write a snapshot for a backup"
            if is_due:
                retry_s = SNAPSHOT_RETRY_TICKS * TICK_MS // 1000
                text = f"failed to write a snapshot; retrying in {retry_s} s"
            self._node.note(f"{text}: {problem}", is_warning=True)
            return
        self.written += 1
        self._failing_since_s = None
        if self._store.snapshots.newest is not snapshot:
            # A newer snapshot from the leader has been installed.
            self._remove_older()
            return
        self._raft.compacted(snapshot, 0)
        # A snapshot that was taken only for a backup does not purge the log.
        if self._store.damaged_segments:
            # Followers need the snapshot instead of these entries, even if their segment remains.
            index = min(snapshot.index, self._raft.log.durable_index)
            self._store.purge(index)
            self._raft.compacted(snapshot, index)
            self._purge.index = snapshot.index
        elif is_due:
            self._purge.run(snapshot)
            self._purge.index = snapshot.index
        self._remove_older()
        self._node.note(
            f"wrote a snapshot of the state at entry {snapshot.index} ({snapshot.size_bytes} bytes)"
        )

    def _remove_older(self) -> None:
        self._is_removing = True
        in_use = {
            snapshot
            for snapshot in self._raft.snapshots_in_use
            if snapshot.index >= self._raft.log.offset
        }
        files_in_use = {
            *self._node.machine.bodies.files,
            *self._copies.reader.files_in_use,
            *(file.number for file in self._store.incoming.body_files),
        }
        self._store.snapshots.remove_older(
            {*in_use, *self.backups.snapshots},
            files_in_use,
            partial(self._node.run_guarded, self._older_removed),
        )

    def _older_removed(self) -> None:
        self._store.measure_free_space(partial(self._node.run_guarded, self._free_space_measured))

    def _free_space_measured(self) -> None:
        self._is_removing = False
        if not self.is_taking:
            self._space.snapshot_ended()

    def snapshot_installed(self, snapshot: Snapshot, meta: Meta, machine: StateMachine) -> None:
        """Continue from a leader's snapshot, whose state is `machine`."""
        self._timing.snapshot_installed(machine)
        self._failing_since_s = None
        self._raft.installed(snapshot, meta.base, meta.configuration)
        self._purge.index = snapshot.index
        self.backups.taken(snapshot, "")
        self.repair.keep_own_copies(machine)
        self.replace_state(machine)
        self._remove_older()
