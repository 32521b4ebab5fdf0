"""Test when a producer moves to the leader, and back."""

from contextlib import closing
from random import Random

import pytest

from raftd.client.core.core import Core
from raftd.client.core.leader_shortcut import WINDOW_PUTS
from raftd.client.retry import Retry
from raftd.protocol.schema import operations
from raftd.protocol.schema import replies as r
from raftd.testing.local_cluster import LocalCluster
from tests.packages.client.core.harness import PUT, FakeNode
from tests.packages.client.variants import VARIANTS

pytestmark = pytest.mark.slow

MEMBERS = LEADER, FOLLOWER = ("127.0.0.1", 1), ("127.0.0.1", 2)


class Producer:
    """A client core that starts at the follower."""

    def __init__(self, url=MEMBERS):
        self.core = Core(list(url), "", Random(1), Retry())
        self.core.nodes.current = next(one for one in self.core.nodes.targets if one.port == 2)
        self.node = FakeNode(MEMBERS, job=0)
        self.unreachable = set()
        self.attempts = []
        self.now_s = 0.0

    def put(self, count, others=0):
        """Put jobs, each after `others` jobs of other clients. Return the final node."""
        for _ in range(count):
            self.node.job += 1 + others
            results = []
            self.core.submit(PUT, self.now_s, self.now_s + 30, results.append)
            while not results:
                self._exchange()
            assert results == [r.InsertedMany(self.node.job, 1, False)]
        return self.core.address

    def _exchange(self):
        core = self.core
        self.now_s += 0.001
        if core.wants_connection(self.now_s):
            self.attempts.append(core.address)
            if core.address in self.unreachable:
                core.lost(self.now_s, "refused")
                return
            core.connected(self.now_s)
        if (data := core.output()) and not core.received(self.node.answer(data), self.now_s):
            core.lost(self.now_s, "")


@pytest.mark.parametrize(("others", "node"), [(0, LEADER), (2, LEADER), (3, FOLLOWER)])
def test_only_a_producer_with_a_third_of_all_puts_moves_to_the_leader(others, node):
    producer = Producer()
    assert producer.put(WINDOW_PUTS, others) == FOLLOWER
    assert producer.put(2, others) == node


def test_producer_returns_when_others_become_busy():
    producer = Producer()
    assert producer.put(WINDOW_PUTS + 2) == LEADER
    assert producer.put(4 * WINDOW_PUTS, others=4) == LEADER
    assert producer.put(4 * WINDOW_PUTS, others=6) == FOLLOWER
    assert producer.attempts == [FOLLOWER, LEADER, FOLLOWER]


def test_unreachable_leader_fails_no_put_and_is_tried_ever_more_rarely():
    producer = Producer()
    producer.unreachable.add(LEADER)
    assert producer.put(14 * WINDOW_PUTS) == FOLLOWER
    assert producer.attempts.count(LEADER) == 3


def test_producer_does_not_move_to_an_address_outside_its_url():
    assert Producer([FOLLOWER]).put(2 * WINDOW_PUTS) == FOLLOWER


def test_client_with_a_waiting_reserve_stays():
    producer = Producer()
    producer.put(1)
    producer.core.submit(operations.Reserve(["t"], 1, 60_000), 0, 60, print)
    producer.core.output()  # no reply arrives
    assert producer.put(2 * WINDOW_PUTS) == FOLLOWER


@pytest.mark.load
@pytest.mark.parametrize("variant", VARIANTS)
def test_each_client_moves_to_the_leader_and_puts_each_job_once(variant, tmp_path, caplog):
    caplog.set_level("INFO", "raftd.client")
    with LocalCluster(tmp_path, 3) as cluster:
        cluster.leader()
        addresses = {node: cluster.address(node, "client") for node in cluster.nodes}
        url = "raftd://" + ",".join(f"{host}:{port}" for host, port in addresses.values())
        for _ in range(3):  # each client starts at a random node
            with closing(VARIANTS[variant](url)) as queue:
                ids = [queue.put("t", b"x") for _ in range(WINDOW_PUTS + 5)]
            assert ids == [*range(ids[0], ids[0] + len(ids))]
            last = [text for text in caplog.messages if text.startswith("connected to")][-1]
            assert f"node {cluster.leader()} of" in last
