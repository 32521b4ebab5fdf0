"""Elections and terms: rules R1 to R8, and sections 5.1, 5.2 and 5.4.1 of the paper."""

import pytest

from raftd.raft.election import Tally
from raftd.raft.logtime import LogClock
from raftd.raft.messages import (
    AppendEntries,
    AppendEntriesReply,
    EntryKind,
    PreVote,
    PreVoteReply,
    RequestVote,
    RequestVoteReply,
)
from raftd.raft.quorum import majority_value
from raftd.raft.ready import HardState, Role
from raftd.raft.state import RaftConfig
from tests.packages.raft.harness import (
    HEARTBEAT,
    WALL_MS,
    Cluster,
    T,
    append,
    cluster_with_leader,
    create_peer,
    entries,
    sent,
    win_election,
)

# -- the paper --------------------------------------------------------------------------------


def test_paper_5_2_nodes_start_as_followers():
    cluster = Cluster(3)
    assert [cluster[node].role for node in (1, 2, 3)] == [Role.FOLLOWER] * 3


def test_paper_5_2_follower_campaigns_after_the_election_timeout():
    peer = create_peer()
    for _ in range(T - 1):
        peer.raft.tick()
    assert peer.raft.role is Role.FOLLOWER
    for _ in range(T):
        peer.raft.tick()
    assert peer.raft.role is Role.PRE_CANDIDATE


def test_paper_5_2_election_timeouts_are_random():
    timeouts = set()
    for node in range(1, 40):
        peer = create_peer(node, voters=40)
        timeouts.add(peer.raft.election.timeout_ticks)
    assert len(timeouts) > T // 2
    assert min(timeouts) >= T
    assert max(timeouts) < 2 * T


def test_paper_5_2_majority_of_votes_elects_a_leader():
    for count in (1, 2, 3, 4, 5, 13):
        cluster = Cluster(count)
        cluster.elect(1)
        assert cluster.leaders() == [1]
        assert {cluster[node].leader for node in cluster.voters} == {1}


def test_paper_5_2_only_voter_becomes_leader_at_once():
    cluster = Cluster(1)
    cluster.tick()
    assert cluster[1].is_leader


def test_paper_5_2_candidate_follows_a_leader_of_its_term():
    peer = create_peer()
    peer.raft.election.campaign("test")
    peer.raft.step(2, PreVoteReply(1, True))
    assert peer.raft.role is Role.CANDIDATE
    peer.pump()
    peer.raft.step(3, append(1))
    assert (peer.raft.role, peer.raft.leader) == (Role.FOLLOWER, 3)


def test_paper_5_2_heartbeats_prevent_elections():
    cluster = Cluster(3)
    cluster.elect(2)
    cluster.delivered.clear()
    cluster.tick(10 * T)
    assert cluster.leaders() == [2]
    heartbeats = [
        m
        for sender, to, m in cluster.delivered
        if (sender, to) == (2, 1) and isinstance(m, AppendEntries)
    ]
    assert len(heartbeats) == 10 * T // HEARTBEAT


def test_paper_5_2_split_votes_are_resolved():
    cluster = Cluster(4)
    for node in (1, 2):
        cluster[node].election.campaign("both at once")
    cluster.settle()
    cluster.tick(6 * T)
    assert len(cluster.leaders()) == 1


@pytest.mark.parametrize(
    ("own", "last_index", "last_term", "granted"),
    [
        ([1, 1], 2, 1, True),
        ([1, 1], 1, 1, False),  # shorter
        ([1, 1], 3, 1, True),
        ([1, 1], 1, 2, True),  # a higher term takes precedence over a longer log
        ([1, 2], 9, 1, False),
        ([], 0, 0, True),
    ],
)
def test_paper_5_4_1_vote_requires_an_up_to_date_log(own, last_index, last_term, granted):
    peer = create_peer(log=entries(*own), term=2)
    peer.raft.step(2, RequestVote(3, last_index, last_term))
    (reply,) = sent(peer, RequestVoteReply)
    assert reply.granted is granted
    assert peer.raft.voted_for == (2 if granted else 0)


# -- R1 to R8 ---------------------------------------------------------------------------------


def test_r01_term_and_vote_are_durable_before_the_reply():
    peer = create_peer()
    peer.stalled = True
    peer.raft.step(2, RequestVote(5, 0, 0))
    assert not sent(peer, RequestVoteReply)
    assert peer.disk.hard_state == HardState(0, 0)
    peer.stalled = False
    (reply,) = sent(peer, RequestVoteReply)
    assert reply.granted
    assert peer.disk.hard_state == HardState(5, 2)  # one record


def test_r01_candidate_requests_votes_after_its_own_vote_is_durable():
    peer = create_peer()
    peer.stalled = True
    peer.raft.election.campaign("test")
    peer.raft.step(2, PreVoteReply(1, True))
    assert not sent(peer, RequestVote)
    peer.stalled = False
    assert len(sent(peer, RequestVote)) == 2
    assert peer.disk.hard_state == HardState(1, 1)


def test_r01_acknowledgement_waits_until_its_term_is_durable():
    peer = create_peer(log=entries(1), term=1)
    peer.stalled = True
    peer.raft.step(2, append(4, 1, 1))
    assert not sent(peer, AppendEntriesReply)
    peer.stalled = False
    (reply,) = sent(peer, AppendEntriesReply)
    assert (reply.term, peer.disk.hard_state.term) == (4, 4)


def test_r02_adopting_a_higher_term_grants_no_vote():
    peer = create_peer(log=entries(1, 1), term=1)
    peer.raft.step(2, RequestVote(5, 0, 0))  # rejected because of the old log
    assert (peer.raft.term, peer.raft.voted_for) == (5, 0)
    peer.raft.step(3, RequestVote(5, 2, 1))
    peer.raft.step(2, RequestVote(5, 9, 4))
    assert [reply.granted for reply in sent(peer, RequestVoteReply)] == [False, False, True]
    assert peer.raft.voted_for == 3


def test_r01_vote_in_a_durable_term_is_made_durable():
    peer = create_peer(term=3)
    peer.raft.step(2, RequestVote(3, 0, 0))
    (reply,) = sent(peer, RequestVoteReply)
    assert reply.granted
    assert peer.disk.hard_state == HardState(3, 2)


def test_r01_no_new_election_while_a_vote_is_being_written():
    peer = create_peer(voters=1)
    peer.stalled = True
    for _ in range(10 * T):
        peer.raft.tick()
        peer.pump()
    assert peer.raft.term == 1
    peer.stalled = False
    peer.pump()
    assert peer.raft.is_leader


def test_r02_vote_is_kept_after_a_lost_election():
    peer = create_peer()
    peer.raft.election.campaign("test")
    peer.raft.step(2, PreVoteReply(1, True))
    peer.pump()
    for voter in (2, 3):
        peer.raft.step(voter, RequestVoteReply(1, False, False, None, WALL_MS))
    assert peer.raft.role is Role.FOLLOWER
    peer.raft.step(2, RequestVote(1, 9, 1))
    assert [reply.granted for reply in sent(peer, RequestVoteReply)] == [False]
    assert peer.raft.voted_for == 1


def test_r02_repeated_vote_request_gets_the_same_reply():
    peer = create_peer()
    for _ in range(2):
        peer.raft.step(2, RequestVote(1, 0, 0))
    assert [reply.granted for reply in sent(peer, RequestVoteReply)] == [True, True]


def test_r02_leader_of_a_higher_term_clears_the_vote():
    peer = create_peer()
    peer.raft.step(2, RequestVote(1, 0, 0))
    peer.raft.step(3, append(2))
    assert (peer.raft.term, peer.raft.voted_for) == (2, 0)


def test_r03_vote_request_with_an_old_log_raises_the_term():
    peer = create_peer(log=entries(1, 1, 1), term=1)
    peer.raft.step(2, RequestVote(7, 1, 1))
    (reply,) = sent(peer, RequestVoteReply)
    assert (reply.granted, reply.term, peer.raft.term) == (False, 7, 7)


def test_r03_pre_votes_and_votes_are_counted_separately():
    peer = create_peer(voters=5, term=1)
    peer.raft.election.campaign("test")
    for voter in (2, 3, 4):
        peer.raft.step(voter, RequestVoteReply(1, True, False, None, WALL_MS))
    assert peer.raft.role is Role.PRE_CANDIDATE
    for voter in (2, 3):
        peer.raft.step(voter, PreVoteReply(2, True))
    peer.pump()
    assert peer.raft.role is Role.CANDIDATE
    for voter in (2, 3):
        peer.raft.step(voter, PreVoteReply(2, False))  # as votes, these would lose the election
    peer.raft.step(4, PreVoteReply(3, True))
    for voter in (2, 3):
        peer.raft.step(voter, RequestVoteReply(2, True, False, WALL_MS, WALL_MS))
    assert peer.raft.is_leader


def test_r04_pre_vote_of_another_term_does_not_count():
    peer = create_peer(term=4)
    peer.raft.election.campaign("test")
    for term in (3, 4, 6):
        peer.raft.step(2, PreVoteReply(term, True))
    assert peer.raft.role is Role.PRE_CANDIDATE
    peer.raft.step(2, PreVoteReply(5, True))
    assert peer.raft.role is Role.CANDIDATE


def test_r04_pre_vote_requires_an_up_to_date_log():
    peer = create_peer(log=entries(1, 1), term=1)
    peer.raft.step(2, PreVote(2, 1, 1))
    peer.raft.step(3, PreVote(2, 2, 1))
    assert [reply.granted for reply in sent(peer, PreVoteReply)] == [False, True]


def test_r04_pre_vote_changes_neither_term_nor_vote():
    peer, requester = create_peer(1), create_peer(2)
    requester.raft.election.campaign("test")
    peer.raft.step(2, PreVote(1, 0, 0))
    # A grant has the term of the request.
    assert [(m.term, m.granted) for m in sent(peer, PreVoteReply)] == [(1, True)]
    assert [m.term for m in sent(requester, PreVote)] == [1, 1]
    for side in (peer, requester):
        assert (side.raft.term, side.raft.voted_for) == (0, 0)
        assert side.disk.hard_state == HardState()


def test_r04_rejected_pre_vote_returns_the_higher_term():
    peer, requester = create_peer(1, term=8), create_peer(2, term=3)
    requester.raft.election.campaign("test")
    peer.raft.step(2, PreVote(4, 0, 0))
    (refusal,) = sent(peer, PreVoteReply)
    assert (refusal.term, refusal.granted) == (8, False)
    requester.raft.step(1, refusal)
    assert (requester.raft.term, requester.raft.role) == (8, Role.FOLLOWER)


def test_r05_voter_with_an_active_leader_ignores_candidates():
    peer = create_peer(term=1)
    peer.raft.step(2, append(1))
    for message in (PreVote(9, 99, 8), RequestVote(9, 99, 8)):
        peer.raft.step(3, message)
        assert not sent(peer, (PreVoteReply, RequestVoteReply))
        assert peer.raft.term == 1
    for _ in range(T):
        peer.raft.tick()
    peer.raft.step(3, RequestVote(9, 99, 8))
    assert [reply.granted for reply in sent(peer, RequestVoteReply)] == [True]


def test_r05_voter_grants_a_pre_vote_to_its_leader():
    peer = create_peer(term=1)
    peer.raft.step(2, append(1))
    peer.raft.step(2, PreVote(2, 0, 0))
    assert [reply.granted for reply in sent(peer, PreVoteReply)] == [True]


def test_r05_leader_with_a_quorum_ignores_candidates():
    cluster = Cluster(3)
    cluster.elect(1)
    cluster[1].step(3, RequestVote(9, 99, 8))
    assert cluster.leaders() == [1]
    assert cluster[1].term == 1


def test_r06_pre_candidates_forget_a_failed_leader():
    cluster = Cluster(3)
    cluster.elect(3)
    cluster.dead.add(3)
    for node in (1, 2):
        cluster[node].election.campaign("both at once")
        assert cluster[node].leader == 0
    cluster.settle()
    assert cluster[1].term == cluster[2].term == 2
    assert cluster.leaders() == [1]  # node 2 has abandoned its pre-vote
    cluster.tick(6 * T)
    assert len(cluster.leaders()) == 1


def test_r07_leader_without_a_quorum_steps_down():
    cluster = Cluster(3)
    cluster.elect(1)
    cluster.isolate(1)
    cluster.tick(2 * T)
    assert not cluster[1].is_leader
    assert "no contact with a majority within the election timeout" in cluster.peers[1].reasons


def test_r07_new_peer_counts_as_recently_active():
    cluster = Cluster(3)
    cluster.filter = lambda sender, to, message: not isinstance(message, AppendEntriesReply)
    cluster[1].election.campaign("test")
    cluster.settle()
    cluster.tick(T, nodes=[1])
    assert cluster[1].is_leader
    cluster.tick(T, nodes=[1])
    assert not cluster[1].is_leader


def run_delayed(cluster: Cluster, delay: int, ticks: int) -> None:
    """Run the cluster with messages that take `delay` ticks."""
    in_transit = []
    for now in range(ticks):
        for node in cluster.voters:
            cluster[node].tick()
        cluster.collect()
        in_transit.append((now + delay, list(cluster.wire)))
        cluster.wire.clear()
        while in_transit and in_transit[0][0] <= now:
            cluster.wire.extend(in_transit.pop(0)[1])
        while cluster.wire:
            cluster.deliver()


@pytest.mark.parametrize("delay", [1, T // 4, T // 2, T, 3 * T // 2])
def test_leader_is_stable_with_long_round_trips(delay):
    cluster = Cluster(3)
    run_delayed(cluster, delay, 60 * T)
    (leader,) = cluster.leaders()
    term = cluster[leader].term
    run_delayed(cluster, delay, 60 * T)
    assert cluster.leaders() == [leader]
    assert cluster[leader].term == term


def test_election_timeout_returns_to_its_configured_value():
    cluster = Cluster(3)
    run_delayed(cluster, T, 60 * T)
    (leader,) = cluster.leaders()
    assert cluster[leader].election_ticks == 8 * T  # a round trip is 2 T
    other = leader % 3 + 1
    cluster.elect(other)
    assert cluster[other].election_ticks == T


def test_r08_append_of_a_lower_term_is_refused_with_the_higher_term():
    peer = create_peer(term=6)
    peer.raft.step(2, append(4))
    (reply,) = sent(peer, AppendEntriesReply)
    assert (reply.success, reply.term) == (False, 6)
    stale = Cluster(3)
    stale.elect(1)
    stale[1].step(2, reply)
    assert (stale[1].term, stale[1].role) == (6, Role.FOLLOWER)


def test_r01_earlier_write_does_not_make_a_candidates_own_vote_count():
    raft = create_peer(voters=1).raft
    writes = []
    for _ in range(2):
        raft.election.campaign("requested by the test")
        writes.append(raft.ready().persist.number)
    raft.persisted(writes[0])
    assert not raft.is_leader
    raft.persisted(writes[1])
    assert raft.is_leader


def test_vote_from_an_earlier_election_does_not_count():
    peer = create_peer(term=4)
    peer.raft.election.campaign("requested by the test")
    peer.raft.step(3, PreVoteReply(5, True))
    peer.pump()
    peer.raft.step(2, RequestVoteReply(4, True, False, 0, 0))
    assert peer.raft.role is Role.CANDIDATE


def test_candidate_of_an_earlier_term_gets_no_vote():
    peer = create_peer(term=5)
    peer.raft.step(2, RequestVote(4, 0, 0))
    assert [reply.granted for reply in sent(peer, RequestVoteReply)] == [False]


def test_no_vote_is_granted_in_a_term_that_has_a_leader():
    peer = create_peer()
    peer.raft.step(2, append(5))
    peer.raft.step(3, RequestVote(5, 0, 0, transfer=True))
    assert [reply.granted for reply in sent(peer, RequestVoteReply)] == [False]


def test_leader_does_not_follow_a_second_leader_of_its_term():
    leader = cluster_with_leader()[1]
    with pytest.raises(AssertionError, match="has two leaders"):
        leader.step(2, append(leader.term))


# -- uncertain log tails ----------------------------------------------------------------------


@pytest.mark.parametrize(
    ("voters", "sound", "uncertain", "won"),
    [
        (3, 2, 0, True),
        (3, 1, 1, False),
        (3, 2, 1, True),
        (3, 1, 2, True),
        (5, 3, 0, True),
        (5, 2, 1, False),
        (5, 2, 2, True),
        (5, 0, 4, True),
    ],
)
def test_vote_with_an_uncertain_log_tail_is_restricted(voters, sound, uncertain, won):
    tally = Tally([range(1, voters + 1)])
    for voter in range(1, sound + uncertain + 1):
        tally.count(voter, True, voter > sound)
    assert tally.won is won


def test_log_tail_is_certain_after_a_later_commit():
    cluster = Cluster(3)
    cluster.elect(1)
    cluster.put(1, b"x")
    cluster.peers[3].disk.hard_state = HardState(1, 1, uncertain=True)
    peer = cluster.restart(3)
    cluster.tick(HEARTBEAT)
    assert peer.raft.uncertain
    cluster.put(1, b"y")
    cluster.tick(HEARTBEAT)
    assert not peer.raft.uncertain
    assert peer.disk.hard_state.uncertain is False


def test_candidate_with_an_uncertain_log_tail_needs_all_three_votes():
    cluster = Cluster(3)
    cluster.elect(1)
    for node in (2, 3):
        cluster.peers[node].disk.hard_state = HardState(1, 1, uncertain=node == 3)
        cluster.restart(node)
    cluster.dead.add(1)
    cluster.tick(8 * T)
    assert cluster.leaders() == []
    cluster.restart(1)
    cluster.tick(8 * T)
    assert len(cluster.leaders()) == 1


def test_log_tail_becomes_certain_in_an_idle_cluster():
    """Otherwise two voters with equal logs could not elect a leader while the third one is down."""
    cluster = Cluster(3)
    cluster.elect(1)
    cluster.put(1, b"x")
    cluster.tick(HEARTBEAT)
    cluster.peers[3].disk.hard_state = HardState(1, 1, uncertain=True)
    peer = cluster.restart(3)
    before = cluster[1].log.last_index
    cluster.tick(4 * HEARTBEAT)
    assert not peer.raft.uncertain
    assert cluster[1].log.last_index == before + 1  # one entry, not one for each heartbeat
    cluster.dead.add(1)
    cluster.tick(6 * T)
    assert len(cluster.leaders()) == 1


def create_uncertain_follower():
    peer = create_peer(log=entries(1, 1), term=1, uncertain=True)
    peer.stalled = True
    return peer


def append_from_leader(
    peer,
    *,
    batch=(),
    prev: int = 2,
    commit: int = 0,
    known_incarnation: int = 1,
    first_contact_index: int = 2,
) -> None:
    peer.raft.step(
        2,
        AppendEntries(
            1, prev, 1, tuple(batch), commit, WALL_MS, 0, known_incarnation, first_contact_index
        ),
    )


def test_log_tail_stays_uncertain_until_an_entry_after_the_first_contact():
    for known_incarnation, first_contact_index, becomes_certain in (
        (1, 2, True),
        (1, 3, False),
        (0, 0, False),
        (7, 2, False),
    ):
        peer = create_uncertain_follower()
        peer.stalled = False
        append_from_leader(
            peer,
            batch=entries(1, first=3),
            commit=3,
            known_incarnation=known_incarnation,
            first_contact_index=first_contact_index,
        )
        peer.pump()
        assert peer.raft.uncertain is not becomes_certain, (known_incarnation, first_contact_index)


def test_log_tail_stays_uncertain_until_that_entry_is_committed_and_durable():
    peer = create_uncertain_follower()
    append_from_leader(peer, batch=entries(1, first=3), commit=3)
    peer.pump()
    assert peer.raft.uncertain
    peer.stalled = False
    peer.pump()
    assert not peer.raft.uncertain
    peer = create_uncertain_follower()
    peer.stalled = False
    append_from_leader(peer, batch=entries(1, first=3), commit=2)
    peer.pump()
    assert peer.raft.uncertain  # the entry may be uncommitted


# -- counting and log time --------------------------------------------------------------------


def test_majority_value_is_the_highest_value_of_a_majority():
    assert majority_value([(1, 2, 3)], {1: 5, 2: 3}) == 3
    assert majority_value([(1, 2, 3, 4)], {1: 5, 2: 3, 3: 4, 4: 1}) == 3
    assert majority_value([(1,)], {1: 7}) == 7


def test_log_time_continues_after_an_election_despite_a_wrong_wall_clock():
    cluster = Cluster(3)
    cluster.elect(1)
    cluster.tick(100)
    before = cluster[1].clock_ms()
    # The wall clock of node 2 is eleven days fast.
    cluster[2].set_time(cluster.now_ms, WALL_MS + 10**9)
    cluster.dead.add(1)
    cluster.elect(2)
    after = cluster[2].clock_ms()
    assert 0 <= after - before <= 10
    assert cluster[2].log.last_time_ms >= before


def test_log_time_after_a_full_restart_ignores_a_fast_wall_clock():
    cluster = Cluster(3)
    cluster.elect(1)
    cluster.tick(100)
    stamp = cluster.peers[1].raft.clock_ms()
    cluster.put(1, b"x")
    for node in cluster.voters:
        cluster.restart(node)
        cluster[node].set_time(cluster.now_ms, WALL_MS + 10**9 if node == 1 else WALL_MS - 10**9)
    cluster.elect(1)
    assert stamp <= cluster[1].clock_ms() <= stamp + 10


@pytest.mark.parametrize("source", ["voter", "candidate"])
def test_new_leader_starts_log_time_at_the_highest_estimate(source):
    peer = create_peer(1, log=entries(1), term=1)
    ahead = WALL_MS + 50_000
    if source == "candidate":
        peer.raft.step(3, append(1, 1, 1, clock=ahead))
    peer.raft.election.campaign("test")
    peer.raft.step(2, PreVoteReply(2, True))
    peer.pump()
    peer.raft.step(
        2, RequestVoteReply(2, True, False, ahead if source == "voter" else None, WALL_MS + 10**9)
    )
    assert peer.raft.clock_ms() == ahead


def test_reordered_heartbeat_does_not_decrease_log_time():
    peer = create_peer(term=1)
    peer.raft.step(2, append(1, clock=WALL_MS + 500))
    peer.raft.step(2, append(1, clock=WALL_MS + 100))
    assert peer.raft.clock_ms() == WALL_MS + 500


def test_delayed_heartbeat_does_not_decrease_log_time():
    """The value is higher than the previous one, but lower than the current estimate."""
    peer = create_peer(term=1)
    peer.raft.step(2, append(1, clock=WALL_MS))
    peer.raft.set_time(1_000, WALL_MS)
    peer.raft.step(2, append(1, clock=WALL_MS + 50))
    assert peer.raft.clock_ms() == WALL_MS + 1_000
    peer.raft.set_time(1_400, WALL_MS)
    assert peer.raft.clock_ms() == WALL_MS + 1_000  # waits for the leader's clock
    peer.raft.set_time(2_000, WALL_MS)
    assert peer.raft.clock_ms() == WALL_MS + 1_050


def test_log_time_estimate_follows_a_slower_leader_without_decreasing():
    """A fast clock must not permanently run away from the leader's clock."""
    clock, estimates = LogClock(), []
    for beat in range(1_000):
        clock.leader_clock_received(1, WALL_MS + 40 * beat, 50 * beat)
        estimates += [clock.estimate_ms(50 * beat), clock.estimate_ms(50 * beat + 45)]
    assert estimates == sorted(estimates)
    assert estimates[-1] - (WALL_MS + 40 * 999) <= 50


def create_candidate_without_log_time():
    """Return a candidate that has won the votes but does not know log time.

    Nodes 1 and 2 have just started with wrong wall clocks. Node 3 has been running.
    """
    peer = create_peer(voters=3, log=entries(1), term=1)
    peer.raft.set_time(0, WALL_MS + 10**11)
    peer.raft.election.campaign("test")
    peer.raft.step(2, PreVoteReply(2, True))
    peer.pump()
    peer.raft.step(2, RequestVoteReply(2, True, False, None, WALL_MS + 10**11))
    assert peer.raft.role is Role.CANDIDATE
    return peer


@pytest.mark.parametrize("granted", [True, False])
def test_log_time_estimate_takes_precedence_over_wall_clocks(granted):
    peer = create_candidate_without_log_time()
    peer.raft.step(3, RequestVoteReply(2, granted, False, WALL_MS + 5_000, WALL_MS))
    assert peer.raft.is_leader
    assert peer.raft.clock_ms() == WALL_MS + 5_000


def test_new_leader_waits_one_heartbeat_for_a_log_time_estimate():
    peer = create_candidate_without_log_time()
    for _ in range(HEARTBEAT - 1):
        peer.raft.tick()
    assert not peer.raft.is_leader
    peer.raft.tick()
    assert peer.raft.is_leader
    assert peer.raft.clock_ms() == WALL_MS + 10**11


def test_time_stamps_use_log_time_and_not_the_wall_clock():
    """Mutant: "time stamps from the wall clock"."""
    peer = create_peer(log=entries(1), term=1)
    win_election(peer)
    before = peer.raft.log.last_time_ms
    peer.raft.set_time(700, WALL_MS + 10**9)
    peer.raft.propose([(EntryKind.BATCH, b"")])
    assert peer.raft.log.last_time_ms == before + 700


def test_r01_repeated_vote_waits_for_the_disk():
    """Mutant: "repeated vote sent before it is durable"."""
    peer = create_peer(term=1)
    peer.stalled = True
    for _ in range(2):
        peer.raft.step(2, RequestVote(2, 0, 0))
        assert [
            message for _, message in peer.pump() if isinstance(message, RequestVoteReply)
        ] == []
    peer.stalled = False
    grants = [message for _, message in peer.pump() if isinstance(message, RequestVoteReply)]
    assert [grant.granted for grant in grants] == [True, True]


def test_time_stamps_never_decrease():
    peer = create_peer(1, voters=1, log=entries(1), term=1)
    peer.raft.set_time(0, WALL_MS - 10**6)
    peer.raft.tick()
    peer.pump()
    assert peer.raft.log.last_time_ms >= WALL_MS


def test_log_time_includes_an_outage_without_restarts():
    cluster = Cluster(3)
    cluster.elect(1)
    cluster.tick(10)
    before = cluster[1].clock_ms()
    cluster.isolate(1, 2, 3)
    cluster.tick(500)  # five seconds
    cluster.heal()
    cluster.tick(6 * T)
    (leader,) = cluster.leaders()
    assert cluster[leader].clock_ms() - before >= 5_000


def test_slow_disk_does_not_shorten_the_wait_for_a_log_time_estimate():
    """Votes are requested after the own vote is durable. The wait starts at that time."""
    peer = create_peer(voters=5, log=entries(1), term=1)
    peer.raft.set_time(0, WALL_MS + 10**11)
    peer.stalled = True
    peer.raft.election.campaign("test")
    for voter in (2, 3):
        peer.raft.step(voter, PreVoteReply(2, True))
    peer.pump()
    for _ in range(3 * HEARTBEAT):
        peer.raft.tick()
    peer.stalled = False
    peer.pump()
    for voter in (2, 3):
        peer.raft.step(voter, RequestVoteReply(2, True, False, None, WALL_MS + 10**11))
    peer.raft.tick()
    assert peer.raft.role is Role.CANDIDATE
    peer.raft.step(4, RequestVoteReply(2, False, False, WALL_MS + 5_000, WALL_MS))
    assert peer.raft.is_leader
    assert peer.raft.clock_ms() == WALL_MS + 5_000


def test_log_time_follows_a_new_leader_whose_clock_is_behind():
    clock = LogClock()
    clock.leader_clock_received(1, WALL_MS + 1_000, 0)
    clock.leader_clock_received(2, WALL_MS, 100)
    assert clock.estimate_ms(100) == WALL_MS + 1_100  # does not decrease
    assert clock.estimate_ms(2_000) == WALL_MS + 1_900


def test_heartbeats_are_sent_on_time_when_ticks_are_late():
    peer = create_peer(log=entries(1), term=1)
    win_election(peer)
    peer.raft.tick()
    peer.pump()
    peer.raft.set_time(peer.raft.now_ms + 10 * HEARTBEAT + 10, WALL_MS)
    peer.raft.tick()  # one tick instead of six
    assert sent(peer, AppendEntries)


# -- idle ticks -------------------------------------------------------------------------------


def test_idle_ticks_of_a_leader_end_at_its_next_deadline():
    cluster = cluster_with_leader()
    leader = cluster[1]
    leader.config = RaftConfig(1, T, T)  # otherwise the next heartbeat would be earlier
    leader._leader._heartbeat_elapsed_ticks = leader.elapsed_ticks = 0
    assert leader.idle_ticks == T  # R7: the next check for active followers
    leader.tick(T - 3)
    assert leader.idle_ticks == 3
    cluster.isolate(3)
    leader.leadership.transfer(3)
    leader._leader._heartbeat_elapsed_ticks = leader.elapsed_ticks = 0
    leader.tick(5)
    leader._leader._heartbeat_elapsed_ticks = leader.elapsed_ticks = 0
    assert leader.idle_ticks == T - 5  # R32: the timeout of the transfer


def test_idle_ticks_of_a_follower_end_at_its_election_timeout():
    peer = create_peer()
    peer.raft.election.timeout_ticks = T + 1
    assert peer.raft.idle_ticks == T // 2
    peer.raft.tick(T - 2)
    assert peer.raft.idle_ticks == 3
    peer.raft.tick(3)
    assert peer.raft.role is Role.PRE_CANDIDATE
    assert peer.raft.idle_ticks == 1
