"""Files are ordered by their numbers, even if these outgrow the padding of the names."""

from msgspec.structs import replace

from raftd.raft.messages import Configuration
from raftd.server.storage.filesystem import write_and_sync
from raftd.server.storage.inspect import find_segments, find_snapshots
from raftd.server.storage.snapshots import Meta, encode, snapshot_path
from raftd.server.storage.vote import VoteFile
from tests.packages.server.storage.harness import DATA, Machine, entry


def test_segment_with_a_longer_number_is_read_last():
    machine, first = Machine(), 10**8 - 1
    identity = machine.start().identity
    vote = VoteFile(machine.disk, DATA)
    vote.read()
    vote.write(replace(identity, first_segment=first))
    machine.power_cycle()
    for index in (1, 2):
        assert machine.write([entry(index)])
        machine.store.end_segment()
    assert machine.power_cycle().entries == [entry(1), entry(2)]
    assert [report.problem for report in find_segments(machine.disk, DATA, first)] == ["", ""]


def test_snapshot_with_a_longer_index_is_the_newest():
    machine, indexes = Machine(), [10**16 - 1, 10**16]
    machine.start()
    for index in indexes:
        meta = Meta("t", Configuration(b"id", (1, 2, 3)), index, 0, 0)
        path = snapshot_path(f"{DATA}/snap", meta)
        write_and_sync(machine.disk, path, 0, b"".join(encode(meta, [b"state"])))
    machine.disk.sync_directory(f"{DATA}/snap")
    assert [found.meta.index for found in find_snapshots(machine.disk, DATA, True)] == indexes
    assert machine.power_cycle().base.index == indexes[-1]
