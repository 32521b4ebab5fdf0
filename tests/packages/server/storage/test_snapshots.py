"""Snapshot files and purged logs: damage, missing files, and transfers to followers."""

import errno
from typing import Any

import msgspec
import pytest

from raftd.common.errors import CorruptionError, StorageError
from raftd.common.limits import LIMITS, Limits
from raftd.lab.sim.environment.disk import MemoryFileSystem
from raftd.raft.messages import Configuration, Entry, Snapshot
from raftd.server.storage.log import parse_name
from raftd.server.storage.log_damage import Damage, scan_segment
from raftd.server.storage.segment_format import encode_batch, segment_header
from raftd.server.storage.snapshots import Meta, SnapshotReader, encode
from tests.packages.server.storage.harness import DATA, Machine, entry

META = Meta("t", Configuration(b"", (1, 2, 3)), 3, 1, 1_003)
PIECES = [b"first", b"x" * 1_000, b"last"]


ENOUGH = 1 << 40  # bytes of free space


def written(machine: Machine, data: bytes, name: str = "0000000000000003-1.snap") -> str:
    path = f"{DATA}/snap/{name}"
    file = machine.disk.open(path)
    file.write(0, data)
    file.sync()
    machine.disk.sync_directory(f"{DATA}/snap")
    return path


def compacted() -> Machine:
    """Return a machine with ten entries, one per segment, and snapshots at 4 and 8."""
    machine = Machine(limits=Limits(segment_bytes=100))
    machine.start()
    for index in range(1, 11):
        machine.write([entry(index, data=b"%d" % index)])
    for index in (4, 8):
        taken(machine, index)
    return machine


def taken(machine: Machine, index: int) -> Snapshot:
    found: list[Snapshot] = []
    store = machine.store
    before = store.snapshots.newest
    store.snapshots.take(
        msgspec.structs.replace(META, index=index),
        lambda: iter(PIECES),
        ENOUGH,
        lambda snapshot, reason: found.append(snapshot),
    )
    if before is not None:
        store.purge(before.index)
    store.snapshots.remove_older((), (), lambda: None)
    return found[0]


# -- snapshot files ---------------------------------------------------------------------------


def test_written_snapshot_is_read_back():
    machine = Machine()
    path = written(machine, b"".join(encode(META, PIECES)))
    reader = SnapshotReader(machine.disk, path)
    assert reader.meta == META
    assert list(reader.pieces()) == PIECES
    assert SnapshotReader(machine.disk, path).verify().size_bytes == machine.disk.size(path)


def test_changed_or_truncated_snapshot_is_detected():
    machine = Machine()
    whole = b"".join(encode(META, PIECES))
    for place in range(len(whole)):
        path = written(
            Machine(machine.disk), whole[:place] + bytes([whole[place] ^ 0x10]) + whole[place + 1 :]
        )
        with pytest.raises(
            CorruptionError,
            match=r"snap(, offset \d+: the snapshot is damaged|.*: unsupported snapshot format)",
        ):
            SnapshotReader(machine.disk, path).verify()
        machine.disk.truncate(path, place)
        with pytest.raises(CorruptionError, match="damaged"):
            SnapshotReader(machine.disk, path).verify()
        machine.disk.remove(path)
    with pytest.raises(CorruptionError, match="damaged"):
        SnapshotReader(machine.disk, written(machine, whole + b"more")).verify()


# -- recovery ---------------------------------------------------------------------------------


def test_node_starts_from_its_snapshot_and_later_entries():
    machine = compacted()
    opened = machine.power_cycle()
    assert (opened.base.index, opened.base.term) == (8, 1)
    assert [item.index for item in opened.entries] == [9, 10]
    assert opened.term_starts == [(5, 1)]
    assert list(machine.store.snapshots.pieces()) == PIECES
    assert "found a snapshot" in opened.notes[1].text
    assert machine.disk.names(f"{DATA}/snap") == ["0000000000000008-1.snap"]
    assert machine.segment(0).rpartition("/")[2].startswith("00000005-")


def test_damaged_snapshot_is_rejected_without_changes():
    machine = compacted()
    machine.disk.crash()
    path = f"{DATA}/snap/0000000000000008-1.snap"
    machine.disk.files[path].cached[100] ^= 1
    before = {path: bytes(file.cached) for path, file in machine.disk.files.items()}
    with pytest.raises(CorruptionError, match=r"snap, offset \d+: the snapshot is damaged"):
        machine.start()
    assert {path: bytes(file.cached) for path, file in machine.disk.files.items()} == before


def test_missing_snapshot_is_detected():
    machine = compacted()
    machine.disk.crash()
    machine.disk.remove(f"{DATA}/snap/0000000000000008-1.snap")
    with pytest.raises(CorruptionError, match=r"the snapshot of entry 8 or later is missing"):
        machine.start()


def test_snapshot_from_another_cluster_is_rejected():
    machine = Machine()
    machine.start()
    machine.write([entry(1)])
    machine.disk.crash()
    written(machine, b"".join(encode(msgspec.structs.replace(META, cluster="other"), PIECES)))
    with pytest.raises(StorageError, match="contains a snapshot from another cluster"):
        machine.start()


def test_snapshot_from_an_earlier_cluster_of_the_same_name_is_rejected():
    machine = Machine()
    machine.start()
    machine.store.update_identity(lambda: None, cluster_id=b"new")
    written(machine, b"".join(encode(META, PIECES)))
    with pytest.raises(StorageError, match="contains a snapshot from another cluster"):
        machine.power_cycle()


def test_log_that_ends_before_a_damaged_snapshot_does_not_replace_it():
    machine = Machine()
    machine.start()
    machine.write([entry(1), entry(2)])
    written(machine, b"".join(encode(META, PIECES))[:-1])
    with pytest.raises(CorruptionError, match="the snapshot is damaged"):
        machine.power_cycle()


def test_log_that_begins_after_a_gap_is_rejected():
    machine = Machine()
    machine.start()
    machine.write([entry(5)])
    written(machine, b"".join(encode(META, PIECES)))
    with pytest.raises(CorruptionError, match=r"newest snapshot \(3\) and the log \(5\)"):
        machine.power_cycle()


def test_r29_log_that_ends_before_the_snapshot_is_replaced_at_startup():
    machine = Machine()
    machine.start()
    machine.write([entry(1), entry(2)])
    written(machine, b"".join(encode(META, PIECES)))
    assert machine.power_cycle().term_starts == []
    machine.write([entry(4)])
    assert machine.power_cycle().entries == [entry(4)]


def test_voters_in_the_snapshot_decide_whether_a_damaged_tail_is_uncertain():
    machine = Machine()
    machine.start(is_only_voter=True)
    machine.write([entry(index) for index in (1, 2, 3)])
    taken(machine, 3)
    machine.write([entry(4)])
    machine.disk.crash()
    machine.corrupt_last_batch(3)
    assert machine.start(is_only_voter=True).identity.uncertain


def test_segments_that_a_crash_has_left_after_a_purge_are_ignored():
    machine = compacted()
    machine.store.update_identity(lambda: None, first_segment=8)
    opened = machine.power_cycle()
    assert (opened.term_starts, machine.store.damaged_segments) == ([(8, 1)], set())


def test_purge_does_not_report_the_entries_of_the_open_segment():
    machine = Machine()
    machine.start()
    machine.write([entry(1), entry(2)])
    machine.store.end_segment()
    machine.write([entry(3)])
    taken(machine, 3)
    assert machine.store.purge(3) == 2


def test_snapshot_replaces_one_with_the_same_index():
    machine = compacted()
    snapshots = machine.store.snapshots
    meta = msgspec.structs.replace(META, index=8)
    snapshots.take(meta, lambda: iter([b"other"]), ENOUGH, lambda snapshot, reason: None)
    assert snapshots.newest == SnapshotReader(machine.disk, *snapshots.list_newest_files()).verify()


def test_snapshot_with_a_wrong_file_name_is_rejected():
    machine = Machine()
    machine.start()
    machine.disk.crash()
    written(machine, b"".join(encode(META, PIECES)), "0000000000000009-1.snap")
    with pytest.raises(CorruptionError, match=r"wrong file name for the snapshot of entry 3"):
        machine.start()


def test_gap_between_snapshot_and_log_is_corruption():
    machine = compacted()
    machine.disk.crash()
    machine.disk.remove(machine.segment(-1))
    machine.disk.remove(machine.segment(-1))
    with pytest.raises(CorruptionError, match="is missing"):
        machine.start()


def test_failed_snapshot_keeps_the_log():
    machine = Machine()
    machine.start()
    machine.write([entry(1)])
    error: list[str] = []

    class Full:
        def write(self, path, parts, done):
            done(OSError(errno.ENOSPC, "no space left on device"))

    machine.store.snapshots._snapshot_writer = Full()
    machine.store.snapshots.take(
        META, lambda: iter(PIECES), ENOUGH, lambda snapshot, reason: error.append(reason)
    )
    assert "no space" in error[0]
    assert machine.failures == []
    assert [item.index for item in machine.power_cycle().entries] == [1]


def test_snapshot_without_room_reports_no_negative_space():
    machine = Machine()
    machine.start()
    machine.write([entry(1)])
    with pytest.raises(OSError, match="exceeds the 0 bytes of available disk space"):
        machine.store.snapshots.take(META, lambda: iter(PIECES), -22, pytest.fail)


def test_copy_of_a_torn_tail_is_deleted_with_its_segment():
    machine = compacted()
    copy = f"{DATA}/log/" + machine.segment(0).rpartition("/")[2] + ".torn-at-60"
    machine.disk.open(copy).write(0, b"a tail")
    machine.disk.sync_directory(f"{DATA}/log")
    taken(machine, 10)
    assert not machine.disk.exists(copy)


# -- transfers to followers -------------------------------------------------------------------


def fetched(machine: Machine, first: int) -> list[tuple[int, int]]:
    found: list[tuple[int, int]] = []
    machine.store.fetch_entries(
        first,
        lambda entries: found.extend((item.index, item.term) for item in entries),
        pytest.fail,
    )
    return found


@pytest.mark.parametrize("mark_bytes", [1, 300, 1 << 20])
@pytest.mark.parametrize("again", [False, True])
def test_entries_for_a_follower_are_read_from_any_index(mark_bytes, again):
    machine = Machine(limits=Limits(segment_bytes=500, log_mark_bytes=mark_bytes))
    machine.start()
    for index in range(1, 21):
        machine.write([entry(index, data=b"x" * 50)])
    machine.write([entry(15, term=2), entry(16, term=2)])
    machine.write([entry(17, term=2)])
    if again:
        machine.power_cycle()
    for first in range(1, 18):
        found = fetched(machine, first)
        newest = dict(found)  # replacements come later
        assert [newest[index] for index in range(first, 18)] == [
            2 if index >= 15 else 1 for index in range(first, 18)
        ]


@pytest.mark.parametrize("again", [False, True])
def test_entries_for_a_follower_start_with_a_current_entry(again):
    """If replaced entries filled the limit, the follower would never catch up (seed 7000066)."""
    machine = Machine(limits=Limits(append_bytes=1_000))
    machine.start()
    for index in range(1, 21):
        machine.write([entry(index, data=b"x" * 300)])
    machine.write([entry(10, term=2)])
    machine.write([entry(11, term=2)])
    if again:
        machine.power_cycle()
    for first in (9, 10, 11):
        assert fetched(machine, first)[0] == (first, 2 if first >= 10 else 1)


@pytest.mark.parametrize("again", [False, True])
@pytest.mark.parametrize("mark_bytes", [1, 64 << 10])
def test_entries_replaced_before_their_write_are_not_written(again, mark_bytes):
    """Replaced entries in the same batch would have no entry in the sparse index."""
    machine = Machine(limits=Limits(append_bytes=1_000, log_mark_bytes=mark_bytes))
    machine.start()
    for index in range(1, 21):
        machine.write([entry(index, data=b"x" * 300)])
    machine.worker.hold = True
    for written in ([entry(21)], [entry(22)], [entry(10, term=2), entry(11, term=2)]):
        machine.write(written)
    while machine.worker.jobs:
        machine.worker.step()
    machine.worker.hold = False
    machine.write([entry(12, term=2)])
    if again:
        assert [(item.index, item.term) for item in machine.power_cycle().entries[-4:]] == [
            (9, 1),
            (10, 2),
            (11, 2),
            (12, 2),
        ]
    assert not any(item.index == 22 for item in scanned(machine))
    for first in (10, 11, 12):
        assert fetched(machine, first)[0] == (first, 2)


@pytest.mark.parametrize("again", [False, True])
def test_replaced_last_entry_is_not_read_for_a_follower(again):
    machine = Machine(limits=Limits(append_bytes=1))
    machine.start()
    machine.write([entry(1), entry(2)])
    machine.write([entry(2, term=2)])
    if again:
        assert machine.power_cycle().term_starts == [(1, 1), (2, 2)]
    assert fetched(machine, 2) == [(2, 2)]


def test_entries_are_read_after_the_earlier_segments_are_purged():
    assert fetched(compacted(), 9) == [(9, 1), (10, 1)]


def test_single_entry_replaced_before_its_write_is_not_written():
    machine = Machine()
    machine.start()
    machine.worker.hold = True
    for item in (entry(1), entry(2), entry(2, term=2)):
        machine.write([item])
    while machine.worker.jobs:
        machine.worker.step()
    assert scanned(machine) == [entry(1), entry(2, term=2)]


def test_old_batch_that_replaces_its_own_entries_is_in_the_sparse_index():
    name = b"i" * 16
    header = segment_header(1, name, 0)
    first, chain = encode_batch(name, len(header), 0, [entry(index) for index in range(1, 21)])
    mixed, chain = encode_batch(
        name, len(header) + len(first), chain, [entry(21), entry(10, term=2), entry(11, term=2)]
    )
    scan = scan_segment(header + first + mixed, 1, name, None, is_newest=True)
    assert (scan.damage, scan.marks) == (
        Damage.NONE,
        [(1, len(header)), (10, len(header) + len(first))],
    )


def scanned(machine: Machine) -> list[Entry]:
    """Return all entries of the last segment, including replaced ones."""
    path = machine.segment()
    parsed = parse_name(path.rpartition("/")[2])
    assert parsed is not None
    entries: list[Entry] = []
    scan_segment(machine.disk.read(path), *parsed, None, True, entries.extend)
    return entries


def test_entries_for_a_follower_have_a_size_limit():
    machine = Machine(limits=Limits(append_bytes=1_000))
    machine.start()
    for index in range(1, 21):
        machine.write([entry(index, data=b"x" * 300)])
    assert [index for index, _ in fetched(machine, 5)] == [5, 6, 7, 8]


@pytest.mark.parametrize("segment_bytes", [1_000, 1 << 20])
@pytest.mark.parametrize("append_bytes", [1, 1 << 20])
def test_unreadable_durable_entry_is_reported(segment_bytes, append_bytes):
    machine = Machine(limits=Limits(segment_bytes=segment_bytes, append_bytes=append_bytes))
    machine.start()
    machine.write([entry(1, data=b"y" * 3_000)])
    machine.write([entry(2)])
    machine.disk.files[machine.segment(0)].cached[1_000] ^= 1
    problems: list[str] = []
    machine.store.fetch_entries(1, pytest.fail, problems.append)
    assert "cannot read entry" in problems[0]
    assert (machine.store.new_damage, machine.store.damaged_segments) == (problems, {1})


def test_snapshot_for_a_follower_is_read_in_chunks():
    machine = Machine()
    machine.start()
    machine.write([entry(index) for index in (1, 2, 3)])
    whole = b"".join(encode(META, [b"z" * LIMITS.snapshot_chunk_bytes] * 2))
    machine.store.snapshots.take(
        META,
        lambda: iter([b"z" * LIMITS.snapshot_chunk_bytes] * 2),
        ENOUGH,
        lambda snapshot, reason: None,
    )
    newest = machine.store.snapshots.newest
    chunks: list[bytes] = []
    while sum(map(len, chunks)) < newest.size_bytes:
        machine.store.snapshots.fetch(newest, sum(map(len, chunks)), chunks.append)
    assert b"".join(chunks) == whole
    assert [len(chunk) for chunk in chunks[:2]] == [LIMITS.snapshot_chunk_bytes] * 2


def test_chunk_of_a_removed_snapshot_is_empty():
    """A former leader may remove a snapshot before it has read it for a follower (seed 1113)."""
    machine = compacted()
    read: list[bytes] = []
    machine.store.snapshots.fetch(Snapshot(4, 1, 100, 1), 0, read.append)
    assert read == [b""]
    assert machine.failures == []


# -- snapshots of the leader ------------------------------------------------------------------


def receive(
    machine: Machine, data: bytes, snapshot: Snapshot, sizes: int = 400
) -> list[Meta | None]:
    have = 0
    for offset in range(0, len(data), sizes):
        progress: list[int] = []
        machine.store.incoming.store_chunk(
            snapshot, offset, data[offset : offset + sizes], progress.append
        )
        (have,) = progress
    assert have == len(data)
    found: list[Meta | None] = []
    machine.store.incoming.verify(found.append)
    return found


def of(data: bytes) -> Snapshot:
    return Snapshot(3, 1, len(data), int.from_bytes(data[-4:], "little"))


def test_snapshot_from_the_leader_replaces_the_log():
    machine = Machine()
    machine.start()
    machine.write([entry(1), entry(2)])
    data = b"".join(encode(META, PIECES))
    (meta,) = receive(machine, data, of(data))
    assert list(machine.store.incoming.pieces()) == PIECES
    installed: list[bool] = []
    machine.store.install(of(data), meta, lambda: installed.append(True))
    assert installed
    machine.write([entry(4)])
    opened = machine.power_cycle()
    assert opened.base.index == 3
    assert [item.index for item in opened.entries] == [4]


def test_received_snapshot_is_not_discarded_while_it_is_needed_or_being_verified():
    machine = Machine()
    machine.start()
    data, incoming = b"".join(encode(META, PIECES)), machine.store.incoming
    receive(machine, data, of(data))
    incoming.discard(META.index - 1)
    assert incoming.is_complete(of(data))
    machine.store.snapshots._worker.hold = True
    incoming.verify(lambda meta: None)
    incoming.discard(META.index)
    assert incoming.is_receiving
    assert not incoming.is_complete(of(data))


def test_chunk_with_a_wrong_offset_is_not_stored():
    machine = Machine()
    machine.start()
    data = b"".join(encode(META, PIECES))
    progress: list[int] = []
    store_chunk = machine.store.incoming.store_chunk
    for offset in (100, 0, 0, 500):
        store_chunk(of(data), offset, data[offset : offset + 100], progress.append)
    assert progress == [0, 100, 100, 100]
    other = Snapshot(9, 1, 5, 5)
    store_chunk(other, 100, b"x", progress.append)
    store_chunk(of(data), 0, b"", progress.append)
    assert progress[-2:] == [0, 0]  # only one snapshot at a time


def test_chunks_received_during_a_write_are_stored_after_it():
    """Dropped chunks would be sent again only after an election timeout."""
    machine = Machine()
    machine.start()
    worker: Any = machine.store.snapshots._worker
    worker.hold = True
    data = b"".join(encode(META, PIECES))
    progress: list[int] = []
    for offset in range(0, 400, 100):
        machine.store.incoming.store_chunk(
            of(data), offset, data[offset : offset + 100], progress.append
        )
    assert progress == []
    while worker.jobs:
        worker.step()
    assert progress == [100, 200, 300, 400]


def test_damaged_received_snapshot_is_discarded():
    machine = Machine()
    machine.start()
    whole = b"".join(encode(META, PIECES))
    for place in (0, 40, len(whole) - 1):
        data = whole[:place] + bytes([whole[place] ^ 1]) + whole[place + 1 :]
        assert receive(machine, data, of(whole)) == [None]
        assert not machine.store.incoming.is_complete(of(whole))
    assert receive(machine, whole, of(whole)) == [META]
    assert machine.failures == []


def test_partial_snapshot_of_an_earlier_process_is_removed():
    machine = Machine()
    machine.start()
    data = b"".join(encode(META, PIECES))
    machine.store.incoming.store_chunk(of(data), 0, data[:100], lambda have: None)
    machine.disk.sync_directory(f"{DATA}/snap")
    assert machine.disk.names(f"{DATA}/snap") == ["received.part"]
    machine.power_cycle()
    assert machine.disk.names(f"{DATA}/snap") == []


def test_rename_is_durable_after_a_directory_sync():
    """The simulated disk keeps the old or the new name, never both."""
    for synced in (False, True):
        for keeps in (False, True):
            disk = MemoryFileSystem()
            file = disk.open("d/a")
            file.write(0, b"text")
            file.sync()
            disk.sync_directory("d")
            disk.rename("d/a", "d/b")
            if synced:
                disk.sync_directory("d")
            disk.crash(lambda path, sector, keeps=keeps: keeps)
            assert disk.names("d") == (["b"] if synced or keeps else ["a"])
            assert disk.read(f"d/{disk.names('d')[0]}") == b"text"
