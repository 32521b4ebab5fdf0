"""Attributes and limits of the current process, and the clock that it shares with later ones."""

import ctypes
import resource
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial

from raftd.common.limits import MAX_DESCRIPTORS

_PR_SET_PDEATHSIG = 1
_PR_SET_DUMPABLE = 4
#: OPEN_MAX of macOS. Its `poll` rejects more descriptors, and older versions reject a higher limit.
_MAX_POLLED_DESCRIPTORS = 10_240

if sys.platform == "linux":
    # Resolve the function before a fork: in the child, the dynamic loader's lock could be held by a
    # thread that no longer exists.
    _prctl = ctypes.CDLL(None).prctl
else:

    def _prctl(*arguments: int) -> None:
        """Do nothing."""


def signal_at_death_of_parent(number: int) -> None:
    """Have Linux send a signal to this process when its parent dies, or none if `number` is 0."""
    _prctl(_PR_SET_PDEATHSIG, number, 0, 0, 0)


def disable_core_dump() -> None:
    """Keep Linux from writing a core dump of this process."""
    _prctl(_PR_SET_DUMPABLE, 0, 0, 0, 0)


def prefer_as_oom_victim() -> None:
    """Have Linux kill this process first if memory runs out.

    In a cgroup with `memory.oom.group`, as on Kubernetes, it kills all processes.
    """
    with suppress(OSError), open("/proc/self/oom_score_adj", "wb", buffering=0) as score:
        score.write(b"1000")


def adjust_descriptor_limit() -> int:
    """Set the open file limit to the highest value that a node can use, and return it."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if sys.platform == "darwin":
        limit = _MAX_POLLED_DESCRIPTORS
    elif soft == resource.RLIM_INFINITY:
        return MAX_DESCRIPTORS
    else:
        limit = max(soft, MAX_DESCRIPTORS)
    if hard != resource.RLIM_INFINITY:
        limit = min(limit, hard)
    if limit != soft:
        resource.setrlimit(resource.RLIMIT_NOFILE, (limit, hard))
    return limit


def find_boot_clock() -> tuple[str, Callable[[], float]] | None:
    """Return the id of this boot and a clock for the seconds since, or None without an id."""
    if sys.platform == "linux":
        with suppress(OSError), open("/proc/sys/kernel/random/boot_id") as file:
            return file.read().strip(), partial(time.clock_gettime, time.CLOCK_BOOTTIME)
    return None
