"""Connections to the members that do not dial this node."""

from random import Random
from types import SimpleNamespace

import pytest
from msgspec.structs import replace
from twisted.internet.defer import fail
from twisted.internet.error import ConnectionRefusedError
from twisted.internet.task import Clock

from raftd.lab.sim.cluster import SimCluster
from raftd.raft.messages import Configuration, MemberAddress
from raftd.server.listeners.peer.dialler import Links
from raftd.server.listeners.peer.protocol import PeerTransport

ADDRESSES = {node: MemberAddress(f"host-{node}", 1, 0) for node in (1, 2, 3, 4)}


@pytest.mark.parametrize(
    ("voters", "has_slots", "expected"),
    [
        pytest.param((1, 2, 3, 4), False, ["host-2", "host-4"], id="added"),
        pytest.param((2, 3, 4), False, ["host-2", "host-4"], id="removed"),
        pytest.param((1, 2, 3, 4), True, [], id="slots"),
    ],
)
def test_lowest_node_tries_the_members_that_have_not_connected(voters, has_slots, expected):
    clock, attempts, endpoints = Clock(), [], []

    def create_endpoint(address, successes):
        def connect(factory):
            attempts.append(address.host)
            return fail(ConnectionRefusedError())

        endpoints.append(address.host)
        return SimpleNamespace(connect=connect)

    latest = Configuration(b"id", voters, addresses={node: ADDRESSES[node] for node in voters})
    peers = PeerTransport(clock, Random(0))
    peers.is_connected = lambda peer: peer == 3
    peers.node = SimpleNamespace(
        raft=SimpleNamespace(leader=1, membership=SimpleNamespace(latest=latest))
    )
    config = replace(SimCluster(1).config, node=1, addresses=ADDRESSES, has_slots=has_slots)
    links = Links(config, peers, SimpleNamespace(create_endpoint=create_endpoint), clock)
    links.startService()
    clock.pump([1] * 10)
    assert attempts == expected * 2
    # Only an endpoint that is used again falls back from TLS to plain text in `accept` mode.
    assert endpoints == expected
    links.stopService()
    assert not clock.getDelayedCalls()
