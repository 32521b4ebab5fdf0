"""Ticks of idle and suspended nodes."""

from collections import Counter

import pytest

from raftd.common.limits import ELECTION_TIMEOUT_MS, HEARTBEAT_MS, TICK_MS
from raftd.raft.messages import AppendEntries, AppendEntriesReply
from raftd.raft.ready import Role
from raftd.server.node.node import Node
from tests.packages.server.node.harness import Client, follower, started


@pytest.fixture
def ticks(monkeypatch) -> Counter[int]:
    """Return the number of calls of `tick` for each node."""
    calls: Counter[int] = Counter()
    tick = Node.tick

    def counted(node: Node) -> int:
        calls[node.config.node] += 1
        return tick(node)

    monkeypatch.setattr(Node, "tick", counted)
    return calls


def test_idle_cluster_ticks_only_for_heartbeats(ticks):
    cluster = started()
    cluster.run(500)
    ticks.clear()
    cluster.run(1_000)
    assert ticks[cluster.leader] <= 1_000 / HEARTBEAT_MS + 2
    assert ticks[follower(cluster)] <= 2 * 1_000 / ELECTION_TIMEOUT_MS + 2


def test_idle_time_counts_as_ticks():
    cluster = started()
    before = {node: cluster[node].raft.tick_count for node in (1, 2, 3)}
    cluster.run(2_000)
    for node, count in before.items():
        assert (
            abs(cluster[node].raft.tick_count - count - 2_000 / TICK_MS)
            <= ELECTION_TIMEOUT_MS / TICK_MS
        )


def test_leader_with_delayed_batches_ticks_immediately(ticks):
    cluster = started()
    cluster.network.count_copies = lambda sender, to, message: (
        0 if isinstance(message, AppendEntriesReply) else 1
    )
    client = Client(cluster, cluster.leader)
    client.put(b"first")
    cluster.run(1)
    ticks.clear()
    client.put(b"second")
    cluster.run(TICK_MS + 2)
    assert ticks[cluster.leader] == 1


def test_idle_time_does_not_delay_election():
    for seed in range(1, 6):
        cluster = started(seed=seed)
        cluster.run(300)
        cluster.crash(cluster.leader)
        assert cluster.run(
            2 * ELECTION_TIMEOUT_MS + 2 * HEARTBEAT_MS, lambda cluster=cluster: cluster.leader != 0
        )


def test_suspended_process_counts_only_expected_ticks():
    """The node must not time out immediately: it may have unread messages from the leader."""
    cluster = started()
    cluster.run(300)
    before = {node: cluster[node].raft.tick_count for node in (1, 2, 3)}
    cluster.pause(10_000)
    cluster.run(1)
    for node, count in before.items():
        assert cluster[node].raft.tick_count - count <= ELECTION_TIMEOUT_MS / TICK_MS / 2


def steps_down_after_ms(gap_ms: int) -> int:
    """Return how long a disconnected leader remains leader while its clients put every `gap_ms`.

    With 0, they put nothing.
    """
    cluster = started()
    cluster.run(300)
    leader = cluster.leader
    clients = [Client(cluster, leader) for _ in range(60)]
    cluster.partition({leader}, {1, 2, 3} - {leader})
    for passed_ms in range(3_000):
        if gap_ms and passed_ms % gap_ms == 0:
            clients[passed_ms // gap_ms].put(b"x")
        cluster.run(1)
        if not cluster[leader].raft.is_leader:
            return passed_ms
    raise AssertionError("the leader never stepped down")


def test_earlier_tick_does_not_lose_idle_ticks():
    """Delayed batches must not reset the elapsed ticks, which would delay CheckQuorum (R7)."""
    without_puts = steps_down_after_ms(0)
    for gap_ms in (30, 36, 44, 48):
        assert steps_down_after_ms(gap_ms) <= without_puts + 2 * TICK_MS


def test_partial_message_restarts_election_timeout():
    for seed in range(1, 9):
        cluster = started(seed=seed)
        leader, node = cluster.leader, follower(cluster)
        cluster.network.count_copies = lambda sender, to, message, node=node: (
            0 if to == node and isinstance(message, AppendEntries) else 1
        )
        for _ in range(20):
            cluster[node].partial_message_received(leader)
            cluster.run(220)  # less than an election timeout
            assert cluster[node].raft.role is Role.FOLLOWER, seed


def test_long_pause_is_logged_and_measured():
    lines = []
    cluster = started(log=lines.append)
    cluster.pause(800)
    cluster.run(600)
    assert not [line for line in lines if "paused" in line]
    cluster.pause(3_000)
    cluster.run(600)
    for node in (1, 2, 3):
        [line] = [line for line in lines if line.startswith(f"node {node}: the event loop was")]
        paused_s = float(line.split("paused for ")[1].split()[0])
        assert 2.4 <= paused_s <= 3.0  # the node was idle at first
        assert cluster[node].ticks.delay_s.counts[-2:] == [1, 0]
