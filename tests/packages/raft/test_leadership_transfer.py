"""Leadership transfer: rule R32."""

import pytest

from raftd.common.errors import NotLeader, Overloaded
from raftd.raft.admin_results import AdminOutcome
from raftd.raft.messages import EntryKind, RequestVote, TimeoutNow
from raftd.raft.ready import Role
from tests.packages.raft.harness import (
    T,
    append,
    cluster_with_leader,
    create_peer,
    entries,
    expect_refusal,
)


def test_r32_target_becomes_leader_without_an_election_timeout():
    cluster = cluster_with_leader()
    cluster[1].leadership.transfer(3)
    cluster.settle()
    assert cluster[3].is_leader
    assert cluster[1].role is Role.FOLLOWER
    assert cluster[1].leader == 3
    assert not cluster[1].is_transferring
    assert cluster[3].term == cluster[1].term == 2
    cluster.put(3, b"next")
    cluster.tick(T // 2)
    assert [entry.data for entry in cluster.peers[2].applied][-1] == b"next"


def test_r32_target_catches_up_before_the_transfer():
    cluster = cluster_with_leader()
    cluster.isolate(3)
    cluster.put(1, *[b"%d" % number for number in range(50)])
    cluster.tick(T // 2)
    cluster.heal()
    cluster.tick(T // 4)
    cluster.isolate(3)
    cluster.put(1, b"and more")
    cluster[1].leadership.transfer(3)
    cluster.settle()
    assert cluster[1].is_leader
    assert cluster[1].is_transferring
    cluster.heal()
    cluster.tick(T // 4)
    assert cluster[3].is_leader
    assert [entry.data for entry in cluster.peers[3].applied][-2] == b"and more"


def test_r32_proposals_are_rejected_during_a_transfer():
    cluster = cluster_with_leader()
    cluster.isolate(3)
    cluster.put(1, b"more")
    cluster[1].leadership.transfer(3)
    with pytest.raises(Overloaded, match="transferred to node 3"):
        cluster[1].propose([(EntryKind.BATCH, b"now?")])


def test_r32_transfer_times_out_after_an_election_timeout():
    """Without a timeout, the leader would reject all proposals permanently."""
    cluster = cluster_with_leader()
    cluster.isolate(3)
    cluster.put(1, b"more")
    cluster[1].leadership.transfer(3)
    cluster.tick(T + 1)
    assert cluster[1].is_leader
    assert not cluster[1].is_transferring
    cluster.put(1, b"and on")
    cluster.heal()
    cluster.tick(2 * T)
    assert cluster[1].is_leader
    assert [entry.data for entry in cluster.peers[3].applied][-1] == b"and on"


def test_r32_transfer_with_a_lost_timeout_now_times_out():
    cluster = cluster_with_leader()
    cluster.filter = lambda sender, to, message: not isinstance(message, TimeoutNow)
    cluster[1].leadership.transfer(2)
    cluster.tick(T + 1)
    assert cluster[1].is_leader
    cluster.filter = lambda sender, to, message: True
    cluster[1].leadership.transfer(2)
    cluster.settle()
    assert cluster[2].is_leader


def test_r32_transfer_ends_when_the_leader_steps_down():
    cluster = cluster_with_leader()
    cluster.isolate(3)
    cluster.put(1, b"more")
    cluster[1].leadership.transfer(3)
    cluster[1].step(2, RequestVote(9, 99, 9, True))
    assert cluster[1].role is Role.FOLLOWER
    assert not cluster[1].is_transferring


@pytest.mark.parametrize(
    ("target", "outcome"), [(1, AdminOutcome.ALREADY_LEADER), (7, AdminOutcome.NOT_VOTER)]
)
def test_r32_transfer_to_itself_or_to_a_non_voter_is_rejected(target, outcome):
    cluster = cluster_with_leader()
    with expect_refusal(outcome):
        cluster[1].leadership.transfer(target)
    assert not cluster[1].is_transferring


def test_r32_inactive_target_and_second_transfer_are_rejected():
    cluster = cluster_with_leader()
    cluster.dead.add(3)
    cluster.tick(T)
    with expect_refusal(AdminOutcome.NOT_ACTIVE):
        cluster[1].leadership.transfer(3)
    assert cluster[1].leadership.find_transfer_target() == 2
    cluster[1].leadership.transfer(2)
    with expect_refusal(AdminOutcome.TRANSFER_IN_PROGRESS):
        cluster[1].leadership.transfer(2)
    with pytest.raises(NotLeader):
        cluster[2].leadership.transfer(1)


def test_r32_timeout_now_from_a_non_leader_is_ignored():
    peer = create_peer(log=entries(1), term=3)
    for sender, term in ((2, 2), (2, 3), (3, 4)):
        peer.raft.step(sender, TimeoutNow(term))
        assert peer.raft.role is Role.FOLLOWER
        assert peer.pump() == []


def test_r32_timeout_now_from_an_earlier_term_of_the_leader_is_ignored():
    raft = create_peer(term=3).raft
    raft.step(2, append(3))
    raft.step(2, TimeoutNow(2))
    assert raft.role is Role.FOLLOWER
