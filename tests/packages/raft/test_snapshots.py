"""Snapshots, purged logs, slow followers and diverged states: rules R29 to R31, and R38."""

import pytest

from raftd.common.limits import LIMITS, SNAPSHOT_CHUNKS_IN_FLIGHT, Limits
from raftd.raft.log import Log
from raftd.raft.membership import encode
from raftd.raft.messages import (
    AppendEntries,
    AppendEntriesReply,
    Configuration,
    Entry,
    EntryKind,
    InstallSnapshot,
    InstallSnapshotReply,
    Snapshot,
    TimeoutNow,
)
from raftd.raft.progress import ReplicationState
from raftd.raft.ready import Base, Role
from tests.packages.raft.harness import (
    SNAPSHOT_BYTES,
    Cluster,
    T,
    append,
    create_peer,
    entries,
    snapshot_of,
    terms,
    win_election,
)


def cluster_with_lagging_node(dead: int = 3) -> Cluster:
    """Return three nodes. One was down for ten entries that the logs no longer have."""
    cluster = Cluster(3)
    cluster.elect(1)
    cluster.put(1, b"first")
    cluster.dead.add(dead)
    for number in range(10):
        cluster.put(1, b"%d" % number)
    cluster.tick(T // 2)
    for node in (1, 2):
        cluster.peers[node].compact(cluster[node].log.applied_index)
    cluster.put(1, b"last")
    return cluster


def installs(cluster: Cluster) -> list[InstallSnapshot]:
    return [message for _, _, message in cluster.delivered if type(message) is InstallSnapshot]


# -- transfer ---------------------------------------------------------------------------------


def test_disconnected_node_gets_a_snapshot_and_later_entries():
    cluster = cluster_with_lagging_node()
    cluster.restart(3)
    cluster.tick(2 * T)
    assert cluster[3].log.offset == 12
    assert cluster[3].log.applied_index == cluster[1].log.last_index == 13
    assert [entry.data for entry in cluster.peers[3].applied] == [b"last"]
    assert cluster[1].progress[3].state is ReplicationState.REPLICATE
    sizes = [len(message.data) for message in installs(cluster)]
    assert sum(sizes) == SNAPSHOT_BYTES
    assert max(sizes) == LIMITS.snapshot_chunk_bytes


def test_number_of_snapshot_chunks_in_flight_is_limited():
    peer = create_leader_with_purged_log()
    asked = sent(peer)
    assert [(message.offset, message.data) for message in asked] == [(0, b"")]
    acknowledge_chunk(peer, 0)
    offsets = [message.offset for message in sent(peer)]
    assert offsets == [
        place * LIMITS.snapshot_chunk_bytes for place in range(min(SNAPSHOT_CHUNKS_IN_FLIGHT, 4))
    ]
    assert sent(peer) == []


def test_snapshot_transfer_resumes_after_a_lost_connection():
    peer = create_leader_with_purged_log()
    sent(peer)
    acknowledge_chunk(peer, 0)
    sent(peer)
    peer.raft.link_changed(2)
    assert [(message.offset, message.data) for message in sent(peer)] == [(0, b"")]
    acknowledge_chunk(peer, 2 * LIMITS.snapshot_chunk_bytes)
    assert [message.offset for message in sent(peer)] == [
        2 * LIMITS.snapshot_chunk_bytes,
        3 * LIMITS.snapshot_chunk_bytes,
    ]


def test_snapshot_transfer_restarts_when_the_follower_restarts():
    peer = create_leader_with_purged_log()
    sent(peer)
    acknowledge_chunk(peer, 3 * LIMITS.snapshot_chunk_bytes)
    sent(peer)
    acknowledge_chunk(peer, 0)
    assert next(message.offset for message in sent(peer)) == 0


def test_lost_snapshot_chunks_are_sent_again():
    peer = create_leader_with_purged_log()
    sent(peer)
    acknowledge_chunk(peer, 0)
    sent(peer)  # all of them are lost
    for _ in range(2 * T + 2):
        peer.raft.tick()
        heartbeat_answered(peer)
    assert (0, b"") in [(message.offset, message.data) for message in sent(peer)]


def create_leader_with_purged_log():
    """Return node 1 as a leader with a log that starts after entry 10. Node 2 has no entries."""
    peer = create_peer(log=entries(1, first=11), term=1, base=Base(10, 1))
    win_election(peer)
    assert peer.raft.is_leader
    term = peer.raft.term
    peer.raft.step(3, AppendEntriesReply(term, True, 12, 0, 0, 0, 1, False))
    peer.raft.step(2, AppendEntriesReply(term, False, 11, 0, 0, 0, 1, False))
    return peer


def sent(peer) -> list[InstallSnapshot]:
    return [message for to, message in peer.pump() if to == 2 and type(message) is InstallSnapshot]


def acknowledge_chunk(peer, stored_bytes: int) -> None:
    peer.raft.step(2, InstallSnapshotReply(peer.raft.term, 10, stored_bytes, 1))


def heartbeat_answered(peer) -> None:
    for node in (2, 3):
        peer.raft.step(node, AppendEntriesReply(peer.raft.term, True, 0, 0, 0, 0, 1, False))


# -- R29 --------------------------------------------------------------------------------------


def offer_snapshot(peer, index: int, term: int, sender: int = 2) -> list[object]:
    """Offer a snapshot. Return the replies and the accepted chunks."""
    peer.raft.step(
        sender, InstallSnapshot(peer.raft.term, Snapshot(index, term, SNAPSHOT_BYTES, 1), 0, b"")
    )
    return [message for to, message in peer.pump() if to == sender]


def test_r29_snapshot_up_to_the_commit_index_is_ignored():
    peer = create_peer(log=entries(1, 1, 1), term=1)
    peer.raft.step(2, AppendEntries(1, 3, 1, (), 2, 0, 0, 1, 0))
    peer.pump()
    for index in (1, 2):
        (reply,) = offer_snapshot(peer, index, 1)
        assert type(reply) is AppendEntriesReply
        assert (reply.success, reply.index) == (True, 2)
    assert terms(peer.raft) == [1, 1, 1]


def test_r29_log_with_the_last_entry_of_the_snapshot_stays():
    peer = create_peer(log=entries(1, 1, 1), term=1)
    (reply,) = offer_snapshot(peer, 2, 1)
    assert type(reply) is AppendEntriesReply
    assert (reply.success, reply.index) == (True, 2)
    assert terms(peer.raft) == [1, 1, 1]
    assert (peer.raft.log.commit_index, peer.raft.log.offset) == (2, 0)


def test_r29_snapshot_replaces_a_log_without_its_last_entry():
    peer = create_peer(log=entries(1, 1, 1), term=2)
    (reply,) = offer_snapshot(peer, 2, 2)
    assert type(reply) is InstallSnapshotReply
    snapshot = Snapshot(2, 2, SNAPSHOT_BYTES, 1)
    assert peer.raft.begin_installation(snapshot)
    peer.install(snapshot)
    log = peer.raft.log
    assert (log.offset, log.offset_term, log.last_index, log.commit_index, log.applied_index) == (
        2,
        2,
        2,
        2,
        2,
    )
    (reply,) = [message for to, message in peer.pump() if type(message) is AppendEntriesReply]
    assert (reply.success, reply.index) == (True, 2)


# -- R30 --------------------------------------------------------------------------------------


def test_r30_node_neither_campaigns_nor_applies_during_an_installation():
    cluster = cluster_with_lagging_node()
    cluster.restart(3).loads_slowly = True
    cluster.tick(2 * T)
    assert cluster[3].is_installing
    applied = cluster[3].log.applied_index
    cluster.put(1, b"meanwhile")
    cluster.isolate(3)
    cluster.tick(5 * T, nodes=[3])
    assert cluster[3].role is Role.FOLLOWER
    assert cluster[3].log.applied_index == applied
    cluster.heal()
    cluster.peers[3].install(snapshot_of(Base(12, cluster[1].log.offset_term)))
    cluster.tick(2 * T)
    assert cluster[3].log.applied_index == cluster[1].log.last_index


def test_r30_node_replies_to_its_leader_during_an_installation():
    """If another node is down, the leader needs these replies to keep its majority."""
    cluster = cluster_with_lagging_node()
    cluster.restart(3).loads_slowly = True
    cluster.tick(2 * T)
    assert cluster[3].is_installing
    cluster.dead.add(2)
    cluster.tick(4 * T)
    assert cluster[1].is_leader
    context = 7
    cluster[1].read_index(context)
    cluster.settle()
    assert [read.context for read in cluster.peers[1].reads] == [context]


def test_r30_log_is_suspended_during_an_installation():
    raft = create_peer(log=entries(1), term=1).raft
    raft.step(2, append(1, 1, 1, commit=1))
    assert raft.begin_installation(snapshot_of(Base(9, 1)))
    raft.step(2, append(1, 1, 1, batch=entries(1, first=2), commit=2))
    raft.step(2, TimeoutNow(1))
    ready = raft.ready()
    assert (ready.apply, ready.persist, raft.role) == ([], None, Role.FOLLOWER)


def test_r30_candidate_installs_no_snapshot():
    peer = create_peer(log=entries(1), term=1)
    peer.raft.election.campaign("requested by the test")
    assert not peer.raft.begin_installation(Snapshot(5, 1, SNAPSHOT_BYTES, 1))
    assert not peer.raft.is_installing


def test_r30_acknowledgement_within_the_leaders_log_ends_the_transfer():
    peer = create_leader_with_purged_log()
    sent(peer)
    assert peer.raft.progress[2].state is ReplicationState.SNAPSHOT
    peer.raft.step(2, AppendEntriesReply(peer.raft.term, True, 9, 0, 0, 0, 1, False))
    assert peer.raft.progress[2].state is ReplicationState.SNAPSHOT
    peer.raft.step(2, AppendEntriesReply(peer.raft.term, True, 10, 0, 0, 0, 1, False))
    assert peer.raft.progress[2].state is ReplicationState.REPLICATE
    assert peer.raft.progress[2].next_index == 11


def test_r12_late_refusal_does_not_decrease_next_index():
    """The refusal is from before the snapshot and arrives after later acknowledgements."""
    peer = create_leader_with_purged_log()
    peer.raft.propose([(EntryKind.BATCH, b"")] * 5)
    sent(peer)
    term = peer.raft.term
    peer.raft.step(2, AppendEntriesReply(term, True, 13, 0, 0, 0, 1, False))
    peer.raft.step(2, AppendEntriesReply(term, False, 15, 3, 1, 0, 1, False))
    progress = peer.raft.progress[2]
    assert progress.next_index > progress.match_index == 13
    assert sent(peer) == []


# -- R31 --------------------------------------------------------------------------------------


def test_r31_snapshot_chunk_does_not_change_the_commit_index():
    peer = create_peer(log=entries(1), term=1)
    for offset in (0, 5, SNAPSHOT_BYTES - 1):
        peer.raft.step(2, InstallSnapshot(1, Snapshot(9, 1, SNAPSHOT_BYTES, 1), offset, b"x"))
        peer.pump()
    assert (peer.raft.log.commit_index, peer.raft.log.last_index) == (0, 1)


def test_r08_snapshot_of_a_lower_term_is_refused_with_the_higher_term():
    peer = create_peer(term=5)
    peer.raft.step(2, InstallSnapshot(4, Snapshot(9, 4, SNAPSHOT_BYTES, 1), 0, b""))
    ((to, reply),) = peer.pump()
    assert (to, type(reply), reply.term) == (2, InstallSnapshotReply, 5)


def test_r08_snapshot_of_a_lower_term_is_not_stored():
    raft = create_peer(term=5).raft
    raft.step(2, InstallSnapshot(4, snapshot_of(Base(9, 4)), 0, b"chunk"))
    assert (raft.leader, raft.ready().chunks) == (0, [])


def test_snapshot_reply_of_an_earlier_term_is_ignored():
    peer = create_leader_with_purged_log()
    sent(peer)
    peer.raft.step(2, InstallSnapshotReply(peer.raft.term - 1, 10, 0, 1))
    assert sent(peer) == []


# -- purged and evicted entries ---------------------------------------------------------------


def test_evicted_entries_are_read_from_the_disk():
    cluster = Cluster(3, limits=Limits(log_memory_bytes=100))
    cluster.elect(1)
    cluster.dead.add(3)
    for number in range(30):
        cluster.put(1, b"%d" % number)
    assert cluster[1].log.evicted_index > 20
    cluster.restart(3)
    cluster.tick(2 * T)
    assert installs(cluster) == []
    assert cluster[3].log.applied_index == cluster[1].log.last_index
    assert [entry.data for entry in cluster.peers[3].applied][-30:] == [
        b"%d" % number for number in range(30)
    ]


def test_replaced_entries_from_the_disk_are_not_sent():
    peer = create_peer(log=entries(1, 1, 2), term=2)
    log = peer.raft.log
    stale = entries(1, 1, 1)
    win_election(peer)
    log.commit_to(3)
    log.applied(log.next_to_apply(3, 1_000)[-1].index)
    log._drop(3)
    peer.raft.step(2, AppendEntriesReply(peer.raft.term, False, 3, 0, 0, 0, 1, False))
    ready = peer.raft.ready()
    (fetch,) = ready.fetches
    assert fetch.first == 1
    peer.raft.replication.entries_fetched(fetch, [*stale, *entries(2, first=3)])
    appended = [
        message
        for to, message in peer.raft.ready().send_now
        if to == 2 and type(message) is AppendEntries and message.entries
    ]
    assert [[entry.term for entry in message.entries] for message in appended] == [[1, 1, 2]]


def test_purged_log_keeps_the_terms_of_later_entries():
    log = Log(entries(1, 1, 2, 2, 5, 5))
    log.commit_to(6)
    log.applied(log.next_to_apply(6, 10_000)[-1].index)
    log.purge(3)
    assert [log.term_at(index) for index in range(2, 8)] == [None, 2, 2, 5, 5, None]
    assert [log.find_conflict_by_term(term, 6) for term in (0, 1, 2, 4, 5)] == [3, 3, 4, 4, 6]
    log.purge(4)
    assert [log.term_at(index) for index in range(3, 7)] == [None, 2, 5, 5]
    log.purge(6)
    assert (log.offset, log.offset_term, log.last_term, log.last_index) == (6, 5, 5, 6)
    assert log.last_time_ms == entries(5)[0].time_ms
    with pytest.raises(AssertionError, match="cannot be purged"):
        log.purge(7)


@pytest.mark.parametrize(
    ("older", "offset", "offset_term"),
    [([(1, 1)], 1, 1), ([(4, 1), (6, 2)], 4, 1), ([(5, 1), (6, 2)], 5, 1), ([(10, 2)], 10, 2)],
)
def test_log_with_entries_before_its_snapshot_has_their_terms(older, offset, offset_term):
    log = Log(entries(3, first=11), Base(10, older[-1][1]), older)
    assert (log.offset, log.offset_term) == (offset, offset_term)
    for index in range(offset, 11):
        assert log.term_at(index) == [term for first, term in older if first <= index][-1]
    assert log.term_at(offset - 1) is None
    assert (log.term_at(11), log.last_term, log.evicted_index) == (3, 3, 10)


def test_r29_snapshot_is_not_installed_after_the_log_has_reached_it():
    """A new leader may send the entries while the last chunk is being verified."""
    peer = create_peer(log=entries(1), term=1)
    snapshot = Snapshot(3, 1, SNAPSHOT_BYTES, 1)
    peer.raft.step(2, InstallSnapshot(1, snapshot, 0, b""))
    peer.pump()
    peer.raft.step(3, AppendEntries(2, 1, 1, tuple(entries(1, 1, 2, first=2)), 0, 0, 0, 0, 0))
    peer.pump()
    assert not peer.raft.begin_installation(snapshot)
    assert not peer.raft.is_installing
    assert (terms(peer.raft), peer.raft.log.commit_index) == ([1, 1, 1, 2], 3)


def test_chunks_are_ignored_during_an_installation():
    peer = create_peer(log=entries(1), term=1)
    snapshot = Snapshot(9, 1, SNAPSHOT_BYTES, 1)
    peer.raft.step(2, InstallSnapshot(1, snapshot, 0, b""))
    assert peer.raft.begin_installation(snapshot)
    assert not peer.raft.begin_installation(snapshot)
    peer.raft.step(2, InstallSnapshot(1, Snapshot(20, 1, SNAPSHOT_BYTES, 1), 0, b"other"))
    assert peer.raft.ready().chunks == []
    assert peer.raft.is_installing


def test_append_entries_with_an_invalid_configuration_are_ignored():
    peer = create_peer(term=1)
    for data in (b"", b"junk", encode(Configuration(b"", ()))):
        peer.raft.step(
            2, AppendEntries(1, 0, 0, (Entry(1, 1, 0, EntryKind.CONFIG, data),), 0, 0, 0, 0, 0)
        )
        assert peer.raft.log.last_index == 0
    leader = create_leader_with_purged_log()
    sent(leader)
    acknowledge_chunk(leader, -5)
    acknowledge_chunk(leader, SNAPSHOT_BYTES + 1)
    assert leader.raft.ready().fetches == []


# -- diverged states --------------------------------------------------------------------------


def test_r38_diverged_follower_stores_entries_and_keeps_them_with_a_later_snapshot():
    cluster = Cluster(3)
    cluster.elect(1)
    cluster.tick(T // 2)
    diverged_index = cluster[3].diverged_index = cluster[3].log.applied_index
    cluster.dead.add(2)
    cluster.put(1, b"in the snapshot")
    cluster.peers[1].compact(cluster[1].log.applied_index)
    last_index = cluster.put(1, b"after the snapshot")
    cluster.tick(T // 2)
    assert cluster[3].log.commit_index == last_index
    assert cluster[3].log.applied_index == diverged_index

    cluster[1].replication.divergence_reported(3, diverged_index)
    cluster.tick(T // 2)
    assert (cluster[3].diverged_index, cluster[3].log.offset) == (0, 0)
    assert cluster.peers[3].applied[-1].data == b"after the snapshot"
    assert b"in the snapshot" not in [entry.data for entry in cluster.peers[3].applied]


def test_r38_diverged_leader_sends_no_snapshot_and_transfers_leadership():
    cluster = cluster_with_lagging_node()
    cluster[1].diverged_index = cluster[1].log.applied_index
    cluster.restart(3)
    cluster.tick(2 * T)
    assert cluster.leaders() == [2]
    assert {sender for sender, _, sent in cluster.delivered if type(sent) is InstallSnapshot} == {2}


def test_r38_diverged_leader_sends_no_snapshot_while_it_leads():
    peer = create_leader_with_purged_log()
    peer.raft.diverged_index = 10
    assert sent(peer) == []


def test_r38_diverged_follower_is_sent_only_a_snapshot_after_its_last_applied_entry():
    peer = create_leader_with_purged_log()
    replication, progress = peer.raft.replication, peer.raft.progress[3]
    peer.pump()
    replication.divergence_reported(3, 10)
    assert progress.transfer is None
    replication.divergence_reported(3, 9)
    assert progress.transfer.snapshot.index == 10
    peer.compact(12)
    replication.divergence_reported(3, 10)
    assert progress.transfer.snapshot.index == 12
