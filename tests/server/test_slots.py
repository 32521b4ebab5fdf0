"""The safety rules of automatic membership, on a simulated cluster."""

from __future__ import annotations

import socket
from random import Random
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from msgspec.structs import replace
from twisted.internet.defer import execute
from twisted.internet.task import Clock

from raftd.config import Tls, check, choose_node, node_uri
from raftd.errors import ConfigError, StorageError
from raftd.raft.membership import Membership
from raftd.raft.messages import Configuration
from raftd.server.links import Links
from raftd.server.network import find_address, is_authenticated_peer
from raftd.server.peer import PeerTransport
from raftd.server.slots.cleanup import Cleanup
from raftd.server.slots.manager import SlotManager
from raftd.server.slots.newcomer import find_admission
from raftd.server.slots.scale_down import ScaleDown
from raftd.sim.cluster import SimCluster
from raftd.storage.filesystem import RealFileSystem
from raftd.storage.slots import SlotDirectories, mark_removed
from raftd.storage.vote import VoteFile
from raftd.wire.join import Admitted, Declined, Empty, JoinRequest, Removed

VALUES = {
    "cluster": "sim",
    "data": "data",
    "nodes": {slot: {"host": f"pod{slot}", "peer": 1} for slot in range(1, 6)},
    "auto_membership": {"initial_nodes": 3, "remove_after_ms": 1_000},
}
CONFIG = check(VALUES)
EMPTY = Empty(b"directory", (1, 2, 3))
REPLIES = {2: EMPTY, 3: EMPTY, 4: EMPTY, 5: None}


@pytest.mark.parametrize(
    ("changes", "text"),
    [
        ({"auto_membership": None}, "requires `auto_membership"),
        ({"auto_membership": {"initial_nodes": 6}}, "must not exceed the number of nodes"),
        ({"nodes": {100: {"host": "a", "peer": 1}}}, "less than 100"),
    ],
)
def test_invalid_settings_are_rejected(changes, text):
    with pytest.raises(ConfigError, match=text):
        choose_node(check(VALUES | changes), "auto")


def test_only_empty_node_in_lowest_slot_bootstraps():
    assert find_admission(1, EMPTY, REPLIES) == Admitted(
        1, (1, 2, 3), {2: b"directory", 3: b"directory"}
    )
    assert find_admission(2, EMPTY, {1: EMPTY, 3: EMPTY}) is None
    assert find_admission(1, Declined("removed"), REPLIES) is None


@pytest.mark.parametrize(
    "changes",
    [{3: None}, {3: Declined("timeout")}, {5: Declined("timeout")}, {2: Empty(b"", (2,))}],
)
def test_no_bootstrap_if_another_cluster_can_exist(changes):
    assert find_admission(1, EMPTY, REPLIES | changes) is None


def start(count, *down):
    """Return a cluster in which some nodes have never run, and the peers of its leader."""
    cluster = SimCluster(count)
    addresses = {node: find_address(CONFIG, node) for node in cluster.config.voters}
    cluster.config = replace(cluster.config, addresses=addresses)
    cluster.start(*sorted(addresses.keys() - down))
    assert cluster.run(5_000, lambda: cluster.leader)
    cluster.run(200)
    return cluster, SimpleNamespace(node=cluster[cluster.leader], reachable=cluster.processes)


def join(simulated, peers, slot, config=CONFIG, **changes):
    request = JoinRequest("sim", slot, peers.node.config.node, find_address(CONFIG, slot), b"new")
    replies = []
    manager = SlotManager(config, peers, None, simulated.scheduler)
    manager.handle_join(None, replace(request, **changes), replies.append)
    assert simulated.run(5_000, lambda: replies)
    return replies[0]


def test_id_is_issued_once_even_if_reply_is_lost():
    cluster, peers = start(3, 2)
    replies = [join(cluster, peers, slot) for slot in (2, 2, 2, 2, 4)]
    assert [getattr(reply, "node", None) for reply in replies] == [None, 102, None, 202, 204]
    assert peers.node.raft.membership.members == {1, 3, 202, 204}
    assert join(cluster, peers, 2, node=102) == Removed()
    assert join(cluster, peers, 2, node=102, cluster_id=b"other") != Removed()
    assert join(cluster, peers, 2, node=202) != Removed()


def read_audit_log(node):
    return [(record.user, record.what, record.to) for record in node.machine.access.records]


def start_and_crash(count, *down):
    """Like `start`, but all nodes have run, so the cluster has the current feature level."""
    cluster, _ = start(count)
    for node in down:
        cluster.crash(node)
    assert cluster.run(5_000, lambda: cluster.leader)
    cluster.run(200)
    return cluster, SimpleNamespace(node=cluster[cluster.leader], reachable=cluster.processes)


def test_replacement_is_recorded_in_audit_log():
    cluster, peers = start_and_crash(3, 2)
    for slot in (1, 2, 2):
        join(cluster, peers, slot)
    assert isinstance(join(cluster, peers, 4, address=find_address(CONFIG, 1)), Declined)
    cluster.run(200)
    for node in (1, 3):
        assert read_audit_log(cluster[node]) == [
            ("automatic membership", "remove-member", "node 2"),
            ("automatic membership", "add-member", "node 102"),
        ]
    assert not peers.node.gateway.sessions


def test_declined_requests_change_nothing():
    cluster, peers = start(3, 2)
    for slot, changes, text in [
        (1, {}, "still running"),
        (3, {}, "still running"),
        (2, {"to": 5}, "address is used"),
        (2, {"cluster": "other"}, "address is used"),
        (2, {"config": replace(CONFIG, tls=Tls("ca", "pem", "key"))}, "certificate"),
    ]:
        assert text in join(cluster, peers, slot, **changes).reason
    assert peers.node.raft.membership.members == {1, 2, 3}


def test_leader_without_majority_issues_no_id():
    cluster, peers = start(3)
    cluster.partition({1}, {2}, {3})
    assert isinstance(join(cluster, peers, 4), Declined)


def test_certificate_covers_later_ids_only_with_auto_membership(monkeypatch):
    monkeypatch.setattr("raftd.server.tls.find_remote_uris", lambda _: {node_uri("sim", 2)})
    transport = SimpleNamespace(is_secure=True)
    for config, ids in [(CONFIG, [2, 102]), (replace(CONFIG, auto_membership=None), [2])]:
        assert [
            id for id in (2, 3, 102, 103) if is_authenticated_peer(config, transport, id)
        ] == ids


@pytest.mark.parametrize(
    ("count", "down", "unresolved", "error", "removed"),
    [
        pytest.param(5, (4, 5), "45", socket.EAI_NONAME, (4, 5), id="scale-down"),
        pytest.param(5, (4, 5), "", 0, (), id="partition"),
        pytest.param(5, (4, 5), "45", socket.EAI_AGAIN, (), id="DNS failure"),
        pytest.param(5, (4, 5), "12345", socket.EAI_NONAME, (), id="no records"),
        pytest.param(5, (), "5", socket.EAI_NONAME, (), id="connected"),
        pytest.param(5, (4,), "4", socket.EAI_NONAME, (), id="not the highest"),
        pytest.param(3, (3,), "3", socket.EAI_NONAME, (), id="initial size"),
    ],
)
def test_only_scale_down_removes_members(monkeypatch, count, down, unresolved, error, removed):
    def resolve(host, port):
        if host[-1] in unresolved:
            raise socket.gaierror(error, "")

    monkeypatch.setattr(socket, "getaddrinfo", resolve)
    monkeypatch.setattr(
        "raftd.server.slots.requests.deferToThreadPool", lambda reactor, pool, *call: execute(*call)
    )
    cluster, peers = start_and_crash(count, *down)
    clock = Clock()
    clock.getThreadPool = lambda: None
    ScaleDown(CONFIG, peers, clock).startService()
    for expected in ((), removed):
        for _ in range(9):
            clock.advance(0.1)
            cluster.run(20)
        assert peers.node.raft.membership.latest.removed == expected
    assert read_audit_log(peers.node) == [
        ("automatic membership", "remove-member", f"node {node}") for node in reversed(removed)
    ]


def test_new_node_dials_current_members_while_it_receives_old_configurations():
    clock, network = Clock(), Mock()
    addresses = {node: find_address(CONFIG, node) for node in (1, 2, 3, 102, 103)}
    config = replace(SimCluster(1).config, node=103, voters=(1, 102), addresses=addresses)
    links = Links(config, PeerTransport(clock, Random()), network, clock)
    links.dial_members(Configuration(b"id", (1, 2, 3)))
    assert set(links._diallers) == {1, 102}


@pytest.fixture
def restart(tmp_path, monkeypatch):
    """A function that opens the directories of slot 2, as a new process would."""
    for name in ("lock", "unlock"):
        monkeypatch.setattr(RealFileSystem, name, lambda self, path: None)
    return lambda: SlotDirectories(str(tmp_path), 2)


def assign(directories, node, cluster_id=b"a"):
    identity = replace(directories.prepare(), node=node, cluster_id=cluster_id)
    directories.assign(identity)
    return identity


@pytest.mark.parametrize("torn_file", [None, "vote.a", "vote.b"])
def test_crash_before_rename_discards_node_id(restart, tmp_path, monkeypatch, torn_file):
    prepared = restart().prepare()
    with monkeypatch.context() as patch:
        patch.setattr(RealFileSystem, "rename", Mock(side_effect=OSError("crash")))
        with pytest.raises(OSError, match="crash"):
            assign(restart(), 2)
    assert VoteFile(RealFileSystem(), f"{tmp_path}/new-2").read().node == 2
    if torn_file:
        (tmp_path / "new-2" / torn_file).write_bytes(b"raftd")
    assert restart().read_identity() is None
    assert restart().prepare() == prepared
    assert assign(restart(), 102) == restart().read_identity()
    assert [path.name for path in tmp_path.iterdir()] == ["102"]


def test_emptied_directory_does_not_keep_its_id(restart, tmp_path):
    before = assign(restart(), 2)
    for path in (tmp_path / "2").iterdir():
        path.unlink()
    assert restart().read_identity() is None
    assert restart().prepare().directory_id != before.directory_id
    (tmp_path / "2/log").mkdir()
    with pytest.raises(StorageError, match="vote"):
        restart().read_identity()


def test_data_of_removed_node_is_kept_while_it_waits(restart, tmp_path):
    assign(restart(), 2)
    mark_removed(f"{tmp_path}/2")
    for _ in range(2):
        assert restart().read_identity() is None
        restart().prepare()
        assert restart().find_removed()
    assert (tmp_path / "removed-2-61-2/vote.a").exists()


@pytest.mark.parametrize(
    ("voters", "commit_index", "durable_index", "deleted"),
    [
        pytest.param((1,), 9, 9, set(), id="learner"),
        pytest.param((1, 202), 8, 9, set(), id="not committed"),
        pytest.param((1, 202), 9, 8, set(), id="not durable"),
        pytest.param((1, 202), 9, 9, {"removed-2-61-2", "removed-2-61-102"}, id="voter"),
    ],
)
def test_removed_data_is_deleted_only_by_voter_of_same_cluster(
    restart, tmp_path, monkeypatch, voters, commit_index, durable_index, deleted
):
    monkeypatch.setattr(
        "raftd.server.slots.cleanup.deferToThreadPool", lambda reactor, pool, *call: execute(*call)
    )
    for node, cluster_id in [(2, b""), (2, b"another"), (2, b"a"), (102, b"a")]:
        assign(restart(), node, cluster_id)
        mark_removed(f"{tmp_path}/{node}")
    assign(restart(), 202)
    paths = list(tmp_path.iterdir())
    assert len(paths) == 5
    raft = SimpleNamespace(
        node=202,
        voters=voters,
        membership=Membership(Configuration(b"a", voters), 9, ()),
        log=SimpleNamespace(commit_index=commit_index, durable_index=durable_index),
    )
    clock = Clock()
    clock.getThreadPool = lambda: None
    Cleanup(restart(), raft, clock).startService()
    clock.advance(1)
    assert {path.name for path in paths if not path.exists()} == deleted
