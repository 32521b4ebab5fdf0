"""Measure the speed of this machine, so that tests can scale their CPU time limits."""

import time
from pathlib import Path

_ROUNDS = 5
#: Seconds that `_work` took on the machine on which the limits were measured.
_REFERENCE_S = 0.011


def _work() -> int:
    # strings, so that the cycle collector has nothing to do
    table = {number: str(number) for number in range(50_000)}
    return sum(len(table.pop(number)) for number in range(50_000))


def _measure_s() -> float:
    started_s = time.thread_time()
    _work()
    return time.thread_time() - started_s


def read_own_clock_s(pid: int) -> float:
    """Read a clock that stops while this thread or a process waits for a processor."""
    now_s = time.monotonic()
    paths = (Path(f"/proc/{name}/schedstat") for name in (pid, "thread-self"))
    return now_s - sum(int(path.read_text().split()[1]) for path in paths) / 1e9


def slowness() -> float:
    """Return how many times slower this machine is than the reference machine, at least 1."""
    return max(1.0, sorted(_measure_s() for _ in range(_ROUNDS))[_ROUNDS // 2] / _REFERENCE_S)
