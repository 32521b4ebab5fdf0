"""The safety rules of automatic membership."""

from random import Random
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from raftd.lab.sim.cluster import SimCluster
from raftd.lab.sim.environment.disk import Disk
from raftd.protocol.wire.join import Declined, Empty, JoinRequest, Removed
from raftd.raft.membership import Membership
from raftd.raft.messages import Configuration, MemberAddress
from raftd.server.node.auto_membership.id_assignment import SlotManager, supersedes_predecessors
from raftd.server.node.auto_membership.join_requests import Lookup, SlotConfig
from raftd.server.node.auto_membership.newcomer import Newcomer
from raftd.server.node.auto_membership.scale_down import ScaleDown
from raftd.server.node.peers.dialling import find_peers_to_dial
from raftd.server.storage.slot_directories import SlotDirectories
from raftd.server.storage.vote import Identity, VoteFile

ADDRESSES = {slot: MemberAddress(f"pod{slot}", 1) for slot in range(1, 6)}
CONFIG = SlotConfig("sim", 1, ADDRESSES, (1, 2, 3), 1_000)
EMPTY = Empty(b"directory", (1, 2, 3))
REPLIES = {1: EMPTY, 2: EMPTY, 3: EMPTY, 4: EMPTY, 5: None}


class FixedNetwork:
    """A `SlotNetwork` with fixed replies by slot, and fixed lookup results by host."""

    def __init__(self, replies=REPLIES, **names):
        self.replies, self.names = replies, names

    def send(self, request, on_reply):
        on_reply(self.replies[request.to])

    def look_up(self, host, on_result):
        on_result(self.names.get(host, Lookup.FOUND))


class Machine:
    """A machine that starts without an id."""

    def __init__(self, network, slot=1, disk=None, seed=1):
        self.notes = []
        self.directories = SlotDirectories("data", slot, disk or Disk())
        self.newcomer = Newcomer(
            CONFIG._replace(slot=slot), self.directories, network, Random(seed), self.notes.append
        )

    def poll(self, rounds=20):
        """Return the identity that the machine obtains within `rounds`, or None."""
        results = []
        for _ in range(rounds):
            self.newcomer.poll(results.append)
        return next(filter(None, results), None)


def test_only_lowest_slot_bootstraps():
    identity = Machine(FixedNetwork()).poll()
    assert (identity.node, identity.voters) == (1, (1, 2, 3))
    assert identity.peers == {2: b"directory", 3: b"directory"}
    assert Machine(FixedNetwork(), 2).poll() is None


@pytest.mark.parametrize(
    "changes",
    [{3: None}, {3: Declined("timeout")}, {5: Declined("timeout")}, {2: Empty(b"", (2,))}],
)
def test_no_bootstrap_if_another_cluster_can_exist(changes):
    assert Machine(FixedNetwork(REPLIES | changes)).poll() is None


def test_copy_of_a_waiting_disk_does_not_inherit_its_directory_id():
    disk, request = Disk(), JoinRequest("sim", 2, 1, ADDRESSES[2], b"")
    original = Machine(FixedNetwork(), disk=disk)
    copy = Machine(FixedNetwork(), disk=disk.copy(), seed=2)
    assert copy.newcomer.handle_join(request) != original.newcomer.handle_join(request)


@pytest.mark.parametrize("path", ["data/2", "data/2.before-01", "data/removed-3-61-3", "data"])
@pytest.mark.parametrize(("cluster", "is_blocked"), [("sim", True), ("other", False)])
def test_no_bootstrap_while_the_volume_holds_data_of_the_cluster(path, cluster, is_blocked):
    disk = Disk()
    disk.make_directory(path)
    VoteFile(disk, path).write(Identity(2, cluster))
    machine = Machine(FixedNetwork(), disk=disk)
    reply = machine.newcomer.handle_join(JoinRequest("sim", 2, 1, ADDRESSES[2], b""))
    assert (machine.poll() is None, isinstance(reply, Declined)) == (is_blocked, is_blocked)
    assert any(f": {path}." in note.text for note in machine.notes) == is_blocked


@pytest.mark.parametrize("own_name", [Lookup.MISSING, Lookup.FAILED])
def test_missing_names_do_not_count_while_the_own_name_does_not_resolve(own_name):
    machine = Machine(FixedNetwork(pod1=own_name))
    assert machine.poll() is None
    assert machine.notes[-1].text.endswith("own host name, pod1, does not resolve")


def test_slot_is_absent_only_after_three_seconds_without_a_request_from_a_member():
    machine = Machine(FixedNetwork())
    for _ in range(3):
        assert machine.poll(6) is None
        machine.newcomer.handle_join(JoinRequest("sim", 5, 1, ADDRESSES[5], b"", 105))
    assert machine.poll(7).node == 1
    assert Machine(FixedNetwork(REPLIES | {5: EMPTY})).poll(1).node == 1


def start(count, *down):
    """Return a cluster in which some nodes have never run, and its leader."""
    cluster = SimCluster(count)
    addresses = {node: ADDRESSES[node] for node in cluster.config.voters}
    cluster.config = replace(cluster.config, addresses=addresses)
    cluster.start(*sorted(addresses.keys() - down))
    assert cluster.run(5_000, lambda: cluster.leader)
    cluster.run(200)
    return cluster, cluster[cluster.leader]


def join(cluster, member, slot, /, **changes):
    """Return the reply of `member` to a request from `slot`."""
    config = CONFIG._replace(slot=member.config.node)
    request = JoinRequest("sim", slot, config.slot, ADDRESSES[slot], b"new")
    replies = []
    manager = SlotManager(config, member, None, lambda note: None)
    manager.handle_join(replace(request, **changes), replies.append)
    assert cluster.run(5_000, lambda: replies)
    return replies[0]


def test_id_is_issued_once_even_if_reply_is_lost():
    cluster, leader = start(3, 2)
    replies = [join(cluster, leader, slot) for slot in (2, 2, 2, 2, 4)]
    assert [getattr(reply, "node", None) for reply in replies] == [None, 102, None, 202, 204]
    assert leader.raft.membership.members == {1, 3, 202, 204}
    assert join(cluster, leader, 2, node=102) == Removed()
    assert join(cluster, leader, 2, node=102, cluster_id=b"other") != Removed()
    assert join(cluster, leader, 2, node=202) != Removed()


def read_audit_log(node):
    return [(record.user, record.what, record.to) for record in node.machine.access.records]


def start_and_crash(count, *down):
    """Like `start`, but all nodes have run, so the cluster has the current feature level."""
    cluster, _ = start(count)
    for node in down:
        cluster.crash(node)
    assert cluster.run(5_000, lambda: cluster.leader)
    cluster.run(200)
    return cluster, cluster[cluster.leader]


def test_initial_id_is_not_issued_again_after_its_node_has_run():
    cluster, _ = start(3)
    cluster.run(1_500)
    directory_id = cluster[2].store.identity.directory_id
    assert isinstance(join(cluster, cluster[3], 2, directory_id=directory_id), Declined)


@pytest.mark.parametrize(
    ("slots", "has_entries", "gives_up"),
    [((2, 3), False, True), ((2, 4), False, False), ((2, 3), True, False)],
)
def test_unused_id_is_given_up_if_a_majority_has_lost_its_ids(slots, has_entries, gives_up):
    cluster = start_and_crash(3)[0] if has_entries else SimCluster(3)
    for node in list(cluster.processes):
        cluster.crash(node)
    cluster.start(1)
    manager = SlotManager(CONFIG, cluster[1], None, None)
    for slot in slots:
        manager.handle_join(JoinRequest("sim", slot, 1, ADDRESSES[slot], b"new"), Mock())
    assert cluster.run(100, lambda: bool(cluster.failures)) == gives_up
    if gives_up:
        assert Machine(FixedNetwork(), disk=cluster.disks[1]).poll().node == 1


@pytest.mark.parametrize(("down", "contacted"), [(1, [1]), (3, [])])
def test_members_contact_the_lowest_slot_while_it_is_disconnected(down, contacted):
    cluster, _ = start_and_crash(3, down)
    network = Mock()
    SlotManager(CONFIG._replace(slot=2), cluster[2], network, None).poll(lambda: None)
    assert [call.args[0].to for call in network.send.call_args_list] == contacted


def test_replacement_is_recorded_in_audit_log():
    cluster, leader = start_and_crash(3, 2)
    for slot in (1, 2, 2):
        join(cluster, leader, slot)
    assert isinstance(join(cluster, leader, 4, address=ADDRESSES[1]), Declined)
    cluster.run(200)
    for node in (1, 3):
        assert read_audit_log(cluster[node]) == [
            ("automatic membership", "remove-member", "node 2"),
            ("automatic membership", "add-member", "node 102"),
        ]
    assert not leader.gateway.sessions


def test_declined_requests_change_nothing():
    cluster, leader = start(3, 2)
    for slot, changes, text in [
        (1, {}, "still running"),
        (3, {}, "still running"),
        (2, {"to": 5}, "address is used"),
        (2, {"cluster": "other"}, "address is used"),
    ]:
        assert text in join(cluster, leader, slot, **changes).reason
    assert leader.raft.membership.members == {1, 2, 3}


def test_leader_without_majority_issues_no_id():
    cluster, leader = start(3)
    cluster.partition({1}, {2}, {3})
    assert isinstance(join(cluster, leader, 4), Declined)


@pytest.mark.parametrize(
    ("count", "down", "unresolved", "result", "removed"),
    [
        pytest.param(5, (4, 5), "45", Lookup.MISSING, (4, 5), id="scale-down"),
        pytest.param(5, (4, 5), "", Lookup.FOUND, (), id="partition"),
        pytest.param(5, (4, 5), "45", Lookup.FAILED, (), id="DNS failure"),
        pytest.param(5, (4, 5), "12345", Lookup.MISSING, (), id="no records"),
        pytest.param(5, (), "5", Lookup.MISSING, (), id="connected"),
        pytest.param(5, (4,), "4", Lookup.MISSING, (), id="not the highest"),
        pytest.param(3, (3,), "3", Lookup.MISSING, (), id="initial size"),
    ],
)
def test_only_scale_down_removes_members(count, down, unresolved, result, removed):
    cluster, leader = start_and_crash(count, *down)
    network = FixedNetwork(**{f"pod{slot}": result for slot in unresolved})
    config = CONFIG._replace(slot=leader.config.node)
    scale_down = ScaleDown(config, leader, network, lambda note: None)
    for expected in ((), removed):
        for _ in range(9):
            scale_down.poll(lambda: None)
            cluster.run(100)
        assert leader.raft.membership.latest.removed == expected
    assert read_audit_log(leader) == [
        ("automatic membership", "remove-member", f"node {node}") for node in reversed(removed)
    ]


def test_new_node_dials_current_members_while_it_receives_old_configurations():
    addresses = {node: ADDRESSES[node % 100] for node in (1, 2, 3, 102, 103)}
    config = replace(SimCluster(1).config, node=103, voters=(1, 102), addresses=addresses)
    assert find_peers_to_dial(config, Configuration(b"id", (1, 2, 3))).keys() == {1, 102}


@pytest.mark.parametrize(
    ("voters", "commit_index", "durable_index", "expected"),
    [
        pytest.param((1,), 9, 9, False, id="learner"),
        pytest.param((1, 202), 8, 9, False, id="not committed"),
        pytest.param((1, 202), 9, 8, False, id="not durable"),
        pytest.param((1, 202), 9, 9, True, id="voter"),
    ],
)
def test_removed_data_is_deleted_only_by_voter(voters, commit_index, durable_index, expected):
    raft = SimpleNamespace(
        node=202,
        voters=voters,
        membership=Membership(Configuration(b"a", voters), 9, ()),
        log=SimpleNamespace(commit_index=commit_index, durable_index=durable_index),
    )
    assert supersedes_predecessors(raft) == expected
