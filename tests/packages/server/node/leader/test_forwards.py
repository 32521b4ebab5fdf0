"""The leader proposes forwarded batches in groups, and each only once."""

import pytest

from raftd.common.limits import LIMITS, TICK_MS
from raftd.protocol.schema import commands as c
from raftd.protocol.schema import replies as r
from raftd.protocol.wire.peer import Forward
from raftd.raft.messages import AppendEntriesReply
from tests.packages.server.node.harness import Client, bodies, follower, started


def test_batches_received_during_replication_are_proposed_together():
    cluster = started()
    clients = [Client(cluster, node) for node in (1, 2, 3) for _ in range(10)]
    before = cluster[cluster.leader].store.batches_written
    for client in clients:
        client.put(b"x")
        cluster.run(0.05)  # each in its own loop iteration
    cluster.run(200)
    assert all(isinstance(client.results[0], r.Inserted) for client in clients)
    assert cluster[cluster.leader].store.batches_written - before <= 3


def test_small_batches_take_less_of_a_gateways_window_than_full_ones():
    cluster = started()
    cluster.network.count_copies = lambda sender, to, message: int(type(message) is not Forward)
    small, full = (Client(cluster, node) for node in {1, 2, 3} - {cluster.leader})
    for _ in range(40):
        small.put(b"x")
        full.put(bytes(LIMITS.batch_bytes))
        cluster.run(1)
    assert [client.node.gateway.pending["batches"] for client in (small, full)] == [32, 4]


def test_delayed_batches_are_proposed_at_next_tick():
    cluster = started()
    leader = cluster[cluster.leader]
    cluster.network.count_copies = lambda sender, to, message: (
        0 if isinstance(message, AppendEntriesReply) else 1
    )
    before = leader.raft.log.last_index
    client = Client(cluster, cluster.leader)
    client.put(b"first")
    cluster.run(1)
    client.put(b"second")
    cluster.run(1)
    assert leader.raft.log.last_index == before + 1
    cluster.run(2 * TICK_MS)
    assert leader.raft.log.last_index == before + 2
    assert client.results == []


def test_batches_of_deposed_leader_are_sent_to_new_leader():
    cluster = started()
    old = cluster.leader
    client = Client(cluster, follower(cluster))
    cluster.network.count_copies = lambda sender, to, message: (
        0 if isinstance(message, AppendEntriesReply) else 1
    )
    for number in range(3):
        client.put(b"%d" % number)
        cluster.run(1)
    cluster.network.count_copies = None
    cluster.partition({old}, {1, 2, 3} - {old})
    assert cluster.run(5_000, lambda: len(client.results) == 3)
    cluster.heal()
    cluster.run(500)
    for node in (1, 2, 3):
        assert bodies(cluster, node) == [b"0", b"1", b"2"]


def test_follower_refuses_batches_immediately():
    cluster = started()
    node = follower(cluster)
    other = next(each for each in (1, 2, 3) if each not in (node, cluster.leader))
    refused = []
    cluster[node]._forwards._refuse = lambda to, refusal: refused.append((to, refusal.attempt))
    cluster[node].receive(other, Forward(1, 7, b""))
    assert refused == [(other, 7)]


@pytest.mark.parametrize(
    ("received", "appended"),
    [
        ([(7, 0), (7, 1), (7, 2), (7, 0), (7, 1), (7, 2), (7, 3)], 4),
        ([(7, 1), (7, 3), (7, 2), (7, 3)], 4),
        ([(7, 2), (7, 1), (7, 2)], 3),
        ([(7, 0), (7, 1), (8, 0), (8, 1)], 4),
    ],
    ids=["copies", "gap", "gap at the start of the term", "new incarnation"],
)
def test_leader_drops_only_copies_of_batches_that_take_effect(received, appended):
    cluster = started()
    leader, node = cluster[cluster.leader], follower(cluster)
    before = leader.raft.log.last_index
    for incarnation, seq in received:
        payload = c.Batch(node, incarnation, seq, []) if seq else c.OpenGateway(node, incarnation)
        leader.receive(node, Forward(incarnation, 1, c.encode_payload(payload)))
    leader._forwards.propose_all()
    assert leader.raft.log.last_index - before == appended
