"""Test a client whose node or cluster has a lower feature level."""

from math import inf

import pytest

from raftd.client.errors import Refused, Unreachable
from raftd.protocol.schema import operations as o
from raftd.protocol.schema.levels import FEATURE_LEVEL, MIN_LEVEL
from raftd.protocol.schema.search import Search
from raftd.protocol.wire import client as w
from tests.packages.client.core.harness import PUT, Peer, encode_hello

OLD_NODE = encode_hello(level=MIN_LEVEL - 1, cluster_level=0)
OLD_CLUSTER = encode_hello(level=MIN_LEVEL, cluster_level=MIN_LEVEL - 1)


def connect(peer):
    while not peer.core.wants_connection(peer.now_s):
        peer.later(0.05)


def refuse(peer, hello):
    """Answer the next connection with a hello that the client must refuse."""
    connect(peer)
    peer.core.connected(peer.now_s)
    assert not peer.core.received(hello, peer.now_s)
    peer.core.lost(peer.now_s, "")


@pytest.mark.parametrize("nodes", [1, 3])
def test_call_is_rejected_once_all_nodes_have_turned_out_too_old(nodes):
    peer = Peer(nodes)
    peer.submit(PUT)
    for _ in range(nodes):
        assert peer.results == []
        refuse(peer, OLD_NODE)
    (error,) = peer.results
    assert type(error) is Refused
    assert "is older than version 0.8.0: upgrade every node" in str(error)


def test_node_that_is_down_does_not_hide_an_old_node():
    peer = Peer(2)
    peer.submit(PUT)
    connect(peer)
    peer.core.lost(peer.now_s, "connection refused")
    refuse(peer, OLD_NODE)
    assert list(map(type, peer.results)) == [Refused]


def test_old_node_does_not_end_the_wait_for_a_slow_node():
    peer = Peer(2)
    peer.submit(PUT)
    peer.core.dial(peer.now_s)  # never answered
    for _ in range(3):
        refuse(peer, OLD_NODE)
    assert peer.results == []


def test_client_that_was_attached_waits_for_its_cluster():
    peer = Peer()
    peer.attach()
    peer.core.lost(peer.now_s, "closed")
    peer.submit(PUT)
    refuse(peer, OLD_NODE)
    assert [request.what for request in peer.attach(epoch=2)] == [PUT]


def test_client_waits_until_the_cluster_has_reached_the_minimum_level():
    peer = Peer()
    peer.submit(PUT, within_s=1)
    peer.submit(PUT)
    refuse(peer, OLD_CLUSTER)
    peer.later(1)
    (error,) = peer.results
    assert type(error) is Unreachable
    assert "has not reached feature level 12 yet" in str(error)
    assert [request.what for request in peer.attach(epoch=2, level=MIN_LEVEL)] == [PUT]


def test_new_operation_is_not_sent_to_an_older_node(monkeypatch):
    monkeypatch.setattr(o.Declare, "since", FEATURE_LEVEL, raising=False)
    peer = Peer()
    peer.submit(o.Declare("t", False))
    assert len(peer.attach()) == 1
    peer.core.lost(0, "gone")
    peer.submit(o.Declare("t", False))
    peer.submit(PUT)
    assert [request.what for request in peer.attach(2, level=MIN_LEVEL)] == [PUT]
    assert list(map(type, peer.results)) == [Refused, Refused]


@pytest.mark.parametrize("is_attached", [False, True])
def test_new_read_is_not_sent_to_an_older_node(monkeypatch, is_attached):
    monkeypatch.setattr(w.FindRequest, "since", FEATURE_LEVEL)
    peer = Peer()
    if is_attached:
        peer.attach(level=MIN_LEVEL)
    peer.core.read(lambda id: w.FindRequest(id, Search("t")), 0, inf, peer.results.append)
    kind = w.FindRequest
    assert (peer.sent(kind) if is_attached else peer.attach(level=MIN_LEVEL, kind=kind)) == []
    (error,) = peer.results
    assert (type(error), "upgrade all nodes" in str(error)) == (Refused, True)
