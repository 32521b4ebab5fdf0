"""`raftd member wait-safe`."""

import re
from itertools import product
from random import Random
from subprocess import PIPE, Popen
from unittest.mock import Mock

import pytest

from raftd.cli.cluster import safe_stop
from raftd.cli.cluster.safe_stop import SafeStop
from raftd.cli.cluster.status import DetailedStatus
from raftd.common.errors import NodeNotResponding
from raftd.protocol.wire.client import Members, Status
from raftd.raft.messages import Configuration
from raftd.server.listeners.context import ServerContext
from raftd.server.pki.authority import create_revocation_list, new_client, write
from tests.clusters.secure import CLUSTER, SecureCluster
from tests.packages.cli.harness import RAFTD, run


def status(**fields):
    defaults = {"leader": 1, "commit_index": 10, "applied_index": 10}
    return DetailedStatus(**dict.fromkeys(Status.__struct_fields__) | defaults | fields)


def members(voters=(1, 2, 3), leader=1, **fields):
    return Members("c", leader, True, Configuration(b"id", voters, **fields), 0, 0)


def can_stop(statuses, view=None, allows_shutdown=False):
    """Return whether node 1 can stop if nothing changes."""
    checks, statuses = SafeStop(allows_shutdown), {1: status(), **statuses}
    assert not checks.check(1, view or members(), statuses).can_stop
    return checks.check(1, view or members(), statuses).can_stop


@pytest.mark.parametrize(
    ("third", "expected"),
    [
        ({}, True),
        ({"stop_intent": "waiting"}, True),
        ({"stop_intent": "stopping"}, False),
        ({"applied_index": 9}, False),
        ({"leader": 0}, False),
        ({"is_disk_full": True}, False),
        ({"is_diverged": True}, False),
        ({"is_lagging": True}, False),
    ],
)
def test_voter_counts_only_if_it_can_stand_in(third, expected):
    assert can_stop({2: status(), 3: status(**third)}) is expected


def test_quorum_is_that_of_the_real_members():
    three = {2: status(), 3: status()}
    assert not can_stop({2: status()})
    assert not can_stop({2: status(), 4: status()}, members(learners=(4,)))
    assert not can_stop(three, members((1, 2, 3, 4, 5)))
    assert can_stop(three | {5: status()}, members((1, 2, 3, 4, 5)))
    assert not can_stop(three, members(outgoing=(1, 2, 4)))
    assert can_stop({}, members((2, 3, 4), learners=(1,)))


def test_cluster_has_a_quorum_to_lose_during_an_election_or_with_a_leader():
    assert can_stop({}, members(leader=0))
    assert not can_stop({2: status(leader=0)}, members(leader=0))
    assert not can_stop({})


def test_shutdown_needs_the_option_and_all_running_voters():
    waiting = {2: status(stop_intent="waiting")}
    assert can_stop(waiting, allows_shutdown=True)
    assert not can_stop(waiting)
    assert not can_stop({2: status(), 3: status(stop_intent="stopping")}, allows_shutdown=True)


def test_voter_catches_up_although_the_log_keeps_growing():
    checks = SafeStop(False)
    for index, expected in ((100, False), (200, False), (300, True)):
        lagging = status(commit_index=index, applied_index=index - 50)
        statuses = {1: status(commit_index=index), 2: lagging, 3: lagging}
        assert checks.check(1, members(), statuses).can_stop is expected


@pytest.mark.extended
@pytest.mark.parametrize(("size", "seed"), list(product((3, 5), range(3))))
def test_concurrent_commands_stop_exactly_the_nodes_that_the_cluster_can_spare(size, seed):
    random, nodes = Random(seed), tuple(range(1, size + 1))

    def command(own):
        """Yield before each request, so that the requests of all commands interleave."""
        checks = SafeStop(False)
        while True:
            intents[own], statuses = checks.intent, {}
            for node in random.sample(nodes, size):
                yield
                statuses[node] = status(stop_intent=intents[node])
            if checks.check(own, members(nodes), statuses).can_stop:
                return
            yield from range(0 if checks.intent == "stopping" else random.randrange(20 * size))

    for _ in range(30):
        intents = dict.fromkeys(nodes, "")
        running = {node: command(node) for node in nodes}
        for _ in range(500 * size):
            node = random.choice(list(running))
            if next(running[node], "returned") == "returned":
                del running[node]
        assert len(running) == size // 2 + 1


def test_intent_expires(monkeypatch):
    context = ServerContext()
    context.stop_intent = "stopping"
    assert context.stop_intent == "stopping"
    monkeypatch.setattr("raftd.server.listeners.context.STOP_INTENT_S", 0)
    context.stop_intent = "stopping"
    assert context.stop_intent == ""


def test_command_outlasts_a_failed_lookup_of_its_own_node(monkeypatch):
    cluster = Mock(config=None)
    failure, reply = NodeNotResponding("temporary failure"), (4, members())
    monkeypatch.setattr(safe_stop, "_DELAY_S", (0, 0))
    monkeypatch.setattr(safe_stop, "_request_voters", lambda cluster, members: {})
    monkeypatch.setattr(safe_stop, "_announce", Mock(side_effect=[failure, reply, reply, failure]))
    assert safe_stop.wait_until_safe(cluster, ("own", 1), 60, True).startswith("safe to stop")
    monkeypatch.setattr(safe_stop, "_PATIENCE_S", 0)
    with pytest.raises(NodeNotResponding):
        safe_stop.wait_until_safe(cluster, ("own", 1), 60, True)


@pytest.mark.extended
@pytest.mark.slow
def test_command_returns_when_the_third_node_is_back(tmp_path):
    with SecureCluster(tmp_path, 3) as cluster:
        cluster.leader()

        def wait_safe(node, *options):
            return run("member", "wait-safe", "--url", cluster.url(node), *options)

        assert "specify the client listener" in run("member", "wait-safe", "--url", "a,b").stderr
        cluster.kill(3)
        assert "no node is running" in wait_safe(3).stdout
        assert wait_safe(1, f"127.0.0.1:{cluster.addresses[3]['client']}").returncode == 1
        refused = wait_safe(1, "--wait", "0")
        assert (refused.returncode, refused.stderr.endswith("not ready: 3\n")) == (1, True)
        command = [*RAFTD, "member", "wait-safe", "--url", cluster.url(1), "--wait", "60"]
        with Popen(command, stdout=PIPE, stderr=PIPE, text=True) as waiting:
            assert waiting.stderr.readline().startswith("waiting: the quorum needs node 1")
            assert "node 1 is waiting to stop" in run("status", "--url", cluster.url(1)).stdout
            cluster.start(3)
            assert waiting.stdout.read().startswith("safe to stop: nodes 2, 3 form a quorum")
        assert "voters that are not ready: 1" in wait_safe(2, "--wait", "0").stderr


@pytest.mark.extended
@pytest.mark.slow
def test_node_that_has_missed_a_revocation_does_not_keep_waiting(tmp_path):
    cluster = SecureCluster(tmp_path, 3)
    cluster.tls_options["crl"] = "tls/crl-{node}.pem"
    stolen = new_client(cluster.authority, CLUSTER, "stolen", 30).certificate
    for node, revoked in {1: [], 2: [stolen], 3: [stolen]}.items():
        crl = create_revocation_list(cluster.authority, revoked, None)
        write(cluster.files / f"crl-{node}.pem", crl)
    with cluster:
        cluster.leader()
        cluster.kill(3)

        def wait_safe(node, *options):
            return run("member", "wait-safe", "--url", cluster.url(node), "--wait", "0", *options)

        assert "node 1 admits certificates" in wait_safe(1, "--allow-shutdown").stdout
        assert "the quorum needs node 1" in wait_safe(1).stderr
        table = run("status", "--url", cluster.url(1, 2)).stdout
        assert re.findall(r"node (\d) admits certificates", table) == ["1"]


@pytest.mark.slow
def test_single_node_is_never_safe_to_stop(tmp_path):
    with SecureCluster(tmp_path, 1) as cluster:
        cluster.leader()
        result = run("member", "wait-safe", "--url", cluster.url())
    assert (result.returncode, "cannot spare a node" in result.stderr) == (1, True)
