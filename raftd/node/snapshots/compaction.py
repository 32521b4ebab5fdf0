"""Take snapshots, install the leader's snapshots, and read snapshots and entries for followers.

    own snapshot:     enough entries applied ──▶ body files closed ──▶ written by a forked process
                      ──▶ verified ──▶ log purged, unused body files removed
    leader snapshot:  chunks received ──▶ complete, durable, verified ──▶ loaded in parts
                      ──▶ installed, log removed ──▶ state replaced

The log between the last two snapshots is kept so that slightly lagging followers do not need a
snapshot. When disk space is low, that part of the log is purged, and snapshots are taken more
often, because only a snapshot reclaims space from deleted jobs. An idle node also takes a snapshot
and purges the log if doing so would free enough space.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from functools import partial
from math import inf

from raftd.errors import ADVICE, CorruptionError
from raftd.jobs.machine import StateMachine
from raftd.jobs.snapshot.read import Loader
from raftd.jobs.snapshot.write import dump
from raftd.limits import SNAPSHOT_LOG_BYTES, TICK_MS
from raftd.node.bodies.fetch_from_peer import BodyCopies
from raftd.node.bodies.file_repair import BodyRepair
from raftd.node.bodies.writer import BodyWriter
from raftd.node.snapshots.backups import Backups, OnBackup
from raftd.node.snapshots.damaged_files import DamagedFiles
from raftd.node.snapshots.disk_space import DiskSpaceMonitor
from raftd.node.snapshots.idle import IdleCheck
from raftd.node.state import NodeState
from raftd.raft.messages import Entry, InstallSnapshot, Snapshot, total_bytes
from raftd.raft.ready import ChunkFetch, EntriesFetch
from raftd.schema.levels import DAMAGED_BODIES_LEVEL
from raftd.storage.bodies import BodyFile
from raftd.storage.snapshots import Meta

#: Maximum number of consecutive purges that a snapshot transfer can delay. After that, the log is
#: purged anyway and the transfer restarts.
MAX_DEFERRED_PURGES = 4
#: Ticks between a failed snapshot and the next attempt (10 s).
SNAPSHOT_RETRY_TICKS = 1_000
#: Minimum ticks between snapshots that free the space of deleted jobs, not of the log (10 s).
RECLAIM_TICKS = 1_000
#: Minimum ticks between the previous snapshot and one that replaces damaged files (1 s).
_REPLACE_TICKS = 100
#: Seconds before a follower's entries are read again after an error.
_FETCH_RETRY_S = 0.5
#: Snapshots for a full follower are `RECLAIM_TICKS` further apart for each such size of their file.
_OFFERED_STATE_BYTES = 64 << 20
#: The growth between two snapshots needs its space this often: twice in the log, once in unused
#: body files, and once for the next snapshot.
_INTERVALS_ON_DISK = 4

#: Ticks between measurements of free disk space on an idle node (0.5 s). Writes also trigger a
#: measurement.
FREE_SPACE_TICKS = 50


class Compaction:
    """Snapshots and log compaction for one node."""

    def __init__(
        self, node: NodeState, copies: BodyCopies, replace_state: Callable[[StateMachine], None]
    ) -> None:
        self._node = node
        self._copies = copies
        self._config = config = node.config
        self._limits = config.limits
        self._raft = raft = node.raft
        self._store = store = node.store
        self._snapshots = store.snapshots
        self._incoming = store.incoming
        self._clock = node.environment.clock
        self._run_guarded = node.run_guarded
        #: Called to replace this node's state with the state from a leader's snapshot.
        self.replace_state = replace_state
        #: Returns whether the leader's files are known to be intact. Set by the owner.
        self.confirm_leader: Callable[[], bool] = lambda: False
        self.damaged = DamagedFiles(node)
        self._space = DiskSpaceMonitor(node)
        store.incoming.has_room = self._has_room_to_receive
        self._bodies = BodyWriter(node, copies.reader, self._space.reserved_bytes // 2)
        self.repair = BodyRepair(node, copies, self._bodies)
        self._idle = IdleCheck(node.machine, config.limits.snapshot_min_bytes)
        self._backups = Backups(config.limits)
        self.is_taking = False
        #: Number of snapshots that this process has written.
        self.written = 0
        #: Number of snapshots that this process failed to write.
        self.failures = 0
        self._failing_since_s: float | None = None
        #: The time on `clock` at which the last backup download completed, or None.
        self._backed_up_s: float | None = None
        self._is_removing = False
        self._taken_tick = 0
        #: Whether the next snapshot has been requested by the idle check.
        self._is_useful = False
        #: The tick at which an entry was requested, as the newest snapshot has the applied index.
        self._entry_requested_tick: int | None = None
        #: The space in body files that a snapshot would free now, and when the last one was taken.
        self._reclaimable_bytes = self._reclaimable_bytes_when_taken = 0
        #: Tick at which to retry after a scheduled snapshot failed.
        self._retry_tick: int | None = None
        #: Number of consecutive purges limited by a snapshot transfer.
        self._purges_delayed = 0
        #: Size of the entries applied since the last snapshot.
        self._log_bytes = 0
        #: Size of the entries that the snapshot in progress replaces.
        self._taken_log_bytes = 0
        #: Size of the entries applied since the last snapshot, ignoring backup-only snapshots.
        self._bytes_since_regular_snapshot = 0
        raft.snapshot, raft.recorded_commit = self._snapshots.newest, store.committed
        #: Whether the next purge also removes the log before the newest snapshot.
        self._purge_to_latest_snapshot = False
        #: Index up to which the next purge removes the log.
        self._purge_index = raft.snapshot.index if raft.snapshot is not None else 0
        #: The tick until which the rest of the last purge waits for a follower, or None.
        self._purge_tick: int | None = None
        self._next_measure_tick = self._next_poll_tick = 0
        self._is_measuring = False
        self.check_disk_space()

    # -- disk space ---------------------------------------------------------------------------

    def tick(self) -> None:
        """Periodically measure and check the free disk space, and log damaged files."""
        self.damaged.poll()
        tick, log = self._raft.tick_count, self._raft.log
        if log.commit_index > self._store.committed[0]:
            self._store.committed = (log.commit_index, log.term_at(log.commit_index) or 0)
        if tick >= self._next_measure_tick and not self._is_measuring:
            self._next_measure_tick = tick + FREE_SPACE_TICKS
            self._is_measuring = True
            self._store.measure_free_space(self._measured)
            rewriter = self._bodies.rewriter
            self._reclaimable_bytes = rewriter.count_reclaimable_bytes(self._snapshots.body_files)
        self.check_disk_space()

    def _measured(self) -> None:
        self._is_measuring = False

    def check_disk_space(self) -> None:
        """Check whether disk space is low, and reclaim space if so."""
        newest = self._snapshots.newest
        is_idle = not (
            self.is_taking
            or self._is_removing
            or self._raft.is_installing
            or self._incoming.is_receiving
        )
        was_low, was_full = self._space.is_low, self._raft.room.is_full
        self._space.update(self._next_snapshot_bytes, is_idle)
        if newest is None or self._raft.is_installing:
            return
        if self._raft.room.is_full and not was_full:
            self._store.end_segment()
            self._purge(newest)
        elif (self._space.is_low and not was_low) or (
            self._purge_tick is not None and not self._awaits_follower(newest)
        ):
            self._purge(newest)
        # The log takes priority over backups for disk space.
        if self._backups.expire(inf if self._space.is_low else self._raft.tick_count):
            self._remove_older()

    @property
    def _next_snapshot_bytes(self) -> int:
        return self._snapshots.state_bytes + self._log_bytes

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
        return self._clock.seconds() - self._failing_since_s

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
        size = total_bytes(entries)
        self._log_bytes += size
        self._bytes_since_regular_snapshot += size
        self._idle.applied(size)

    def poll(self, machine: StateMachine) -> None:
        """Take a snapshot or write bodies if either is due. Called in each iteration."""
        raft = self._raft
        if raft.is_installing:
            return
        if raft.room.is_limited:
            self.check_disk_space()
        if is_due := raft.tick_count >= self._next_poll_tick:
            self._incoming.discard(raft.reachable_index)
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
        tick, newest = self._raft.tick_count, self._snapshots.newest
        if self._idle.is_snapshot_useful(machine, tick, self._store, self._reclaimable_bytes):
            self._is_useful = True
        is_due = self._is_useful or self._is_due
        if not is_due and not self._backups.is_due(tick):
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
        self._purge_to_latest_snapshot = self._is_useful or self._space.is_low
        if self._purge_to_latest_snapshot or self._store.damaged_segments:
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

    @property
    def _is_due(self) -> bool:
        if self._retry_tick is not None:
            if self._raft.room.is_full and self._log_bytes == self._taken_log_bytes:
                return False  # the state has not changed since it did not fit
            return self._raft.tick_count >= self._retry_tick
        if self.repair.is_snapshot_due:
            return True
        if self.damaged.is_snapshot_due:
            return self._raft.tick_count - self._taken_tick >= _REPLACE_TICKS
        freed_bytes, min_bytes = self._bytes_since_regular_snapshot, self._interval_bytes
        if self._raft.tick_count - self._taken_tick >= RECLAIM_TICKS:
            if self._reclaimable_bytes != self._reclaimable_bytes_when_taken:
                freed_bytes += self._reclaimable_bytes
            if self._space.is_low or self._is_due_for_follower:
                min_bytes = 1  # a few small delete commands can free a lot of space
        return freed_bytes >= max(1, min_bytes)

    @property
    def _is_due_for_follower(self) -> bool:
        """Whether a full follower waits for a snapshot, which may be smaller than the last one."""
        ticks = RECLAIM_TICKS * (1 + self._snapshots.state_bytes // _OFFERED_STATE_BYTES)
        return self._raft.tick_count - self._taken_tick >= ticks and any(
            progress.is_full and (progress.transfer is None or progress.is_snapshot_refused)
            for progress in self._raft.progress.values()
        )

    @property
    def _interval_bytes(self) -> int:
        """The growth of the log after which a snapshot is due."""
        limits, newest = self._limits, self._snapshots.newest
        max_bytes, state_bytes = self._config.snapshot_log_bytes, self._snapshots.state_bytes
        if self._space.is_low:
            # The log must not take the space that its snapshot needs.
            room_bytes = max(state_bytes, self._store.free_bytes // 4)
            return min(self._store.segment_bytes, max_bytes, room_bytes)
        if state_bytes > SNAPSHOT_LOG_BYTES:
            # With a fixed interval, the total size of all snapshots would grow quadratically.
            max_bytes = max(max_bytes, state_bytes // 2)
        if limit_bytes := self._node.disk_limit_bytes:
            # Otherwise the log alone would make a small disk low before each snapshot.
            share_bytes = limit_bytes // _INTERVALS_ON_DISK
            max_bytes = min(max_bytes, max(share_bytes, state_bytes, limits.snapshot_min_bytes))
        # While a backlog grows, a snapshot would be as large as the log that it replaces.
        bodies = self._node.machine.bodies
        small_bytes = bodies.inline_bytes - bodies.resident_bytes
        size_bytes = max(small_bytes, newest.size_bytes if newest is not None else 0)
        size_bytes = max(limits.snapshot_min_bytes, limits.snapshot_factor * size_bytes)
        size_bytes = min(size_bytes, max_bytes)
        # With equal intervals, all members would be slowed down by a snapshot at the same time.
        members, node = self._raft.membership.members, self._config.node
        rank = sum(member < node for member in members)
        return size_bytes - size_bytes * rank // (3 * len(members))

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
        self._taken_tick = self._raft.tick_count
        max_bytes = self._space.snapshot_started(self._next_snapshot_bytes)
        self._taken_log_bytes, self._log_bytes = self._log_bytes, 0
        self._is_useful, self._entry_requested_tick = False, None
        self._reclaimable_bytes_when_taken = self._reclaimable_bytes
        self._idle.snapshot_taken(machine)
        self.repair.snapshot_taken()
        self.damaged.snapshot_taken()
        if is_due:
            self._bytes_since_regular_snapshot = 0
            self._retry_tick = None
        configuration = self._raft.membership.configuration_at(index)
        meta = Meta(self._config.cluster, configuration, index, term, machine.now_ms, body_files)
        self._snapshots.take(
            meta,
            lambda: dump(machine, self._limits.snapshot_piece_bytes),
            max_bytes,
            partial(self._run_guarded, self._snapshot_written, is_due),
        )

    def _snapshot_written(self, is_due: bool, snapshot: Snapshot | None, problem: str) -> None:
        self.is_taking = False
        self._backups.taken(snapshot, problem, self._raft.tick_count)
        if snapshot is None:
            self.failures += 1
            self._log_bytes += self._taken_log_bytes
            self._remove_older()
            if self._failing_since_s is None:
                self._failing_since_s = self._clock.seconds()
            text = "failed to write a snapshot for a backup"
            if is_due:
                self._retry_tick = self._raft.tick_count + SNAPSHOT_RETRY_TICKS
                retry_s = SNAPSHOT_RETRY_TICKS * TICK_MS // 1000
                text = f"failed to write a snapshot; retrying in {retry_s} s"
            self._node.note(f"{text}: {problem}", is_warning=True)
            return
        self.written += 1
        self._failing_since_s = None
        if self._snapshots.newest is not snapshot:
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
            self._purge_index = snapshot.index
        elif is_due:
            self._purge(snapshot)
            self._purge_index = snapshot.index
        self._remove_older()
        self._node.note(
            f"wrote a snapshot of the state at entry {snapshot.index} ({snapshot.size_bytes} bytes)"
        )

    def _purge(self, newest: Snapshot) -> None:
        """Purge the log before the previous snapshot.

        If disk space is low or the node is idle, purge the log before `newest`. Keep more of the
        log while a follower receives a snapshot. Otherwise a transfer that takes longer than the
        interval between two snapshots would never complete.
        """
        if newest in self._snapshots.damaged:
            return
        purge_index = (
            newest.index
            if self._space.is_low or self._purge_to_latest_snapshot
            else self._purge_index
        )
        min_needed_index = (
            self._raft.replication.min_needed_index if self._raft.replication else purge_index
        )
        self._purges_delayed = self._purges_delayed + 1 if min_needed_index < purge_index else 0
        index = (
            min(purge_index, min_needed_index)
            if self._purges_delayed <= MAX_DEFERRED_PURGES
            else purge_index
        )
        if purge_index == newest.index and self._awaits_follower(newest):
            assert self._raft.replication is not None
            index = min(index, self._raft.replication.min_following_index)
            self._purge_tick = self._purge_tick or self._raft.tick_count + self._raft.election_ticks
        else:
            self._purge_tick = None
        self._raft.compacted(newest, self._store.purge(min(index, self._raft.log.durable_index)))

    def _awaits_follower(self, newest: Snapshot) -> bool:
        """Return whether a purge waits for a follower that is only a few entries behind.

        That follower would otherwise need the whole snapshot, for which it may have no room.
        """
        replication = self._raft.replication
        is_behind = replication is not None and replication.min_following_index < newest.index
        return is_behind and self._raft.tick_count < (self._purge_tick or inf)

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
            *(file.number for file in self._incoming.body_files),
        }
        self._snapshots.remove_older(
            {*in_use, *self._backups.snapshots},
            files_in_use,
            partial(self._run_guarded, self._older_removed),
        )

    def _older_removed(self) -> None:
        self._store.measure_free_space(partial(self._run_guarded, self._free_space_measured))

    def _free_space_measured(self) -> None:
        self._is_removing = False
        if not self.is_taking:
            self._space.snapshot_ended()

    # -- backups ------------------------------------------------------------------------------

    def backup(self, index: int, done: OnBackup) -> None:
        """Call `done` with a snapshot that contains entry `index`, or with the reason for failure.

        The entry must have been applied.
        """
        if self._space.is_low:
            done(
                None,
                "disk space is low on this node: free up space, use another node, or stop one and "
                "run `raftd backup --directory`",
            )
        elif (newest := self._snapshots.newest) is not None and newest.index >= index:
            request = partial(self._run_guarded, self._request_backup, index, done)
            self._snapshots.verify(newest, request)
        else:
            self._request_backup(index, done)

    def _request_backup(self, index: int, done: OnBackup) -> None:
        newest = self._snapshots.newest
        intact = None if newest in self._snapshots.damaged else newest
        self._backups.request(index, intact, done, self._raft.tick_count)

    def read_backup_chunk(
        self, index: int, offset: int, done: Callable[[bytes], None], includes_damaged: bool = True
    ) -> bool:
        """Read a chunk of a snapshot returned by `backup`.

        Return False if the snapshot is no longer kept, or `offset` is beyond its end. The chunk is
        empty after a temporary error, and for a damaged body file unless `includes_damaged`.
        """
        snapshot = self._backups.find(index, self._raft.tick_count)
        if snapshot is None or not 0 <= offset < snapshot.size_bytes:
            return False

        def chunk_read(data: bytes) -> None:
            if offset + len(data) == snapshot.size_bytes:
                self._backed_up_s = self._clock.seconds()
            done(data)

        self._snapshots.fetch(snapshot, offset, chunk_read, includes_damaged)
        return True

    @property
    def backup_age_s(self) -> float | None:
        """Seconds since this process last served a complete backup, or None."""
        return None if self._backed_up_s is None else self._clock.seconds() - self._backed_up_s

    # -- reads for followers ------------------------------------------------------------------

    def fetch(self, fetch: EntriesFetch | ChunkFetch, peer_level: int) -> None:
        """Read evicted entries, or a snapshot chunk for a follower with this feature level."""
        if isinstance(fetch, EntriesFetch):
            on_read = partial(self._run_guarded, self._raft.entries_fetched, fetch)
            on_error = partial(self._run_guarded, self._fetch_failed, fetch)
            self._store.fetch_entries(fetch.first, on_read, on_error)
        else:
            on_read = partial(self._run_guarded, self._chunk_read, fetch)
            # An older follower would request a damaged body file again and again.
            includes_damaged = peer_level >= DAMAGED_BODIES_LEVEL
            self._snapshots.fetch(fetch.snapshot, fetch.offset, on_read, includes_damaged)

    def _fetch_failed(self, fetch: EntriesFetch, damage: str) -> None:
        if damage and fetch.first > self._raft.log.applied_index:
            raise CorruptionError(damage, ADVICE)  # the state in memory lacks this entry
        self._clock.callLater(
            _FETCH_RETRY_S, self._run_guarded, self._raft.entries_fetched, fetch, []
        )

    def _chunk_read(self, fetch: ChunkFetch, data: bytes) -> None:
        if self._raft.replication is not None:
            self._raft.replication.chunk_fetched(fetch, data)

    # -- snapshots from the leader ------------------------------------------------------------

    def receive(self, sender: int, chunk: InstallSnapshot) -> None:
        """Store a chunk of the leader's snapshot."""
        on_stored = partial(self._run_guarded, self._chunk_stored, sender, chunk.snapshot)
        self._incoming.store_chunk(chunk.snapshot, chunk.offset, chunk.data, on_stored)

    def _chunk_stored(self, sender: int, snapshot: Snapshot, stored_bytes: int) -> None:
        self._raft.chunk_stored(sender, snapshot, stored_bytes)
        if self._incoming.is_complete(snapshot):
            self._incoming.verify(
                partial(self._run_guarded, self._snapshot_verified, sender, snapshot)
            )

    def _snapshot_verified(self, sender: int, snapshot: Snapshot, meta: Meta | None) -> None:
        cluster_id, log = self._store.identity.cluster_id, self._raft.log
        is_applying = log.applied_index < log.commit_index and not self._raft.diverged_index
        if meta is None:
            self._node.note(
                f"the snapshot received from node {sender} is corrupted; requesting it again"
            )
        elif meta.cluster != self._config.cluster or (
            cluster_id and meta.configuration.cluster_id != cluster_id
        ):
            self._node.note(
                f"ignored a snapshot from node {sender}: wrong cluster {meta.cluster!r}"
            )
        elif self._store.bodies.damaged and is_applying:
            pass  # the entries may have the missing bodies, and the leader repeats its offer
        elif self._raft.begin_installation(snapshot):
            self._node.note(f"loading snapshot at index {snapshot.index} from node {sender}")
            loader = Loader(StateMachine(self._config.costs), self._config.level)
            self._load(sender, snapshot, meta, loader, self._incoming.pieces())

    def _load(
        self, sender: int, snapshot: Snapshot, meta: Meta, loader: Loader, pieces: Iterator[bytes]
    ) -> None:
        """Load one piece of the snapshot per reactor iteration, then install the snapshot."""
        piece = next(pieces, None)
        if piece is not None:
            loader.feed(piece)
            self._clock.callLater(
                0, self._run_guarded, self._load, sender, snapshot, meta, loader, pieces
            )
            return
        machine = loader.finish()
        self._store.install(
            snapshot,
            meta,
            partial(self._run_guarded, self._snapshot_installed, snapshot, meta, machine),
            keeps_log=self._raft.has_last_entry(snapshot),
            sender=sender,
        )

    def _snapshot_installed(self, snapshot: Snapshot, meta: Meta, machine: StateMachine) -> None:
        self._log_bytes = self._bytes_since_regular_snapshot = 0
        self._idle.snapshot_taken(machine)
        self._retry_tick = None
        self._failing_since_s = None
        self._raft.installed(snapshot, meta.base, meta.configuration)
        self._purge_index = snapshot.index
        self._backups.taken(snapshot, "", self._raft.tick_count)
        self.repair.keep_own_copies(machine)
        self.replace_state(machine)
        self._remove_older()
