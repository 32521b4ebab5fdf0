"""The memory limits of a container."""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

_HIERARCHICAL_LIMIT = re.compile(r"^hierarchical_memory_limit (\d+)$", re.MULTILINE)


def read_cgroup_limits(proc: Path) -> Iterator[int]:
    """Yield the memory limits of the process's cgroups and their parents, for versions 1 and 2."""
    try:
        groups = os.fsdecode((proc / "self/cgroup").read_bytes()).splitlines()
        mounts = os.fsdecode((proc / "self/mountinfo").read_bytes()).splitlines()
    except OSError:
        return
    paths = {
        controller: Path(path)
        for _, controllers, path in (line.split(":", 2) for line in groups)
        for controller in controllers.split(",")
    }
    for mount in mounts:
        _, _, _, root, mount_point, *_, kind, _, options = mount.split(" ")
        if kind == "cgroup2":
            path, names = paths.get(""), ["memory.max", "memory.high"]
        elif kind == "cgroup" and "memory" in options.split(","):
            path, names = paths.get("memory"), ["memory.limit_in_bytes"]
        else:
            continue
        root, mount_point = _unescape(root), _unescape(mount_point)
        if path is None or not path.is_relative_to(root):
            continue
        group = path.relative_to(root)
        # In version 1, this includes parents above the mount's root, such as the task on ECS.
        with suppress(OSError):
            statistics = Path(mount_point, group, "memory.stat").read_text()
            yield from map(int, _HIERARCHICAL_LIMIT.findall(statistics))
        for directory in (group, *group.parents):
            for name in names:
                with suppress(OSError, ValueError):  # "max" means unlimited
                    yield int(Path(mount_point, directory, name).read_text())


def _unescape(path: str) -> str:
    """Decode a path in `mountinfo`, which has octal escapes for white space and backslashes."""
    return re.sub(r"\\([0-7]{3})", lambda match: chr(int(match[1], 8)), path)
