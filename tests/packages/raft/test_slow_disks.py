"""Elections and leaders with slow disks: rules R34 and R39."""

import pytest

from raftd.raft.messages import PreVote, PreVoteReply, RequestVote, RequestVoteReply
from raftd.raft.ready import Role
from tests.packages.raft.harness import (
    Cluster,
    T,
    cluster_with_leader,
    create_peer,
    sent,
    win_election,
)


def run(cluster: Cluster, ticks: int, write_ticks: dict[int, int]) -> None:
    """Tick with disks that take `write_ticks` for the writes that were waiting when they began."""
    writing: dict[int, tuple[int, int]] = {}  # (last tick, number of writes)
    for node in write_ticks:
        cluster.peers[node].stalled = True
    for tick in range(ticks):
        cluster.tick()
        for node in write_ticks.keys() - cluster.dead:
            peer = cluster.peers[node]
            if node in writing and writing[node][0] <= tick:
                for _ in range(writing.pop(node)[1]):
                    persist = peer.writes.popleft()
                    peer.disk.write(persist)
                    peer.raft.persisted(persist.number)
            if peer.writes and node not in writing:
                writing[node] = (tick + write_ticks[node], len(peer.writes))
    for peer in cluster.peers.values():
        peer.stalled = False


@pytest.mark.parametrize("dead", [set(), {1}])
@pytest.mark.parametrize("write_ticks", [{1: 3, 2: 3, 3: 3}, {1: 8, 2: 8, 3: 8}, {1: 8, 2: 8}])
def test_r39_leader_is_elected_with_slow_disks(write_ticks, dead):
    cluster = Cluster(3)
    cluster.dead = dead
    run(cluster, 50 * T, {node: timeouts * T for node, timeouts in write_ticks.items()})
    (leader,) = cluster.leaders()
    assert cluster[leader].has_committed_in_term
    assert cluster[leader].term <= 2
    assert [cluster[node].election_ticks for node in cluster.voters] == [T, T, T]


def test_r39_voter_waits_for_its_vote_and_for_another_timeout():
    peer = create_peer()
    peer.stalled = True
    peer.raft.step(2, RequestVote(1, 0, 0))
    peer.pump()
    for _ in range(4 * T):
        peer.raft.tick()
    peer.raft.step(3, PreVote(2, 0, 0))
    assert peer.pump() == []
    peer.stalled = False
    assert sent(peer, RequestVoteReply)[0].granted
    peer.raft.tick(T // 2)
    assert peer.raft.role is Role.FOLLOWER
    peer.raft.step(3, PreVote(2, 0, 0))
    assert sent(peer, PreVoteReply) == [PreVoteReply(2, True)]


def test_r39_node_that_learns_a_term_waits_for_its_write_and_for_another_timeout():
    peer = create_peer()
    peer.stalled = True
    peer.raft.step(2, PreVoteReply(1, False))
    peer.pump()
    for _ in range(4 * T):
        peer.raft.tick()
    peer.raft.step(3, PreVote(2, 0, 0))
    assert peer.pump() == []
    peer.stalled = False
    peer.pump()
    peer.raft.tick(T // 2)
    assert (peer.raft.role, peer.raft.term) == (Role.FOLLOWER, 1)


def test_r39_candidate_counts_a_vote_during_its_next_pre_vote():
    peer = create_peer()
    peer.raft.election.campaign("requested by the test")
    peer.raft.step(2, PreVoteReply(1, True))
    peer.pump()
    for _ in range(6 * T):
        peer.raft.tick()
    assert peer.raft.role is Role.PRE_CANDIDATE
    peer.raft.step(2, RequestVoteReply(1, True, False, 0, 0))
    assert (peer.raft.role, peer.raft.term) == (Role.LEADER, 1)


def test_r39_late_vote_does_not_elect_a_former_leader_again():
    peer = create_peer()
    win_election(peer)
    for _ in range(6 * T):
        peer.raft.tick()
    peer.raft.step(2, RequestVoteReply(1, True, False, 0, 0))
    assert (peer.raft.role, peer.raft.term) == (Role.PRE_CANDIDATE, 1)


def test_r39_pre_candidate_votes_in_its_term():
    peer = create_peer(term=1)
    peer.raft.election.campaign("requested by the test")
    peer.raft.step(2, RequestVote(1, 0, 0))
    assert sent(peer, RequestVoteReply)[0].granted
    peer.raft.step(3, PreVoteReply(2, True))
    assert (peer.raft.role, peer.raft.term) == (Role.FOLLOWER, 1)


@pytest.mark.parametrize(("follower_ticks", "stays"), [(2 * T, True), (T // 2, False)])
def test_r34_leader_steps_down_only_for_a_much_faster_voter(follower_ticks, stays):
    cluster = cluster_with_leader()
    for peer in cluster.peers.values():
        peer.stalled = True
    cluster.put(1, b"x")
    run(cluster, 14 * T, {1: 12 * T, 2: follower_ticks, 3: 12 * T})
    assert (cluster[1].is_leader and cluster[1].term == 1) == stays


def test_r34_leader_steps_down_eventually_without_a_faster_voter():
    cluster = cluster_with_leader()
    for peer in cluster.peers.values():
        peer.stalled = True
    cluster.put(1, b"x")
    cluster.tick(64 * T - 1)
    assert cluster[1].is_leader
    cluster.tick()
    assert not cluster[1].is_leader
