"""Name resolution in the Twisted client."""

from __future__ import annotations

from unittest.mock import Mock

import pytest
from twisted.internet.testing import MemoryReactorClock
from twisted.python.failure import Failure

from raftd.client import TwistedClient
from raftd.client.drivers.loop import CONNECT_TIMEOUT_S


@pytest.fixture
def reactor():
    reactor = MemoryReactorClock()
    reactor.nameResolver = Mock()
    return reactor


@pytest.fixture
def client(reactor):
    client = TwistedClient("raftd://queue.invalid", reactor=reactor)
    client.startService()
    return client


def resolve(reactor, *hosts):
    receiver = reactor.nameResolver.resolveHostName.call_args_list[0].args[0]
    for host in hosts:
        receiver.addressResolved(Mock(host=host))
    receiver.resolutionComplete()
    reactor.advance(0)


def test_all_addresses_of_a_host_are_tried(reactor, client):
    hosts = ["::1", "127.0.0.1", "127.0.0.2"]
    resolve(reactor, *hosts)
    for expected in hosts:
        host, _, factory, *_ = reactor.tcpClients.pop()
        assert host == expected
        factory.clientConnectionFailed(None, Failure(OSError("refused")))
    assert "refused" in client.last_error


def test_unknown_name_is_reported_and_retried(reactor, client):
    resolve(reactor)
    assert "cannot resolve the host name queue.invalid" in client.last_error
    reactor.advance(60)
    assert reactor.nameResolver.resolveHostName.call_count == 2


def test_late_result_is_ignored(reactor, client):
    reactor.advance(CONNECT_TIMEOUT_S)
    resolve(reactor, "::1")
    assert "cannot resolve" in client.last_error
    assert not reactor.tcpClients


def test_stopped_client_does_not_connect(reactor, client):
    client.stopService()
    resolve(reactor, "::1")
    assert not reactor.tcpClients
    assert not reactor.getDelayedCalls()
