"""The number of processors that the tests can use."""

import math
import os
from contextlib import suppress
from pathlib import Path

from raftd.common.system.cgroups import list_cgroups
from raftd.common.system.memory import PROC

#: The files with a quota and its period, in versions 2 and 1 of cgroups.
_QUOTA_FILES = (("cpu.max",), ("cpu.cfs_quota_us", "cpu.cfs_period_us"))


def count_processors(proc: Path = PROC) -> int:
    """Return the number of processors of this process, or its container's limit if that is less."""
    counts = [len(os.sched_getaffinity(0)) if proc.exists() else os.cpu_count() or 1]
    for directory in list_cgroups(proc, "cpu"):
        for names in _QUOTA_FILES:
            with suppress(OSError, ValueError):  # "max" means unlimited
                text = " ".join((directory / name).read_text() for name in names)
                quota_us, period_us = map(int, text.split())
                if quota_us > 0:
                    counts.append(math.ceil(quota_us / period_us))
    return min(counts)
