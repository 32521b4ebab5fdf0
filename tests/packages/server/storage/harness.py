"""A store on a simulated disk, with workers that tests control."""

import errno
from collections import deque
from collections.abc import Callable, Iterable
from random import Random
from types import SimpleNamespace

from twisted.internet.task import Clock

from raftd.common.errors import CorruptionError
from raftd.common.limits import LIMITS, Limits
from raftd.lab.sim.environment.disk import MemoryFileSystem
from raftd.raft.messages import Entry, EntryKind
from raftd.raft.ready import HardState, Persist
from raftd.server.storage.filesystem import FileSystem
from raftd.server.storage.log_damage import scan_segment
from raftd.server.storage.segment_format import encode_batch, segment_header
from raftd.server.storage.store import Opened, Store
from raftd.server.storage.vote import Identity

DATA = "data/1"
#: The id of the segments that `encode_segment` returns.
ID = bytes(range(1, 17))


class ManualWorker:
    """Runs each job when `step` is called, in order, or at once if `hold` is false."""

    def __init__(self, hold: bool = False) -> None:
        self.hold = hold
        self.jobs: deque[tuple[Callable[[], None], Callable[[BaseException | None], None]]] = (
            deque()
        )

    def run(self, job, done, is_small=False) -> None:
        self.was_small = is_small
        self.jobs.append((job, done))
        if not self.hold:
            self.step()

    def step(self) -> None:
        job, done = self.jobs.popleft()
        error = None
        try:
            job()
        except (OSError, CorruptionError) as raised:
            error = raised
        done(error)


def working(operation: str) -> None:
    """Simulate a disk without errors."""


def failing(broken: str) -> Callable[[str], None]:
    """Simulate a disk on which each operation `broken`, "write" or "sync", fails."""

    def fault(operation: str) -> None:
        if operation == broken:
            raise OSError(errno.EIO, "input/output error")

    return fault


class InlineSnapshotWriter:
    """Writes snapshots at once, in this process."""

    def __init__(self, disk) -> None:
        self._disk = disk

    def write(self, path, parts, done) -> None:
        file = self._disk.open(path)
        offset = 0
        for part in parts():
            file.write(offset, part)
            offset += len(part)
        file.sync()
        done(None)


class PowerFailure:
    """Simulates a power failure: no write or sync reaches the disk from number `at` on."""

    def __init__(self, at: int) -> None:
        self._remaining = at

    def __call__(self, operation: str) -> None:
        if operation != "read":
            self._remaining -= 1
            if self._remaining <= 0:
                raise OSError(errno.EIO, "power is lost")


class Machine:
    """A data directory that several processes use one after the other."""

    def __init__(self, disk: MemoryFileSystem | None = None, limits: Limits = LIMITS) -> None:
        self.limits = limits
        self.disk = disk or MemoryFileSystem()
        self.clock = Clock()
        self.worker = ManualWorker()
        self.recorder = ManualWorker()
        self.failures: list[BaseException] = []
        self.number = 0
        self.starts = 0

    def start(self, is_only_voter: bool = False) -> Opened:
        self.starts += 1
        self.worker = ManualWorker()
        owner = Identity(1, "t", (1,) if is_only_voter else (1, 2, 3))
        self.store = new_store(self, self.disk, DATA, owner, self.starts, self.worker)
        return self.store.open()

    def write(self, entries: Iterable[Entry] = (), state: HardState | None = None) -> list[int]:
        """Persist entries and a hard state.

        The number of the persist is added to the returned list when it is durable.
        """
        self.number += 1
        number, durable, entries = self.number, [], list(entries)
        newest = max((item.term for item in entries), default=0)
        if state is None and newest > self.store.identity.term:
            state = HardState(newest)
        self.store.persist(Persist(number, state, entries), lambda: durable.append(number))
        return durable

    def power_cycle(self, is_only_voter: bool = False) -> Opened:
        self.disk.crash()
        return self.start(is_only_voter)

    def corrupt_last_batch(self, before_end: int) -> None:
        """Flip a bit in the last batch of the newest segment, `before_end` bytes before its end."""
        data = self.disk.files[self.segment()].cached
        data[len(data.rstrip(b"\0")) - before_end] ^= 1

    def segment(self, place: int = -1) -> str:
        return (
            f"{DATA}/log/"
            + [name for name in self.disk.names(f"{DATA}/log") if name.endswith(".log")][place]
        )


def new_store(
    machine: Machine,
    disk: FileSystem,
    directory: str,
    owner: Identity,
    seed: int,
    worker: ManualWorker | None = None,
) -> Store:
    """Return a store for `owner` on any disk, with the clock of the machine."""
    at_once = ManualWorker()
    fail = machine.failures.append
    return Store(
        disk,
        directory,
        owner,
        Random(seed),
        worker or at_once,
        ManualWorker(),
        InlineSnapshotWriter(disk),
        machine.clock,
        fail,
        machine.limits,
        recorder=machine.recorder,
    )


def entry(index: int, term: int = 1, data: bytes = b"x") -> Entry:
    return Entry(term, index, 1_000 + index, EntryKind.BATCH, data)


def encode_segment(batches):
    """Return a segment with these batches, and the end offset of its header and of each batch."""
    data = segment_header(1, ID, 7)
    chain, ends = 7, [len(data)]
    for batch in batches:
        more, chain = encode_batch(ID, len(data), chain, batch)
        data += more
        ends.append(len(data))
    return data, ends


def scan(data: bytes, is_newest: bool = True):
    """Return the fields of the `Scan`, and the valid `entries`."""
    entries = []
    result = scan_segment(data, 1, ID, 7, is_newest, entries.extend)
    return SimpleNamespace(**result._asdict(), entries=entries)
