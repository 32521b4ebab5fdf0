"""The settings, certificates and DNS lookups of automatic membership."""

import socket
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from msgspec.structs import replace
from twisted.internet.defer import execute, succeed
from twisted.internet.task import Clock

from raftd.common.errors import ConfigError
from raftd.protocol.wire.join import Declined, JoinRequest, Removed, encode_join
from raftd.server.config import Tls, TlsMode, check, choose_node
from raftd.server.listeners.membership.join_connections import Requester, check_certificate
from raftd.server.listeners.network import find_address, is_authenticated_peer
from raftd.server.node.auto_membership.join_requests import Lookup
from raftd.server.pki.uris import node_uri
from tests.packages.server.listeners.harness import MemoryTransport

VALUES = {
    "cluster": "sim",
    "data": "data",
    "nodes": {slot: {"host": f"pod{slot}", "peer": 1} for slot in range(1, 6)},
    "auto_membership": {"initial_nodes": 3, "remove_after_ms": 1_000},
}
CONFIG = check(VALUES)


@pytest.mark.parametrize(
    ("changes", "text"),
    [
        ({"auto_membership": None}, "requires `auto_membership"),
        ({"auto_membership": {"initial_nodes": 6}}, "must not exceed the number of nodes"),
        ({"nodes": {100: {"host": "a", "peer": 1}}}, "less than 100"),
    ],
)
def test_invalid_settings_are_rejected(changes, text):
    with pytest.raises(ConfigError, match=text):
        choose_node(check(VALUES | changes), "auto")


def test_certificate_covers_later_ids_only_with_auto_membership(monkeypatch):
    monkeypatch.setattr(
        "raftd.server.listeners.tls.transport.find_remote_uris", lambda _: {node_uri("sim", 2)}
    )
    transport = SimpleNamespace(is_secure=True)
    for config, ids in [(CONFIG, [2, 102]), (replace(CONFIG, auto_membership=None), [2])]:
        assert [
            id for id in (2, 3, 102, 103) if is_authenticated_peer(config, transport, id)
        ] == ids


def test_request_without_a_certificate_is_declined():
    request = JoinRequest("sim", 2, 1, find_address(CONFIG, 2), b"new")
    assert check_certificate(CONFIG, None, request) is None
    secured = replace(CONFIG, tls=Tls("ca", "pem", "key"))
    assert "certificate" in check_certificate(secured, None, request).reason


@pytest.mark.parametrize(
    ("error", "result"),
    [
        (None, Lookup.FOUND),
        (socket.gaierror(socket.EAI_NONAME, ""), Lookup.MISSING),
        (socket.gaierror(socket.EAI_AGAIN, ""), Lookup.FAILED),
    ],
)
def test_resolver_failure_is_not_a_missing_name(monkeypatch, error, result):
    monkeypatch.setattr(socket, "getaddrinfo", Mock(side_effect=error))
    monkeypatch.setattr(
        "raftd.server.listeners.membership.join_connections.deferToThreadPool",
        lambda reactor, pool, *call: execute(*call),
    )
    results = []
    Requester(CONFIG, None, Mock()).look_up("pod1", results.append)
    assert results == [result]


@pytest.mark.parametrize(
    ("mode", "replies", "expected"),
    [
        (TlsMode.ACCEPT, [None, Removed()], Removed),
        (TlsMode.ACCEPT, [Removed()], Removed),
        (TlsMode.ACCEPT, [None, None], Declined),
        (TlsMode.REQUIRED, [None], Declined),
    ],
)
def test_request_is_repeated_on_the_same_endpoint_if_tls_is_optional(mode, replies, expected):
    """After a failure, the endpoint switches to plain text."""
    protocols, results = [], []

    def connect(factory):
        protocols.append(factory.buildProtocol(None))
        protocols[-1].makeConnection(MemoryTransport())
        return succeed(protocols[-1])

    network = Mock(**{"create_endpoint.return_value.connect": connect})
    config = replace(CONFIG, tls=Tls("ca", "pem", "key", mode=mode))
    request = JoinRequest("sim", 2, 1, find_address(CONFIG, 2), b"new")
    Requester(config, network, Clock()).send(request, results.append)
    for attempt, reply in enumerate(replies):
        if reply is not None:
            protocols[attempt].dataReceived(encode_join(reply))
        protocols[attempt].connectionLost()
    assert list(map(type, results)) == [expected]
    assert network.create_endpoint.call_count == 1
