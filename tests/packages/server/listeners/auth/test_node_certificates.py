"""Clients with a node certificate: only members have the permissions of a node."""

from typing import Any

import pytest

from raftd.protocol.schema import operations
from raftd.protocol.schema import users as g
from raftd.protocol.schema.users import Login
from raftd.protocol.wire import client as w
from raftd.raft.admin_results import AdminOutcome
from raftd.raft.messages import RemoveMember
from raftd.server.listeners.auth.authentication import LOGIN_CHECK_S, Authentication
from tests.packages.server.listeners.harness import (
    Listener,
    Listeners,
    decode_responses,
    make_users,
)

ADD_USER = w.ChangeAccessRequest(1, [g.AddUser("mallory")])


@pytest.fixture
def listeners() -> Listeners:
    made = Listeners(5)
    make_users(made, "raftd-of-root")
    return made


def certify(monkeypatch: pytest.MonkeyPatch, node: int) -> None:
    """Use the certificate of this node for all later connections."""
    login = Login("node", f"node {node}")
    monkeypatch.setattr(Authentication, "by_certificate", lambda self, transport: login)


def remove(listeners: Listeners, node: int) -> None:
    results: list[Any] = []
    listeners.cluster[listeners.cluster.leader].administer(RemoveMember(node), results.append)
    assert listeners.cluster.run(5_000, lambda: bool(results))
    assert results[0].is_done, results
    listeners.cluster.run(500)


def send_request(client: Listener, request: w.Request, ms: float = 200) -> Any:
    (response,) = decode_responses(client.send(w.encode_request(request), ms))
    return response.reply


def connect(listeners: Listeners, node: int, session: bytes = b"") -> tuple[Listener, bytes]:
    client = listeners.client(node)
    return client, client.send(w.encode_hello(w.SessionHello("sim", session, "")), 200)


def member_other_than_leader(listeners: Listeners) -> int:
    return next(node for node in (5, 4) if node != listeners.cluster.leader)


def test_certificate_of_removed_node_has_no_permissions(listeners, monkeypatch):
    removed = member_other_than_leader(listeners)
    certify(monkeypatch, removed)
    (client, _), line = connect(listeners, 1), listeners.line(1)
    assert isinstance(send_request(client, w.UsersRequest(1)), w.UsersFound)
    assert line.send(b"put 0 0 60 1\r\nx\r\n", 200) == b"INSERTED 1\r\n"
    remove(listeners, removed)
    listeners.cluster.run(LOGIN_CHECK_S * 1_000)
    assert client.is_closed
    assert line.send(b"put 0 0 60 1\r\nx\r\n", 200) == b"NOT_AUTHORIZED\r\n"
    assert b"not a member" in connect(listeners, 1)[1]
    assert b"not a member" in connect(listeners, 1, b"s" * 16)[1]
    assert listeners.line(1).send(b"put 0 0 60 1\r\nx\r\n", 200) == b"NOT_AUTHORIZED\r\n"
    assert listeners.http(1).get("/v1/users") == 401
    machine = listeners.cluster[1].machine
    assert (list(machine.access.users), list(machine.jobs)) == (["root"], [1])


def test_lagging_node_delays_commands_until_it_knows_members(listeners, monkeypatch):
    """Otherwise a node that has not received the removal would forward commands of the removed
    node."""
    removed = member_other_than_leader(listeners)
    lagging = next(node for node in (1, 2) if node != listeners.cluster.leader)
    listeners.cluster.partition({lagging}, {1, 2, 3, 4, 5} - {lagging})
    remove(listeners, removed)
    certify(monkeypatch, removed)
    (client, _), line = connect(listeners, lagging), listeners.line(lagging)
    session, _ = connect(listeners, lagging, b"s" * 16)
    client.send(w.encode_request(ADD_USER))
    line.send(b"put 0 0 60 1\r\nx\r\n")
    listeners.cluster.heal()
    listeners.cluster.run(3_000)
    machine = listeners.cluster[lagging].machine
    assert (list(machine.access.users), list(machine.jobs)) == (["root"], [])
    assert not machine.clients.sessions
    assert client.is_closed
    assert line.is_closed
    assert session.is_closed


def test_certificate_of_new_node_only_permits_joining(listeners, monkeypatch):
    certify(monkeypatch, 6)
    client, _ = connect(listeners, 1)
    assert isinstance(send_request(client, w.MembersRequest(1)), w.Members)
    refused = [ADD_USER, w.UsersRequest(1), w.StatusRequest(1), w.TubesRequest(1, "", 1)]
    refused += [w.AddMemberRequest(1, 7, "h", 1, 2), w.RemoveMemberRequest(1, 2)]
    for request in refused:
        client, _ = connect(listeners, 1)
        assert send_request(client, request).outcome is AdminOutcome.NOT_AUTHORIZED, request
    client, _ = connect(listeners, 1)
    assert isinstance(send_request(client, w.AddMemberRequest(1, 6, "h", 1, 2)), w.Done)
    assert 6 in listeners.cluster[1].raft.membership.members
    assert listeners.http(2).get("/v1/users") == 200


def test_session_of_removed_node_ends_after_rejected_request(listeners, monkeypatch):
    """The request arrives after the removal, but before the periodic check of logins."""
    check_s = 5
    monkeypatch.setattr("raftd.server.listeners.auth.authentication.LOGIN_CHECK_S", check_s)
    removed = member_other_than_leader(listeners)
    certify(monkeypatch, removed)
    client, _ = connect(listeners, 1, b"s" * 16)
    reserve = operations.Reserve(["default"], 1, None)
    assert client.send(w.encode_request(w.OperationRequest(1, 0, [], reserve))) == b""
    remove(listeners, removed)
    assert w.is_authorization_failure(send_request(client, w.PingRequest(2)))
    client.wait(check_s * 1_000)
    certify(monkeypatch, 1)
    assert listeners.line(1).send(b"put 0 0 60 6\r\nsecret\r\n", 200) == b"INSERTED 1\r\n"
    assert b"secret" not in client.wait(200)
    assert client.is_closed
