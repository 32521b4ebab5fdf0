"""Recovery reads a log of any size in bounded memory, and only the worker copies new entries."""

import tracemalloc
from pathlib import Path

import pytest

from raftd.common.limits import SECTOR_BYTES, Limits
from raftd.raft.membership import encode
from raftd.raft.messages import Configuration, Entry, EntryKind
from raftd.server.storage.filesystem import RealFileSystem
from raftd.server.storage.log_damage import Damage
from raftd.server.storage.segment_format import ID_BYTES
from raftd.server.storage.vote import Identity
from tests.packages.server.storage.harness import Machine, encode_segment, entry, new_store, scan

OWNER = Identity(1, "t", (1, 2, 3))
BODY = b"x" * 20_000
LAST_INDEX = 600


def write_log(machine: Machine, directory: Path) -> Path:
    """Write 12 MB of entries to one segment, and return its path."""
    machine.store = new_store(machine, RealFileSystem(), str(directory), OWNER, 1)
    machine.store.open()
    for first in range(1, LAST_INDEX, 10):
        machine.write(entry(index, data=BODY) for index in range(first, first + 10))
    machine.store.close(lambda: None)
    return next(directory.glob("log/*.log"))


@pytest.mark.parametrize("tail_bytes", [0, 8_000_001])
def test_recovery_keeps_only_the_newest_entries(tmp_path, monkeypatch, tail_bytes):
    monkeypatch.setattr("raftd.common.system.files.sync_data", lambda descriptor: None)
    machine = Machine(limits=Limits(log_memory_bytes=100_000))
    with write_log(machine, tmp_path).open("ab") as segment:
        segment.write(b"?" * tail_bytes)
    store = new_store(machine, RealFileSystem(), str(tmp_path), OWNER, 2)
    tracemalloc.start()
    try:
        opened = store.open()
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    store.close(lambda: None)
    assert peak_bytes < 3_000_000
    assert opened.entries == [entry(index, data=BODY) for index in range(597, LAST_INDEX + 1)]
    assert sum(copy.stat().st_size for copy in tmp_path.glob("log/*-at-*")) == tail_bytes


def test_terms_and_configurations_of_older_entries_are_kept():
    def configuration(index: int, term: int) -> Entry:
        return Entry(term, index, 0, EntryKind.CONFIG, encode(Configuration(b"id", (1, index))))

    machine = Machine(limits=Limits(log_memory_bytes=0))
    machine.start()
    machine.write([entry(1), configuration(2, 1), entry(3, 2), configuration(4, 2), entry(5, 3)])
    machine.write([entry(4, 4), configuration(5, 4), entry(6, 5)])
    opened = machine.power_cycle()
    assert opened.entries == [entry(6, 5)]
    assert opened.term_starts == [(1, 1), (3, 2), (4, 4), (6, 5)]
    assert opened.config_entries == [configuration(2, 1), configuration(5, 4)]


def test_entries_are_fetched_while_a_new_segment_is_being_created():
    machine = Machine(limits=Limits(segment_bytes=1))
    machine.start()
    machine.write([entry(1)])
    machine.worker.hold = True
    machine.write([entry(2)])
    fetched: list[Entry] = []
    machine.store.fetch_entries(1, fetched.extend, pytest.fail)
    assert fetched == [entry(1)]


def test_entry_that_is_damaged_after_recovery_is_not_fetched():
    machine = Machine(limits=Limits(log_memory_bytes=0))
    machine.start()
    machine.write([entry(1), entry(2)])
    machine.power_cycle()
    machine.corrupt_last_batch(2)
    problems: list[str] = []
    machine.store.fetch_entries(1, pytest.fail, problems.append)
    assert "cannot read entry 1" in problems[0]


def test_later_batch_is_found_at_any_distance_from_the_damage():
    """The search for a batch header reads 64 KiB at a time."""
    for size in range((64 << 10) - 79 - ID_BYTES - 2, (64 << 10) - 77):
        data, ends = encode_segment([[entry(1, data=b"a" * size)], [entry(2)]])
        damaged = data[:SECTOR_BYTES] + bytes(SECTOR_BYTES) + data[2 * SECTOR_BYTES :]
        assert scan(damaged).damage is Damage.CORRUPT, size
        assert scan(damaged[: ends[1]]).damage is Damage.TORN, size


def test_large_batch_of_zeros_is_read_back():
    entries = [entry(1, data=bytes(200_001))]
    assert scan(encode_segment([entries])[0]).entries == entries


def test_batch_is_encoded_by_the_worker():
    machine = Machine()
    machine.start()
    machine.worker.hold = True
    entries = [entry(index, data=BODY) for index in range(1, 51)]
    tracemalloc.start()
    try:
        durable = machine.write(entries)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < len(entries) * len(BODY) / 2
    machine.worker.step()
    assert durable
