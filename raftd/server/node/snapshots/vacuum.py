"""The removal of all files that may contain data which has left the state.

A vacuum replaces the files that exist at its start: the log segments, the snapshots, and the body
files with dead space. It requests snapshots until they are gone. Later files contain only data that
was in the state at the start or has arrived since, unless the leader has sent them.
"""

from functools import partial
from typing import NamedTuple

from raftd.raft.messages import Snapshot
from raftd.server.node.bodies.file_repair import BodyRepair
from raftd.server.node.bodies.file_rewrite import FileRewriter
from raftd.server.node.snapshots.backups import Backups
from raftd.server.node.snapshots.purge import MAX_DEFERRED_PURGES
from raftd.server.node.state import NodeState

#: Ticks between the end of a snapshot and the next one (1 s).
_INTERVAL_TICKS = 100
#: Number of consecutive snapshots that can remove no file before a vacuum gives up. A transfer to a
#: follower can delay the removal of the log.
_MAX_FAILED_ROUNDS = MAX_DEFERRED_PURGES + 2


class VacuumReport(NamedTuple):
    """The progress of a vacuum. It is complete if it has ended without `problems`."""

    is_running: bool
    remaining_files: int
    problems: list[str]


class Vacuum:
    """The current or last vacuum of a node."""

    def __init__(
        self, node: NodeState, rewriter: FileRewriter, repair: BodyRepair, backups: Backups
    ) -> None:
        self.is_running = False
        self._node = node
        self._store = node.store
        self._rewriter = rewriter
        self._repair = repair
        self._backups = backups
        self._problems = ["no vacuum has run since the node started"]
        #: The applied index, the last index of the log, and the next segment at the start.
        self._applied_index = self._last_index = self._first_segment = 0
        #: The number of chunks received at the start, or None if a transfer was in progress.
        self._received_chunks: int | None = None
        self._remaining_files = self._failed_rounds = self._next_tick = 0
        #: An object that identifies the final check while it is in progress.
        self._check: object | None = None

    def start(self) -> None:
        """Start to remove the data that is not in the applied state. This restarts a vacuum."""
        node, incoming = self._node, self._store.incoming
        self.is_running, self._problems, self._check = True, [], None
        self._applied_index, self._last_index = node.machine.applied_index, node.raft.log.last_index
        self._first_segment = self._store.end_segment()
        self._received_chunks = None if incoming.is_receiving else incoming.received_chunks
        self._rewriter.select_dead_space()
        incoming.remove_leftovers()
        self._remaining_files, self._failed_rounds = self._count_files(), 0

    def report(self) -> VacuumReport:
        """Return the state of the current or last vacuum."""
        problems = self._problems
        if not self.is_running and not problems and self._has_received_files:
            problems = ["it has received the leader's files meanwhile; run this command again"]
        return VacuumReport(self.is_running, self._remaining_files, problems)

    @property
    def _has_received_files(self) -> bool:
        return self._received_chunks != self._store.incoming.received_chunks

    def _is_outdated(self, snapshot: Snapshot) -> bool:
        parts = self._store.snapshots.find_parts(snapshot)
        numbers = (file.number for file in parts.body_files) if parts is not None else ()
        is_old = snapshot.index < self._applied_index
        return is_old or not self._rewriter.selected_files.isdisjoint(numbers)

    def _count_files(self) -> int:
        """Return the number of files that remain to be removed."""
        store = self._store
        segments = max(0, self._first_segment - store.identity.first_segment)
        snapshots = sum(snapshot.index < self._applied_index for snapshot in store.snapshots.stored)
        return segments + snapshots + len(self._rewriter.selected_files & store.bodies.numbers)

    def poll(self) -> bool:
        """Advance the vacuum, and return whether it needs a snapshot now.

        Call this while no file is being written or removed.
        """
        if not self.is_running or self._check is not None or self._store.incoming.is_receiving:
            return False
        if self._has_received_files:
            self.start()
        if (count := self._count_files()) < self._remaining_files:
            self._failed_rounds = 0
        self._remaining_files, raft = count, self._node.raft
        if count and (raft.tick_count < self._next_tick or self._repair.is_busy):
            return False
        if not count or self._failed_rounds >= _MAX_FAILED_ROUNDS:
            self._check = check = object()
            self._store.find_copies(partial(self._node.run_guarded, self._finish, check))
            return False
        # A snapshot frees a segment only if it contains all entries of that segment.
        return self._node.machine.applied_index >= min(self._last_index, raft.log.last_index)

    def snapshot_ended(self) -> None:
        """Count a written or failed snapshot, and end the backups that keep outdated files."""
        if not self.is_running:
            return
        self._failed_rounds += 1
        self._next_tick = self._node.raft.tick_count + _INTERVAL_TICKS
        for snapshot in self._backups.snapshots:
            if snapshot != self._store.snapshots.newest and self._is_outdated(snapshot):
                self._backups.release(snapshot)

    def _finish(self, check: object, copies: list[str]) -> None:
        if check is not self._check:
            return
        self.is_running, self._check = False, None
        self._problems = [f"{path} is a copy of older data; delete it" for path in copies]
        if self._remaining_files:
            self._problems.append(
                f"{self._remaining_files} of its files could not be replaced; check its log for "
                "damage and for a lack of disk space"
            )
        self._node.note(
            f"the vacuum at entry {self._applied_index} is "
            f"{'incomplete: ' + '. '.join(self._problems) if self._problems else 'complete'}",
            is_warning=bool(self._problems),
        )
