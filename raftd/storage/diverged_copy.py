"""The copy of a data directory that a diverged node keeps for inspection.

The copy is a subdirectory with hard links to the files, so it takes disk space only once the node
has removed them. The offline tools can read it, but no node starts on it.
"""

from __future__ import annotations

from collections.abc import Iterable

from msgspec.structs import replace

from raftd.storage.filesystem import FileSystem
from raftd.storage.vote import Identity, VoteFile

_PREFIX = "diverged-"
#: Maximum number of copies. The oldest ones show how the problem began, so the newest is replaced.
MAX_COPIES = 3


def keep_copy(fs: FileSystem, directory: str, identity: Identity, paths: Iterable[str]) -> str:
    """Copy the files at `paths`, which no longer change, and return the path of the copy.

    Do nothing if the copy for this divergence exists. Raises OSError.
    """
    target, partial = f"{directory}/{_PREFIX}{identity.diverged_index}", f"{directory}/copy.part"
    if fs.exists(target):
        return target
    if fs.exists(partial):
        fs.remove_directory(partial)
    directories = [partial, *(f"{partial}/{name}" for name in ("log", "snap", "bodies"))]
    for path in directories:
        fs.make_directory(path)
    for path in filter(fs.exists, paths):
        fs.link(path, partial + path.removeprefix(directory))
    VoteFile(fs, partial).write(replace(identity, is_retired=True))
    for path in directories:
        fs.sync_directory(path)
    suffixes = [name[len(_PREFIX) :] for name in fs.names(directory) if name.startswith(_PREFIX)]
    for index in sorted(map(int, filter(str.isdecimal, suffixes)))[MAX_COPIES - 1 :]:
        fs.remove_directory(f"{directory}/{_PREFIX}{index}")
    fs.rename(partial, target)
    fs.sync_directory(directory)
    return target
