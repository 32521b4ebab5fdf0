"""Read all files from time to time, to find damage while it can still be repaired.

A pass verifies the checksums of each file on the disk. The store records the damaged files, as it
does for any other read: `file_repair.py` empties body files, and a snapshot replaces segments and
snapshots (`snapshots/damaged_files.py`). The vote file is rewritten at once. A background pass is
slow; one that an operator starts reads as fast as the disk can.
"""

from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

from raftd.server.node.peers.comparison.reports import StateComparison
from raftd.server.node.snapshots.compaction import Compaction
from raftd.server.node.state import NodeState
from raftd.server.storage.file_check import FileCheck

#: The first pass starts after this fraction of the interval (a minute), to let the node catch up.
_FIRST_PASS_FRACTION = 1 / 720
#: Milliseconds before a read is repeated after a temporary error.
_RETRY_MS = 100
#: Maximum time in milliseconds that a background pass makes up for by reading without a pause.
_MAX_LAG_MS = 1_000


class ScrubReport(NamedTuple):
    """The progress or result of a pass, including the repair that follows it.

    `repaired_jobs` had a damaged body that was replaced. `unrepaired_files` are still in use,
    because no intact copy of a job was found, or because the disk has no room to replace them.
    """

    is_running: bool
    read_bytes: int
    total_bytes: int
    damaged_files: int
    repaired_jobs: int
    unrepaired_files: int


@dataclass(slots=True)
class _Pass:
    #: The files that remain. The last one is being read.
    files: list[FileCheck]
    total_bytes: int
    #: The rate limit, or None.
    bytes_per_ms: float | None
    repaired_before: int
    damaged_files: int = 0
    finished_bytes: int = 0
    is_checking_votes: bool = False
    is_reading: bool = False
    next_read_ms: float = 0


class Scrub:
    """The passes over a node's files."""

    def __init__(
        self, node: NodeState, compaction: Compaction, comparison: StateComparison
    ) -> None:
        #: The Unix time at which this process last completed a pass, or None.
        self.completed_s: float | None = None
        self._node = node
        self._store = node.store
        self._limits = node.config.limits
        self._comparison = comparison
        self._compaction = compaction
        self._repair = compaction.repair
        self._random = node.environment.random
        self._pass = _Pass([], 0, None, 0)
        self._next_pass_ms = self._now_ms + self._limits.scrub_interval_ms * _FIRST_PASS_FRACTION

    @property
    def _now_ms(self) -> float:
        return self._node.environment.clock.seconds() * 1000

    def start(self) -> None:
        """Start a pass without a rate limit, unless such a pass is in progress."""
        if not self._pass.files or self._pass.bytes_per_ms is not None:
            self._begin(is_limited=False)

    def report(self) -> ScrubReport:
        """Return the state of the current or last pass."""
        current, needed = self._pass, self._store.snapshots.body_files
        in_use = {*self._node.machine.bodies.files, *(file.number for file in needed)}
        return ScrubReport(
            self.is_checking_files or self._is_saving_repair or self._comparison.is_running,
            current.finished_bytes + (current.files[-1].read_bytes if current.files else 0),
            current.total_bytes,
            current.damaged_files,
            self._repair.repaired_jobs - current.repaired_before,
            len(self._store.bodies.damaged & in_use) + self._compaction.damaged.count,
        )

    @property
    def is_checking_files(self) -> bool:
        """Whether a pass or its repair is in progress, apart from the comparison of states."""
        is_reading = bool(self._pass.files) or self._pass.is_checking_votes
        return is_reading or self._repair.is_busy or self._compaction.is_replacing

    @property
    def _is_saving_repair(self) -> bool:
        """Whether repaired bodies may wait for the snapshot that makes them durable."""
        is_active = self._compaction.is_taking or self._repair.is_snapshot_due
        return is_active and bool(self._store.bodies.damaged) and not self._compaction.is_failing

    @property
    def is_repair_complete(self) -> bool:
        """Whether the pass has ended, and the disk has each job of which a copy was found."""
        compaction = self._compaction
        if self.is_checking_files or compaction.damaged.count:
            return False
        return not self._store.bodies.damaged or (
            not compaction.is_taking and not compaction.is_failing and self._repair.is_complete
        )

    def tick(self) -> None:
        """Start or continue a pass if that is due."""
        if self._pass.files:
            self._read_if_due(self._pass)
        elif self._now_ms >= self._next_pass_ms:
            self._begin(is_limited=True)

    def _begin(self, is_limited: bool) -> None:
        limits = self._limits
        files = self._store.list_checks(limits.scrub_block_bytes)
        # In a fixed order, a node that restarts often would never reach the last files.
        self._random.shuffle(files)
        total_bytes = sum(file.size_bytes for file in files)
        rate = max(limits.scrub_bytes_per_s / 1000, total_bytes / limits.scrub_interval_ms)
        self._next_pass_ms = self._now_ms + limits.scrub_interval_ms
        self._pass = _Pass(
            files, total_bytes, rate if is_limited else None, self._repair.repaired_jobs
        )
        self._pass.next_read_ms = self._now_ms
        self._comparison.start()
        self._pass.is_checking_votes = True
        self._store.scrub_vote_file(
            partial(self._node.run_guarded, self._votes_checked, self._pass)
        )
        self._continue(self._pass)

    def _votes_checked(self, current: _Pass, damaged: list[str]) -> None:
        current.is_checking_votes = False
        current.damaged_files += len(damaged)
        for path in damaged:
            self._node.note(f"{path} was damaged or missing; rewrote it", is_warning=True)

    def _continue(self, current: _Pass) -> None:
        if current.files:
            self._read_if_due(current)
            return
        self.completed_s = self._node.environment.wall_s()
        self._repair.restart()

    def _read_if_due(self, current: _Pass) -> None:
        if current.is_reading or self._now_ms < current.next_read_ms:
            return
        file, current.is_reading = current.files[-1], True
        on_read = partial(self._node.run_guarded, self._block_read, current, file.read_bytes)
        file.advance(self._limits.scrub_block_bytes, on_read)

    def _block_read(self, current: _Pass, offset: int, has_advanced: bool) -> None:
        current.is_reading = False
        if current is not self._pass:
            return
        if not has_advanced:
            current.next_read_ms = self._now_ms + _RETRY_MS
            return
        file = current.files[-1]
        if current.bytes_per_ms is not None:
            start_ms = max(current.next_read_ms, self._now_ms - _MAX_LAG_MS)
            current.next_read_ms = start_ms + (file.read_bytes - offset) / current.bytes_per_ms
        if file.is_finished:
            current.damaged_files += file.is_damaged
            current.finished_bytes += current.files.pop().size_bytes
        self._continue(current)
