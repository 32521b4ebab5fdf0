"""Properties of the machine that affect the results: the Python build and the disk."""

import os
import platform
import statistics
import sys
import sysconfig
import time
from pathlib import Path
from tempfile import TemporaryFile

from rich.console import Console

SYNC_BYTES = 4096
_SYNCS = 50


def is_python_optimized() -> bool:
    """Return whether the interpreter was built with profile-guided optimization (PGO)."""
    # Debian's executable uses PGO, but sysconfig reports the shared library's build options.
    is_debian_build = sys.base_prefix == "/usr" and Path("/etc/debian_version").exists()
    options = sysconfig.get_config_var("CONFIG_ARGS") or ""
    return is_debian_build or "--enable-optimizations" in options


def describe_python() -> str:
    return (
        f"{platform.python_implementation()} {platform.python_version()} "
        f"({platform.python_compiler()}, {'with' if is_python_optimized() else 'without'} PGO)"
    )


def show_python(console: Console) -> None:
    """Print the Python build, and a warning if it is not optimized."""
    console.out(f"{describe_python()} on {len(os.sched_getaffinity(0))} cores", highlight=False)
    if not is_python_optimized():
        console.out(
            "warning: raftd is slower if Python lacks profile-guided optimization; use your "
            "distribution's Python, or build it with --enable-optimizations",
            style="yellow",
            highlight=False,
        )


def sync_time_s(directory: Path) -> float:
    """Return the median duration of a small write plus fdatasync, in seconds."""
    times = []
    with TemporaryFile(buffering=0, dir=directory) as file:
        for _ in range(_SYNCS):
            began = time.perf_counter()
            file.write(b"x" * SYNC_BYTES)
            os.fdatasync(file.fileno())
            times.append(time.perf_counter() - began)
    return statistics.median(times)
