"""The copy of a data directory that a diverged node keeps for inspection.

The copy is a subdirectory with hard links to the files, so it takes disk space only once the node
has removed them. Without hard links, the files are copied. The offline tools can read the copy, but
no node starts on it.
"""

import errno
from collections.abc import Iterable, Mapping
from contextlib import closing

from msgspec.structs import replace

from raftd.server.storage.filesystem import FileSystem
from raftd.server.storage.vote import Identity, VoteFile

_PREFIX = "diverged-"
#: Maximum number of copies. The oldest ones show how the problem began, so the newest is replaced.
MAX_COPIES = 3
_BLOCK_BYTES = 1 << 20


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
    names = {path: partial + path.removeprefix(directory) for path in filter(fs.exists, paths)}
    _copy_files(
        fs, {path: to for path, to in names.items() if not _try_link(fs, path, to)}, partial
    )
    VoteFile(fs, partial).write(replace(identity, is_retired=True))
    for path in directories:
        fs.sync_directory(path)
    for name in _list_copies(fs, directory)[MAX_COPIES - 1 :]:
        fs.remove_directory(f"{directory}/{name}")
    fs.rename(partial, target)
    fs.sync_directory(directory)
    return target


def move_copies(fs: FileSystem, directory: str, to: str) -> None:
    """Move the copies in `directory` durably to the directory `to`. Raises OSError."""
    for name in _list_copies(fs, directory):
        fs.rename(f"{directory}/{name}", f"{to}/{name}")
        fs.sync_directory(to)


def _list_copies(fs: FileSystem, directory: str) -> list[str]:
    """Return the names of the copies, oldest first."""
    suffixes = [name[len(_PREFIX) :] for name in fs.names(directory) if name.startswith(_PREFIX)]
    return [_PREFIX + suffix for suffix in sorted(filter(str.isdecimal, suffixes), key=int)]


def _try_link(fs: FileSystem, path: str, to: str) -> bool:
    try:
        fs.link(path, to)
    except OSError as error:
        if error.errno == errno.ENOSPC:
            raise
        return False  # file systems report the lack of hard links with various errors
    return True


def _copy_files(fs: FileSystem, names: Mapping[str, str], directory: str) -> None:
    """Copy each file to its new name in `directory`, unless that would fill the disk."""
    needed_bytes = sum(map(fs.size, names)) * 5 // 4  # the log keeps growing
    if needed_bytes > fs.free(directory):
        raise OSError(
            f"its files cannot be linked, and copying them needs {(needed_bytes >> 20) + 1} MiB "
            "of free space (see `raftd docs repairs states`)"
        )
    for path, to in names.items():
        with closing(fs.open(to)) as file:
            for offset in range(0, fs.size(path), _BLOCK_BYTES):
                file.write(offset, fs.read_at(path, offset, _BLOCK_BYTES))
            file.sync()
