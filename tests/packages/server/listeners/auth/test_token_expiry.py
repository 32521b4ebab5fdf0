"""Expired and revoked tokens on a cluster without other traffic."""

import pytest

from raftd.common.passwords import hash_token
from raftd.protocol.schema import operations
from raftd.protocol.schema import users as g
from raftd.protocol.schema.users import ALL_TUBES, Grant, Right
from raftd.protocol.wire import client as w
from raftd.protocol.wire.client import OperationRequest
from raftd.server.listeners.auth.authentication import LOGIN_CHECK_S
from raftd.server.node.node import Node
from tests.packages.server.listeners.harness import (
    Listeners,
    change_access,
    decode_responses,
    get,
    make_users,
)

ROOT, TOKEN = "raftd-of-root", "raftd-of-operator"
LIFETIME_S = 5.0


@pytest.fixture
def listeners() -> Listeners:
    """A cluster with the operator ann, whose token expires after LIFETIME_S."""
    made = Listeners(3)
    make_users(made, ROOT)
    grants = [g.AddGrant("ann", Grant(right, ALL_TUBES)) for right in Right]
    token = g.AddToken("ann", "short", hash_token(TOKEN), int(LIFETIME_S * 1_000))
    change_access(made, ROOT, g.AddUser("ann"), token, *grants)
    return made


def revoke(listeners: Listeners) -> None:
    change_access(listeners, ROOT, g.RemoveToken("ann", "short"))


def expire(listeners: Listeners) -> None:
    """Wait until the token has expired, without new log entries."""
    listeners.cluster.run(LIFETIME_S * 1_000)


ENDS = pytest.mark.parametrize("end", [expire, revoke])


@pytest.mark.parametrize("path", ["/v1/users", "/v1/backup", "/v1/stats", "/v1/tubes", "/metrics"])
def test_expired_token_is_rejected_over_http(listeners, path):
    http = listeners.http()
    connection = http.connect()
    assert http.get(path, TOKEN, connection) == 200
    expire(listeners)
    assert http.get(path, TOKEN, connection) == 401
    assert http.get(path, TOKEN) == 401


@ENDS
def test_event_stream_ends_with_its_token(listeners, end):
    http = listeners.http()
    stream = http.connect()
    assert b"event: role" in stream.send(get("/events", TOKEN))
    end(listeners)
    stream.wait(LOGIN_CHECK_S * 1_000)
    assert not http.events._listeners


@ENDS
def test_running_backup_ends_with_its_token(listeners, end, monkeypatch):
    # The backup stalls after its first byte.
    monkeypatch.setattr(
        Node, "read_backup_chunk", lambda self, index, offset, done, **_: done(b"x") or True
    )
    download = listeners.http().connect()
    assert download.send(get("/v1/backup", TOKEN), 1_000).startswith(b"HTTP/1.1 200 ")
    end(listeners)
    download.wait(LOGIN_CHECK_S * 1_000)
    assert download.transport.aborted


@ENDS
def test_waiting_reserve_over_http_ends_with_its_token(listeners, end):
    http = listeners.http()
    waiting = http.connect()
    body = b'{"tubes": ["mail"], "timeout_s": 55}'
    head = b"POST /v1/reserve HTTP/1.1\r\nHost: a\r\nContent-Type: application/json\r\n"
    head += b"Authorization: Bearer %b\r\nContent-Length: %d\r\n\r\n" % (TOKEN.encode(), len(body))
    data = waiting.send(head + body)
    assert data == b"", data
    end(listeners)
    assert waiting.wait(LOGIN_CHECK_S * 1_000).startswith(b"HTTP/1.1 401 ")


@ENDS
def test_waiting_reserve_of_line_client_ends_with_its_token(listeners, end):
    line, idle = listeners.line(), listeners.line()
    for connection in (line, idle):
        assert connection.send(f"auth ann {TOKEN}\r\n".encode()) == b"AUTHORIZED\r\n"
    assert line.send(b"reserve\r\n") == b""
    end(listeners)
    line.wait(LOGIN_CHECK_S * 1_000)
    assert line.is_closed
    assert not idle.is_closed
    assert idle.send(b"put 0 0 60 1\r\nx\r\n") == b"NOT_AUTHORIZED\r\n"


@ENDS
def test_session_of_client_protocol_ends_with_its_token(listeners, end):
    client = listeners.client()
    client.send(w.encode_hello(w.SessionHello("sim", b"s" * 16, "", TOKEN)), 100)
    reserve = operations.Reserve(["mail"], 1, None)
    assert client.send(w.encode_request(OperationRequest(1, 0, [], reserve))) == b""
    end(listeners)
    (response,) = decode_responses(client.wait(LOGIN_CHECK_S * 1_000))
    assert w.is_authorization_failure(response.reply)
    assert client.is_closed


def test_expired_token_is_rejected_by_client_protocol(listeners):
    client = listeners.client()
    client.send(w.encode_hello(w.SessionHello("sim", b"", "", TOKEN)), 100)
    (response,) = decode_responses(client.send(w.encode_request(w.UsersRequest(1)), 100))
    assert isinstance(response.reply, w.UsersFound)
    listeners.cluster.run(LIFETIME_S * 1_000 - 100)
    (response,) = decode_responses(client.send(w.encode_request(w.UsersRequest(2)), 100))
    assert w.is_authorization_failure(response.reply)
