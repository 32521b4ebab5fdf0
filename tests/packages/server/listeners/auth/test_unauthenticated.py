"""Unauthenticated clients of a cluster with users cannot change anything or use many resources."""

from typing import Any

import pytest

from raftd.common.limits import HELLO_TIMEOUT_S
from raftd.protocol.wire import client as w
from raftd.protocol.wire.frames import FrameDecoder
from raftd.raft.admin_results import AdminOutcome
from raftd.server.listeners.auth.login_failures import MAX_LOGIN_FAILURES
from raftd.server.node.node import Node
from tests.packages.server.listeners.harness import (
    Listener,
    Listeners,
    decode_responses,
    make_users,
)

TOKEN = "raftd-of-root"


@pytest.fixture
def listeners() -> Listeners:
    made = Listeners(3)
    make_users(made, TOKEN)
    return made


def hello(token: str = "", session: bytes = b"") -> bytes:
    return w.encode_hello(w.SessionHello("sim", session, "", token))


@pytest.mark.extended
def test_unauthenticated_requests_append_no_log_entries(listeners):
    """Otherwise failed logins could fill the disks."""
    listeners.cluster.run(65_000)  # the first scrub appends an entry
    before = listeners.cluster[listeners.cluster.leader].raft.log.last_index
    for node in (1, 2, 3):
        for number in range(20):
            listeners.client(node).send(hello(f"raftd-{number}", b"s" * 16), 0)
            listeners.client(node).send(hello(f"raftd-{number}"), 0)
            listeners.line(node).send(
                b"put 0 0 60 1\r\nx\r\npeek 1\r\nauth root raftd-%d\r\nreserve\r\n" % number, 0
            )
    listeners.cluster.run(60_000)
    assert listeners.cluster[listeners.cluster.leader].raft.log.last_index == before


def test_body_of_unauthenticated_put_is_not_buffered(listeners):
    line = listeners.line()
    line.send(b"put 0 0 60 60000\r\n" + b"x" * 50_000)
    assert line.protocol._parser._buffer.size == 0
    assert line.send(b"x" * 10_000 + b"\r\n") == b"NOT_AUTHORIZED\r\n"
    line.send(f"auth root {TOKEN}\r\nput 0 0 60 60000\r\n".encode())
    assert line.send(b"x" * 60_000 + b"\r\n").startswith(b"INSERTED ")


def send_request(listener: Listener, request: w.Request) -> Any:
    listener.send(w.encode_hello(w.ClientHello("sim")))
    (response,) = decode_responses(listener.send(w.encode_request(request), 100))
    return response.reply


@pytest.mark.parametrize(
    "request_",
    [
        w.RemoveMemberRequest(1, 3),
        w.TransferRequest(1, 2),
        w.AddMemberRequest(1, 9, "h", 1),
        w.BackupRequest(1),
        w.BackupJobRequest(1, 1),
        w.ScrubRequest(1, True),
    ],
)
def test_node_without_known_users_checks_permissions_with_leader(listeners, request_, monkeypatch):
    """A node that has just started has not applied the log entries with the users yet."""
    monkeypatch.setattr(Node, "has_users", property(lambda node: False))
    for node in (1, 2, 3):
        assert send_request(listeners.client(node), request_).outcome is AdminOutcome.NOT_AUTHORIZED


@pytest.mark.parametrize("request_", [w.RemoveMemberRequest(1, 3), w.ScrubRequest(1, True)])
def test_request_of_operator_fails_without_leader(listeners, request_):
    leader = listeners.cluster.leader
    isolated = next(node for node in (1, 2, 3) if node != leader)
    listeners.cluster.partition({isolated}, {1, 2, 3} - {isolated})
    listeners.cluster.run(2_000)
    listener = listeners.client(isolated)
    listener.send(hello(TOKEN))
    (response,) = decode_responses(
        listener.send(w.encode_request(request_), HELLO_TIMEOUT_S * 1_000 + 100)
    )
    assert response.reply.outcome is AdminOutcome.NO_LEADER


def test_replies_to_auth_keep_order_of_commands(listeners):
    line = listeners.line()
    assert line.send(f"auth root {TOKEN}\r\n".encode()) == b"AUTHORIZED\r\n"
    no_token = b"auth root " + b"x" * 150 + b"\r\n"
    assert line.send(b"put 0 0 60 1\r\nx\r\n" + no_token) == b"INSERTED 1\r\nNOT_AUTHORIZED\r\n"
    assert line.send(f"auth root {TOKEN}\r\n".encode()) == b"AUTHORIZED\r\n"
    assert line.send(b"peek 1\r\n" + no_token, 100) == b"FOUND 1 1\r\nx\r\nNOT_AUTHORIZED\r\n"
    assert line.send(f"auth root {TOKEN}\r\nreserve\r\n".encode()).startswith(
        b"AUTHORIZED\r\nRESERVED 1 "
    )
    assert (
        line.send(b"watch none\r\nreserve-with-timeout 5\r\n" + no_token, 100) == b"WATCHING 2\r\n"
    )
    assert line.wait(6_000) == b"TIMED_OUT\r\nNOT_AUTHORIZED\r\n"


@pytest.mark.extended
def test_connection_with_delayed_login_failure_is_closed(listeners):
    for _ in range(MAX_LOGIN_FAILURES + 2):
        listeners.client().send(hello("raftd-x"), 50)
    for session in (b"short", b"s" * 16, b""):
        listener = listeners.client()
        listener.send(hello("raftd-x", session), 50)
        listener.wait(20_000)
        assert listener.is_closed


def test_login_without_leader_fails_in_time(listeners):
    leader = listeners.cluster.leader
    isolated = next(node for node in (1, 2, 3) if node != leader)
    listeners.cluster.partition({isolated}, {1, 2, 3} - {isolated})
    listener = listeners.client(isolated)
    data = listener.send(hello("raftd-new"), HELLO_TIMEOUT_S * 1_000 + 100)
    decoder = FrameDecoder()
    decoder.feed(data)
    reply = w.decode_response(decoder.next_frame() or b"").reply
    assert reply.outcome is AdminOutcome.NO_LEADER
    assert listener.is_closed


def test_valid_login_does_not_wait_for_failed_logins(listeners):
    """Failed logins from the same address are delayed."""
    for number in range(30):
        listeners.client().send(hello(f"raftd-{number}"), 0)
    listener = listeners.client()
    data = listener.send(hello(TOKEN), 50)
    assert data.startswith(b"\x00\x00")
    decoder = FrameDecoder()
    decoder.feed(data)
    assert w.decode_node_hello(decoder.next_frame() or b"").cluster == "sim"


def test_empty_authorization_header_does_not_mean_the_certificate(listeners):
    request = b"GET /v1/tubes HTTP/1.1\r\nHost: a\r\nAuthorization:\r\n\r\n"
    response = listeners.http().connect().send(request, 100)
    assert response.startswith(b"HTTP/1.1 401 ")
    assert b"Authorization: expected a Bearer token" in response
