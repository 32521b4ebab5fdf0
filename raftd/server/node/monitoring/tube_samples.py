"""The samples of one tube, at five resolutions.

Time is counted in samples, and each resolution has a point for each of its last steps in which the
tube had events. The incomplete steps are tallies: when a step ends, its tally becomes a point, and
is added to the tally of the next resolution. All of this is stored in MessagePack, in which a point
takes about 20 bytes.
"""

from collections.abc import Sequence
from typing import NamedTuple

from msgspec import Raw, Struct, field, msgpack

from raftd.server.node.monitoring.erasures import Erasure, erase_errors
from raftd.server.node.monitoring.figures import JobTally, SeriesPoint
from raftd.server.node.monitoring.job_counts import (
    MAX_ENDED_JOBS,
    DoneJob,
    EndedJob,
    to_ended,
)
from raftd.server.node.monitoring.recent_errors import RECENT_MINUTES

#: The samples per step of each resolution: 5 seconds, 1 and 10 minutes, 1 and 12 hours.
STEPS = (1, 12, 120, 720, 8_640)
#: The memory for a `PackedTube`, its name, its dictionary entry and its cached figures, in bytes.
_OVERHEAD_BYTES = 590

_encode = msgpack.Encoder().encode
_decode_items = msgpack.Decoder(list[Raw]).decode
_decode_points = msgpack.Decoder(list[SeriesPoint]).decode
_decode_tally = msgpack.Decoder(JobTally).decode
_decode_tallies = msgpack.Decoder(list[JobTally]).decode
_decode_jobs = msgpack.Decoder(list[EndedJob]).decode
_EMPTY = _encode([])


class Retention(NamedTuple):
    """The number of points for each resolution, and the length of the lists of ended jobs."""

    points: tuple[int, ...]
    ended_jobs: int


#: Both cover 15 minutes, 3 hours, a day and a week, but `COMPACT` with the next resolution.
FULL = Retention((180, 180, 144, 168, 14), MAX_ENDED_JOBS)
COMPACT = Retention((12, 15, 18, 24, 14), 2)


def find_first_recent(sample: int) -> int:
    """Return the first sample of the minutes that count as recent at `sample`."""
    return (sample // STEPS[1] - RECENT_MINUTES + 1) * STEPS[1]


def _append(encoded: bytes, items: Sequence[object], max_items: int) -> bytes:
    return _encode([*_decode_items(encoded), *items][-max_items:])


class TubeSamples(Struct, array_like=True, gc=False):
    """The samples of a tube from sample number `first_sample` to its last events in `sample`.

    `tallies` has the incomplete step of each resolution but the first, or b"". `minutes` has the
    tallies of the recent complete minutes.
    """

    first_sample: int
    sample: int = 0
    points: list[bytes] = field(default_factory=lambda: [_EMPTY] * len(STEPS))
    tallies: list[bytes] = field(default_factory=lambda: [b""] * len(STEPS))
    minutes: bytes = _EMPTY
    done: bytes = _EMPTY
    ended: bytes = _EMPTY

    def pack(self) -> bytes:
        # Copying frees the spare capacity of the encoder's result.
        return bytes(memoryview(_encode(self)))

    def add(self, new: JobTally, retention: Retention) -> None:
        """Add a sample, which must be later than all others."""
        points, tallies = self.points, self.tallies
        points[0] = _append(points[0], [new.to_point()], retention.points[0])
        for level in range(1, len(STEPS)):
            if not tallies[level] or self.sample // STEPS[level] == new.sample // STEPS[level]:
                break
            tally, tallies[level] = _decode_tally(tallies[level]), b""
            points[level] = _append(points[level], [tally.to_point()], retention.points[level])
            if level == 1:
                self.minutes = _append(self.minutes, [tally], RECENT_MINUTES - 1)
            if level + 1 < len(STEPS):
                tallies[level + 1] = _add_to(tallies[level + 1], tally)
        tallies[1] = _add_to(tallies[1], new)
        self.sample = new.sample

    def add_jobs(self, done: list[DoneJob], ended: list[EndedJob], retention: Retention) -> None:
        """Add jobs that have ended with and without success."""
        count = retention.ended_jobs
        if done:
            self.done = _append(self.done, to_ended(done[-count:]), count)
        if ended:
            self.ended = _append(self.ended, ended, count)

    def erase_errors(self, tube: str, erasures: list[Erasure]) -> None:
        erase_errors(jobs := _decode_jobs(self.ended), tube, erasures)
        self.ended = _encode(jobs)

    def read_jobs(self) -> tuple[list[EndedJob], list[EndedJob]]:
        """Return the jobs that have ended with and without success, oldest first."""
        return _decode_jobs(self.done), _decode_jobs(self.ended)

    def read_points(self, level: int) -> list[SeriesPoint]:
        """Return the points of a resolution, oldest first. The last point can be incomplete."""
        points = _decode_points(self.points[level])
        if level:
            total = JobTally()
            for encoded in filter(None, self.tallies[level:0:-1]):
                total.add(_decode_tally(encoded))
            points.append(total.to_point())
        return points

    def find_level(self, first_sample: int, level: int = 0) -> int:
        """Return the finest resolution from `level` on that is complete since `first_sample`."""
        for finer in range(level, len(STEPS) - 1):
            step, oldest = STEPS[finer], _decode_items(self.points[finer])[:1]
            needed = max(first_sample, self.first_sample) // step
            if not oldest or msgpack.decode(oldest[0], type=SeriesPoint).sample // step <= needed:
                return finer
        return len(STEPS) - 1

    def sum_recent(self, first_sample: int) -> SeriesPoint:
        """Return the sum of the minutes from `first_sample` on."""
        total = JobTally()
        for tally in (*_decode_tallies(self.minutes), _decode_tally(self.tallies[1])):
            if tally.sample >= first_sample:
                total.add(tally)
        return total.to_point()


_decode_samples = msgpack.Decoder(TubeSamples).decode


class PackedTube(Struct, array_like=True, gc=False):
    """An encoded `TubeSamples`, and the values that are read for many tubes at a time.

    `added` and `removed` are the counts of sample number `sample`, the last with events.
    `reserved_ms` is about the log time of the last reservation, and `finished_ms` that of the last
    completed job, or 0.
    """

    name: str
    sample: int
    added: int
    removed: int
    reserved_ms: int
    data: bytes
    finished_ms: int = 0

    @property
    def size_bytes(self) -> int:
        return _OVERHEAD_BYTES + len(self.data)

    def unpack(self) -> TubeSamples:
        return _decode_samples(self.data)


def _add_to(encoded: bytes, later: JobTally) -> bytes:
    total = _decode_tally(encoded) if encoded else JobTally()
    total.add(later)
    return _encode(total)
