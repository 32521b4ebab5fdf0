"""Test the order and the overlap of the attempts to connect, on a simulated network."""

from itertools import pairwise
from math import inf
from random import Random

import pytest

from raftd.client.core.core import Core
from raftd.client.retry import Retry
from tests.packages.client.core.harness import FakeNode

pytestmark = pytest.mark.slow

ONE, TWO, THREE = MEMBERS = "192.0.2.1", "192.0.2.2", "192.0.2.3"
BALANCER = "192.0.2.9"
#: The seconds after the start of a dial at which the kernel sends its packets.
SYN_TIMES_S = 0, 1, 3, 7
TICK_S = 0.05

every_seed = pytest.mark.parametrize("seed", range(5))


class Network:
    """A client that is attached to node 1, and hosts that are healthy unless a set lists them."""

    def __init__(self, *hosts, seed=0, retry=None):
        self.core = Core([(host, 1) for host in hosts], "", Random(seed), retry or Retry())
        self.refusing, self.silent, self.frozen = set(), set(), set()
        self.round_trips_s = {}
        self.now_s = 0.0
        self._node = None
        self.dials, self.handshakes = [], []
        self.reconnect()
        self.dials, self.handshakes = [], []

    @property
    def host(self):
        return self.core.address[0]

    def close(self):
        self._node = None
        self.core.lost(self.now_s, "closed")

    def reconnect(self):
        """Return the number of seconds until the client is attached."""
        began_s = self.now_s
        while not self.core.is_attached:
            assert self.now_s < began_s + 60
            self.run(TICK_S)
        return self.now_s - began_s

    def run(self, duration_s):
        core = self.core
        for _ in range(round(duration_s / TICK_S)):
            self.dials += core.dial(self.now_s)
            for dial in list(core.dials):
                self._answer(dial)
            while self._node and (data := core.output()) and self.host not in self.frozen:
                assert core.received(self._node.answer(data), self.now_s)
            self.now_s += TICK_S
            if not core.tick(self.now_s):
                self.close()

    def _answer(self, dial):
        sent_s = self.now_s - dial.started_s - self.round_trips_s.get(dial.ip, 0)
        if dial.ip in self.silent or all(abs(sent_s - at_s) > 0.01 for at_s in SYN_TIMES_S):
            return
        if dial.ip in self.refusing:
            self.core.dial_failed(dial, self.now_s, "refused")
        elif self.core.dial_answered(dial, self.now_s):
            self.handshakes.append(self.now_s)
            self._node = FakeNode([(host, 1) for host in MEMBERS])
            self.core.connected(self.now_s)


def test_url_comes_before_each_learned_address():
    network = Network(BALANCER)
    network.refusing = {BALANCER, *MEMBERS}
    network.close()
    network.run(5)
    order = [BALANCER, TWO, BALANCER, THREE, BALANCER, ONE]  # the node that it has left is last
    assert [dial.ip for dial in network.dials][:8] == order + order[:2]


@every_seed
def test_restarts_do_not_move_a_client_to_a_node_that_its_url_omits(seed):
    network = Network(ONE, TWO, seed=seed)
    for _ in range(4):
        network.refusing = {network.host}
        network.close()
        network.reconnect()
    assert THREE not in {dial.ip for dial in network.dials}


def test_client_returns_to_its_url_when_it_loses_a_learned_node():
    network = Network(ONE)
    for network.refusing, host in (({ONE}, TWO), (set(), ONE)):
        network.close()
        network.reconnect()
        assert network.host == host


@every_seed
@pytest.mark.parametrize("away_s", [0.5, 2, 2.5, 10])
@pytest.mark.parametrize(("state", "limit_s"), [("refusing", 1), ("silent", 2.1)])
def test_hidden_members_do_not_delay_the_return_to_a_balancer(seed, away_s, state, limit_s):
    network = Network(BALANCER, seed=seed)
    network.silent = set(MEMBERS)
    getattr(network, state).add(BALANCER)
    network.close()
    network.run(away_s)
    getattr(network, state).remove(BALANCER)
    assert network.reconnect() < limit_s
    assert len(network.handshakes) == 1


def test_hidden_members_do_not_hide_the_problem_of_the_balancer():
    network = Network(BALANCER)
    network.silent, network.refusing = set(MEMBERS), {BALANCER}
    network.close()
    for _ in range(100):
        network.run(TICK_S)
        assert network.core.last_error == f"{BALANCER}:1: refused"


@pytest.mark.parametrize("hosts", [[BALANCER], MEMBERS])
@pytest.mark.parametrize("outage_s", [30, 30.7, 31.4, 32.1, 32.8, 33.5])
def test_client_returns_soon_after_an_outage_of_the_network(hosts, outage_s):
    network = Network(*hosts)
    network.silent, network.frozen = {BALANCER, *MEMBERS}, {BALANCER, *MEMBERS}
    network.run(outage_s)
    network.silent, network.frozen = set(MEMBERS) - set(hosts), set()
    assert network.reconnect() < 2.1


@pytest.mark.parametrize("state", ["refusing", "silent"])
def test_discovery_saves_a_client_whose_only_node_has_failed(state):
    network = Network(ONE)
    getattr(network, state).add(ONE)
    network.close()
    assert network.reconnect() < 0.5


def test_node_that_has_stopped_responding_is_not_tried_first():
    network = Network(ONE)
    network.frozen = {ONE}
    network.run(4.5)
    assert (network.core.is_attached, [dial.ip for dial in network.dials]) == (True, [TWO])


def test_handshakes_with_slow_nodes_do_not_overlap():
    network = Network(*MEMBERS)
    network.frozen, network.round_trips_s = set(MEMBERS), dict.fromkeys(MEMBERS, 0.6)
    network.close()
    network.run(30)
    gaps_s = [end - start for start, end in pairwise(network.handshakes)]
    assert all(gap_s >= timeout_s for gap_s, timeout_s in zip(gaps_s, (2, 2, 2, 4, 8), strict=True))


def test_frozen_node_does_not_always_beat_a_distant_node():
    network = Network(ONE)
    network.frozen, network.round_trips_s = {ONE}, {TWO: 0.6, THREE: inf}
    network.close()
    assert network.reconnect() < 6


def test_retry_also_spaces_the_attempts_at_an_address_that_does_not_answer():
    network = Network(*MEMBERS, retry=Retry(initial_s=20, longest_s=60, jitter=0))
    network.silent = set(MEMBERS)
    network.close()
    network.run(20)
    assert len(network.dials) == 6
