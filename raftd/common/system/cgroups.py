"""The limits of a container."""

import os
import re
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

_HIERARCHICAL_LIMIT = re.compile(r"^hierarchical_memory_limit (\d+)$", re.MULTILINE)


def read_cgroup_limits(proc: Path) -> Iterator[int]:
    """Yield the memory limits of the process's cgroups and their parents, for versions 1 and 2."""
    for directory in list_cgroups(proc, "memory"):
        # In version 1, this includes parents above the mount's root, such as the task on ECS.
        with suppress(OSError):
            statistics = (directory / "memory.stat").read_text()
            yield from map(int, _HIERARCHICAL_LIMIT.findall(statistics))
        for name in ("memory.max", "memory.high", "memory.limit_in_bytes"):
            with suppress(OSError, ValueError):  # "max" means unlimited
                yield int((directory / name).read_text())


def list_cgroups(proc: Path, controller: str) -> Iterator[Path]:
    """Yield the directories of the process's cgroups for `controller`, and of their parents."""
    try:
        groups = os.fsdecode((proc / "self/cgroup").read_bytes()).splitlines()
        mounts = os.fsdecode((proc / "self/mountinfo").read_bytes()).splitlines()
    except OSError:
        return
    paths = {
        name: Path(path)
        for _, names, path in (line.split(":", 2) for line in groups)
        for name in names.split(",")
    }
    for mount in mounts:
        _, _, _, root, mount_point, *_, kind, _, options = mount.split(" ")
        if kind == "cgroup2":
            path = paths.get("")
        elif kind == "cgroup" and controller in options.split(","):
            path = paths.get(controller)
        else:
            continue
        root, mount_point = _unescape(root), _unescape(mount_point)
        if path is not None and path.is_relative_to(root):
            group = path.relative_to(root)
            yield from (mount_point / directory for directory in (group, *group.parents))


def _unescape(path: str) -> str:
    """Decode a path in `mountinfo`, which has octal escapes for white space and backslashes."""
    return re.sub(r"\\([0-7]{3})", lambda match: chr(int(match[1], 8)), path)
