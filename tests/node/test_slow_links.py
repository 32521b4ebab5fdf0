"""Batches and reads whose replies take longer than their timeouts."""

from __future__ import annotations

from raftd.jobs import queries
from raftd.wire.peer import Forward
from tests.node.harness import Client, bodies, follower, started


def test_large_batch_is_resent_late_but_is_not_lost():
    cluster = started()
    node = follower(cluster)
    client = Client(cluster, node)
    cluster.network.count_copies = lambda sender, to, message: int(type(message) is not Forward)
    client.put(bytes(60_000))
    cluster.run(1)
    cluster.network.count_copies = None
    assert not cluster.run(1_500, lambda: client.results)
    assert cluster.run(500, lambda: client.results)
    assert bodies(cluster, node) == [bytes(60_000)]


def test_slow_reply_to_a_repeated_read_counts():
    cluster = started()
    node = follower(cluster)
    client = Client(cluster, node)
    cluster.network.extra_delay_us[node, cluster.leader] = 1_200_000
    client.read(queries.list_tube_used)
    assert cluster.run(1_300, lambda: client.results)
