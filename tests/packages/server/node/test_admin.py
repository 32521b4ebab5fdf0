"""Every administrative request receives a reply, even if its leader fails."""

import pytest

from raftd.common.limits import TICK_MS
from raftd.raft.admin_results import AdminOutcome, AdminResult
from raftd.raft.messages import (
    AddMember,
    MemberAddress,
    PreVoteReply,
    RemoveMember,
    TimeoutNow,
    TransferLeadership,
)
from raftd.server.node.admin import ADMIN_TIMEOUT_TICKS
from tests.packages.server.node.harness import started


@pytest.mark.parametrize("change", ["add", "remove"])
def test_disconnected_leader_replies_to_its_own_client(change):
    """A leader that steps down must report the outcome even if no further message arrives."""
    cluster = started()
    leader = cluster.leader
    others = set(cluster.config.voters) - {leader}
    request = (
        AddMember(9, MemberAddress("sim", 9)) if change == "add" else RemoveMember(min(others))
    )
    cluster.partition({leader}, others)
    results: list[AdminResult] = []
    cluster[leader].administer(request, results.append)
    cluster.run(5_000)
    assert cluster[leader].raft.leader == 0
    assert [result.outcome for result in results] == [AdminOutcome.UNKNOWN]


def test_transfer_by_disconnected_leader_receives_reply():
    cluster = started()
    leader = cluster.leader
    others = set(cluster.config.voters) - {leader}
    results: list[AdminResult] = []
    cluster[leader].administer(TransferLeadership(min(others)), results.append)
    cluster.partition({leader}, others)
    raft = cluster[leader].raft
    raft.step(min(others), PreVoteReply(raft.term + 1, False))  # it is no longer the leader
    cluster.run(ADMIN_TIMEOUT_TICKS * TICK_MS + 1_000)
    assert raft.leader == 0
    assert [result.outcome for result in results] == [AdminOutcome.UNKNOWN]


def test_second_transfer_does_not_receive_reply_to_first():
    """The first transfer times out at a tick, before its client is notified."""
    cluster = started()
    leader = cluster[cluster.leader]
    first, second = sorted(set(cluster.config.voters) - {cluster.leader})
    cluster.network.count_copies = lambda sender, to, message: (
        0 if isinstance(message, TimeoutNow) else 1
    )
    results: dict[int, AdminResult] = {}
    leader.administer(TransferLeadership(first), lambda result: results.setdefault(first, result))
    cluster.run(10)
    leader.raft.leadership.timeout_tick = leader.raft.tick_count
    leader.raft.leadership.tick()
    cluster.network.count_copies = None
    leader.administer(TransferLeadership(second), lambda result: results.setdefault(second, result))
    assert cluster.run(2_000, lambda: len(results) == 2)
    assert results[first].outcome is AdminOutcome.TRANSFER_FAILED
    assert results[second].is_done


def start_with_slow_followers():
    """Return five nodes whose new leader has committed with replies from only two followers."""
    cluster = started(5)
    old = cluster.leader
    new, _, *slow = sorted(set(cluster.config.voters) - {old})
    cluster.network.count_copies = lambda sender, to, message: 0 if sender in slow else 1
    cluster[old].administer(TransferLeadership(new), lambda result: None)
    raft = cluster[new].raft
    assert cluster.run(1_000, lambda: raft.is_leader and raft.has_committed_in_term)
    return cluster, cluster[new], old, slow


@pytest.mark.parametrize("action", ["remove", "transfer"])
def test_new_leader_waits_for_the_first_replies_before_it_refuses(action):
    cluster, leader, old, slow = start_with_slow_followers()
    results: list[AdminResult] = []
    request = RemoveMember(old) if action == "remove" else TransferLeadership(slow[0])
    leader.administer(request, results.append)
    cluster.network.count_copies = None
    assert cluster.run(2_000, lambda: results)
    assert [result.outcome for result in results] == [AdminOutcome.DONE]


def test_new_leader_refuses_if_the_replies_never_arrive():
    cluster, leader, old, _ = start_with_slow_followers()
    results: list[AdminResult] = []
    leader.administer(RemoveMember(old), results.append)
    assert cluster.run(2_000, lambda: results)
    assert [result.outcome for result in results] == [AdminOutcome.NO_MAJORITY_LEFT]
