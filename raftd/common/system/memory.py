"""The memory of processes, and the allocator of the C library."""

import ctypes
import mmap
import os
import re
import sys
from contextlib import suppress
from pathlib import Path

PROC = Path("/proc")
_MAX_RSS_UNIT_BYTES = 1 if sys.platform == "darwin" else 1 << 10
_M_ARENA_MAX = -8  # from glibc's malloc.h


def measure_machine_bytes() -> int:
    """Return the size of the physical memory."""
    return os.sysconf("SC_PHYS_PAGES") * mmap.PAGESIZE


def measure_own_peak_bytes() -> int:
    """Return the highest resident size of this process."""
    import resource  # Windows lacks this module

    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * _MAX_RSS_UNIT_BYTES


def measure_peak_bytes(pid: int) -> int | None:
    """Return a child's highest resident size, or None after its exit. Raises OSError if unknown."""
    peak = re.search(rb"^VmHWM:\s*(\d+) kB", (PROC / f"{pid}/status").read_bytes(), re.M)
    return int(peak[1]) << 10 if peak else None


def count_address_space_pages(proc: Path) -> int:
    """Return the size of this process's address space. Raises OSError if it is unknown."""
    return int((proc / "self/statm").read_text().split()[0])


def find_private_memory() -> str:
    """Return the megabytes that this process does not share with its parent, or "" if unknown."""
    try:
        with open("/proc/self/smaps_rollup", encoding="ascii") as file:
            kib = sum(int(line.split()[1]) for line in file if line.startswith("Private_"))
    except OSError:
        return ""
    return str(kib >> 10)


def use_one_arena() -> None:
    """Make new threads share the malloc arena of the main thread."""
    with suppress(AttributeError):  # only glibc has arenas
        ctypes.CDLL(None).mallopt(_M_ARENA_MAX, 1)


def release_free_memory() -> None:
    """Return free heap pages to the system. glibc returns only those at the end of the heap."""
    with suppress(AttributeError):  # another C library
        ctypes.CDLL(None).malloc_trim(0)
