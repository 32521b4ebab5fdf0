"""Read all body files from time to time, to find damage while other nodes still have copies.

A pass compares each file on the disk with its checksum, and marks the damaged files for
`file_repair.py`. A background pass is slow; one that an operator starts reads as fast as the disk
can.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import NamedTuple

from raftd.node.bodies.file_repair import BodyRepair
from raftd.node.comparison.reports import StateComparison
from raftd.node.environment import Environment
from raftd.node.state import NodeState
from raftd.storage.bodies import BodyFile

#: The first pass starts after this fraction of the interval (a minute), to let the node catch up.
_FIRST_PASS_FRACTION = 1 / 720
#: Milliseconds before a read is repeated after a temporary error.
_RETRY_MS = 100
#: Maximum time in milliseconds that a background pass makes up for by reading without a pause.
_MAX_LAG_MS = 1_000


class ScrubReport(NamedTuple):
    """The progress or result of a pass, including the repair that follows it.

    `repaired_jobs` had a damaged body that was replaced. `unrepaired_files` still contain jobs,
    because no intact copy was found, or because the disk has no room to rewrite them.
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
    files: list[BodyFile]
    total_bytes: int
    #: The rate limit, or None.
    bytes_per_ms: float | None
    repaired_before: int
    damaged: set[int] = field(default_factory=set)
    finished_bytes: int = 0
    offset: int = 0
    crc: int = 0
    is_reading: bool = False
    next_read_ms: float = 0


class Scrub:
    """The passes over a node's body files.

    `run_guarded(f, *args)` calls f and stops the node if f raises.
    """

    def __init__(
        self,
        node: NodeState,
        repair: BodyRepair,
        comparison: StateComparison,
        environment: Environment,
        run_guarded: Callable[..., None],
    ) -> None:
        #: The Unix time at which this process last completed a pass, or None.
        self.completed_s: float | None = None
        self._node = node
        self._files = node.store.bodies
        self._limits = node.config.limits
        self._repair = repair
        self._comparison = comparison
        self._environment = environment
        self._random = environment.random
        self._run_guarded = run_guarded
        self._pass = _Pass([], 0, None, 0)
        self._next_pass_ms = self._now_ms + self._limits.scrub_interval_ms * _FIRST_PASS_FRACTION

    @property
    def _now_ms(self) -> float:
        return self._environment.clock.seconds() * 1000

    def start(self) -> None:
        """Start a pass without a rate limit, unless such a pass is in progress."""
        if not self._pass.files or self._pass.bytes_per_ms is not None:
            self._begin(is_limited=False)

    def report(self) -> ScrubReport:
        """Return the state of the current or last pass."""
        current = self._pass
        return ScrubReport(
            bool(current.files) or self._repair.is_busy or self._comparison.is_running,
            current.finished_bytes + current.offset,
            current.total_bytes,
            len(current.damaged),
            self._repair.repaired_jobs - current.repaired_before,
            len(self._files.damaged & self._node.machine.bodies.files.keys()),
        )

    def tick(self) -> None:
        """Start or continue a pass if that is due."""
        if self._pass.files:
            self._read_if_due(self._pass)
        elif self._now_ms >= self._next_pass_ms:
            self._begin(is_limited=True)

    def _begin(self, is_limited: bool) -> None:
        limits, open_file = self._limits, self._files.open_file
        files = [*self._files.closed.values(), *([open_file] if open_file is not None else [])]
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
        self._continue(self._pass)

    def _continue(self, current: _Pass) -> None:
        if current.files:
            self._read_if_due(current)
            return
        self.completed_s = self._environment.wall_s()
        self._repair.restart()

    def _read_if_due(self, current: _Pass) -> None:
        if current.is_reading or self._now_ms < current.next_read_ms:
            return
        file = current.files[-1]
        size = min(self._limits.scrub_block_bytes, file.size_bytes - current.offset)
        current.is_reading = True
        on_read = partial(self._run_guarded, self._block_read, current, size)
        self._files.checksum(file.number, current.offset, size, current.crc, on_read)

    def _block_read(self, current: _Pass, size: int, crc: int | None) -> None:
        current.is_reading = False
        if current is not self._pass:
            return
        if crc is None:
            current.next_read_ms = self._now_ms + _RETRY_MS
            return
        if current.bytes_per_ms is not None:
            start_ms = max(current.next_read_ms, self._now_ms - _MAX_LAG_MS)
            current.next_read_ms = start_ms + size / current.bytes_per_ms
        current.offset, current.crc = current.offset + size, crc
        file = current.files[-1]
        is_in_use = self._files.is_in_use(file.number)
        if current.offset == file.size_bytes or not is_in_use:
            if is_in_use and (crc != file.crc or file.number in self._files.damaged):
                self._files.mark_damaged(file.number)
                current.damaged.add(file.number)
            current.finished_bytes += current.files.pop().size_bytes
            current.offset = current.crc = 0
        self._continue(current)
