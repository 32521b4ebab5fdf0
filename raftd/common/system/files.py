"""Durable writes, the page cache, and files without a name. This module also works on Windows."""

import errno
import os
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager

if sys.platform == "darwin":
    import fcntl

    _UNSUPPORTED = (errno.ENOTSUP, errno.EOPNOTSUPP, errno.ENOTTY, errno.EINVAL)

    def sync(descriptor: int) -> None:
        """Make a file durable. On macOS, fsync leaves the data in the drive's cache."""
        try:
            fcntl.fcntl(descriptor, fcntl.F_FULLFSYNC)
        except OSError as error:
            if error.errno not in _UNSUPPORTED:  # a second attempt could hide lost data (R17)
                raise
            os.fsync(descriptor)  # a network file system, for example
else:
    sync = os.fsync

if sys.platform == "linux":
    #: Like `sync`, but it can omit metadata that is not needed to read the file.
    sync_data = os.fdatasync
    remove = os.unlink

    def evict(descriptor: int, offset: int = 0, size: int = 0) -> None:
        """Drop durable data from the page cache. A `size` of 0 means the rest of the file."""
        os.posix_fadvise(descriptor, offset, size, os.POSIX_FADV_DONTNEED)

else:
    sync_data = sync

    def remove(path: str) -> None:
        """Remove a file. Like Linux, report a directory with EISDIR instead of EPERM."""
        if os.path.isdir(path) and not os.path.islink(path):
            raise IsADirectoryError(errno.EISDIR, os.strerror(errno.EISDIR), path)
        os.unlink(path)

    def evict(descriptor: int, offset: int = 0, size: int = 0) -> None:
        """Do nothing: macOS lacks posix_fadvise."""


if sys.platform == "linux":
    import ctypes

    #: Builds of Python for an old glibc, such as conda's, lack `os.memfd_create`.
    _memfd_create = ctypes.CDLL(None, use_errno=True).memfd_create
    _MFD_CLOEXEC = 1

    def create_unnamed(label: str) -> int:
        """Return the descriptor of an empty file. A container may have no writable directory."""
        if (descriptor := int(_memfd_create(label.encode(), _MFD_CLOEXEC))) < 0:
            raise OSError(number := ctypes.get_errno(), os.strerror(number))
        return descriptor

    @contextmanager
    def provide_path(data: bytes) -> Iterator[str]:
        """Provide a path to the data during the block. Only Linux keeps the data off the disk."""
        with open(create_unnamed("raftd"), "wb") as file:
            file.write(data)
            file.flush()
            yield f"/proc/self/fd/{file.fileno()}"
else:

    def create_unnamed(label: str) -> int:
        descriptor, path = tempfile.mkstemp(prefix=label)
        os.unlink(path)
        return descriptor

    @contextmanager
    def provide_path(data: bytes) -> Iterator[str]:
        with tempfile.TemporaryDirectory() as directory:
            with open(path := os.path.join(directory, "data"), "wb") as file:
                file.write(data)
            yield path
