"""Batches and reads whose replies take longer than their timeouts."""

from itertools import permutations

import pytest

from raftd.common.limits import ELECTION_TIMEOUT_MS, SESSION_TIMEOUT_MS
from raftd.protocol.wire.peer import Forward
from raftd.server.jobs import queries
from tests.packages.server.node.harness import Client, bodies, follower, started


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


def test_read_of_a_client_that_has_left_is_not_repeated():
    cluster = started()
    node = follower(cluster)
    client = Client(cluster, node)
    cluster.network.extra_delay_us[node, cluster.leader] = 4_000_000
    client.read(queries.list_tube_used)
    cluster.run(100)
    client.session.close()
    cluster.run(600)
    assert cluster[node].pending["reads in progress"] == 0


def test_follower_reports_a_long_message_without_waiting_for_its_tick():
    cluster = started()
    node = cluster[follower(cluster)]
    node.raft.tick(node.raft.config.heartbeat_ticks)
    node.partial_message_received(cluster.leader)
    cluster.run(0.1)
    assert not node.raft.has_work()


def stop_receiving(cluster, node):
    """Drop all messages to `node`, and deliver each of the other messages in two parts."""
    cluster.network.conditions.split = 1.0
    cluster.network.count_copies = lambda sender, to, message: int(to != node)


def test_r07_parts_of_short_messages_do_not_keep_a_gateway_open():
    cluster = started()
    node = follower(cluster)
    gateway = cluster[cluster.leader].machine.gateways[node]
    stop_receiving(cluster, node)
    assert cluster.run(SESSION_TIMEOUT_MS + 500, lambda: not gateway.is_open)


@pytest.mark.parametrize("seed", range(3))
def test_r07_parts_of_short_messages_do_not_delay_an_election(seed):
    cluster = started(seed=seed)
    node = cluster.leader
    stop_receiving(cluster, node)
    assert cluster.run(5 * ELECTION_TIMEOUT_MS, lambda: cluster.leader not in (0, node))


def put_large_batch(cluster):
    client = Client(cluster, cluster.leader)
    for _ in range(10):
        client.put(bytes(60_000))
    return client


def put_on_slow_links(select_nodes, bytes_per_s):
    """Put 600 kB at the leader after the links of some nodes have become slow."""
    cluster = started()
    term = cluster[cluster.leader].raft.term
    slow = select_nodes(cluster)
    links = [link for link in permutations(cluster.processes, 2) if slow & set(link)]
    cluster.network.bytes_per_s = dict.fromkeys(links, bytes_per_s)
    return cluster, put_large_batch(cluster), term


def test_r40_leader_with_slow_links_is_replaced():
    cluster, _, term = put_on_slow_links(lambda cluster: {cluster.leader}, 100_000)
    slow = cluster[cluster.leader]
    cluster.run(2_000)
    assert cluster[cluster.leader].raft.term > term
    assert not slow.raft.is_leader


def test_r40_follower_with_slow_links_returns_to_its_leader():
    cluster, client, term = put_on_slow_links(lambda cluster: {follower(cluster)}, 100_000)
    cluster.run(3_000)
    assert len(client.results) == 10
    followed = {(cluster[node].raft.leader, cluster[node].raft.term) for node in cluster.processes}
    assert followed == {(cluster.leader, term)}


@pytest.mark.parametrize(("bytes_per_s", "elections"), [(300_000, 0), (100_000, 1)])
def test_r40_equally_slow_links_cause_at_most_one_election(bytes_per_s, elections):
    cluster, _, term = put_on_slow_links(lambda cluster: {1, 2, 3}, bytes_per_s)
    cluster.run(3_000)
    client = put_large_batch(cluster)
    assert cluster.run(8_000, lambda: len(client.results) == 10)
    assert cluster[cluster.leader].raft.term == term + elections
