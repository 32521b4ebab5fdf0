"""Short scenarios of a store, the states of its disk after a power failure, and their check."""

from collections.abc import Callable, Iterable, Iterator
from itertools import chain, combinations
from random import Random

from raftd.common.limits import LIMITS, Limits
from raftd.lab.sim.environment.disk import MemoryFileSystem
from raftd.raft.messages import Configuration, Entry, Snapshot
from raftd.raft.ready import Base, HardState, Persist
from raftd.server.storage.snapshots import Meta, encode
from tests.packages.server.storage.harness import Machine, ManualWorker, entry

#: Maximum number of subsets for each crash point. If there are more, a random sample is used.
_MAX_SUBSETS = 512

Log = tuple[Entry, ...]
Loss = tuple[str, int]


class TrackingMachine(Machine):
    """A machine that records which data was written and which of it is durable."""

    def __init__(self, disk: MemoryFileSystem | None = None, limits: Limits = LIMITS) -> None:
        super().__init__(disk, limits)
        self.logs: list[Log] = [()]  # log after each persist
        self.states: list[HardState] = [HardState(0)]
        self.durable = 0  # number of persists that are certainly durable
        self.incarnation = 0  # last incarnation that other nodes may know

    def put(self, *entries: Entry, state: HardState | None = None) -> None:
        log = self.logs[-1]
        self.logs.append((*log[: entries[0].index - 1], *entries) if entries else log)
        self.states.append(state or self.states[-1])
        place = len(self.logs) - 1

        def progress() -> None:
            self.durable = max(self.durable, place)

        self.number += 1
        self.store.persist(Persist(self.number, state, list(entries)), progress)

    def take_snapshot(self, index: int) -> None:
        """Take a snapshot of the state at `index`. Delete data that only older ones need."""
        before = self.store.snapshots.newest
        last = self.logs[-1][index - 1]

        def taken(snapshot, error) -> None:
            assert snapshot is not None, error
            if before is not None:
                self.store.purge(before.index)
            self.store.snapshots.remove_older((), (), lambda: None)

        self.store.snapshots.take(
            Meta("t", Configuration(b"", (1, 2, 3)), index, last.term, last.time_ms),
            lambda: pieces_of(self.logs[-1][:index]),
            1 << 40,
            taken,
        )

    def receive_snapshot(self, *log: Entry) -> None:
        """Install a snapshot of the leader with the state after these entries."""
        data = b"".join(
            encode(
                Meta("t", Configuration(b"", (1, 2, 3)), len(log), log[-1].term, log[-1].time_ms),
                pieces_of(log),
            )
        )
        snapshot = Snapshot(len(log), log[-1].term, len(data), int.from_bytes(data[-4:], "little"))
        half = len(data) // 2
        self.store.incoming.store_chunk(snapshot, 0, data[:half], lambda stored_bytes: None)
        self.store.incoming.store_chunk(snapshot, half, data[half:], lambda stored_bytes: None)
        found: list[Meta | None] = []
        self.store.incoming.verify(found.append)
        assert found[0] is not None
        self.logs.append(log)
        self.states.append(self.states[-1])
        place = len(self.logs) - 1

        def progress() -> None:
            self.durable = place

        self.store.install(snapshot, found[0], progress)


def pieces_of(log: Log) -> Iterator[bytes]:
    """Return a state that consists of its applied entries."""
    yield from (b"%d %d" % (item.index, item.term) for item in log)


class CrashPoint:
    """The disk between two operations, and what must be durable then."""

    def __init__(self, machine: TrackingMachine) -> None:
        self.disk = machine.disk.copy()
        self.logs, self.states = machine.logs[machine.durable :], machine.states[machine.durable :]
        self.incarnation = machine.incarnation
        self.limits = machine.limits

    def losses(self) -> list[Loss]:
        """Return what a crash may lose: unsynced sectors, new names (-1), new file sizes (-2)."""
        found: list[Loss] = [(path, -1) for path in sorted(self.disk._removed)]
        for path, image in sorted(self.disk.files.items()):
            if not image.is_directory_entry_durable:
                found.append((path, -1))
            if len(image.cached) > len(image.durable):
                found.append((path, -2))
            size = self.disk.sector
            starts = range(0, len(image.cached), size)
            found += [
                (path, start // size)
                for start in starts
                if image.cached[start : start + size] != image.durable[start : start + size]
            ]
        return found

    def crashed(self, kept: set[Loss]) -> MemoryFileSystem:
        disk = self.disk.copy()
        sizes = {path: len(image.cached) for path, image in disk.files.items()}
        disk.crash(lambda path, sector: (path, sector) in kept)
        for path, image in disk.files.items():
            if (path, -2) in kept:
                image.cached.extend(bytes(max(0, sizes[path] - len(image.cached))))
                image.durable[:] = image.cached
        return disk


def crash_points(
    scenario: Callable[[TrackingMachine], object],
    disk: MemoryFileSystem | None = None,
    limits: Limits = LIMITS,
) -> Iterator[CrashPoint]:
    """Yield the crash points of a scenario: before each write and sync, and at the end."""
    machine = TrackingMachine(disk, limits)
    found: list[CrashPoint] = []

    def operation_started(operation: str) -> None:
        if operation != "read":
            found.append(CrashPoint(machine))

    machine.disk.fault = operation_started
    scenario(machine)
    found.append(CrashPoint(machine))
    yield from found


def subsets(losses: list[Loss], random: Random) -> Iterator[set[Loss]]:
    if 2 ** len(losses) <= _MAX_SUBSETS:
        for chosen in chain.from_iterable(
            combinations(losses, count) for count in range(len(losses) + 1)
        ):
            yield set(chosen)
        return
    for _ in range(_MAX_SUBSETS):
        share = random.random()
        yield {loss for loss in losses if random.random() < share}


def reaches(log: Log, base: Base) -> bool:
    """Return whether a snapshot of `base` is a prefix of the log."""
    return not base.index or [item.term for item in log[base.index - 1 : base.index]] == [base.term]


def check(point: CrashPoint, disk: MemoryFileSystem) -> None:
    """Start on the disk after a crash, check the state, and write one more entry."""
    machine = TrackingMachine(disk, point.limits)
    machine.starts = point.incarnation  # makes new random ids
    opened = machine.start()
    entries, base, identity = tuple(opened.entries), opened.base, opened.identity
    places = [
        place
        for place, possible in enumerate(point.logs)
        if possible[base.index :] == entries and reaches(possible, base)
    ]
    assert places
    log = point.logs[places[0]]
    if base.index:
        assert list(machine.store.snapshots.pieces()) == list(pieces_of(log[: base.index]))
    found = HardState(identity.term, identity.voted_for)
    assert not identity.uncertain
    assert found in point.states
    # The vote is written first, so it can be newer than the log, but not older.
    assert max(place for place, state in enumerate(point.states) if state == found) >= min(places)
    assert identity.incarnation > point.incarnation
    machine.logs, machine.states = [log], [found]
    term = max(identity.term, 1)
    machine.put(entry(len(log) + 1, term), state=HardState(term, found.voted_for))
    assert machine.durable == 1
    again = TrackingMachine(machine.disk, point.limits)
    again.starts = machine.starts
    again.disk.crash()
    reopened = again.start()
    assert tuple(reopened.entries) == machine.logs[-1][reopened.base.index :]


def check_all(found: Iterable[CrashPoint], random: Random) -> int:
    """Check the disks after all crashes, equal ones only once. Return the number of crashes."""
    crashes = 0
    checked: set[object] = set()
    for point in found:
        for kept in subsets(point.losses(), random):
            disk = point.crashed(kept)
            files = tuple((path, bytes(image.cached)) for path, image in disk.files.items())
            crashes += 1
            known = (files, point.logs, point.states, point.incarnation)
            if repr(known) not in checked:
                checked.add(repr(known))
                check(point, disk)
    return crashes


# -- scenarios --------------------------------------------------------------------------------


def begin(machine: TrackingMachine) -> None:
    machine.starts += machine.incarnation
    opened = machine.start()
    machine.incarnation = opened.identity.incarnation


def first_start(machine: TrackingMachine) -> None:
    begin(machine)


def votes(machine: TrackingMachine) -> None:
    begin(machine)
    machine.put(state=HardState(1, 1))
    machine.put(state=HardState(2, 0))
    machine.put(state=HardState(2, 3))


def big(index: int, term: int = 1) -> Entry:
    """Return an entry that occupies three sectors."""
    return entry(index, term, b"%d" % index * 1_300)


def batches(machine: TrackingMachine) -> None:
    begin(machine)
    machine.put(big(1), state=HardState(1, 2))
    machine.put(entry(2))
    machine.put(big(3), big(4))


def group_commit(machine: TrackingMachine) -> None:
    """Write entries that arrive during a write together."""
    begin(machine)
    machine.put(entry(1), state=HardState(1))
    machine.worker.hold = True
    for index in range(2, 6):
        machine.put(entry(index, data=b"x" * 300))
    while machine.worker.jobs:
        machine.worker.step()


def replaced(machine: TrackingMachine) -> None:
    """Replace entries by those of a new leader."""
    begin(machine)
    machine.put(entry(1), big(2), entry(3), state=HardState(1))
    machine.put(big(2, 2), state=HardState(2, 3))
    machine.put(entry(3, 2), entry(4, 2))


def sealed(machine: TrackingMachine) -> None:
    begin(machine)
    machine.put(big(1), state=HardState(1))
    machine.clock.advance(0.05)
    machine.clock.advance(0.05)
    machine.put(entry(2))


def recorded(machine: TrackingMachine) -> None:
    """Write entries and then a vote while the end of the log is being recorded."""
    begin(machine)
    machine.put(big(1), state=HardState(1))
    machine.recorder.hold = True
    machine.store.record()
    machine.put(entry(2))
    machine.put(entry(3, 2), state=HardState(2, 3))
    machine.recorder.step()


def two_processes(machine: TrackingMachine) -> None:
    """Kill the first process. The second one reads its data from the page cache."""
    begin(machine)
    machine.put(big(1), state=HardState(1))
    machine.worker = ManualWorker()
    machine.disk.exit()
    begin(machine)
    machine.put(entry(2), state=HardState(2))


def zeros(machine: TrackingMachine) -> None:
    """Write jobs that contain whole sectors of zeros."""
    begin(machine)
    machine.put(entry(1), state=HardState(1))
    machine.put(entry(2, data=b"a" * 600 + bytes(1_100) + b"b" * 100))


def compacted(machine: TrackingMachine) -> None:
    """Take two snapshots. After the second one, segments before the first are deleted."""
    begin(machine)
    machine.put(big(1), state=HardState(1))
    machine.take_snapshot(1)
    machine.put(entry(2), big(3))
    machine.take_snapshot(3)
    machine.put(entry(4))


def snapshot_received(machine: TrackingMachine) -> None:
    """Replace a conflicting log by a snapshot of the leader."""
    begin(machine)
    machine.put(entry(1), big(2), state=HardState(1))
    machine.put(state=HardState(2))
    machine.receive_snapshot(entry(1), entry(2, 2), entry(3, 2))
    machine.put(entry(4, 2), state=HardState(2))


SCENARIOS = [
    first_start,
    votes,
    batches,
    group_commit,
    replaced,
    sealed,
    recorded,
    two_processes,
    zeros,
    compacted,
    snapshot_received,
]
