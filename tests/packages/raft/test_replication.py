"""Replication, commits, disks and reads: R9 to R16, R19 to R22, R33, R34, and §5.3, §5.4 and §8."""

import pytest

from raftd.common.errors import NotLeader, Overloaded
from raftd.common.limits import LIMITS, Limits
from raftd.raft.log import Log
from raftd.raft.membership import decode, encode
from raftd.raft.messages import (
    AppendEntries,
    AppendEntriesReply,
    Configuration,
    Entry,
    EntryKind,
    PreVote,
    ReadIndex,
    ReadIndexReply,
    RequestVote,
)
from raftd.raft.progress import ReplicationState
from raftd.raft.ready import Base, Role
from tests.packages.raft.harness import (
    HEARTBEAT,
    WALL_MS,
    Cluster,
    T,
    append,
    create_peer,
    entries,
    sent,
    terms,
)


def reply(
    term: int,
    success: bool,
    index: int,
    hint_index: int = 0,
    hint_term: int = 0,
    incarnation: int = 1,
) -> AppendEntriesReply:
    return AppendEntriesReply(term, success, index, hint_index, hint_term, 0, incarnation, False)


def create_leader(*log_terms: int, voters: int = 3, limits: Limits = LIMITS):
    """Return node 1 as a leader. The test sends the messages of the followers."""
    cluster = Cluster(
        voters, logs={1: entries(*log_terms)}, terms={1: max(log_terms, default=0)}, limits=limits
    )
    cluster.filter = lambda sender, to, message: not isinstance(message, AppendEntries)
    cluster.elect(1)
    return cluster.peers[1]


# -- the paper ---------------------------------------------------------------------------------

FIGURE_7_LEADER = (1, 1, 1, 4, 4, 5, 5, 6, 6, 6)
FIGURE_7_FOLLOWERS = {
    "a": (1, 1, 1, 4, 4, 5, 5, 6, 6),
    "b": (1, 1, 1, 4),
    "c": (1, 1, 1, 4, 4, 5, 5, 6, 6, 6, 6),
    "d": (1, 1, 1, 4, 4, 5, 5, 6, 6, 6, 7, 7),
    "e": (1, 1, 1, 4, 4, 4, 4),
    "f": (1, 1, 1, 2, 2, 2, 3, 3, 3, 3, 3),
}


@pytest.mark.parametrize("name", FIGURE_7_FOLLOWERS)
def test_paper_figure_7_followers_get_the_log_of_the_leader(name):
    cluster = Cluster(
        3,
        logs={1: entries(*FIGURE_7_LEADER), 2: entries(*FIGURE_7_FOLLOWERS[name])},
        terms={1: 7, 2: 7, 3: 7},
    )
    cluster.elect(1)
    assert terms(cluster[2]) == [*FIGURE_7_LEADER, 8]
    assert [entry.term for entry in cluster.peers[2].disk.entries] == [*FIGURE_7_LEADER, 8]


def test_paper_figure_8_entry_of_an_old_term_is_not_committed_by_counting():
    # (c): S1 is the leader of term 4 and has replicated its entry of term 2 to a majority of five
    cluster = Cluster(
        5,
        logs={
            1: entries(1, 2),
            2: entries(1, 2),
            3: entries(1, 2),
            4: entries(1),
            5: entries(1, 3),
        },
        terms={1: 3, 2: 2, 3: 2, 5: 3},
    )
    for node in (4, 5):
        cluster.isolate(node)
    cluster.filter = lambda sender, to, message: (
        not (
            isinstance(message, AppendEntries) and any(entry.term == 4 for entry in message.entries)
        )
    )
    cluster.elect(1)
    for follower in (2, 3):
        cluster[1].step(follower, reply(4, True, 2))
    cluster.settle()
    assert cluster[1].log.commit_index == 0  # a majority has entry 2, but it is of term 2
    # (e): when a majority has an entry of term 4, all earlier entries are committed
    cluster.filter = lambda sender, to, message: True
    cluster.tick(2 * HEARTBEAT)
    assert cluster[1].log.commit_index == 3


def test_paper_5_3_all_nodes_apply_commands_in_the_same_order():
    cluster = Cluster(5)
    cluster.elect(3)
    cluster.put(3, b"a", b"b")
    cluster.put(3, b"c")
    cluster.tick(HEARTBEAT)
    for peer in cluster.peers.values():
        assert [entry.data for entry in peer.applied][1:] == [b"a", b"b", b"c"]


def test_paper_5_3_disconnected_follower_catches_up():
    cluster = Cluster(3)
    cluster.elect(1)
    cluster.isolate(3)
    for number in range(50):
        cluster.put(1, b"%d" % number)
    cluster.heal()
    cluster.tick(HEARTBEAT)
    assert cluster[3].log.last_index == cluster[1].log.last_index == 51
    assert len(cluster.peers[3].applied) == 51


def test_paper_5_3_uncommitted_entries_of_an_isolated_leader_are_replaced():
    cluster = Cluster(3)
    cluster.elect(1)
    cluster.isolate(1)
    cluster.put(1, b"lost")
    cluster.elect(2)
    cluster.put(2, b"kept")
    cluster.heal()
    cluster.tick(2 * T)
    for peer in cluster.peers.values():
        assert [entry.data for entry in peer.applied if entry.kind is EntryKind.BATCH] == [b"kept"]


def test_first_entry_of_a_cluster_has_its_random_id():
    cluster = Cluster(3)
    cluster.elect(1)
    cluster.tick(HEARTBEAT)
    first = {peer.applied[0] for peer in cluster.peers.values()}
    (entry,) = first
    assert entry.kind is EntryKind.CONFIG
    configuration = decode(entry.data)
    assert (len(configuration.cluster_id), configuration.voters) == (16, (1, 2, 3))


# -- R9 to R16 ---------------------------------------------------------------------------------


def test_r09_noop_of_a_new_leader_commits_earlier_entries():
    cluster = Cluster(3, logs={node: entries(1, 1) for node in (1, 2, 3)}, terms={1: 1, 2: 1, 3: 1})
    cluster.elect(1)
    assert [entry.kind for entry in cluster.peers[1].applied] == [
        EntryKind.BATCH,
        EntryKind.BATCH,
        EntryKind.NOOP,
    ]
    assert cluster[1].log.commit_index == 3


def test_i7_leader_counts_only_its_durable_entries():
    cluster = Cluster(3)
    cluster.elect(1)
    cluster.dead.add(3)
    cluster.tick(HEARTBEAT)
    before = cluster[1].log.commit_index
    cluster.peers[1].stalled = True
    cluster.put(1, b"x")
    assert cluster[2].log.durable_index == before + 1
    assert cluster[1].log.commit_index == before  # durable on one of three nodes
    cluster.peers[1].stalled = False
    cluster.settle()
    assert cluster[1].log.commit_index == before + 1


def test_r10_identical_entries_do_not_truncate_the_log():
    peer = create_peer(term=1)
    batch = entries(1, 1, 1, 1)
    peer.raft.step(2, append(1, batch=batch))
    peer.pump()
    peer.raft.step(2, append(1, batch=batch[:2]))
    peer.raft.step(2, append(1, 1, 1, batch=batch[1:2]))
    assert terms(peer.raft) == [1, 1, 1, 1]
    assert [message.index for message in sent(peer, AppendEntriesReply)] == [2, 2]
    assert not peer.writes


def test_r10_conflict_truncates_only_above_the_commit_index():
    peer = create_peer(log=entries(1, 1, 2, 2), term=2)
    peer.raft.step(2, append(3, 2, 1, batch=entries(3, first=3), commit=3))
    peer.pump()
    assert terms(peer.raft) == [1, 1, 3]
    assert [entry.term for entry in peer.disk.entries] == [1, 1, 3]
    with pytest.raises(AssertionError, match="committed"):
        peer.raft.step(3, append(4, 2, 1, batch=entries(4, first=3)))


def test_r11_commit_index_stays_within_the_entries_of_the_message():
    # Entries 2 and 3 may conflict with those of the leader.
    peer = create_peer(log=entries(1, 1, 1), term=1)
    peer.raft.step(2, append(2, 1, 1, commit=3))
    assert peer.raft.log.commit_index == 1
    peer.raft.step(2, append(2, 1, 1, batch=entries(1, first=2), commit=9))
    assert peer.raft.log.commit_index == 2


def test_r11_heartbeat_commits_only_matching_entries():
    cluster = Cluster(3)
    cluster.elect(1)
    cluster.filter = lambda sender, to, message: (
        not (to == 3 and isinstance(message, AppendEntries) and message.entries)
    )
    cluster.put(1, b"x")
    cluster.tick(2 * HEARTBEAT)
    assert cluster[1].log.commit_index == 2
    assert cluster[3].log.commit_index == 1


def test_r12_match_index_never_decreases_and_old_refusals_are_ignored():
    peer = create_leader(1, 1, 1)
    progress = peer.raft.progress[2]
    peer.raft.step(2, reply(2, True, 3))
    assert (progress.match_index, progress.next_index, progress.state) == (
        3,
        4,
        ReplicationState.REPLICATE,
    )
    peer.raft.step(2, reply(2, True, 1))
    peer.raft.step(2, reply(2, False, 2, 0, 0))
    assert (progress.match_index, progress.state) == (3, ReplicationState.REPLICATE)
    assert progress.match_index < progress.next_index


def test_r12_old_refusal_does_not_change_the_probe():
    peer = create_leader(1, 1, 1)
    progress = peer.raft.progress[2]
    peer.raft.step(2, reply(2, False, 1, 0, 0))  # does not refuse the message in flight
    assert progress.next_index == 4
    peer.raft.step(2, reply(2, True, 2))
    peer.raft.link_changed(2)
    assert (progress.state, progress.next_index) == (ReplicationState.PROBE, 3)
    peer.raft.step(2, reply(2, False, 2, 0, 0))
    assert progress.next_index == 3


def test_r12_acknowledgement_after_the_last_entry_is_ignored():
    peer = create_leader(1, 1, 1)
    peer.raft.step(2, reply(2, True, 99))
    assert peer.raft.progress[2].match_index == 0


def test_repeated_refusal_waits_for_the_next_heartbeat():
    peer = create_leader(1, 1, 1)
    # The first reply of this follower, which starts a probe.
    peer.raft.step(2, reply(2, False, 3, 3, 1))
    peer.pump()
    peer.raft.step(2, reply(2, False, 3, 3, 1))  # the same hint again
    assert [message for to, message in peer.pump() if to == 2] == []


def test_r12_match_index_restarts_with_a_new_incarnation():
    peer = create_leader(1, 1, 1)
    progress = peer.raft.progress[2]
    peer.raft.step(2, reply(2, True, 3, incarnation=4))
    peer.raft.step(2, reply(2, False, 3, 1, 1, incarnation=5))
    assert (progress.match_index, progress.incarnation) == (0, 5)
    peer.raft.step(2, reply(2, True, 4, incarnation=4))
    assert progress.match_index == 0
    assert peer.raft.log.commit_index == 0


def test_r13_each_refusal_skips_a_whole_term():
    ours = [1] * 10 + [4] * 100
    theirs = [1] * 10 + [2] * 40 + [3] * 60
    cluster = Cluster(3, logs={1: entries(*ours), 2: entries(*theirs)}, terms={1: 4, 2: 4, 3: 4})
    cluster.dead.add(3)
    cluster.elect(1)
    probes = [
        m
        for sender, to, m in cluster.delivered
        if (sender, to) == (2, 1) and isinstance(m, AppendEntriesReply) and not m.success
    ]
    assert terms(cluster[2]) == [*ours, 5]
    assert len(probes) <= 3  # one for each term, not for each entry, and without a heartbeat


def test_r13_refusal_skips_a_conflicting_term_of_the_follower():
    """The follower has fifty entries of a term that the leader does not have."""
    ours = [1, 3, 4, 5, 6]
    theirs = [1] + [2] * 50
    cluster = Cluster(3, logs={1: entries(*ours), 2: entries(*theirs)}, terms={1: 6, 2: 6, 3: 6})
    cluster.dead.add(3)
    cluster.elect(1)
    refusals = [
        m
        for sender, to, m in cluster.delivered
        if (sender, to) == (2, 1) and isinstance(m, AppendEntriesReply) and not m.success
    ]
    assert terms(cluster[2]) == [*ours, 7]
    assert len(refusals) <= 2
    peer = create_peer(log=entries(*theirs), term=6)
    peer.raft.step(2, append(6, 40, 1))
    (refusal,) = sent(peer, AppendEntriesReply)
    assert (refusal.hint_index, refusal.hint_term) == (1, 1)


def test_r14_truncation_reduces_the_durable_index():
    peer = create_peer(log=entries(1, 1, 1), term=1)
    peer.stalled = True
    peer.raft.step(2, append(2, 1, 1, batch=entries(2, 2, first=2)))
    assert peer.raft.log.durable_index == 1
    peer.pump()
    peer.raft.step(2, append(2, 3, 2))
    assert [
        message.index for message in sent(peer, AppendEntriesReply)
    ] == []  # term 2 is not durable yet


def test_r14_acknowledgement_of_an_older_term_does_not_count():
    peer = create_leader(1, 1, 1)
    peer.raft.step(2, reply(1, True, 4))
    assert peer.raft.progress[2].match_index == 0
    assert peer.raft.log.commit_index == 0


def test_r14_completion_of_an_old_write_does_not_cover_new_entries():
    peer = create_peer(term=1)
    peer.stalled = True
    peer.raft.step(2, append(1, batch=entries(1, 1)))
    peer.pump()
    (first,) = peer.writes
    peer.raft.step(3, append(2, 1, 1, batch=entries(2, first=2)))  # replaces entry 2
    # Appends entry 2 of term 1 again (ABA).
    peer.raft.step(2, append(3, 1, 1, batch=entries(1, first=2)))
    peer.pump()
    peer.raft.persisted(first.number)
    assert peer.raft.log.durable_index == 1
    peer.stalled = False
    peer.pump()
    assert peer.raft.log.durable_index == 2


def test_r14_acknowledgement_waits_until_its_entries_are_durable():
    peer = create_peer(term=1)
    peer.stalled = True
    peer.raft.step(2, append(1, batch=entries(1, 1)))
    peer.raft.step(2, append(1, 2, 1))  # the reply to a heartbeat acknowledges only durable entries
    assert [message.index for message in sent(peer, AppendEntriesReply)] == [0]
    peer.stalled = False
    assert [message.index for message in sent(peer, AppendEntriesReply)] == [2]


def test_r14_replaced_entries_are_never_acknowledged():
    """Old entries and their replacements arrive in one loop iteration (seed 202572)."""
    peer = create_peer(term=1)
    peer.raft.step(2, append(1, batch=entries(1, 1)))
    peer.raft.step(3, append(2, 1, 1, batch=entries(2, first=2)))
    peer.raft.step(3, append(2, 2, 2, batch=entries(2, first=3)))
    assert [(message.term, message.index) for message in sent(peer, AppendEntriesReply)] == [
        (2, 2),
        (2, 3),
    ]


def test_r15_reordered_completions_never_decrease_the_durable_index():
    log = Log()
    log.append(entries(1))
    log.take_unsubmitted(1)
    log.append(entries(1, first=2))
    log.take_unsubmitted(2)
    log.persisted(2)
    assert log.durable_index == 2
    log.persisted(1)
    assert log.durable_index == 2


def test_r16_purged_previous_entry_is_not_a_conflict():
    peer = create_peer(log=entries(2, 2, first=11), term=2, base=Base(10, 1))
    peer.raft.step(2, append(2, 5, 1, batch=entries(1, 1, 1, 1, 1, 2, 2, 2, first=6), commit=13))
    assert (peer.raft.log.last_index, peer.raft.log.commit_index) == (13, 13)
    (acknowledge_chunk,) = sent(peer, AppendEntriesReply)
    assert (acknowledge_chunk.success, acknowledge_chunk.index) == (True, 13)


def test_r16_reading_a_purged_entry_raises():
    log = Log(entries(2, first=11), Base(10, 1))
    assert log.term_at(10) == 1
    assert log.term_at(9) is None
    assert log.term_at(12) is None
    with pytest.raises(IndexError):
        log.entry(10)
    with pytest.raises(IndexError):
        log.slice(10, 11)


def test_r19_limit_of_uncommitted_bytes_restarts_with_each_term():
    cluster = Cluster(3, limits=Limits(uncommitted_bytes=1_000))
    cluster.elect(1)
    cluster.isolate(1)
    cluster[1].propose([(EntryKind.BATCH, bytes(900))])
    last = cluster[1].log.last_index
    with pytest.raises(Overloaded):
        cluster[1].propose([(EntryKind.BATCH, bytes(900))])
    assert cluster[1].log.last_index == last
    cluster.tick(2 * T)
    with pytest.raises(NotLeader):
        cluster[1].propose([(EntryKind.BATCH, b"")])
    cluster.heal()
    cluster.tick(4 * T)
    cluster.elect(1)
    for _ in range(5):
        cluster.put(1, bytes(900))
    assert cluster[1].log.commit_index == cluster[1].log.last_index


def test_r19_proposal_without_a_leader_fails_at_once():
    with pytest.raises(NotLeader) as error:
        create_peer().raft.propose([(EntryKind.BATCH, b"x")])
    assert error.value.leader == 0


# -- reads -------------------------------------------------------------------------------------


def test_r20_new_leader_serves_no_read_before_its_first_commit():
    cluster = Cluster(3, logs={node: entries(1) for node in (1, 2, 3)}, terms={1: 1, 2: 1, 3: 1})
    cluster.filter = lambda sender, to, message: (
        not (isinstance(message, AppendEntriesReply) and message.success)
    )
    cluster.elect(1)
    cluster[1].read_index(7)
    cluster.tick(2 * HEARTBEAT)
    assert cluster.peers[1].reads == []
    cluster.filter = lambda sender, to, message: True
    cluster.tick(2 * HEARTBEAT)
    assert [(read.context, read.index) for read in cluster.peers[1].reads] == [(7, 2)]


def test_r21_delayed_heartbeat_reply_confirms_no_later_read():
    cluster = Cluster(3)
    cluster.elect(1)
    cluster[1].read_index(1)
    cluster.collect()
    late = [message for sender, to, message in cluster.wire if isinstance(message, AppendEntries)]
    cluster.settle()
    assert [read.context for read in cluster.peers[1].reads] == [1]
    cluster.isolate(1)
    cluster[1].read_index(2)
    cluster.collect()
    for sender in (2, 3):  # repeated replies to the first round
        cluster[1].step(sender, AppendEntriesReply(1, True, 1, 0, 0, late[0].read_round, 1, False))
    cluster.settle()
    assert [read.context for read in cluster.peers[1].reads] == [1]


def test_r21_follower_and_leader_confirm_a_read_without_a_round():
    cluster = Cluster(3)
    cluster.elect(1)
    index = cluster.put(1, b"x")
    cluster.tick(HEARTBEAT)
    cluster.delivered.clear()
    cluster[2].read_index(7)
    cluster.settle()
    assert [(read.context, read.index) for read in cluster.peers[2].reads] == [(7, index)]
    assert [type(message) for _, _, message in cluster.delivered] == [ReadIndex, ReadIndexReply]


def test_r21_reading_follower_learns_the_commit_index_at_once():
    cluster = Cluster(3)
    cluster.elect(1)
    cluster[1].propose([(EntryKind.NOOP, b"")])
    cluster.settle()
    assert cluster[2].log.commit_index < cluster[1].log.commit_index
    cluster[2].read_index(7)
    cluster.settle()
    assert cluster[2].log.commit_index == cluster.peers[2].reads[0].index


def test_r21_follower_and_leader_in_a_minority_serve_no_read():
    cluster = Cluster(5)
    cluster.elect(1)
    cluster.tick(HEARTBEAT)
    cluster.filter = lambda sender, to, message: {sender, to} == {1, 2}
    cluster[2].read_index(7)
    cluster.tick(2 * HEARTBEAT)
    assert cluster.peers[2].reads == []


def test_r21_read_from_another_term_is_not_confirmed():
    cluster = Cluster(3)
    cluster.elect(1)
    cluster.tick(HEARTBEAT)
    for term in (cluster[1].term - 1, cluster[1].term + 1):
        cluster[1].step(2, ReadIndex(term, 7))
    assert not any(isinstance(message, ReadIndexReply) for _, message in cluster[1].output.send_now)


def test_r20_new_leader_serves_no_read_of_a_follower_before_its_first_commit():
    cluster = Cluster(3, logs={node: entries(1) for node in (1, 2, 3)}, terms={1: 1, 2: 1, 3: 1})
    cluster.filter = lambda sender, to, message: (
        not (isinstance(message, AppendEntriesReply) and message.success)
    )
    cluster.elect(1)
    cluster[2].read_index(7)
    cluster.tick(2 * HEARTBEAT)
    assert cluster.peers[2].reads == []
    cluster.filter = lambda sender, to, message: True
    cluster.tick(2 * HEARTBEAT)
    assert [(read.context, read.index) for read in cluster.peers[2].reads] == [(7, 2)]


def test_r22_isolated_leader_serves_no_read():
    cluster = Cluster(3)
    cluster.elect(1)
    cluster.tick(HEARTBEAT)
    cluster.isolate(1)
    cluster[1].read_index(1)
    cluster.tick(1)
    assert cluster.peers[1].reads == []


def test_simultaneous_reads_share_a_round():
    cluster = Cluster(3)
    cluster.elect(1)
    index = cluster.put(1, b"x")
    cluster.delivered.clear()
    for context in range(100):
        cluster[2].read_index(context)
    cluster.settle()
    assert [read.index for read in cluster.peers[2].reads] == [index] * 100
    assert sum(isinstance(message, AppendEntries) for _, _, message in cluster.delivered) <= 4


# -- liveness, disks ---------------------------------------------------------------------------


def test_r33_peer_that_is_up_to_date_leaves_probing():
    cluster = Cluster(3)
    cluster.elect(1)
    cluster[1].link_changed(2)
    assert cluster[1].progress[2].state is ReplicationState.PROBE
    cluster.tick(HEARTBEAT)
    assert cluster[1].progress[2].state is ReplicationState.REPLICATE


def test_r33_full_window_of_lost_messages_recovers():
    cluster = Cluster(3)
    cluster.elect(1)
    cluster.cut = {(1, 2)}
    for _ in range(LIMITS.window_messages + 10):
        cluster.put(1, b"x")
    assert not cluster[1].progress[2].can_send
    cluster.cut.clear()
    cluster.tick(2 * HEARTBEAT)
    assert cluster[2].log.last_index == cluster[1].log.last_index


def test_r33_refusal_during_replication_returns_to_probing():
    peer = create_leader(1, 1, 1)
    peer.raft.step(2, reply(2, True, 3))
    peer.pump()
    for _ in range(3):
        peer.raft.propose([(EntryKind.BATCH, b"x")])
        peer.pump()
    progress = peer.raft.progress[2]
    # All messages after entry 4 were lost.
    peer.raft.step(2, reply(2, False, progress.next_index - 1, 4, 2))
    assert (progress.state, progress.next_index) == (ReplicationState.PROBE, 5)


def test_invalid_append_entries_are_ignored():
    peer = create_peer(term=1)
    for message in (
        append(1, -1, 0),
        append(1, 0, 0, batch=entries(1, first=5)),
        append(1, 0, 0, batch=[*entries(1), *entries(1, first=3)]),
    ):
        peer.raft.step(2, message)
        assert sent(peer, AppendEntriesReply) == []
    assert peer.raft.log.last_index == 0


def test_window_has_a_size_limit():
    peer = create_leader(1, limits=Limits(window_bytes=3_000))
    peer.raft.step(2, reply(2, True, 1))
    peer.pump()
    for _ in range(10):
        peer.raft.propose([(EntryKind.BATCH, bytes(1_000))])
        peer.pump()
    assert peer.raft.progress[2]._bytes_in_flight <= 3_000 + 1_032
    assert not peer.raft.progress[2].can_send


def test_append_entries_has_a_size_limit_but_at_least_one_entry():
    peer = create_leader(1)
    peer.raft.step(2, reply(2, True, 2))
    peer.pump()
    size = LIMITS.append_bytes // 2
    peer.raft.propose([(EntryKind.BATCH, bytes(size))] * 3 + [(EntryKind.BATCH, bytes(3 * size))])
    counts = [len(m.entries) for to, m in peer.pump() if to == 2 and isinstance(m, AppendEntries)]
    assert counts == [1, 1, 1, 1]


def test_r34_leader_with_a_stalled_disk_steps_down():
    cluster = Cluster(3)
    cluster.elect(1)
    cluster.peers[1].stalled = True
    cluster.put(1, b"x")
    cluster.tick(2 * T + 1, nodes=[1])
    assert not cluster[1].is_leader
    assert (
        cluster.peers[1].reasons[-1] == "a disk write has taken longer than two election timeouts"
    )
    cluster.tick(4 * T)
    assert cluster.leaders() in ([2], [3])


def test_majority_of_followers_commits_without_the_leaders_disk():
    cluster = Cluster(3)
    cluster.elect(1)
    cluster.peers[1].stalled = True
    index = cluster.put(1, b"x")
    assert cluster[1].log.commit_index == index
    assert cluster[1].log.durable_index < index


def test_partial_message_from_the_leader_resets_the_election_timeout():
    peer = create_peer(term=1)
    peer.raft.step(2, append(1))
    for _ in range(4 * T):
        peer.raft.tick()
        peer.raft.partial_message_received(2)
    assert peer.raft.role is Role.FOLLOWER
    peer.raft.partial_message_received(3)
    for _ in range(2 * T):
        peer.raft.tick()
        peer.raft.partial_message_received(3)
    assert peer.raft.role is Role.PRE_CANDIDATE


def test_restarted_node_keeps_its_vote():
    cluster = Cluster(3)
    cluster.elect(1)
    peer = cluster.restart(2)
    peer.raft.step(3, RequestVote(1, 9, 1))
    assert [(message.term, message.granted) for _, message in peer.pump()] == [(1, False)]


def test_r27_removed_node_gets_no_vote_but_a_removed_leader_is_followed():
    configuration = Configuration(b"", (1, 2), removed=(3,))
    removal = Entry(1, 1, 0, EntryKind.CONFIG, encode(configuration))
    peer = create_peer(term=1)
    peer.raft.step(3, append(1, batch=(removal,), commit=1))
    peer.pump()
    assert peer.raft.log.commit_index == 1
    peer.raft.link_changed(3)
    for _ in range(2 * T):
        peer.raft.tick()
    peer.pump()
    for message in (RequestVote(9, 9, 9), PreVote(9, 9, 9)):
        peer.raft.step(3, message)
    assert peer.pump() == []
    assert peer.raft.term < 9
    peer.raft.step(3, append(9, 1, 1, batch=entries(9, first=2)))
    assert peer.raft.log.last_index == 2


def test_append_entries_has_the_log_time():
    cluster = Cluster(3)
    cluster.elect(1)
    cluster.tick(30)
    cluster.put(1, b"x")
    assert cluster[1].log.last_time_ms == WALL_MS + 300
    cluster.tick(HEARTBEAT)
    assert abs(cluster[2].clock_ms() - cluster[1].clock_ms()) <= 1


def test_commit_index_is_sent_only_once():
    leader = create_leader(1)
    raft = leader.raft
    raft.step(2, reply(raft.term, True, raft.log.last_index))
    raft.propose([(EntryKind.BATCH, b"")])
    assert [(to, message.leader_commit) for to, message in leader.pump()] == [(2, 2)]
    raft.notify_commit([2, 3])
    assert [(to, message.leader_commit) for to, message in leader.pump()] == [(3, 2)]
