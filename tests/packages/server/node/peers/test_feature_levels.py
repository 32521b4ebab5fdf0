"""Rolling upgrades: a feature is used when all members support it. Then older nodes are refused."""

import msgspec
import pytest

from raftd.common.errors import TooOld
from raftd.common.limits import LIMITS, UNTRUSTED_TEXT_CHARACTERS, Limits
from raftd.lab.sim.cluster import SimCluster
from raftd.protocol.schema.commands import Features, encode_payload
from raftd.protocol.schema.levels import FEATURE_LEVEL, MIN_LEVEL
from raftd.protocol.wire.peer import RefusalCode
from raftd.raft.admin_results import DONE, AdminResult
from raftd.raft.messages import AddMember, EntryKind, MemberAddress
from raftd.server.jobs.machine import StateMachine
from raftd.server.jobs.snapshot.read import Loader
from raftd.server.jobs.snapshot.write import dump
from raftd.server.node.leader.proposals import LeaderProposals
from raftd.server.node.monitoring.readiness import find_unready_reason
from tests.packages.server.node.harness import Client, follower, restart, started

NEWER = FEATURE_LEVEL + 1


def levels(cluster: SimCluster) -> set[int]:
    return {process.node.machine.level for process in cluster.processes.values()}


def test_new_cluster_has_feature_level_of_its_nodes():
    cluster = started()
    assert levels(cluster) == {FEATURE_LEVEL}


def test_new_cluster_serves_nobody_until_its_level_has_risen(monkeypatch):
    cluster = SimCluster(3)
    with monkeypatch.context() as patch:
        patch.setattr(LeaderProposals, "_propose_level", lambda *_: None)
        cluster.start()
        writer, reader, found = Client(cluster, 1), Client(cluster, 2), []
        writer.put(b"x")
        reader.session.read(lambda machine, *_: machine.level, lambda level, _: found.append(level))
        cluster.run(3_000)
        assert (cluster.leader > 0, levels(cluster), writer.results, found) == (True, {0}, [], [])
        assert find_unready_reason(cluster[1], False).endswith(f"feature level {MIN_LEVEL}")
    assert cluster.run(1_000, lambda: bool(writer.results and found))
    assert found == [FEATURE_LEVEL]


def test_node_below_the_lowest_level_is_refused_even_by_a_new_cluster():
    cluster = SimCluster(3)
    cluster.start(1, 2)
    hello = msgspec.structs.replace(cluster[1].hello(), level=MIN_LEVEL - 1)
    refusal = cluster[2].handle_hello(hello, lambda: None)
    assert refusal.code is RefusalCode.TOO_OLD
    assert refusal.text.startswith("node 1 is older than version 0.8.0: upgrade every node to")
    assert len(refusal.text) <= UNTRUSTED_TEXT_CHARACTERS  # the peer logs no more


def test_leader_that_replays_its_log_waits_for_an_absent_member():
    """Until the replay has begun, the state looks like that of a new cluster."""
    cluster = started()
    for node in cluster.config.voters:
        cluster.crash(node)
    cluster.config = msgspec.structs.replace(cluster.config, level=NEWER)
    cluster.start(1, 2)
    cluster.run(5_000)
    assert levels(cluster) == {FEATURE_LEVEL}


def test_rolling_upgrade_raises_level_after_last_node():
    cluster = started()
    nodes = sorted(cluster.config.voters, key=lambda node: node == cluster.leader)
    for node in nodes[:-1]:
        restart(cluster, node, NEWER)
        cluster.run(2_000)
        assert levels(cluster) == {FEATURE_LEVEL}
    restart(cluster, nodes[-1], NEWER)
    assert cluster.run(5_000, lambda: levels(cluster) == {NEWER})


def test_level_does_not_rise_while_member_is_inactive():
    cluster = started()
    away = follower(cluster)
    for node in cluster.config.voters:
        if node != away:
            restart(cluster, node, NEWER)
    cluster.crash(away)
    cluster.run(5_000)
    # The two running nodes do not know the feature level of the third.
    assert levels(cluster) == {FEATURE_LEVEL}
    cluster.start(away)
    cluster.run(2_000)
    assert levels(cluster) == {FEATURE_LEVEL}


def risen(limits: Limits = LIMITS) -> SimCluster:
    cluster = started(limits=limits)
    for node in cluster.config.voters:
        restart(cluster, node, NEWER)
        cluster.run(1_000)
    assert cluster.run(5_000, lambda: levels(cluster) == {NEWER})
    return cluster


def test_older_node_is_refused_with_remedy():
    cluster = risen()
    hello = msgspec.structs.replace(cluster[1].hello(), level=FEATURE_LEVEL)
    refusal = cluster[2].handle_hello(hello, lambda: None)
    assert refusal.text == (
        f"node 1 supports feature level {FEATURE_LEVEL}, but this cluster uses level {NEWER}: "
        "upgrade node 1"
    )
    assert refusal.code is RefusalCode.TOO_OLD


def test_older_raftd_stops_at_entry_that_raises_level():
    cluster = SimCluster(1)
    cluster.config = msgspec.structs.replace(cluster.config, level=NEWER)
    cluster.start()
    assert cluster.run(3_000, lambda: levels(cluster) == {NEWER})
    cluster.run(200)
    restart(cluster, 1, FEATURE_LEVEL)
    assert cluster.run(3_000, lambda: bool(cluster.failures))
    [(_, error)] = cluster.failures
    assert isinstance(error, TooOld)
    assert "install a newer version" in str(error)


def test_older_raftd_does_not_start_with_newer_snapshot():
    cluster = risen(Limits(snapshot_min_bytes=1))
    leader = cluster[cluster.leader]
    leader.raft.propose([(EntryKind.BATCH, b"")] * 100)
    leader.wake()
    cluster.run(1_000)
    node = follower(cluster)
    with pytest.raises(TooOld, match="install a newer version"):
        restart(cluster, node, FEATURE_LEVEL)


def test_newer_snapshot_is_refused_at_first_part():
    """Otherwise, a part of an unknown kind would be reported as corruption."""
    machine = StateMachine()
    machine.apply(1, 1_000, encode_payload(Features(NEWER)))
    head, *_ = dump(machine)
    loader = Loader()
    with pytest.raises(TooOld, match="install a newer version"):
        loader.feed(head)
    Loader(known_level=NEWER).feed(head)


def test_level_never_decreases():
    cluster = risen()
    leader = cluster[cluster.leader]
    leader.raft.propose([(EntryKind.BATCH, encode_payload(Features(FEATURE_LEVEL)))])
    leader.wake()
    cluster.run(500)
    assert levels(cluster) == {NEWER}


def test_inactive_learner_prevents_higher_level():
    cluster = started()
    results: list[AdminResult] = []
    cluster[cluster.leader].administer(AddMember(4, MemberAddress("sim", 4)), results.append)
    cluster.run(500)
    assert results == [DONE]
    for node in cluster.config.voters:
        restart(cluster, node, NEWER)
        cluster.run(1_000)
    cluster.run(3_000)
    assert levels(cluster) == {FEATURE_LEVEL}
