"""An in-memory disk that loses unsynced data in a power failure.

Each file has two images. Processes read and write `cached` (the page cache), and a sync copies
changes to `durable`. When simulating a power failure, the caller chooses which unsynced sectors
survive.
"""

import errno
from collections.abc import Callable
from copy import copy as copy_shallowly
from random import Random
from typing import NamedTuple, Self

from raftd.common.errors import DirectoryLocked
from raftd.common.limits import SECTOR_BYTES
from raftd.lab.sim.environment.scheduler import US
from raftd.server.storage import log_damage
from raftd.server.storage.bodies import BODIES_SUFFIX
from raftd.server.storage.filesystem import File

#: Returns whether an unsynced sector survives, given the path and the sector number. Sector -1
#: represents the directory entry.
Keep = Callable[[str, int], bool]

_UNLIMITED = 1 << 50  # bytes
#: The unit in which file systems allocate space. A file can fill its last block on a full disk.
_BLOCK_BYTES = 4096


class DiskSpeed(NamedTuple):
    """The duration of an fsync, and the rate at which it stores the data that was written."""

    sync_us: int
    bytes_per_s: int


class NoSpace(OSError):
    """A write that exceeds the capacity of a disk. The part that fits has been written."""

    def __init__(self) -> None:
        super().__init__(errno.ENOSPC, "the simulated disk has reached its capacity")


def keep_nothing(path: str, sector: int) -> bool:
    return False


class _FileContent:
    def __init__(self) -> None:
        self.cached = bytearray()
        self.durable = bytearray()
        self.dirty: set[int] = set()  # sectors that the next sync writes
        #: Previous durable content, by offset.
        self.previous_content: dict[int, bytes] = {}
        self.is_directory_entry_durable = False

    def copy(self) -> _FileContent:
        copy = _FileContent()
        copy.cached[:], copy.durable[:] = self.cached, self.durable
        copy.dirty, copy.previous_content = set(self.dirty), dict(self.previous_content)
        copy.is_directory_entry_durable = self.is_directory_entry_durable
        return copy


class MemoryFile:
    def __init__(self, disk: MemoryFileSystem, path: str) -> None:
        self._disk = disk
        self._image = disk.files[path]

    def write(self, offset: int, data: bytes) -> None:
        self._disk.maybe_inject_fault("write")
        image = self._image.cached
        if offset + len(data) > len(image) + -len(image) % _BLOCK_BYTES:
            room = self._disk.free("") + len(image) - offset
            if room < len(data):
                if room > 0:
                    self._store(offset, data[:room])
                raise NoSpace
        self._store(offset, data)

    def _store(self, offset: int, data: bytes) -> None:
        image = self._image.cached
        if len(image) < offset:
            image.extend(bytes(offset - len(image)))
        image[offset : offset + len(data)] = data
        sector = self._disk.sector
        self._image.dirty.update(range(offset // sector, (offset + len(data) - 1) // sector + 1))

    def sync(self) -> None:
        """Write the dirty sectors.

        As on Linux, a failed sync marks the sectors clean, so a later sync will not write them.
        """
        image = self._image
        dirty, image.dirty = image.dirty, set()
        self._disk.maybe_inject_fault("sync")
        self._disk.syncs += 1
        self._disk.charge_sync(len(dirty) * self._disk.sector)
        image.durable.extend(bytes(max(0, len(image.cached) - len(image.durable))))
        size = self._disk.sector
        for start in (sector * size for sector in dirty):
            image.previous_content[start] = bytes(image.durable[start : start + size])
            image.durable[start : start + size] = image.cached[start : start + size]

    def evict(self) -> None:
        """Do nothing: a crash can already keep any of the dirty sectors."""

    def truncate(self, size: int) -> None:
        self._disk.maybe_inject_fault("write")
        image = self._image
        del image.cached[size:], image.durable[size:]
        image.dirty = {number for number in image.dirty if number * self._disk.sector < size}
        self.sync()  # does not retry sectors from an earlier failed sync

    def close(self) -> None:
        pass


class MemoryFileSystem:
    """A node's disk. `fault(operation)` can raise OSError for "write", "sync" or "read"."""

    def __init__(self, sector: int = SECTOR_BYTES) -> None:
        """`sector` is the granularity of lost and torn writes, in bytes."""
        self.sector = sector
        self.files: dict[str, _FileContent] = {}
        self.directories: set[str] = set()
        self.syncs = 0
        #: With None, an operation of the disk thread takes the same time whatever it does.
        self.speed: DiskSpeed | None = None
        #: The total duration of all fsyncs at that speed.
        self.busy_us = 0
        self.fault: Callable[[str], None] = lambda operation: None
        self._locked: set[str] = set()
        #: Files whose removal is not durable yet.
        self._removed: dict[str, _FileContent] = {}
        #: Renames that are not yet durable, mapping each new name to the old name.
        self._renamed: dict[str, str] = {}
        #: The files that those renames have replaced.
        self._replaced: dict[str, _FileContent] = {}

    def maybe_inject_fault(self, operation: str) -> None:
        self.fault(operation)

    def charge_sync(self, size_bytes: int) -> None:
        if self.speed is not None:
            self.busy_us += self.speed.sync_us + size_bytes * US // self.speed.bytes_per_s

    def crash(self, keep: Keep = keep_nothing) -> None:
        """Simulate a power failure.

        Release the locks and discard all unsynced data that `keep` does not select.
        """
        self._locked.clear()
        for path, old in self._renamed.items():
            if path in self.files and (
                not self._removed[old].is_directory_entry_durable or keep(path, -1)
            ):
                # The file has either the old or the new name.
                source = self._removed.pop(old)
                self.files[path].is_directory_entry_durable = source.is_directory_entry_durable
        self.files = {
            **{path: image for path, image in self._removed.items() if not keep(path, -1)},
            **self.files,
        }
        replaced, self._removed, self._renamed, self._replaced = self._replaced, {}, {}, {}
        for path in list(self.files):
            image = self.files[path]
            if not image.is_directory_entry_durable and not keep(path, -1):
                if path not in replaced:
                    del self.files[path]
                    continue
                image = self.files[path] = replaced[path]
            image.is_directory_entry_durable = True
            size = len(image.durable)
            for start in range(0, len(image.cached), self.sector):
                stop = start + self.sector
                if image.cached[start:stop] != image.durable[start:stop] and keep(
                    path, start // self.sector
                ):
                    size = max(size, min(stop, len(image.cached)))
                    image.durable.extend(bytes(max(0, size - len(image.durable))))
                    image.durable[start:stop] = image.cached[start:stop]
            image.cached[:] = image.durable
            image.dirty.clear()

    def copy(self) -> Self:
        """Return a copy of this disk with no locks or faults."""
        copy = type(self)(self.sector)
        copy.directories = set(self.directories)
        copy.files = {path: image.copy() for path, image in self.files.items()}
        copy._removed = {path: image.copy() for path, image in self._removed.items()}
        copy._renamed = dict(self._renamed)
        copy._replaced = {path: image.copy() for path, image in self._replaced.items()}
        return copy

    def exit(self) -> None:
        """Simulate a process exit, which releases locks but preserves the page cache."""
        self._locked.clear()

    # -- FileSystem ---------------------------------------------------------------------------

    def make_directory(self, path: str) -> None:
        self.directories.add(path)

    def make_private(self, path: str) -> bool:
        return False

    def lock(self, path: str) -> None:
        if path in self._locked:
            raise DirectoryLocked(path)
        self._locked.add(path)

    def unlock(self, path: str) -> None:
        self._locked.discard(path)

    def names(self, path: str) -> list[str]:
        prefix = f"{path}/"
        paths = [name for name in (*self.files, *self.directories) if name.startswith(prefix)]
        return sorted({name.removeprefix(prefix).partition("/")[0] for name in paths})

    def exists(self, path: str) -> bool:
        return path in self.files or path in self.directories

    def read(self, path: str) -> bytes:
        self.maybe_inject_fault("read")
        return bytes(self.files[path].cached)

    def read_at(self, path: str, offset: int, size: int) -> bytes:
        self.maybe_inject_fault("read")
        return bytes(self._find(path).cached[offset : offset + size])

    def _find(self, path: str) -> _FileContent:
        if path not in self.files:
            raise FileNotFoundError(errno.ENOENT, "simulated", path)
        return self.files[path]

    def read_uncached(self, path: str, offset: int, size: int) -> bytes:
        return self.read_at(path, offset, size)

    def size(self, path: str) -> int:
        return len(self._find(path).cached)

    def free(self, path: str) -> int:
        return _UNLIMITED

    def open(self, path: str) -> File:
        self.files.setdefault(path, _FileContent())
        return MemoryFile(self, path)

    def truncate(self, path: str, size: int) -> None:
        MemoryFile(self, path).truncate(size)

    def remove(self, path: str) -> None:
        self._removed[path] = self._replaced.pop(path, self.files.pop(path))
        self._renamed.pop(path, None)

    def remove_directory(self, path: str) -> None:
        for name in [name for name in self.files if name.startswith(f"{path}/")]:
            self.remove(name)
        self.directories -= {name for name in self.directories if f"{name}/".startswith(f"{path}/")}

    def _rename_directory(self, path: str, to: str) -> None:
        """Rename a directory. Like its creation, this is durable at once."""

        def move(name: str) -> str:
            return to + name.removeprefix(path) if f"{name}/".startswith(f"{path}/") else name

        self.directories = set(map(move, self.directories))
        self.files = {move(name): image for name, image in self.files.items()}
        self._removed = {move(name): image for name, image in self._removed.items()}
        self._renamed = {move(name): move(old) for name, old in self._renamed.items()}

    def rename(self, path: str, to: str) -> None:
        self.maybe_inject_fault("write")
        if path in self.directories:
            self._rename_directory(path, to)
            return
        if to in self.files and self.files[to].is_directory_entry_durable:
            self._replaced[to] = self.files[to]
        self._removed[path] = self.files.pop(path)
        image = self.files[to] = self._removed[path].copy()
        image.is_directory_entry_durable = False
        self._renamed[to] = path

    def link(self, path: str, to: str) -> None:
        self.maybe_inject_fault("write")
        image = self.files[to] = copy_shallowly(self.files[path])  # the content is shared
        image.is_directory_entry_durable = False

    def sync_directory(self, path: str) -> None:
        self.maybe_inject_fault("sync")
        self.charge_sync(0)
        for name, image in self.files.items():
            if name.startswith(f"{path}/"):
                image.is_directory_entry_durable = True
        self._removed = {
            name: image for name, image in self._removed.items() if not name.startswith(f"{path}/")
        }
        self._renamed = {
            name: old for name, old in self._renamed.items() if not name.startswith(f"{path}/")
        }
        self._replaced = {
            name: image for name, image in self._replaced.items() if name in self._renamed
        }


class Interrupted(BaseException):
    """The process was killed or lost power during an operation.

    This is not a subclass of Exception, so that production code does not catch it.
    """

    def __init__(self, power: bool) -> None:
        super().__init__("power failure" if power else "SIGKILL")
        self.power = power


class Disk(MemoryFileSystem):
    """A disk that supports injected I/O errors and offline corruption."""

    def __init__(self, sector: int = SECTOR_BYTES) -> None:
        super().__init__(sector)
        self.is_full = False
        #: Number of the next reads of body files that fail with a temporary error.
        self.temporary_errors = 0
        #: The size of the disk in bytes, or None for no limit.
        self.capacity: int | None = None
        #: Whether the capacity was set while the node was running, so that a write may not fit.
        self.has_shrunk = False
        self._planned_errors: dict[str, BaseException] = {}
        #: Number of operations until the interruption, and whether it is a power failure.
        self._interrupt: tuple[int, bool] | None = None
        self.fault = self._fault

    def fail_next(self, operation: str, error_code: int = errno.EIO) -> None:
        """Make the next "read", "write" or "sync" raise OSError."""
        self._planned_errors[operation] = OSError(error_code, "simulated")

    def interrupt_in(self, operations: int, power: bool) -> None:
        """Make the Nth write or sync from now raise Interrupted, where N is `operations`."""
        self._interrupt = (operations, power)

    def clear_disk_full(self) -> None:
        """Clear the disk-full condition."""
        self.is_full = False

    @property
    def used(self) -> int:
        """The total size of all files."""
        return sum({id(image.cached): len(image.cached) for image in self.files.values()}.values())

    def limit_free_space(self, size: int) -> None:
        """Limit the free space to `size` bytes until `remove_limit` is called."""
        self.capacity = self.used + size
        self.has_shrunk = True

    def remove_limit(self) -> None:
        self.capacity = None

    def free(self, path: str) -> int:
        if self.is_full:
            return 0
        return super().free(path) if self.capacity is None else max(0, self.capacity - self.used)

    def clear_faults(self) -> None:
        """Cancel all planned faults."""
        self._planned_errors.clear()
        self.temporary_errors = 0
        self._interrupt = None

    def _fault(self, operation: str) -> None:
        error = self._planned_errors.pop(operation, None)
        if error is not None:
            raise error
        if operation == "write" and self.is_full:
            raise OSError(errno.ENOSPC, "simulated")
        if self._interrupt is not None and operation != "read":
            remaining, power = self._interrupt
            self._interrupt = (remaining - 1, power)
            if remaining <= 1:
                self._interrupt = None
                raise Interrupted(power)

    def after_power_loss(self) -> MemoryFileSystem:
        """Return a read-only copy of the content that would survive a power failure now."""
        surviving = MemoryFileSystem(self.sector)
        surviving.directories = set(self.directories)
        for path, image in {**self._removed, **self.files, **self._replaced}.items():
            if image.is_directory_entry_durable:
                copy = surviving.files[path] = _FileContent()
                copy.cached = copy.durable = image.durable  # shared, because the copy is read-only
        return surviving

    # -- offline damage -----------------------------------------------------------------------

    def damage(self, kind: str, random: Random) -> str | None:
        """Apply the given `kind` of damage to durable data (see `DAMAGES`).

        Return a description, or None if there is nothing suitable to damage.
        """
        kind, _, target = kind.partition(" ")
        suffix = {"vote": (".a", ".b"), "snap": (".snap",)}.get(target, (".log",))
        paths = [
            path
            for path in sorted(self.files, key=lambda path: (len(path), path))  # by number
            if path.endswith(suffix) and self.files[path].durable
        ]
        if kind == "truncated":
            paths = paths[:-1]  # storage cannot detect that the last segment is truncated
        if not paths:
            return None
        path = random.choice(paths)
        image = self.files[path]
        if kind == "missing":
            del self.files[path]
            return f"{path}: deleted"
        if kind == "truncated":
            size = random.randrange(len(image.durable))
            del image.durable[size:]
            return self._damaged(path, f"truncated to {size} bytes")
        if target == "tail":
            path = paths[-1]  # damage the last batch, which may have been acknowledged
            image = self.files[path]
            scan = self._scan(path)
            if not scan.end:
                return None  # the segment header is incomplete
            offset = random.randrange(scan.last_batch, scan.end)
            image.durable[offset] ^= 1 << random.randrange(8)
            return self._damaged(path, f"flipped a bit at offset {offset} in the last batch")
        last = len(image.durable)
        if suffix == (".log",) and path == paths[-1] and kind != "corrupt":
            last = self._scan(path).last_batch  # storage cannot detect zeros after this offset
        # Only whole sectors can revert to older content.
        sectors = range(
            0,
            last if kind == "corrupt" or target == "vote" else max(0, last - self.sector + 1),
            self.sector,
        )
        if not sectors:
            return None
        start = random.choice(sectors)
        if kind == "corrupt":
            offset = random.randrange(start, min(start + self.sector, len(image.durable)))
            image.durable[offset] ^= 1 << random.randrange(8)
            return self._damaged(path, f"flipped a bit at offset {offset}")
        older = image.previous_content.get(start, b"")
        image.durable[start : start + self.sector] = older.ljust(
            min(self.sector, len(image.durable) - start), b"\0"
        )
        return self._damaged(path, f"reverted the sector at offset {start}")

    def corrupt_received_snapshot(self, random: Random) -> bool:
        """Flip a bit in a partially received snapshot. Return False if there is no data yet."""
        image = next(
            (self.files[path] for path in sorted(self.files) if path.endswith("received.part")),
            None,
        )
        if image is None or not image.cached:
            return False
        image.cached[random.randrange(len(image.cached))] ^= 1 << random.randrange(8)
        return True

    def flip_bit(self, path: str, offset: int) -> None:
        """Flip a bit in the cache and on the disk, if the file has a byte at `offset`."""
        image = self.files.get(path)
        for content in (image.cached, image.durable) if image is not None else ():
            if offset < len(content):
                content[offset] ^= 1

    def cut_off(self, path: str, size: int) -> None:
        """Lose the end of a file, or the whole file if `size` is 0."""
        image = self.files[path] if size else self.files.pop(path)
        del image.cached[size:], image.durable[size:]

    def read_at(self, path: str, offset: int, size: int) -> bytes:
        if self.temporary_errors and path.endswith(BODIES_SUFFIX):
            self.temporary_errors -= 1
            raise OSError(errno.EMFILE, "simulated")
        return super().read_at(path, offset, size)

    def _damaged(self, path: str, description: str) -> str:
        image = self.files[path]
        image.cached[:] = image.durable
        return f"{path}: {description}"

    def _scan(self, path: str) -> log_damage.Scan:
        """Scan the durable contents of `path`, which must be the newest segment."""
        return log_damage.scan_segment(
            bytes(self.files[path].durable), *_parse_segment_name(path), None, is_newest=True
        )


#: Kinds of damage. Each name consists of an effect and a target. "corrupt tail" (a bit flip in the
#: last batch) has extra weight because it is the only kind that resembles a torn write.
DAMAGES = (
    *("corrupt tail",) * 4,
    *("corrupt log", "stale log", "truncated log", "missing log"),
    *("corrupt vote", "stale vote"),
    *("corrupt snap", "missing snap"),
)


def _parse_segment_name(path: str) -> tuple[int, bytes]:
    """Parse the number and ID from a segment's file name."""
    number, id = path.rpartition("/")[2].removesuffix(".log").split("-")
    return int(number), bytes.fromhex(id)
