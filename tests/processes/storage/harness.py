"""The free space of a file system."""

from __future__ import annotations

import os
from pathlib import Path

MEBI = 1 << 20


def get_free_bytes(directory: Path) -> int:
    disk = os.statvfs(directory)
    return disk.f_bavail * disk.f_frsize
