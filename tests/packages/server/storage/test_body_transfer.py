"""The body files of a snapshot: their transfer to a follower, and damage at either end."""

import pytest

from raftd.common.limits import Limits
from raftd.raft.messages import Configuration
from raftd.raft.ready import HardState
from raftd.server.storage.bodies import body_path, is_intact
from raftd.server.storage.snapshots import FORMAT_WITH_BODIES, Meta
from tests.packages.server.storage.harness import DATA, Machine

CHUNK_BYTES = 200
BODY = b"0123456789" * 50


class Transfer:
    """A leader whose snapshot has a body file of three chunks, and an empty follower."""

    def __init__(self) -> None:
        limits = Limits(snapshot_chunk_bytes=CHUNK_BYTES)
        self.leader, self.follower = Machine(limits=limits), Machine(limits=limits)
        for machine in (self.leader, self.follower):
            machine.start()
            machine.write(state=HardState(1))
        store = self.leader.store
        store.bodies.append(BODY, lambda location: None)
        store.bodies.close(lambda _: None)
        (self.file,) = store.bodies.closed.values()
        self.path = body_path(f"{DATA}/bodies", self.file.number)
        self.meta = Meta("t", Configuration(b"", (1, 2, 3)), 3, 1, 0, (self.file,))
        store.snapshots.take(self.meta, lambda: iter([b"state"]), 1 << 20, lambda *_: None)
        self.snapshot = store.snapshots.newest
        self.body_offset = store.snapshots.state_bytes

    def fetch(self, offset: int) -> bytes:
        chunks = []
        self.leader.store.snapshots.fetch(self.snapshot, offset, chunks.append)
        return chunks[0]

    def send(self, offset: int, chunk: bytes) -> int:
        """Give the follower a chunk, and return the offset that it asks for next."""
        offsets = []
        self.follower.store.incoming.store_chunk(self.snapshot, offset, chunk, offsets.append)
        return offsets[0]

    def run(self, offset: int = 0) -> None:
        """Send the snapshot from `offset` onward, and install it."""
        store = self.follower.store
        while offset < self.snapshot.size_bytes:
            offset = self.send(offset, self.fetch(offset))
        store.incoming.verify(lambda meta: store.install(self.snapshot, meta, lambda: None))


@pytest.fixture
def transfer() -> Transfer:
    return Transfer()


def test_received_body_file_survives_a_power_failure(transfer):
    transfer.run()
    assert transfer.follower.power_cycle().base.index == 3
    assert transfer.follower.disk.read(transfer.path) == BODY
    assert not transfer.follower.store.bodies.damaged


def test_body_file_that_is_damaged_in_transit_is_requested_again(transfer):
    offset = transfer.send(0, transfer.fetch(0))
    for _ in range(3):
        offset = transfer.send(offset, transfer.fetch(offset).replace(b"0", b"?"))
    assert offset == transfer.body_offset
    assert not transfer.follower.disk.exists(transfer.path)
    transfer.run(offset)
    assert transfer.follower.disk.read(transfer.path) == BODY
    assert not transfer.follower.store.bodies.damaged


def test_damaged_snapshot_file_is_not_sent(transfer):
    disk = transfer.leader.disk
    disk.files[transfer.leader.store.snapshots.list_newest_files()[0]].cached[-1] ^= 1
    assert transfer.fetch(0) == b""


def test_body_file_of_the_wrong_size_or_a_missing_one_counts_as_damaged(transfer):
    leader = transfer.leader
    leader.disk.open(transfer.path).write(len(BODY), b"more")
    for _ in ("too long", "missing"):
        assert not is_intact(leader.disk, transfer.path, transfer.file)
        leader.disk.exit()
        leader.start()
        assert leader.store.bodies.damaged == {transfer.file.number}
        leader.disk.files.pop(transfer.path, None)


def test_marked_body_file_fails_its_check_even_if_it_reads_correctly(transfer):
    bodies = transfer.leader.store.bodies
    bodies.mark_damaged(transfer.file.number)
    (check,) = bodies.list_checks(CHUNK_BYTES)
    check.advance(len(BODY), lambda is_read: None)
    assert check.is_damaged


def test_snapshot_with_body_files_has_a_format_that_old_versions_refuse(transfer):
    assert transfer.fetch(0).startswith(b"raftdsnp" + FORMAT_WITH_BODIES.to_bytes(4, "little"))
