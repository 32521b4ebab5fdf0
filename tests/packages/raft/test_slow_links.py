"""Messages that take longer than an election timeout to arrive: rule R7."""

import pytest

from raftd.common.limits import SNAPSHOT_CHUNKS_IN_FLIGHT
from raftd.raft.messages import AppendEntries, Snapshot
from raftd.raft.progress import SnapshotTransfer
from tests.packages.raft.harness import HEARTBEAT, T, cluster_with_leader, sent


@pytest.mark.parametrize(("sender", "receiver"), [(1, 2), (2, 1)])
def test_r07_leader_stays_while_a_long_message_is_arriving(sender, receiver):
    cluster = cluster_with_leader()
    cluster.dead.add(3)
    cluster.cut.add((sender, receiver))
    for _ in range(10 * T):
        cluster[receiver].partial_message_received(sender)
        cluster.tick()
    assert cluster[1].is_leader
    assert cluster[1].replication.is_active(2)  # its gateway stays open
    cluster.tick(3 * T)
    assert not cluster[1].is_leader


def test_follower_reports_a_long_message_once_per_heartbeat():
    peer = cluster_with_leader().peers[2]
    for _ in range(4 * HEARTBEAT):
        peer.raft.tick()
        peer.raft.partial_message_received(1)
    assert len(peer.pump()) == 4


def test_new_connection_starts_with_a_heartbeat():
    """A follower counts a long message as contact only after a complete AppendEntries."""
    cluster = cluster_with_leader()
    cluster.isolate(2)
    cluster.put(1, b"long")
    cluster[1].link_changed(2)
    assert [message.entries for message in sent(cluster.peers[1], AppendEntries)] == [()]


def send_chunks(transfer: SnapshotTransfer) -> list[int]:
    """Send chunks of one byte until the window is full, and return their offsets."""
    offsets = []
    while (fetch := transfer.next_fetch(2)) is not None:
        assert transfer.fetched(fetch, 1)
        offsets.append(fetch.offset)
    return offsets


@pytest.mark.parametrize(
    ("replies", "offsets"),
    [([1, 2, 3, 4, 4], [4, 5, 6, 7]), ([0], [0, 1, 2, 3])],
    ids=["slow", "lost"],
)
def test_snapshot_chunks_are_resent_only_if_they_are_lost(replies, offsets):
    transfer = SnapshotTransfer(Snapshot(9, 1, 100, 0), 1)
    transfer.acknowledged(0)
    assert len(send_chunks(transfer)) == SNAPSHOT_CHUNKS_IN_FLIGHT
    transfer.detect_loss()
    transfer.detect_loss()
    resumed = []
    for stored_bytes in replies:
        transfer.acknowledged(stored_bytes)
        resumed += send_chunks(transfer)
    assert resumed == offsets
