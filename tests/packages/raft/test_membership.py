"""Membership changes: rules R23 to R28."""

from types import SimpleNamespace

import msgspec
import pytest

from raftd.common.errors import NotLeader
from raftd.protocol.schema.levels import FEATURE_LEVEL
from raftd.protocol.wire.peer import Hello, RefusalCode
from raftd.raft import membership
from raftd.raft.admin_results import AdminOutcome
from raftd.raft.election import Tally
from raftd.raft.membership import Membership, add_learner, leave_joint, promote, remove
from raftd.raft.messages import (
    AppendEntries,
    AppendEntriesReply,
    Configuration,
    Entry,
    EntryKind,
    MemberAddress,
    PreVote,
    PreVoteReply,
    RequestVote,
    RequestVoteReply,
)
from raftd.raft.quorum import has_majority, majority_value
from raftd.raft.ready import HardState, Role
from raftd.server.jobs.machine import StateMachine
from raftd.server.node.peers.admission import Admission
from raftd.server.storage.vote import Identity
from tests.packages.raft.harness import (
    Cluster,
    Disk,
    Peer,
    T,
    cluster_with_leader,
    create_peer,
    expect_refusal,
)

ADDRESSES = {node: MemberAddress("127.0.0.1", 7_000 + node) for node in range(1, 9)}


def join(cluster: Cluster, node: int) -> None:
    """Start a node that knows only the voters of the cluster."""
    cluster.peers[node] = Peer(node, cluster.voters, Disk((), HardState(0)), 1)
    cluster.voters.append(node)


def add(cluster: Cluster, node: int, leader: int = 1) -> None:
    cluster[leader].changes.change(
        lambda configuration: add_learner(configuration, node, ADDRESSES[node])
    )


def latest(cluster: Cluster, node: int) -> Configuration:
    return cluster[node].membership.latest


def config_entry(index: int, term: int, configuration: Configuration) -> Entry:
    return Entry(term, index, 0, EntryKind.CONFIG, membership.encode(configuration))


# -- adding and removing nodes ----------------------------------------------------------------


def test_new_node_is_promoted_automatically_when_it_has_caught_up():
    cluster = cluster_with_leader()
    cluster.put(1, *[b"%d" % number for number in range(20)])
    join(cluster, 4)
    add(cluster, 4)
    assert latest(cluster, 1).learners == (4,)
    cluster.tick(T)
    for node in (1, 2, 3, 4):
        assert latest(cluster, node).voters == (1, 2, 3, 4)
        assert latest(cluster, node).outgoing == latest(cluster, node).learners == ()
        assert cluster[node].log.applied_index == cluster[1].log.last_index
    cluster.isolate(1)
    cluster.tick(T, nodes=[2, 3, 4])
    cluster.tick(2 * T)
    assert cluster.leaders()[-1:] != [1]


def test_cluster_grows_to_five_nodes_and_shrinks_to_one():
    cluster = cluster_with_leader()
    for node in (4, 5):
        join(cluster, node)
        add(cluster, node)
        cluster.tick(T)
    assert latest(cluster, 1).voters == (1, 2, 3, 4, 5)
    for node in (5, 4, 3, 2):
        cluster[1].changes.change(lambda configuration, node=node: remove(configuration, node))
        cluster.tick(T)
        assert cluster[node].is_removed
        assert cluster[node].role is Role.FOLLOWER
    assert latest(cluster, 1) == Configuration(
        latest(cluster, 1).cluster_id, (1,), addresses={}, removed=(2, 3, 4, 5)
    )
    before = cluster[1].log.commit_index
    cluster.put(1, b"alone")
    assert cluster[1].log.commit_index == before + 1


# -- R23 to R28 -------------------------------------------------------------------------------


def test_r23_new_leader_rejects_changes_before_its_first_commit():
    cluster = cluster_with_leader()
    cluster.filter = lambda sender, to, message: (
        not (isinstance(message, AppendEntriesReply) and message.term == 2)
    )
    for raft in (peer.raft for peer in cluster.peers.values()):
        raft.elapsed_ticks = T
    cluster[2].election.campaign("requested by the test")
    cluster.settle()
    assert cluster[2].is_leader
    with expect_refusal(AdminOutcome.LEADER_NOT_READY):
        add(cluster, 4, leader=2)
    cluster.filter = lambda sender, to, message: True
    cluster.tick(T)
    add(cluster, 4, leader=2)


def test_r24_second_concurrent_change_is_rejected():
    cluster = cluster_with_leader()
    cluster.isolate(1)
    add(cluster, 4)
    with expect_refusal(AdminOutcome.CHANGE_IN_PROGRESS):
        add(cluster, 5)
    cluster.heal()
    cluster.tick(T // 2)
    assert latest(cluster, 2).learners == (4,)
    cluster[1].changes.change(lambda configuration: remove(configuration, 4))


def test_r24_truncated_change_is_undone():
    cluster = cluster_with_leader()
    cluster.isolate(1)
    add(cluster, 4)
    assert 4 in cluster[1].membership.members
    cluster.tick(3 * T)
    cluster.heal()
    cluster.elect(2)
    cluster.tick(T)
    assert cluster[1].role is Role.FOLLOWER
    assert 4 not in cluster[1].membership.members
    assert latest(cluster, 1) == latest(cluster, 2)


def test_r24_follower_undoes_a_change_that_its_new_leader_does_not_have():
    peer = create_peer(term=1)
    old, new = Configuration(b"", (1, 2, 3)), Configuration(b"", (1, 2, 3), learners=(4,))
    peer.raft.step(
        2, AppendEntries(1, 0, 0, (config_entry(1, 1, old), config_entry(2, 1, new)), 1, 0, 0, 0, 0)
    )
    assert peer.raft.membership.latest == new
    peer.raft.step(3, AppendEntries(2, 1, 1, (Entry(2, 2, 0, EntryKind.NOOP, b""),), 1, 0, 0, 0, 0))
    assert (peer.raft.membership.latest, peer.raft.membership.index) == (old, 1)


def test_r25_old_and_new_voters_are_counted_separately():
    voter_sets = ((1, 2, 3), (3, 4, 5))
    assert majority_value(voter_sets, {1: 9, 2: 9, 3: 5}) == 0
    assert majority_value(voter_sets, {1: 9, 2: 9, 3: 5, 4: 4}) == 4
    assert not has_majority(voter_sets, {1, 2, 3})
    assert has_majority(voter_sets, {1, 3, 4})
    tally = Tally(voter_sets)
    for voter in (1, 2, 3):
        tally.count(voter, True)
    assert not tally.won
    tally.count(4, True, uncertain=True)
    assert not tally.won  # two of three, one with an uncertain log tail
    tally.count(5, True)
    assert tally.won
    expect_refusal = Tally(voter_sets)
    expect_refusal.count(4, False)
    expect_refusal.count(5, False)
    assert expect_refusal.lost


def test_r25_joint_commit_requires_a_majority_of_old_and_new_voters():
    cluster = cluster_with_leader()
    for node in (4, 5):
        join(cluster, node)
        add(cluster, node)
        cluster.tick(T)
    cluster.filter = lambda sender, to, message: (
        not (isinstance(message, AppendEntriesReply) and sender in (2, 3, 4))
    )
    cluster[1].changes.change(lambda configuration: remove(configuration, 5))
    index = cluster[1].log.last_index
    cluster.settle()
    assert cluster[1].log.commit_index < index
    assert latest(cluster, 1).outgoing == (1, 2, 3, 4, 5)
    cluster.filter = lambda sender, to, message: True
    cluster.tick(T)
    assert latest(cluster, 3).outgoing == ()
    assert latest(cluster, 3).voters == (1, 2, 3, 4)


def test_r25_commit_of_an_earlier_entry_does_not_end_a_joint_configuration():
    cluster = cluster_with_leader()
    leader = cluster[1]
    index = leader.propose([(EntryKind.BATCH, b"earlier")])
    leader.changes.change(lambda configuration: remove(configuration, 3))
    cluster.peers[1].pump()
    leader.step(2, AppendEntriesReply(leader.term, True, index, 0, 0, 0, 1, False))
    assert (leader.log.commit_index, latest(cluster, 1).outgoing) == (index, (1, 2, 3))


def test_r25_new_leader_leaves_an_inherited_joint_configuration():
    cluster = cluster_with_leader(4)
    cluster.filter = lambda sender, to, message: (
        not (isinstance(message, AppendEntriesReply) and to == 1)
    )
    cluster[1].changes.change(lambda configuration: remove(configuration, 4))
    cluster.settle()
    assert latest(cluster, 2).outgoing == (1, 2, 3, 4)
    cluster.filter = lambda sender, to, message: True
    cluster.isolate(1)
    # Votes of 2 and 3 of the three new voters, and also of 4 of the four old voters.
    cluster.elect(2)
    cluster.tick(T // 2)
    assert latest(cluster, 3).outgoing == ()
    assert latest(cluster, 3).voters == (1, 2, 3)
    assert cluster[4].is_removed


def test_r26_learners_do_not_count_but_reply_to_vote_requests():
    cluster = cluster_with_leader()
    join(cluster, 4)
    cluster.filter = lambda sender, to, message: (
        not (isinstance(message, AppendEntriesReply) and sender in (2, 3))
    )
    add(cluster, 4)
    index = cluster[1].log.last_index
    cluster.settle()
    assert cluster[1].progress[4].match_index == index
    assert cluster[1].log.commit_index < index
    peer = create_peer(node=4, voters=3)
    peer.raft.step(2, RequestVote(3, 9, 2))
    ((to, reply),) = peer.pump()
    assert (to, type(reply), reply.granted) == (2, RequestVoteReply, True)


def test_r26_learner_does_not_campaign():
    peer = create_peer(node=4, voters=3)
    for _ in range(5 * T):
        peer.raft.tick()
    assert peer.raft.role is Role.FOLLOWER
    assert peer.pump() == []


def test_r27_removed_leader_leads_until_its_removal_is_committed():
    cluster = cluster_with_leader()
    cluster.isolate(1)
    cluster[1].changes.change(lambda configuration: remove(configuration, 1))
    cluster.settle()
    assert cluster[1].is_leader
    assert not cluster[1].is_removed
    cluster.heal()
    cluster.tick(T // 4)
    cluster.settle()
    assert cluster[1].role is Role.FOLLOWER
    assert cluster[1].is_removed
    cluster.tick(3 * T)
    (leader,) = cluster.leaders()
    assert leader in (2, 3)
    assert latest(cluster, leader).voters == (2, 3)


def test_r27_removed_node_learns_of_its_removal():
    cluster = cluster_with_leader()
    cluster[1].changes.change(lambda configuration: remove(configuration, 3))
    cluster.tick(T // 2)
    assert cluster[3].is_removed
    term = cluster[1].term
    cluster.tick(3 * T)
    assert 3 not in cluster[1].progress
    assert (cluster[1].is_leader, cluster[1].term, cluster[3].role) == (True, term, Role.FOLLOWER)


def test_r27_removed_node_that_missed_its_removal_wins_no_election():
    cluster = cluster_with_leader()
    cluster.isolate(3)
    cluster[1].changes.change(lambda configuration: remove(configuration, 3))
    cluster.tick(3 * T)
    term = cluster[1].term
    cluster.heal()
    cluster.tick(3 * T)
    assert cluster[1].is_leader
    assert cluster[1].term == term
    assert any(
        isinstance(message, PreVote) for sender, _, message in cluster.delivered if sender == 3
    )


def begin_removal(cluster: Cluster, leader: int, node: int) -> None:
    """Commit the joint configuration that removes `node`.

    The leader has appended the final configuration, but not sent it yet.
    """
    cluster[leader].changes.change(lambda configuration: remove(configuration, node))
    assert latest(cluster, leader).outgoing
    while latest(cluster, leader).outgoing:
        if not cluster.wire:
            cluster.collect()
        cluster.deliver()


def cluster_led_by_2(voters: int) -> Cluster:
    cluster = Cluster(voters)
    cluster.elect(2)
    cluster.put(2, b"first")
    cluster.tick(T // 2)
    return cluster


def test_r27_node_being_removed_leads_until_a_restarted_voter_has_the_removal():
    """The remaining one of two voters restarts without the final configuration on its disk."""
    cluster = cluster_led_by_2(2)
    begin_removal(cluster, 2, 1)
    cluster.peers[2].stalled = True
    cluster.settle()
    assert latest(cluster, 1).voters == (2,)
    assert not cluster[1].is_removed
    cluster.restart(2)
    assert latest(cluster, 2).outgoing == (1, 2)
    cluster.tick(6 * T)
    assert cluster.leaders() == [2]
    assert latest(cluster, 2).voters == (2,)
    assert cluster[1].is_removed
    cluster.put(2, b"more")
    assert cluster[2].log.commit_index == cluster[2].log.last_index


def test_r27_restarted_node_being_removed_campaigns():
    """After the restart, the node is not yet a voter in its last committed configuration."""
    cluster = Cluster(1)
    cluster.elect(1)
    join(cluster, 2)
    add(cluster, 2)
    cluster.tick(2 * T)
    assert latest(cluster, 1).voters == (1, 2)
    begin_removal(cluster, 1, 2)
    cluster.peers[1].stalled = True
    cluster.settle()
    assert latest(cluster, 2).voters == (1,)
    nodes, cluster.voters = cluster.voters, [1]  # as in their snapshots
    cluster.restart(1)
    cluster.restart(2)
    cluster.voters = nodes
    assert latest(cluster, 1).outgoing == (1, 2)
    cluster.tick(8 * T)
    assert cluster.leaders() == [1]
    assert cluster[2].is_removed


def test_r27_node_being_removed_leads_if_only_it_has_the_final_configuration():
    """The leader of four voters fails after it has sent that configuration only to node 1."""
    cluster = cluster_led_by_2(4)
    begin_removal(cluster, 2, 1)
    cluster.filter = lambda sender, to, message: sender != 2 or to == 1
    cluster.settle()
    cluster.dead.add(2)
    assert latest(cluster, 1).outgoing == ()
    assert latest(cluster, 3).outgoing == latest(cluster, 4).outgoing == (1, 2, 3, 4)
    assert not cluster[1].is_removed
    cluster.tick(8 * T)
    (leader,) = cluster.leaders()
    assert leader in (3, 4)
    assert latest(cluster, leader).voters == (2, 3, 4)
    assert cluster[1].is_removed
    term = cluster[leader].term
    cluster.tick(4 * T)
    assert (cluster.leaders(), cluster[leader].term) == ([leader], term)


@pytest.mark.parametrize("first", [1, 2, 3])
def test_r27_removed_node_does_not_disrupt_a_restarting_cluster(first):
    """After a restart no node knows the commit index, so the removed node may win one election."""
    cluster = cluster_with_leader()
    cluster[1].changes.change(lambda configuration: remove(configuration, 3))
    cluster.tick(T // 2)
    assert cluster[3].is_removed
    for node in (1, 2, 3):
        cluster.restart(node)
    cluster.tick(2 * T, nodes=[first])
    cluster.tick(6 * T)
    (leader,) = cluster.leaders()
    assert leader in (1, 2)
    assert latest(cluster, leader).voters == (1, 2)
    term = cluster[leader].term
    cluster.tick(6 * T)
    assert (cluster.leaders(), cluster[leader].term) == ([leader], term)


def test_r27_own_vote_of_a_node_being_removed_does_not_count():
    """Node 1 has the uncommitted final configuration with voters 2 and 3."""
    joint = remove(Configuration(b"", (1, 2, 3)), 1)
    log = [config_entry(1, 1, joint), config_entry(2, 1, leave_joint(joint))]
    peer = create_peer(log=log, term=1)
    peer.raft.election.campaign("requested by the test")
    assert {to for to, _ in peer.pump()} == {2, 3}
    peer.raft.step(2, PreVoteReply(2, True))
    assert peer.raft.role is Role.PRE_CANDIDATE
    peer.raft.step(3, PreVoteReply(2, True))
    peer.pump()
    peer.raft.step(2, RequestVoteReply(2, True, False, 0, 0))
    assert peer.raft.role is Role.CANDIDATE
    peer.raft.step(3, RequestVoteReply(2, True, False, 0, 0))
    assert peer.raft.is_leader


def test_r27_node_being_removed_waits_for_the_log_time_of_each_voter():
    joint = remove(Configuration(b"", (1, 2, 3, 4)), 1)
    log = [config_entry(1, 1, joint), config_entry(2, 1, leave_joint(joint))]
    peer = create_peer(log=log, term=1)
    peer.raft.election.campaign("test")
    for voter in (2, 3):
        peer.raft.step(voter, PreVoteReply(2, True))
    peer.pump()
    for voter in (2, 3):
        peer.raft.step(voter, RequestVoteReply(2, True, False, None, 0))
    assert peer.raft.role is Role.CANDIDATE
    peer.raft.step(4, RequestVoteReply(2, True, False, None, 0))
    assert peer.raft.is_leader


def test_r27_vote_requests_of_a_removed_node_are_ignored_after_the_commit():
    """Until then, its log may be better than that of a voter with the final configuration."""
    joint = remove(Configuration(b"", (1, 2, 3, 4)), 1)
    log = [config_entry(1, 1, joint), config_entry(2, 1, leave_joint(joint))]
    peer = create_peer(node=3, log=log, term=1)
    peer.raft.step(1, PreVote(3, 2, 2))
    ((to, reply),) = peer.pump()
    assert (to, reply) == (1, PreVoteReply(3, True))
    peer.raft.step(2, AppendEntries(2, 2, 1, (Entry(2, 3, 0, EntryKind.NOOP, b""),), 3, 0, 0, 0, 0))
    peer.pump()
    for _ in range(2 * T):
        peer.raft.tick()
    peer.pump()
    peer.raft.step(1, PreVote(9, 9, 9))
    assert peer.pump() == []


def test_r27_removed_node_can_connect_until_its_removal_is_committed():
    joint = remove(Configuration(b"", (1, 2, 3, 4)), 1)
    log = [config_entry(1, 1, joint), config_entry(2, 1, leave_joint(joint))]
    peer = create_peer(node=3, log=log, term=1)
    identity = Identity(3, "c", (1, 2, 3, 4), cluster_id=b"id", peers={1: b"disk"})
    config = SimpleNamespace(node=3, cluster="c", voters=(1, 2, 3, 4))
    admission = Admission(config, peer.raft, SimpleNamespace(identity=identity))
    hello = Hello("c", (1, 2, 3, 4), b"id", 1, 1, b"disk", FEATURE_LEVEL)
    assert admission.check(hello, StateMachine()) is None
    wiped = msgspec.structs.replace(hello, cluster_id=b"", directory_id=b"another")
    assert admission.check(wiped, StateMachine()).code is RefusalCode.OTHER_DIRECTORY
    peer.raft.log.commit_to(2)
    assert admission.check(hello, StateMachine()).code is RefusalCode.REMOVED


def test_r27_address_of_a_removed_voter_stays_in_the_joint_configuration():
    """The other nodes need the address to connect, because they may need its vote."""
    before = Configuration(b"", (1, 2), addresses={node: ADDRESSES[node] for node in (1, 2)})
    joint = remove(before, 1)
    assert joint.addresses == before.addresses
    assert leave_joint(joint).addresses == {2: ADDRESSES[2]}
    left_by_an_older_raftd = msgspec.structs.replace(joint, outgoing=())
    assert add_learner(left_by_an_older_raftd, 3, ADDRESSES[1]).learners == (3,)


@pytest.mark.parametrize(
    ("change", "outcome"),
    [
        (lambda c: add_learner(c, 2, ADDRESSES[2]), AdminOutcome.ALREADY_MEMBER),
        (lambda c: add_learner(c, 4, ADDRESSES[4]), AdminOutcome.ALREADY_MEMBER),
        (lambda c: add_learner(c, 9, ADDRESSES[4]), AdminOutcome.ADDRESS_IN_USE),
        (lambda c: add_learner(c, 7, ADDRESSES[7]), AdminOutcome.ID_USED_BEFORE),
        (lambda c: add_learner(c, 0, ADDRESSES[7]), AdminOutcome.INVALID),
        (lambda c: promote(c, 2, True), AdminOutcome.ALREADY_VOTER),
        (lambda c: promote(c, 8, True), AdminOutcome.NOT_MEMBER),
        (lambda c: promote(c, 4, False), AdminOutcome.NOT_CAUGHT_UP),
        (lambda c: remove(c, 8), AdminOutcome.NOT_MEMBER),
    ],
)
def test_r28_invalid_change_is_rejected_with_its_outcome(change, outcome):
    configuration = Configuration(
        b"", (1, 2), learners=(4,), addresses={4: ADDRESSES[4]}, removed=(7,)
    )
    with expect_refusal(outcome):
        change(configuration)


def test_r28_last_voter_cannot_be_removed():
    with expect_refusal(AdminOutcome.LAST_VOTER):
        remove(Configuration(b"", (1,), learners=(2,)), 1)


def test_r28_removed_id_cannot_be_added_again():
    configuration = leave_joint(remove(Configuration(b"", (1, 2, 3)), 3))
    assert configuration == Configuration(b"", (1, 2), removed=(3,))
    with expect_refusal(AdminOutcome.ID_USED_BEFORE):
        add_learner(configuration, 3, ADDRESSES[3])
    assert leave_joint(promote(add_learner(configuration, 4, ADDRESSES[4]), 4, True)).voters == (
        1,
        2,
        4,
    )


def test_changes_require_a_leader_without_a_transfer():
    cluster = cluster_with_leader()
    with pytest.raises(NotLeader):
        add(cluster, 4, leader=2)
    cluster.isolate(2)
    cluster.put(1, b"more")
    cluster[1].leadership.transfer(2)
    with expect_refusal(AdminOutcome.TRANSFER_IN_PROGRESS):
        add(cluster, 4)


def test_removal_that_leaves_no_active_majority_is_rejected():
    cluster = cluster_with_leader()
    cluster.dead.add(3)
    cluster.tick(2 * T)
    with expect_refusal(AdminOutcome.NO_MAJORITY_LEFT):
        cluster[1].changes.change(lambda configuration: remove(configuration, 2))
    cluster[1].changes.change(lambda configuration: remove(configuration, 3))
    cluster.tick(T)
    assert latest(cluster, 1).voters == (1, 2)


# -- configurations in the log ----------------------------------------------------------------


def test_configuration_at_depends_on_the_log_index():
    first, second, third = (
        Configuration(b"", (1, 2, 3), learners=learners) for learners in ((), (4,), (4, 5))
    )
    members = Membership(first, 0, [config_entry(3, 1, second), config_entry(7, 2, third)])
    assert [members.configuration_at(index) for index in (0, 2, 3, 6, 7, 9)] == [
        first,
        first,
        second,
        second,
        third,
        third,
    ]
    members.applied(5)
    assert members.configuration_at(5) == second
    members.truncated(7)
    assert members.latest == second
    members.truncated(7)
    assert members.latest == second


def test_restarted_node_reads_the_members_from_its_log():
    cluster = cluster_with_leader()
    join(cluster, 4)
    add(cluster, 4)
    cluster.tick(T)
    cluster.voters.remove(4)  # the configuration file still has three nodes
    cluster.restart(2)
    assert cluster[2].membership.latest.voters == (1, 2, 3, 4)


@pytest.mark.parametrize(
    "address",
    [
        MemberAddress("", 1),
        MemberAddress("a b", 1),
        MemberAddress("[/x]", 1),
        MemberAddress("\x1b[31m", 1),
        MemberAddress("h", 0),
        MemberAddress("h", 65_536),
        MemberAddress("h", 1, -1),
    ],
)
def test_member_with_an_invalid_address_is_rejected(address):
    with expect_refusal(AdminOutcome.INVALID):
        add_learner(Configuration(b"", (1,)), 2, address)
