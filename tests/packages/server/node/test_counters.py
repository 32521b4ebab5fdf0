"""The counters of a process that has run for a long time, or has often been restarted."""

from itertools import islice

import pytest
from msgspec.structs import replace

from raftd.raft.admin_results import DONE
from raftd.raft.messages import TransferLeadership
from raftd.server.node.environment import generate_request_numbers
from raftd.server.storage.vote import VoteFile
from tests.packages.server.node.harness import Client, bodies, follower, started

BOUNDARIES = [1 << 32, 1 << 53]


def test_request_numbers_never_reach_those_of_the_next_process():
    last = set(islice(generate_request_numbers(7, used=(1 << 32) - 5), 10))
    assert len(last) == 10
    assert last.isdisjoint(islice(generate_request_numbers(8), 10))


@pytest.mark.parametrize("incarnation", BOUNDARIES)
def test_follower_with_a_high_incarnation_forwards_reads_and_requests(incarnation):
    cluster = started()
    node = follower(cluster)
    cluster.crash(node)
    vote = VoteFile(cluster.disks[node], f"data/{node}")
    vote.write(replace(vote.read(), incarnation=incarnation))
    cluster.start(node)
    client, results = Client(cluster, node), []
    client.read(lambda *arguments: "read")
    assert cluster.run(5_000, lambda: client.results == ["read"])
    cluster[node].administer(TransferLeadership(node), results.append)
    assert cluster.run(5_000, lambda: bool(results))
    assert (results[0].outcome, cluster.failures) == (DONE.outcome, [])


@pytest.mark.parametrize("boundary", BOUNDARIES)
def test_resent_batches_are_applied_once_while_their_numbers_pass_a_boundary(boundary):
    cluster = started()
    cluster.run(1_000)
    node = follower(cluster)
    cluster[node].gateway._last_seq = boundary - 3
    for process in cluster.processes.values():
        process.node.machine.gateways[node].seq = boundary - 3
    cluster.network.count_copies = lambda sender, to, message: 2
    client, expected = Client(cluster, node), [b"%d" % number for number in range(8)]
    for body in expected:
        client.put(body)
        cluster.run(1)
        if body == b"3":
            cluster.crash(cluster.leader)
    assert cluster.run(5_000, lambda: len(client.results) == len(expected))
    assert bodies(cluster, node) == expected
    assert cluster[node].machine.gateways[node].seq > boundary
