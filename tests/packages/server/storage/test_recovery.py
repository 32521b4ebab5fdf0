"""Recovery of the log: truncated and damaged segments, and the three cases of `records.py`."""

import errno
import os
from zlib import crc32

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from twisted.internet.task import Clock

from raftd.common.errors import CorruptionError, DirectoryLocked, StorageError
from raftd.common.limits import SECTOR_BYTES, Limits
from raftd.raft.ready import HardState, Persist
from raftd.server.storage.filesystem import FileView, RealFileSystem
from raftd.server.storage.log import parse_name
from raftd.server.storage.log_damage import Damage, scan_segment
from raftd.server.storage.segment_format import (
    MIN_ENTRIES_BYTES,
    SEGMENT_HEADER_BYTES,
    encode_batch,
    read_batch_header,
)
from raftd.server.storage.store import RECORD_END_MS
from raftd.server.storage.vote import VOTE_FILES, Identity, VoteFile
from tests.packages.server.storage.harness import (
    DATA,
    ID,
    Machine,
    PowerFailure,
    encode_segment,
    entry,
    failing,
    new_store,
    scan,
    working,
)

OWNER = Identity(1, "t", (1, 2, 3))


BATCHES = [
    [entry(1, data=b"a" * 300)],
    [entry(2, data=b"b" * 40), entry(3, data=b"c" * 900)],
    [entry(4, data=b"d" * 1_400), entry(5, data=b"e" * 700)],
]
DATA_BYTES, ENDS = encode_segment(BATCHES)


def entries_before(offset: int) -> list[int]:
    """Return the indices of all entries in batches that end at or before `offset`."""
    return [
        item.index
        for batch, end in zip(BATCHES, ENDS[1:], strict=True)
        if end <= offset
        for item in batch
    ]


def test_written_segment_is_read_back():
    result = scan(DATA_BYTES)
    assert result.damage is Damage.NONE
    assert result.entries == [item for batch in BATCHES for item in batch]


def test_truncated_segment_loses_only_its_last_batch():
    for size in range(len(DATA_BYTES)):
        result = scan(DATA_BYTES[:size])
        assert result.damage is (Damage.NONE if size in ENDS else Damage.TORN), size
        assert [item.index for item in result.entries] == entries_before(size), size


#: Numbers of preallocated sectors after the last one with data. None: no preallocation.
ZERO_SECTORS = [None, 0, 8]


def with_preallocated_zeros(data: bytes, sectors: int | None) -> bytes:
    return (
        data
        if sectors is None
        else data + bytes(-len(data) % SECTOR_BYTES + sectors * SECTOR_BYTES)
    )


@pytest.mark.parametrize("zero_sectors", ZERO_SECTORS)
@pytest.mark.parametrize("sector", range(len(DATA_BYTES) // SECTOR_BYTES + 1))
@pytest.mark.parametrize("fill", ["torn", "zeros", "rot", "stale"])
def test_damaged_sector_is_classified_by_its_position(sector, fill, zero_sectors):
    first, last = sector * SECTOR_BYTES, min((sector + 1) * SECTOR_BYTES, len(DATA_BYTES))
    if fill == "torn":
        # a crash leaves zeros where a sector of the last batch was not written
        first = max(first, ENDS[-2]) if last > ENDS[-2] else first
        filling = bytes(last - first)
    elif fill == "zeros":
        filling = bytes(last - first)
    elif fill == "rot":
        filling = bytes(
            byte ^ 0x40 if place == 3 else byte for place, byte in enumerate(DATA_BYTES[first:last])
        )
    else:
        filling = (b"a sector of an older file " * 40)[: last - first]
    result = scan(
        with_preallocated_zeros(DATA_BYTES[:first] + filling + DATA_BYTES[last:], zero_sectors)
    )
    if first >= ENDS[-2]:
        assert result.damage is (Damage.TORN if fill in ("torn", "zeros") else Damage.UNCERTAIN)
        assert [item.index for item in result.entries] == [1, 2, 3]
    elif last > ENDS[-2] and fill != "rot":
        # The header that proves that the batch was durable is damaged too. The batch was
        # acknowledged, so it is not torn.
        assert result.damage is Damage.UNCERTAIN
    else:
        assert result.damage is Damage.CORRUPT
        assert result.bad_offset <= last


@pytest.mark.parametrize("zero_sectors", ZERO_SECTORS)
def test_segment_ends_where_only_zeros_follow(zero_sectors):
    for end in ENDS:
        result = scan(with_preallocated_zeros(DATA_BYTES[:end], zero_sectors))
        assert (result.damage, result.end) == (Damage.NONE, end)
        assert [item.index for item in result.entries] == entries_before(end)


def test_damage_in_preallocated_zeros_loses_no_entry():
    whole = with_preallocated_zeros(DATA_BYTES, 8)
    for place in range(len(DATA_BYTES), len(whole), 7):
        result = scan(whole[:place] + b"\1" + whole[place + 1 :])
        # The damage is in the sector of the next header.
        is_next_header = place // SECTOR_BYTES == len(DATA_BYTES) // SECTOR_BYTES
        assert result.damage is (Damage.UNCERTAIN if is_next_header else Damage.TORN), place
        assert [item.index for item in result.entries] == [1, 2, 3, 4, 5]


@pytest.mark.extended
@pytest.mark.parametrize("zero_sectors", ZERO_SECTORS)
def test_every_changed_byte_is_detected(zero_sectors):
    originals = {item.index: item for batch in BATCHES for item in batch}
    for place in range(len(DATA_BYTES)):
        result = scan(
            with_preallocated_zeros(
                DATA_BYTES[:place] + bytes([DATA_BYTES[place] ^ 1]) + DATA_BYTES[place + 1 :],
                zero_sectors,
            )
        )
        assert result.damage is (Damage.UNCERTAIN if place >= ENDS[-2] else Damage.CORRUPT), place
        assert all(item == originals[item.index] for item in result.entries), place


def test_job_body_of_zeros_is_not_mistaken_for_a_torn_write():
    data, ends = encode_segment(
        [[entry(1)], [entry(2, data=bytes(2_000)), entry(3, data=b"z" * 600)]]
    )
    for place in range(ends[1] + 60, len(data)):
        damaged = data[:place] + bytes([data[place] ^ 0x55]) + data[place + 1 :]
        assert scan(damaged).damage is Damage.UNCERTAIN


def test_no_written_sector_contains_only_zeros():
    """Otherwise a torn write of such a job looks like an uncertain log tail (seed 202369)."""
    for before in range(0, 1_100, 7):
        bodies = [
            entry(1, data=b"a" * before),
            entry(2, data=bytes(1_500)),
            entry(3, data=bytes(40) + b"z" + bytes(600)),
        ]
        data, ends = encode_segment([[entry(0)], bodies])
        assert scan(data).entries == [entry(0), *bodies]
        sectors = [
            max(ends[1], start)
            for start in range(ends[1] // SECTOR_BYTES * SECTOR_BYTES, len(data), SECTOR_BYTES)
        ]
        for start, stop in zip(sectors, [*sectors[1:], len(data)], strict=True):
            assert any(data[start:stop])
            result = scan(data[:start] + bytes(stop - start) + data[stop:])
            is_complete = data[start:stop] == b"\x01"  # only the end mark was not written
            assert result.damage is (Damage.NONE if is_complete else Damage.TORN)
            assert result.entries == [entry(0), *(bodies if is_complete else [])]


@pytest.mark.extended
@pytest.mark.parametrize("zero_sectors", ZERO_SECTORS)
@pytest.mark.parametrize("ending", [b"", bytes(3), bytes(500) + b"\x01" + bytes(500) + b"z"])
def test_flipping_the_only_bit_of_a_sector_is_not_mistaken_for_a_torn_write(ending, zero_sectors):
    for size in range(1, SECTOR_BYTES + 1):
        entries = [entry(1, data=b"a" * size + ending)]
        data, _ = encode_segment([entries])
        for place in (len(data) - 1, max(0, len(data) - 503)):
            damaged = data[:place] + bytes([data[place] ^ 1]) + data[place + 1 :]
            result = scan(with_preallocated_zeros(damaged, zero_sectors))
            assert result.damage is not Damage.TORN, (size, place)
            assert result.damage is not Damage.NONE or result.entries == entries


def test_zeros_elsewhere_in_the_batch_do_not_explain_damage():
    data, ends = encode_segment(
        [[entry(1)], [entry(2, data=b"a" * 600), entry(3, data=b"b" * 2_000)]]
    )
    damaged = bytearray(data)
    damaged[ends[1] + 100] ^= 1
    damaged[2 * 1024 : 2 * 1024 + SECTOR_BYTES] = bytes(SECTOR_BYTES)
    assert scan(bytes(damaged)).damage is Damage.UNCERTAIN


def test_zeros_directly_after_a_damaged_record_do_not_explain_it():
    size = SECTOR_BYTES - SEGMENT_HEADER_BYTES - MIN_ENTRIES_BYTES
    data, _ = encode_segment([[entry(1, data=b"a" * size), entry(2, data=b"b" * 2_000)]])
    damaged = data[: SECTOR_BYTES - 1] + b"?" + bytes(SECTOR_BYTES) + data[2 * SECTOR_BYTES :]
    assert scan(damaged).damage is Damage.UNCERTAIN


@pytest.mark.parametrize(("segment_id", "shift"), [(ID[::-1], 0), (ID, 1)])
def test_batch_of_another_segment_or_offset_is_invalid(segment_id, shift):
    data, _ = encode_segment([])
    stray, _ = encode_batch(segment_id, len(data) + shift, 7, [entry(1)])
    assert read_batch_header(data + stray, ID, len(data)) is None


def test_file_view_reads_data_before_its_current_block():
    disk = Machine().disk
    disk.open("file").write(0, b"0123456789")
    view = FileView(disk, "file", block_bytes=4)
    assert (view[6:8], view[1:3]) == (b"67", b"12")


def test_batch_that_does_not_follow_the_previous_one_is_invalid():
    data, ends = encode_segment([[entry(1)]])
    stray, _ = encode_batch(ID, ends[-1], 12345, [entry(2)])
    result = scan(data + stray)
    assert result.damage is Damage.UNCERTAIN
    assert [item.index for item in result.entries] == [1]


def test_job_body_cannot_imitate_a_batch_header():
    forged, _ = encode_batch(bytes(range(2, 18)), 500, 3, [entry(9)])
    data, ends = encode_segment([[entry(1)], [entry(2, data=forged * 10)]])
    damaged = bytearray(data)
    damaged[ends[1] + 60] ^= 1
    assert scan(bytes(damaged)).damage is Damage.UNCERTAIN


@pytest.mark.extended
@settings(max_examples=200)
@given(
    st.lists(st.lists(st.binary(max_size=700), max_size=4), max_size=5),
    st.sampled_from(ZERO_SECTORS),
    st.data(),
)
def test_crash_during_the_last_write_keeps_earlier_batches(bodies, zero_sectors, data):
    index, batches = 0, []
    for batch in bodies:
        batches.append([])
        for body in batch:
            index += 1
            batches[-1].append(entry(index, data=b"!" + body.replace(b"\0", b"0")))
    whole, ends = encode_segment([*batches, [entry(index + 1, data=b"w" * 3_000)]])
    start = ends[-2]
    torn = bytearray(whole)
    sectors = range(start // SECTOR_BYTES, (len(whole) - 1) // SECTOR_BYTES + 1)
    lost = data.draw(st.lists(st.sampled_from(sectors), min_size=1, unique=True))
    for sector in lost:
        first, last = (
            max(start, sector * SECTOR_BYTES),
            min((sector + 1) * SECTOR_BYTES, len(whole)),
        )
        torn[first:last] = bytes(last - first)
    result = scan(with_preallocated_zeros(bytes(torn), zero_sectors))
    assert result.damage is (
        Damage.NONE if zero_sectors is not None and not any(torn[start:]) else Damage.TORN
    )
    assert result.end == start
    assert len(result.entries) == index


# -- the data directory ------------------------------------------------------------------------


def test_restart_recovers_entries_and_votes_with_the_next_incarnation():
    machine = Machine()
    first = machine.start()
    assert (first.identity.incarnation, first.entries) == (1, [])
    assert machine.write([entry(1), entry(2)], HardState(3, 2)) == [1]
    machine.write([entry(2, term=3), entry(3, term=3)])  # replaces entry 2 after a conflict
    again = machine.power_cycle()
    assert [(item.index, item.term) for item in again.entries] == [(1, 1), (2, 3), (3, 3)]
    assert (again.identity.term, again.identity.voted_for, again.identity.incarnation) == (3, 2, 2)
    assert again.identity.directory_id == first.identity.directory_id


def test_only_the_open_segment_has_preallocated_zeros():
    machine = Machine(limits=Limits(segment_bytes=20_000))
    machine.start()

    def preallocated_sizes() -> list[int]:
        files = [
            bytes(image.cached)
            for path, image in machine.disk.files.items()
            if path.endswith(".log")
        ]
        return [len(data) - len(data.rstrip(b"\0")) for data in files]

    machine.write([entry(1, data=b"x" * 1_000)])
    size = machine.disk.size(machine.segment())
    assert preallocated_sizes() == [4_096 + -(size - preallocated_sizes()[0]) % SECTOR_BYTES]
    machine.write([entry(2, data=b"x" * 1_000)])
    assert machine.disk.size(machine.segment()) == size
    machine.write([entry(3, data=b"x" * 20_000)])  # larger than the preallocated size
    assert preallocated_sizes() == [0]
    machine.write([entry(4)])
    assert [zero_sectors > 0 for zero_sectors in preallocated_sizes()] == [False, True]
    machine.clock = Clock()  # the process ends before it seals the log
    assert [item.index for item in machine.power_cycle().entries] == [1, 2, 3, 4]
    assert preallocated_sizes() == [0, 0]
    machine.write([entry(5)])
    machine.clock.advance(0.05)  # the seal
    assert preallocated_sizes() == [0, 0, 0]
    machine.write([entry(6)])
    assert [zero_sectors > 0 for zero_sectors in preallocated_sizes()] == [False, False, True]
    machine.store.close(lambda: None)
    assert preallocated_sizes() == [0, 0, 0]
    machine.disk.exit()
    assert [item.index for item in machine.start().entries] == [1, 2, 3, 4, 5, 6]


@pytest.mark.parametrize("size", [130, 300, 700, 3_000])
def test_sealed_segment_without_its_last_sector_has_an_uncertain_tail(size):
    """The size shows that the zeros at its end are not preallocated."""
    machine = Machine()
    machine.start()
    for index in range(1, 6):
        machine.write([entry(index, data=b"x" * size)])
    machine.clock.advance(0.05)  # a seal is written, but not the end of the log
    machine.disk.crash()
    data = machine.disk.files[machine.segment()].cached
    last = (len(data) - 1) // SECTOR_BYTES * SECTOR_BYTES
    data[last:] = bytes(len(data) - last)
    opened = machine.start()
    assert opened.identity.uncertain
    assert len(opened.entries) < 5


def test_size_of_a_segment_without_preallocated_zeros_is_not_sector_aligned():
    for size in range(3_000):
        data, _ = encode_batch(ID, SEGMENT_HEADER_BYTES, 7, [entry(1, data=b"x" * size)])
        assert (SEGMENT_HEADER_BYTES + len(data)) % SECTOR_BYTES


def test_only_the_newest_segment_can_end_with_zeros():
    """The next segment has a name but no header, and the last batch of this one is lost."""
    machine = Machine()
    machine.start()
    for index in range(1, 5):
        machine.write([entry(index, data=b"x" * 600)])
    machine.disk.crash()
    data = machine.disk.files[machine.segment()].cached
    number, segment_id = parse_name(machine.segment().rpartition("/")[2])
    start = scan_segment(bytes(data), number, segment_id, None, is_newest=True).last_batch
    data[start:] = bytes(-start % SECTOR_BYTES + 4 * SECTOR_BYTES)
    machine.disk.open(f"{DATA}/log/00000002-{bytes(range(1, 17)).hex()}.log")
    machine.disk.crash(keep=lambda path, sector: True)
    with pytest.raises(
        CorruptionError, match=r"log/00000001-.*a later segment shows .* synced to disk"
    ):
        machine.start()


def test_write_is_acknowledged_after_its_sync():
    machine = Machine()
    machine.start()
    machine.write([entry(1)])
    machine.worker.hold = True
    assert machine.write([entry(2)]) == []
    assert [item.index for item in machine.power_cycle().entries] == [1]


def test_damage_before_the_last_segment_is_corruption():
    machine = Machine(limits=Limits(segment_bytes=600))
    machine.start()
    for index in range(1, 10):
        machine.write([entry(index, data=b"x" * 300)])
    assert len(machine.power_cycle().entries) == 9
    machine.disk.crash()
    machine.disk.files[machine.segment(1)].cached[200] ^= 1
    before = {path: bytes(file.cached) for path, file in machine.disk.files.items()}
    with pytest.raises(CorruptionError, match=r"log/00000002-.*offset \d+") as error:
        machine.start()
    assert "synced to disk" in str(error.value)
    assert {
        path: bytes(file.cached)
        for path, file in machine.disk.files.items()
        if not path.endswith("lock")
    } == {path: data for path, data in before.items() if not path.endswith("lock")}


def test_missing_segment_is_corruption():
    machine = Machine(limits=Limits(segment_bytes=600))
    machine.start()
    for index in range(1, 10):
        machine.write([entry(index, data=b"x" * 300)])
    machine.disk.crash()
    machine.disk.remove(machine.segment(1))
    with pytest.raises(CorruptionError, match="segment 2 is missing"):
        machine.start()


@pytest.mark.parametrize("starts", [1, 2, 3])
def test_missing_newest_segment_is_detected(starts):
    """Only the vote file shows that it existed."""
    machine = Machine()
    machine.start()
    for scenario in range(1, starts + 1):
        machine.write([entry(scenario)])
        machine.disk.crash()
        if scenario < starts:
            machine.start()
    machine.disk.remove(machine.segment())
    for _ in range(2):
        with pytest.raises(
            CorruptionError,
            match=rf"segment {starts}, referenced by the vote file, is missing. The last segment "
            rf"is {starts - 1}",
        ):
            machine.start()


def test_missing_oldest_segment_is_detected():
    """The process ended after the header of the second segment was written (seed 50681)."""
    machine = Machine(limits=Limits(segment_bytes=10))
    machine.start()
    machine.write([entry(1)])
    # The first segment is truncated, and the new header is written and synced.
    machine.disk.fault = PowerFailure(5)
    machine.write([entry(2)])
    machine.disk.fault = working
    machine.disk.exit()
    first, second = (machine.segment(place) for place in (0, 1))
    assert len(machine.disk.files[second].cached) == SEGMENT_HEADER_BYTES
    machine.disk.remove(first)
    with pytest.raises(CorruptionError, match="segment 1 is missing before"):
        machine.start()


def test_crash_while_a_segment_is_created_is_not_corruption():
    """Power fails at each write of the first batch and of the segment number."""
    for point in range(1, 9):
        for keeps in (False, True):
            machine = Machine()
            machine.start()
            machine.write([entry(1)])
            machine.power_cycle()
            machine.disk.fault = PowerFailure(point)
            done = machine.write([entry(2)])
            machine.disk.fault = working
            machine.disk.crash(lambda path, sector, keeps=keeps: keeps)
            found = machine.start().entries
            assert [one.index for one in found][:1] == [1]
            assert not done or len(found) == 2


def test_torn_tail_is_removed_and_copied():
    machine = Machine()
    machine.start()
    machine.write([entry(1)])
    machine.worker.hold = True
    machine.write([entry(2, data=b"y" * 3_000)])
    machine.disk.fault = failing("sync")
    machine.worker.step()  # written but not synced
    machine.disk.fault = working
    machine.disk.crash(keep=lambda path, sector: sector % 2 == 0)
    opened = machine.start()
    assert [item.index for item in opened.entries] == [1]
    assert not opened.identity.uncertain
    assert "unless the disk has lost data" in opened.notes[1].text
    assert any(".torn-at-" in name for name in machine.disk.names(f"{DATA}/log"))
    machine.write([entry(2)])
    assert [item.index for item in machine.power_cycle().entries] == [1, 2]


def corrupt_acknowledged_batch(machine: Machine) -> None:
    """Damage an acknowledged last batch without a seal."""
    machine.write([entry(1)])
    machine.write([entry(2, data=b"y" * 3_000)])
    machine.disk.crash()
    machine.corrupt_last_batch(1_000)


def test_uncertain_tail_is_recorded_before_it_is_removed():
    machine = Machine()
    machine.start()
    corrupt_acknowledged_batch(machine)
    opened = machine.start()
    assert opened.identity.uncertain
    assert [item.index for item in opened.entries] == [1]
    assert opened.notes[1].is_warning
    again = machine.power_cycle()  # the recorded mark survives without the damaged tail
    assert again.identity.uncertain
    machine.write(state=HardState(1, 0, uncertain=False))
    assert not machine.power_cycle().identity.uncertain


def test_only_voter_removes_an_uncertain_tail_with_a_warning():
    machine = Machine()
    machine.start(is_only_voter=True)
    corrupt_acknowledged_batch(machine)
    opened = machine.start(is_only_voter=True)
    assert not opened.identity.uncertain
    assert "no other node has a copy" in opened.notes[1].text


def test_only_voter_keeps_a_copy_of_an_uncertain_tail_on_a_nearly_full_disk():
    machine = Machine()
    machine.start(is_only_voter=True)
    corrupt_acknowledged_batch(machine)
    machine.disk.free = lambda path: 1 << 20
    assert "saved a copy" in machine.start(is_only_voter=True).notes[1].text


def test_segment_that_may_not_be_read_is_not_taken_for_damage():
    machine = Machine(limits=Limits(segment_bytes=100))
    machine.start()
    machine.write([entry(1)])
    machine.write([entry(2)])
    read_at, oldest = machine.disk.read_at, machine.segment(0)

    def read_unless_oldest(path, offset, size):
        if path == oldest:
            raise OSError(errno.EACCES, "permission denied")
        return read_at(path, offset, size)

    machine.disk.read_at = read_unless_oldest
    with pytest.raises(PermissionError):
        machine.power_cycle()


def test_replaced_term_is_not_recovered():
    machine = Machine()
    machine.start()
    for item in (entry(1), entry(2, term=3), entry(2, term=2)):
        machine.write([item])
    assert machine.power_cycle().term_starts == [(1, 1), (2, 2)]


def test_close_waits_until_the_end_of_the_log_is_recorded():
    machine = Machine()
    machine.start()
    machine.write([entry(1)])
    machine.recorder.hold = True
    recorded = []
    machine.store.close(lambda: recorded.append(VoteFile(machine.disk, DATA).read().log_end.index))
    assert recorded == []
    machine.recorder.step()
    assert recorded == [1]


def test_only_writes_that_need_the_vote_file_wait_for_the_record_of_the_end():
    machine = Machine(limits=Limits(segment_bytes=1_000))
    machine.start()
    machine.write([entry(1)])
    machine.recorder.hold = True
    machine.clock.advance(RECORD_END_MS / 1000)
    assert machine.write([entry(2, data=b"x" * 1_000)])
    in_new_segment = machine.write([entry(3)])
    assert not in_new_segment
    machine.recorder.step()
    assert in_new_segment
    assert VoteFile(machine.disk, DATA).read().log_end.index == 1


def test_seal_does_not_overtake_a_vote():
    machine = Machine()
    machine.start()
    machine.write([entry(1)])
    machine.recorder.hold = machine.worker.hold = True
    machine.store.record()
    voted = machine.write(state=HardState(2, 1))
    machine.clock.advance(0.05)
    machine.recorder.step()
    machine.worker.step()
    assert voted


def test_end_of_the_log_is_recorded_only_once_it_is_durable():
    machine = Machine()
    machine.start()
    machine.write([entry(1)])
    machine.worker.hold = True
    machine.write([entry(2)])
    machine.write([entry(3)])
    machine.store.record()
    assert VoteFile(machine.disk, DATA).read().log_end.index == 0
    machine.worker.step()
    assert VoteFile(machine.disk, DATA).read().log_end.index == 2


def test_damage_before_a_seal_is_corruption():
    machine = Machine()
    machine.start()
    machine.write([entry(1)])
    machine.write([entry(2, data=b"y" * 3_000)])
    machine.clock.advance(0.05)  # the seal
    machine.disk.crash()
    machine.corrupt_last_batch(1_000)
    with pytest.raises(CorruptionError, match=r"a later batch shows .* synced to disk"):
        machine.start()


def test_idle_log_is_sealed_once():
    machine = Machine()
    machine.start()
    machine.write([entry(1)])
    syncs = machine.disk.syncs
    for _ in range(20):
        machine.clock.advance(0.05)
    machine.clock.pump([1] * 5)
    assert machine.disk.syncs == syncs + 1 + len(VOTE_FILES)  # the seal, and the log's end


def test_data_directory_is_locked():
    machine = Machine()
    machine.start()
    other = Machine(machine.disk)
    with pytest.raises(DirectoryLocked):
        other.start()
    machine.store.close(lambda: None)
    assert other.start().identity.incarnation == 2


def test_close_finishes_all_writes_and_releases_the_lock():
    machine = Machine()
    machine.start()
    machine.worker.hold = True
    durable = machine.write([entry(1)])
    closed = []
    machine.store.close(lambda: closed.append(True))
    while machine.worker.jobs:
        machine.worker.step()
    assert (durable, closed) == ([1], [True])
    assert len(Machine(machine.disk).start().entries) == 1


def test_zeros_in_a_segment_header_before_batches_are_not_a_torn_write():
    """The header is durable before the first batch, so this is not a torn write."""
    machine = Machine()
    machine.start()
    machine.write([entry(1)])
    machine.disk.crash()
    segment = machine.segment()
    machine.disk.files[segment].cached[:SECTOR_BYTES] = bytes(
        min(SECTOR_BYTES, len(machine.disk.files[segment].cached))
    )
    assert machine.start().identity.uncertain


def test_segment_without_a_header_is_removed():
    machine = Machine()
    machine.start()
    machine.write([entry(1)])
    machine.power_cycle()
    machine.worker.hold = True
    machine.write([entry(2)])  # starts the next segment
    name = f"{DATA}/log/00000002-{'ab' * 16}.log"
    for size in (0, 20, 44):
        machine.disk.crash()
        machine.disk.open(name).write(0, bytes(size))
        machine.disk.sync_directory(f"{DATA}/log")
        opened = machine.start()
        assert [item.index for item in opened.entries] == [1]
        assert not opened.identity.uncertain
    machine.worker.hold = False
    machine.write([entry(2)])
    assert machine.segment().split("/")[-1].startswith("00000002-")
    assert len(machine.power_cycle().entries) == 2  # the removed segment does not return


def test_batch_headers_are_within_one_sector():
    """A crash leaves all of a header or nothing, so a partial header is damage."""
    machine = Machine()
    machine.start()
    for index in range(1, 120):
        machine.write([entry(index, data=b"x" * (index * 7 % 90))])
    data = bytes(machine.disk.files[machine.segment()].cached)
    segment_id = bytes.fromhex(machine.segment().split("-")[1].removesuffix(".log"))
    place, found = data.find(segment_id, 40), 0
    while place != -1:
        found += 1
        assert place // SECTOR_BYTES == (place + 44) // SECTOR_BYTES
        place = data.find(segment_id, place + 1)
    assert found == 119
    assert len(machine.power_cycle().entries) == 119


def test_foreign_segment_is_rejected_and_not_changed():
    machine = Machine()
    machine.start()
    machine.write([entry(1)])
    machine.disk.crash()
    path = machine.segment()
    good = bytes(machine.disk.files[path].cached)

    def refused(match: str) -> None:
        before = {name: bytes(file.cached) for name, file in machine.disk.files.items()}
        with pytest.raises(CorruptionError, match=match):
            machine.start()
        assert {name: bytes(file.cached) for name, file in machine.disk.files.items()} == before

    newer = bytearray(good)
    newer[8] = 2
    newer[SEGMENT_HEADER_BYTES - 4 : SEGMENT_HEADER_BYTES] = crc32(
        newer[: SEGMENT_HEADER_BYTES - 4]
    ).to_bytes(4, "little")
    machine.disk.files[path].cached[:] = newer
    refused("unsupported segment format 2")
    machine.disk.files[path].cached[:] = good
    later = path.replace("00000001", "00000007")
    machine.disk.files[later] = machine.disk.files.pop(path)
    refused("does not match the file name")
    other = path[: -len(".log") - 2] + "00.log"
    machine.disk.files[other] = machine.disk.files.pop(later)
    refused("does not match the file name")
    machine.disk.files[path + ".log"] = machine.disk.files.pop(other)
    refused("invalid log segment name")


def test_segment_that_does_not_follow_the_previous_one_is_corruption():
    machine = Machine()
    machine.start()
    machine.write([entry(1)])
    machine.power_cycle()
    machine.write([entry(2)])
    machine.disk.crash()
    other = Machine()
    other.start()
    other.write([entry(1, data=b"another log")])
    other.store.close(lambda: None)
    stolen = other.disk.files[other.segment()]
    del machine.disk.files[machine.segment(0)]
    machine.disk.files[other.segment()] = stolen
    with pytest.raises(CorruptionError, match="does not follow the previous one"):
        machine.start()


@pytest.mark.parametrize("fill", ["zeros", "short"])
def test_torn_tail_of_an_earlier_segment_is_corruption(fill):
    machine = Machine()
    machine.start()
    machine.write([entry(1)])
    machine.write([entry(2, data=b"y" * 2_000)])
    machine.power_cycle()
    machine.write([entry(3)])
    machine.disk.crash()
    file = machine.disk.files[machine.segment(0)]
    if fill == "zeros":
        file.cached[1_024:1_536] = bytes(512)
    else:
        del file.cached[-700:]
    with pytest.raises(CorruptionError, match="a later segment shows"):
        machine.start()


def test_gap_between_entries_is_corruption():
    machine = Machine()
    machine.start()
    machine.write([entry(1)])
    machine.write([entry(4)])
    machine.disk.crash()
    with pytest.raises(CorruptionError, match="entries between 1 and 4 are missing"):
        machine.start()


def test_vote_file_older_than_the_log_is_rejected():
    machine = Machine()
    machine.start()
    old = {
        slot: bytes(machine.disk.files[f"{DATA}/{slot}"].cached) for slot in ("vote.a", "vote.b")
    }
    machine.write([entry(1, term=5)], HardState(5, 1))
    machine.disk.crash()
    for slot, data in old.items():
        machine.disk.files[f"{DATA}/{slot}"].cached[:] = data
    with pytest.raises(CorruptionError, match="the vote file is stale"):
        machine.start()


def test_missing_log_directory_is_rejected():
    machine = Machine()
    machine.start()
    machine.power_cycle()
    machine.disk.crash()
    machine.disk.directories.discard(f"{DATA}/log")
    with pytest.raises(CorruptionError, match="log is missing"):
        machine.start()


def test_r17_data_of_a_failed_fsync_is_written_again_by_the_next_process():
    """The kernel marks the unwritten pages as clean, so another fsync would do nothing."""
    machine = Machine()
    machine.start()
    machine.write([entry(1)])

    machine.disk.fault = failing("sync")
    assert machine.write([entry(2)]) == []
    machine.disk.fault = working
    machine.disk._locked.clear()  # only the process ended, so the page cache is kept
    assert [item.index for item in machine.start().entries] == [1, 2]
    assert [item.index for item in machine.power_cycle().entries] == [1, 2]


def test_r17_failed_seal_is_fatal():
    machine = Machine()
    machine.start()
    machine.write([entry(1)])

    machine.disk.fault = failing("sync")
    machine.clock.advance(0.05)
    assert len(machine.failures) == 1


# -- crashes while starting --------------------------------------------------------------------


def test_data_directory_starts_after_any_crash_during_its_creation():
    for crash_at in range(1, 12):
        machine = Machine()
        machine.disk.fault = PowerFailure(crash_at)
        try:
            machine.start()
        except OSError:
            pass
        machine.disk.fault = working
        opened = machine.power_cycle()
        assert opened.identity.incarnation in (1, 2)


def test_uncertain_tail_is_known_after_any_crash_during_its_removal():
    for crash_at in range(1, 30):
        machine = Machine()
        machine.start()
        corrupt_acknowledged_batch(machine)
        for image in machine.disk.files.values():
            image.durable[:] = image.cached
        machine.disk.fault = PowerFailure(crash_at)
        try:
            machine.start()
        except OSError:
            pass
        machine.disk.fault = working
        assert machine.power_cycle().identity.uncertain, f"crash at operation {crash_at}"


# -- group commit and failures -----------------------------------------------------------------


def test_data_that_arrives_during_a_write_is_written_together():
    machine = Machine()
    machine.start()
    machine.write(state=HardState(1))
    machine.worker.hold = True
    durable = [machine.write([entry(index)]) for index in range(1, 11)]
    assert len(machine.worker.jobs) == 1
    syncs = machine.disk.syncs
    machine.worker.step()
    assert durable[0] == [2]
    assert durable[1:] == [[]] * 9
    machine.worker.step()
    assert [numbers[0] for numbers in durable] == list(range(2, 12))
    assert machine.store.batches_written == 2
    # The segment header, two batches, and the segment number in two vote slots.
    assert machine.disk.syncs - syncs == 5


def test_time_of_a_write_excludes_the_wait_for_a_busy_reactor():
    machine = Machine()
    machine.start()
    machine.worker.hold = True
    machine.write([entry(1)])
    write, report = machine.worker.jobs.popleft()
    machine.disk.fault = lambda _: machine.clock.advance(0.001)
    write()
    machine.clock.advance(5)
    report(None)
    assert 0 < machine.store.write_s.sum < 0.1


@pytest.mark.parametrize("operation", ["write", "sync"])
def test_r17_failed_write_or_fsync_is_reported_once_and_not_repeated(operation):
    machine = Machine()
    machine.start()
    machine.worker.hold = True
    durable = machine.write([entry(1)]), machine.write([entry(2)])

    machine.disk.fault = failing(operation)
    machine.worker.step()
    assert [type(error) for error in machine.failures] == [OSError]
    machine.disk.fault = working
    assert not machine.worker.jobs
    assert durable == ([], [])


def test_r01_vote_is_durable_before_an_entry_of_its_term():
    machine = Machine()
    machine.start()
    machine.write([entry(1)])
    order = []
    real = machine.disk.open

    def spy(path: str):
        order.append(path.rsplit("/", 1)[-1])
        return real(path)

    machine.disk.open = spy
    machine.write([entry(2, term=5)], HardState(5, 1))
    assert order[:2] == ["vote.a", "vote.b"]
    # After a power failure at any operation, no entry has a higher term than the vote file.
    for crash_at in range(1, 12):
        machine = Machine()
        machine.start()
        machine.write([entry(1)])
        machine.disk.fault = PowerFailure(crash_at)
        machine.write([entry(2, term=5)], HardState(5, 1))
        machine.disk.fault = working
        machine.disk.crash(keep=lambda path, sector: path.endswith(".log"))
        opened = machine.start()  # rejects a log with a higher term than the vote file
        assert opened.identity.term >= opened.entries[-1].term


# -- the real file system ----------------------------------------------------------------------


def test_nodes_with_a_common_parent_directory_can_start_at_the_same_time(tmp_path, monkeypatch):
    """All nodes see that it is missing, but only one can create it."""
    make = os.mkdir

    def another_was_quicker(path: str, mode: int) -> None:
        make(path, mode)
        make(path, mode)

    monkeypatch.setattr("os.mkdir", another_was_quicker)
    RealFileSystem().make_directory(str(tmp_path / "data" / "1"))
    assert (tmp_path / "data" / "1").is_dir()


def test_parent_of_a_new_or_existing_directory_is_synced(tmp_path, monkeypatch):
    fs, synced = RealFileSystem(), []
    monkeypatch.setattr(fs, "sync_directory", synced.append)
    for _ in range(2):
        fs.make_directory(f"{tmp_path}/a/b")
    assert synced == [str(tmp_path), f"{tmp_path}/a", f"{tmp_path}/a"]


def test_store_works_on_the_real_file_system(tmp_path):
    machine = Machine(RealFileSystem())
    directory = f"{tmp_path}/a/b"
    for scenario in (1, 2, 3):
        store = new_store(machine, RealFileSystem(), directory, OWNER, scenario)
        opened = store.open()
        assert opened.identity.incarnation == scenario
        assert len(opened.entries) == scenario - 1
        with pytest.raises(DirectoryLocked, match="stop it first"):
            new_store(machine, RealFileSystem(), directory, OWNER, 9).open()
        store.persist(Persist(1, HardState(scenario, 1), [entry(scenario)]), lambda: None)
        store.close(lambda: None)
    segment = next(
        path for path in (tmp_path / "a/b/log").iterdir() if path.name.startswith("00000003")
    )
    segment.write_bytes(segment.read_bytes()[:-10])
    store = new_store(machine, RealFileSystem(), directory, OWNER, 9)
    assert len(store.open().entries) == 3  # only the seal is torn
    assert machine.failures == []


@pytest.mark.parametrize(
    "other", [Identity(2, "t", (1, 2, 3)), Identity(1, "u", (1, 2, 3)), Identity(1, "t", (1,))]
)
def test_directory_of_another_node_or_cluster_is_rejected(other):
    """A single voter with another set of nodes could form a second cluster."""
    machine = Machine()
    machine.start()
    machine.disk.crash()
    with pytest.raises(
        StorageError, match="belongs to node 1 of cluster 't' with the nodes 1, 2, 3"
    ):
        new_store(machine, machine.disk, DATA, other, 1).open()
    assert machine.start().identity.incarnation == 2  # nothing has been changed
