"""Detect frozen worker processes by their heartbeats, in memory that the supervisor can read.

A function that holds the GIL stops all other threads of its process, which can then neither enforce
a time limit nor report the problem. Each call is therefore recorded before it begins.
"""

import mmap
import time
from collections.abc import Iterator
from contextlib import contextmanager
from math import inf
from struct import Struct

from raftd.client.brokers.death_log import Failure
from raftd.work.options import WorkOptions
from raftd.work.outcome import Attempt

#: Seconds without a heartbeat after which a process counts as frozen.
_FROZEN_S = 3.0
#: Seconds for which a process may be frozen if its jobs have no time limit. With the default time
#: to run, their reservations have expired by then.
_MAX_FROZEN_S = 60.0
#: Offsets of the flags, and of the number of slots.
_BEAT, _HAS_IMPORTED, _HAS_LOADED, _HAS_RUN_JOBS, _IS_RETIRING, _IS_WAITING = range(6)
_IS_CONNECTED, _IS_STOPPING, _SLOTS, _HEADER_BYTES = 6, 7, 12, 16
#: A running call: the id of its job, or 0, the monotonic time at which its time limit expires, the
#: number of its job's failed attempts, and its tube, which the supervisor may not know.
_CALL = Struct("QdQ208p")


class Heartbeat:
    """The flags and the running calls of one process. Create it before the fork."""

    def __init__(self, options: WorkOptions) -> None:
        max_calls = options.concurrency
        #: Whether a predecessor has completed the start of the worker.
        self.is_replacement = False
        #: The attempts that have ended with earlier processes. This process logs their dead jobs,
        #: because the supervisor has neither a client nor the application's log handlers.
        self.earlier_failures: list[Failure] = []
        self._memory = mmap.mmap(-1, _HEADER_BYTES + max_calls * _CALL.size)
        # Unlike `Struct.pack_into`, an assignment to a view does not clear the bytes first.
        self._slots = memoryview(self._memory)[_SLOTS:_HEADER_BYTES].cast("I")
        self.slots = max_calls
        self._free_offsets = list(range(_HEADER_BYTES, len(self._memory), _CALL.size))
        self._offsets: dict[Attempt, int] = {}

    @property
    def slots(self) -> int:
        """The number of jobs that the process may run at once. The supervisor only raises it."""
        return self._slots[0]

    @slots.setter
    def slots(self, count: int) -> None:
        self._slots[0] = count

    # -- the worker process -------------------------------------------------------------------

    def beat(self) -> None:
        self._memory[_BEAT] = True

    def imports_ended(self) -> None:
        self._memory[_HAS_IMPORTED] = True

    def functions_loaded(self) -> None:
        self._memory[_HAS_LOADED] = True

    @contextmanager
    def waiting_for_cluster(self) -> Iterator[None]:
        """Keep the supervisor from reporting a slow import during the block."""
        self._memory[_IS_WAITING] = True
        try:
            yield
        finally:
            self._memory[_IS_WAITING] = False

    def record_state(self, is_connected: bool, is_stopping: bool) -> None:
        self._memory[_IS_CONNECTED], self._memory[_IS_STOPPING] = is_connected, is_stopping

    def retire(self) -> None:
        """Ask the supervisor to replace this process."""
        self._memory[_IS_RETIRING] = True

    def record_call(self, attempt: Attempt) -> None:
        """Add a call, or update it with the end of its time limit."""
        if attempt not in self._offsets:
            self._offsets[attempt] = self._free_offsets.pop()
        job = attempt.job
        call = job.id, attempt.limit_s, job.attempts, job.tube.encode()
        _CALL.pack_into(self._memory, self._offsets[attempt], *call)
        self._memory[_HAS_RUN_JOBS] = True

    def remove_call(self, attempt: Attempt) -> None:
        """Remove a call, unless it has been removed."""
        if offset := self._offsets.pop(attempt, 0):
            _CALL.pack_into(self._memory, offset, 0, 0, 0, b"")
            self._free_offsets.append(offset)

    # -- the supervisor -----------------------------------------------------------------------

    @property
    def has_imported(self) -> bool:
        """Whether the process has imported its functions. It enters its lifespans next."""
        return bool(self._memory[_HAS_IMPORTED])

    @property
    def has_loaded(self) -> bool:
        return bool(self._memory[_HAS_LOADED])

    @property
    def is_waiting_for_cluster(self) -> bool:
        return bool(self._memory[_IS_WAITING])

    @property
    def has_run_jobs(self) -> bool:
        return bool(self._memory[_HAS_RUN_JOBS])

    @property
    def is_retiring(self) -> bool:
        return bool(self._memory[_IS_RETIRING])

    @property
    def unready_reason(self) -> str:
        """Why the process cannot take jobs, or ""."""
        if self.is_retiring or self._memory[_IS_STOPPING]:
            return "the worker is stopping"
        if not (self.has_loaded or self.is_waiting_for_cluster):
            return "the worker is starting"
        return "" if self._memory[_IS_CONNECTED] else "the worker is not connected to the cluster"

    def take_beat(self) -> bool:
        """Return whether `beat` was called since the last call of this method."""
        has_beat = bool(self._memory[_BEAT])
        self._memory[_BEAT] = False
        return has_beat

    def read_calls(self) -> dict[int, float]:
        """Return the ends of the time limits by job id. They are exact if the process is frozen."""
        calls = _CALL.iter_unpack(self._memory[_HEADER_BYTES:])
        return {id: end_s for id, end_s, _, _ in calls if id}

    def find_failures(self, error: str) -> list[Failure]:
        """Return the failed attempts that a process has not logged before it ended with `error`."""
        if not self.has_loaded:
            return self.earlier_failures
        calls = _CALL.iter_unpack(self._memory[_HEADER_BYTES:])
        overdue, now_s = f"the time limit was exceeded, and {error}", time.monotonic()
        return [
            Failure(id, tube.decode(), failures + 1, overdue if end_s <= now_s else error)
            for id, end_s, failures, tube in calls
            if id
        ]


class FreezeDetector:
    """The supervisor's decision whether a process is frozen and must be killed."""

    def __init__(self, heartbeat: Heartbeat, stop_timeout_s: float) -> None:
        self._heartbeat = heartbeat
        self._stop_timeout_s = stop_timeout_s
        #: Seconds since the last heartbeat.
        self._silent_s = 0.0

    def poll(self, elapsed_s: float) -> None:
        """Check for a heartbeat. `elapsed_s` is the time since the last call."""
        self._silent_s = 0.0 if self._heartbeat.take_beat() else self._silent_s + elapsed_s

    @property
    def is_frozen(self) -> bool:
        return self._silent_s >= _FROZEN_S

    def find_problem(self, now_s: float, grace_end_s: float) -> str:
        """Return the reason to kill the process, or ""."""
        if not self.is_frozen:
            return ""
        calls = self._heartbeat.read_calls()
        problem = f"has not responded for {self._silent_s:.0f} s"
        if calls:
            problem += f" while running job {', '.join(map(str, sorted(calls)))}"
        # A process sends no heartbeats during its imports, however long they take.
        is_hopeless = self._heartbeat.has_run_jobs and self._silent_s >= _MAX_FROZEN_S
        # Any of the functions can hold the GIL, so the latest limit applies at first.
        limits = [(end_s, job) for job, end_s in calls.items() if end_s < inf]
        end_s, job = (min if is_hopeless else max)(limits, default=(inf, 0))
        if now_s >= end_s + self._stop_timeout_s:
            return f"{problem}, and job {job} has exceeded its time limit"
        if now_s >= grace_end_s:
            return f"{problem}, and the grace period has ended"
        return problem if is_hopeless and end_s == inf else ""
