"""Inspection of a data directory while its node is writing."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from raftd.errors import CorruptionError
from raftd.lab.sim.environment.disk import MemoryFileSystem
from raftd.limits import SECTOR_BYTES
from raftd.storage.inspect import find_segments, read_consistently, read_log
from tests.storage.harness import DATA, Machine, entry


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
