"""The file system interface, implemented by both real and simulated disks.

All disk access in this package goes through it. Paths are `/`-separated strings.
"""

import errno
import fcntl
import os
import shutil
import weakref
from collections.abc import Callable, Container
from contextlib import closing, suppress
from typing import Protocol

from raftd.common.errors import DirectoryLocked
from raftd.common.system import files

_NO_LIMIT = 1 << 62
#: Names that the file system and the Finder of macOS create. They do not count as a node's data.
_FOREIGN_NAMES = frozenset({"lost+found", ".DS_Store"})
_TEMPORARY_ERRORS = frozenset(
    {errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.ENOBUFS}
    | {errno.EAGAIN, errno.EINTR, errno.EBUSY, errno.ETIMEDOUT}
)


class File(Protocol):
    """A file that is open for writing."""

    def write(self, offset: int, data: bytes) -> None:
        """Write all of `data` at `offset`. It is durable only after `sync`. Raises OSError."""

    def sync(self) -> None:
        """Make all written data durable (fdatasync). Raises OSError."""

    def evict(self) -> None:
        """Start writing cached data to disk, and remove already written data from the page cache.

        This is only advice to the kernel, and makes nothing durable.
        """

    def truncate(self, size: int) -> None:
        """Truncate the file to `size` bytes. Make the new size and all written data durable."""

    def close(self) -> None: ...


class FileSystem(Protocol):
    """File system operations."""

    def make_directory(self, path: str) -> None:
        """Create a directory and its missing parents durably. Do nothing if it exists."""

    def make_private(self, path: str) -> bool:
        """Remove all group and other permissions. Return whether any were set."""

    def lock(self, path: str) -> None:
        """Lock `path` until `unlock` is called or the process exits. Create it if necessary.

        Raises DirectoryLocked.
        """

    def unlock(self, path: str) -> None:
        """Release the lock on `path`."""

    def names(self, path: str) -> list[str]:
        """Return the sorted names in a directory, or an empty list if it does not exist."""

    def exists(self, path: str) -> bool: ...

    def read(self, path: str) -> bytes: ...

    def read_at(self, path: str, offset: int, size: int) -> bytes:
        """Return up to `size` bytes, fewer at the end of the file."""

    def read_uncached(self, path: str, offset: int, size: int) -> bytes:
        """Like `read_at`, but on Linux, read written data from the disk and do not cache it."""

    def size(self, path: str) -> int:
        """Return the size of a file in bytes."""

    def free(self, path: str) -> int:
        """Return the number of free bytes on the disk that contains `path`."""

    def open(self, path: str) -> File:
        """Open or create a file for writing. Creation is durable after `sync_directory`."""

    def truncate(self, path: str, size: int) -> None:
        """Truncate a file to `size` bytes durably."""

    def remove(self, path: str) -> None:
        """Remove a file. The removal is durable after `sync_directory`."""

    def remove_directory(self, path: str) -> None:
        """Remove a directory and its contents. The removal is neither atomic nor durable."""

    def rename(self, path: str, to: str) -> None:
        """Rename a file within its directory, or move a directory.

        The rename is durable after `sync_directory`. A file that has the new name is replaced.
        """

    def link(self, path: str, to: str) -> None:
        """Give a file a second name, which is durable after `sync_directory`.

        Raises OSError if the file system has no hard links.
        """

    def sync_directory(self, path: str) -> None:
        """Flush the directory entries of `path` to disk."""


def is_temporary(error: OSError) -> bool:
    """Return whether a failed read does not indicate damage, and can be repeated later."""
    return error.errno in _TEMPORARY_ERRORS


def list_by_number(fs: FileSystem, directory: str) -> list[str]:
    """Return the names in a directory, ordered by the number before the first hyphen.

    The numbers are padded with zeros, but can outgrow the padding.
    """
    return sorted(fs.names(directory), key=lambda name: (name.find("-"), name))


def write_and_sync(fs: FileSystem, path: str, offset: int, data: bytes) -> None:
    """Write `data` durably at `offset`. A new file also needs `sync_directory`."""
    with closing(fs.open(path)) as file:
        file.write(offset, data)
        file.sync()


class FileView:
    """The bytes of a file, up to its current size. Slices are read at least a block at a time."""

    def __init__(
        self,
        fs: FileSystem,
        path: str,
        block_bytes: int = 64 << 10,
        read: Callable[[str, int, int], bytes] | None = None,
    ) -> None:
        """`read` replaces `fs.read_at`."""
        self._read = read or fs.read_at
        self._path = path
        self._block_bytes = block_bytes
        self._size = fs.size(path)
        self._block = b""
        self._start = 0

    def __len__(self) -> int:
        return self._size

    def __getitem__(self, part: slice, /) -> bytes:
        start, stop, _ = part.indices(self._size)
        if start >= stop:
            return b""
        if start < self._start or stop > self._start + len(self._block):
            self._block = self._read(self._path, start, max(stop - start, self._block_bytes))
            self._start = start
        return self._block[start - self._start : stop - self._start]


def remove_if_exists(fs: FileSystem, path: str) -> None:
    """Remove a file unless it is already missing."""
    if fs.exists(path):
        fs.remove(path)


def remove_other_files(fs: FileSystem, directory: str, kept_paths: Container[str]) -> None:
    """Durably remove all files but `kept_paths`. Subdirectories remain."""
    for name in fs.names(directory):
        if f"{directory}/{name}" not in kept_paths:
            with suppress(IsADirectoryError):
                fs.remove(f"{directory}/{name}")
    fs.sync_directory(directory)


def recreate_if_removed(fs: FileSystem, directory: str) -> None:
    """Create a subdirectory of a running node again, unless its parent is missing too.

    The node can replace the lost files with its state in memory, but only if it does not exit.
    """
    if not fs.exists(directory) and fs.exists(os.path.dirname(directory)):
        fs.make_directory(directory)


class RealFile:
    """An operating system file."""

    def __init__(self, path: str) -> None:
        self._descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600)

    def write(self, offset: int, data: bytes) -> None:
        written = os.pwrite(self._descriptor, data, offset)
        while written < len(data):
            written += os.pwrite(self._descriptor, memoryview(data)[written:], offset + written)

    def sync(self) -> None:
        files.sync_data(self._descriptor)

    def evict(self) -> None:
        with suppress(OSError):  # `sync` reports write errors
            files.evict(self._descriptor)

    def truncate(self, size: int) -> None:
        os.ftruncate(self._descriptor, size)
        files.sync(self._descriptor)

    def close(self) -> None:
        os.close(self._descriptor)


class RealFileSystem:
    """The operating system's file system."""

    def __init__(self) -> None:
        self._locks: dict[str, int] = {}

    def make_directory(self, path: str) -> None:
        missing = []
        while path and not os.path.isdir(path):
            # Check again: another node may have created the directory since the first check.
            if os.path.lexists(path) and not os.path.isdir(path):
                raise NotADirectoryError(errno.ENOTDIR, os.strerror(errno.ENOTDIR), path)
            missing.append(path)
            path = os.path.dirname(path)
        for directory in reversed(missing):
            # Nodes that start at the same time may have a common parent directory.
            try:
                os.mkdir(directory, 0o700)
            except FileExistsError:
                if not os.path.isdir(directory):
                    raise
            self.sync_directory(os.path.dirname(directory) or ".")
        # An earlier process may have created the directory and crashed before syncing it.
        if not missing:
            self.sync_directory(os.path.dirname(path) or ".")

    def make_private(self, path: str) -> bool:
        mode = os.stat(path).st_mode
        if mode & 0o077:
            os.chmod(path, mode & 0o700)
        return bool(mode & 0o077)

    def lock(self, path: str) -> None:
        try:
            descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        except OSError as error:
            if error.errno != errno.EROFS:
                raise
            # A disk error often leaves the file system read-only, and tools must still read it.
            # Without the file, no process holds the lock.
            existing = path if os.path.exists(path) else os.path.dirname(path)
            descriptor = os.open(existing, os.O_RDONLY | os.O_CLOEXEC)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            os.close(descriptor)
            raise DirectoryLocked(
                f"{os.path.dirname(path)}: the data directory is in use by another raftd process; "
                "stop it first"
            ) from None
        self._locks[path] = descriptor

    def unlock(self, path: str) -> None:
        os.close(self._locks.pop(path))

    def names(self, path: str) -> list[str]:
        return sorted(set(os.listdir(path)) - _FOREIGN_NAMES) if os.path.isdir(path) else []

    def exists(self, path: str) -> bool:
        return os.path.exists(path)

    def read(self, path: str) -> bytes:
        with open(path, "rb") as file:
            return file.read()

    def read_at(self, path: str, offset: int, size: int) -> bytes:
        with open(path, "rb", buffering=0) as file:
            file.seek(offset)
            return file.read(size)

    def read_uncached(self, path: str, offset: int, size: int) -> bytes:
        with open(path, "rb", buffering=0) as file:
            files.evict(file.fileno(), offset, size)
            data = os.pread(file.fileno(), size, offset)
            files.evict(file.fileno(), offset, size)
            return data

    def size(self, path: str) -> int:
        return os.path.getsize(path)

    def free(self, path: str) -> int:
        disk = os.statvfs(path)
        # Some in-memory file systems report 0 blocks.
        return disk.f_bavail * disk.f_frsize if disk.f_blocks else _NO_LIMIT

    def open(self, path: str) -> File:
        return RealFile(path)

    def truncate(self, path: str, size: int) -> None:
        with closing(RealFile(path)) as file:
            file.truncate(size)

    def remove(self, path: str) -> None:
        files.remove(path)

    def remove_directory(self, path: str) -> None:
        shutil.rmtree(path)

    def rename(self, path: str, to: str) -> None:
        os.rename(path, to)

    def link(self, path: str, to: str) -> None:
        os.link(path, to)

    def sync_directory(self, path: str) -> None:
        descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            files.sync(descriptor)
        finally:
            os.close(descriptor)


class PinningFileSystem(RealFileSystem):
    """A file system that keeps files with one of `suffixes` open once they have been read.

    A tool can therefore read such a file again after a running node has removed it.
    """

    def __init__(self, *suffixes: str) -> None:
        super().__init__()
        self._suffixes = suffixes
        self._descriptors: dict[str, int] = {}

    def _pin(self, path: str) -> int:
        if path not in self._descriptors:
            self._descriptors[path] = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
            weakref.finalize(self, os.close, self._descriptors[path])
        return self._descriptors[path]

    def read_at(self, path: str, offset: int, size: int) -> bytes:
        if not path.endswith(self._suffixes):
            return super().read_at(path, offset, size)
        return os.pread(self._pin(path), size, offset)

    def size(self, path: str) -> int:
        if not path.endswith(self._suffixes):
            return super().size(path)
        return os.fstat(self._pin(path)).st_size
