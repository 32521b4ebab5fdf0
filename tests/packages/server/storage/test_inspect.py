"""Inspection of a data directory, also while its node is writing."""

from collections.abc import Callable

import pytest

from raftd.common.errors import CorruptionError
from raftd.common.limits import SECTOR_BYTES
from raftd.lab.sim.environment.disk import MemoryFileSystem
from raftd.raft.membership import encode
from raftd.raft.messages import Configuration, Entry, EntryKind
from raftd.server.storage.inspect import find_segments, read_consistently, read_log
from raftd.server.storage.snapshots import Meta
from tests.packages.server.storage.harness import DATA, Machine, entry


class ConcurrentlyWrittenDisk:
    """A disk whose log looks damaged in the first `times` reads, because a page is written late."""

    def __init__(self, disk: MemoryFileSystem, times: int) -> None:
        self._disk = disk
        self._times = times

    def __getattr__(self, name: str) -> Callable[..., object]:
        return getattr(self._disk, name)

    def read_at(self, path: str, offset: int, size: int) -> bytes:
        data = self._disk.read_at(path, offset, size)
        if not path.endswith(".log") or self._times == 0:
            return data
        self._times -= 1
        return data[:SECTOR_BYTES] + bytes(SECTOR_BYTES) + data[2 * SECTOR_BYTES :]


@pytest.fixture
def disk() -> MemoryFileSystem:
    machine = Machine()
    machine.start()
    for index in (1, 2, 3):
        machine.write([entry(index, data=b"x" * 800)])
    return machine.disk


def test_concurrent_write_is_not_reported_as_damage(disk):
    (segment,) = find_segments(ConcurrentlyWrittenDisk(disk, 1), DATA, None)
    assert (segment.problem, segment.is_intact) == ("", True)
    assert [item.index for item in segment.read_entries(disk, DATA)] == [1, 2, 3]


def test_read_that_fails_once_is_repeated(disk):
    looked_at = ConcurrentlyWrittenDisk(disk, 1)
    found = read_consistently(looked_at, DATA, lambda: read_log(looked_at, DATA), bool)
    assert [item.index for item in found.read_entries()] == [1, 2, 3]


def test_permanent_damage_is_reported(disk):
    (segment,) = find_segments(ConcurrentlyWrittenDisk(disk, 100), DATA, None)
    assert "had been synced to disk" in segment.problem
    looked_at = ConcurrentlyWrittenDisk(disk, 100)
    with pytest.raises(CorruptionError, match="had been synced to disk"):
        read_consistently(looked_at, DATA, lambda: read_log(looked_at, DATA), bool)


def write_log(*batches: list[Entry]) -> Machine:
    machine = Machine()
    machine.start()
    for batch in batches:
        machine.write(batch)
    return machine


def take_snapshot(machine: Machine, index: int, term: int) -> Meta:
    meta = Meta("t", Configuration(b"", (1, 2, 4)), index, term, 0)
    machine.store.snapshots.take(meta, lambda: iter([b"state"]), 1 << 20, lambda *_: None)
    return meta


def test_replaced_and_repeated_entries_are_not_read():
    current = [entry(1), entry(2), entry(3, term=2)]
    machine = write_log([entry(1)], [entry(1), entry(2), entry(3)], current[2:])
    assert list(read_log(machine.disk, DATA).read_entries()) == current


def test_entry_that_becomes_unreadable_is_not_silently_left_out():
    machine = write_log([entry(1)], [entry(2)])
    log = read_log(machine.disk, DATA)
    machine.corrupt_last_batch(3)
    with pytest.raises(CorruptionError, match="cannot read entry 2"):
        list(log.read_entries())


def test_r29_entries_that_conflict_with_the_snapshot_are_not_read():
    machine = write_log([entry(1), entry(2), entry(3)])
    take_snapshot(machine, 2, term=2)
    log = read_log(machine.disk, DATA)
    assert (list(log.read_entries()), log.last_index, log.last_term) == ([], 2, 2)


def test_unknown_end_of_the_log_is_reported_as_a_loss():
    machine = write_log([entry(1)])
    take_snapshot(machine, 1, term=1)
    machine.store.close(lambda: None)
    machine.disk.remove(machine.segment())
    assert "may be missing" in read_log(machine.disk, DATA).loss


def test_newest_configuration_comes_from_the_log_or_else_from_the_snapshot():
    machine = write_log([entry(1)])
    meta = take_snapshot(machine, 1, term=1)
    assert read_log(machine.disk, DATA).configuration == meta.configuration
    later = Configuration(b"", (1, 2))
    machine.write([Entry(1, 2, 0, EntryKind.CONFIG, encode(later))])
    assert read_log(machine.disk, DATA).configuration == later


@pytest.mark.parametrize(("snapshot_index", "has_diverged"), [(2, True), (3, False)])
def test_only_a_later_snapshot_ends_a_divergence(snapshot_index, has_diverged):
    machine = write_log([entry(1), entry(2), entry(3)])
    machine.store.update_identity(lambda: None, diverged_index=2)
    take_snapshot(machine, snapshot_index, term=1)
    assert read_log(machine.disk, DATA).has_diverged is has_diverged
