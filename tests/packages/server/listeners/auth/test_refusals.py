"""Log lines and metrics of refused clients."""

from random import Random
from typing import Any

import pytest
from twisted.internet.address import IPv4Address
from twisted.internet.task import Clock
from twisted.logger import LogLevel, capturedLogs, formatEvent

from raftd.common.errors import HelloRefused
from raftd.common.limits import CLIENT_HELLO_TIMEOUT_S
from raftd.common.passwords import hash_token
from raftd.protocol.schema import operations
from raftd.protocol.schema import replies as r
from raftd.protocol.schema import users as g
from raftd.protocol.schema.users import Grant, Right
from raftd.protocol.wire import client as w
from raftd.server.jobs.handlers import operation_table
from raftd.server.listeners.auth.authentication import Authentication
from raftd.server.listeners.client_limits import (
    LOGIN_TIMEOUT_S,
    MAX_REFUSAL_LINES,
    MAX_REFUSAL_SOURCES,
    REFUSAL_LOG_PERIOD_S,
    RefusalLog,
)
from raftd.server.listeners.peer.protocol import PeerTransport
from tests.packages.server.listeners.harness import (
    Listeners,
    change_access,
    decode_responses,
    make_users,
)

TOKEN, GUEST = "raftd-of-root", "raftd-of-guest"


def test_log_lines_are_limited_by_source_address():
    clock = Clock()
    log = RefusalLog(clock)
    with capturedLogs() as events:
        allowed = [log.allows("10.0.0.1") for _ in range(MAX_REFUSAL_LINES + 7)]
        assert allowed == [True] * MAX_REFUSAL_LINES + [False] * 7
        assert log.allows("10.0.0.2")
        clock.advance(REFUSAL_LOG_PERIOD_S)
        assert log.allows("10.0.0.1")
        clock.advance(REFUSAL_LOG_PERIOD_S)
        log.end_periods()
    assert [formatEvent(event) for event in events] == [
        "omitted 7 log lines about refused clients from 10.0.0.1"
    ]


def test_number_of_log_lines_and_sources_is_bounded():
    log = RefusalLog(Clock())
    lines = sum(log.allows(f"10.{number >> 8}.{number & 255}.1") for number in range(5_000))
    assert lines == MAX_REFUSAL_SOURCES + MAX_REFUSAL_LINES
    log = RefusalLog(Clock())
    lines = sum(log.allows(f"2001:db8::{number}") for number in range(5_000))
    assert lines == MAX_REFUSAL_LINES


@pytest.fixture
def listeners() -> Listeners:
    made = Listeners(1)
    make_users(made, TOKEN)
    token = g.AddToken("guest", "first", hash_token(GUEST))
    change_access(made, TOKEN, g.AddUser("guest"), token)
    return made


def test_log_limit_of_address_does_not_hide_failed_logins_of_others(listeners):
    with capturedLogs() as events:
        for _ in range(10 * MAX_REFUSAL_LINES):
            listeners.line(host="10.0.0.1").send(b"put 0 0 60 1\r\nx\r\n", 0)
        listeners.line(host="10.0.0.2").send(b"auth root raftd-x\r\n")
    lines = [formatEvent(event) for event in events if event["log_level"] is LogLevel.info]
    assert sum("10.0.0.1" in line for line in lines) == MAX_REFUSAL_LINES
    assert [line for line in lines if "10.0.0.2" in line] == [
        "not authorized: an unknown user at 10.0.0.2: auth root"
    ]


def test_refusals_are_counted_by_listener_and_reason(listeners):
    http = listeners.http()
    listeners.line().send(b"auth root raftd-x\r\nput 0 0 60 1\r\nx\r\n", 500)
    listeners.line().send(f"auth guest {GUEST}\r\nuse mail\r\n".encode(), 500)
    listeners.client().send(w.encode_hello(w.SessionHello("sim", b"", "", "raftd-x")), 500)
    user = listeners.client()
    user.send(w.encode_hello(w.SessionHello("sim", b"", "", GUEST)), 500)
    user.send(w.encode_request(w.UsersRequest(1)))
    statuses = [http.get("/v1/users", token) for token in ("raftd-x", "", GUEST)]
    assert statuses == [401, 401, 403]
    assert listeners.limiter[1].refusals == {
        ("line", "failed-login"): 1,
        ("line", "not-authenticated"): 1,
        ("line", "not-authorized"): 1,
        ("client", "failed-login"): 1,
        ("client", "not-authorized"): 1,
        ("http", "failed-login"): 1,
        ("http", "not-authenticated"): 1,
        ("http", "not-authorized"): 1,
    }
    listeners.limiter[1].refusals.clear()
    listeners.cluster.run(1_000 * (LOGIN_TIMEOUT_S + 1))
    assert set(listeners.limiter[1].refusals) == {
        (listener, "login-timeout") for listener in ("line", "client", "http")
    }


def test_rejected_read_of_client_protocol_is_logged_and_counted(listeners):
    client = listeners.client(host="10.0.0.1")
    client.send(w.encode_hello(w.SessionHello("sim", b"", "", GUEST)), 100)
    with capturedLogs() as events:
        client.send(w.encode_request(w.TubeRequest(1, "mail")), 100)
    assert [formatEvent(event) for event in events] == [
        "not authorized: user guest at 10.0.0.1: TubeRequest"
    ]
    assert listeners.limiter[1].refusals == {("client", "not-authorized"): 1}


def test_exceeded_connection_quota_is_counted_once(listeners):
    change_access(listeners, TOKEN, g.SetQuota("guest", g.Quota(connections=1)))
    for _ in range(2):
        listeners.line().send(f"auth guest {GUEST}\r\n".encode(), 100)
    listeners.client().send(w.encode_hello(w.SessionHello("sim", b"", "", GUEST)), 100)
    assert listeners.http().get("/v1/tubes", GUEST) == 429
    assert listeners.limiter[1].refusals == {
        (listener, "over-quota"): 1 for listener in ("line", "client", "http")
    }


@pytest.mark.parametrize("session", [b"", b"s" * 16])
def test_certificate_beyond_the_connection_quota_may_try_another_node(
    listeners, monkeypatch, session
):
    change_access(listeners, TOKEN, g.SetQuota("guest", g.Quota(connections=1)))
    login = g.Login("certificate", "guest")
    monkeypatch.setattr(Authentication, "by_certificate", lambda self, transport: login)
    listeners.client().send(w.encode_hello(w.SessionHello("sim", b"")), 100)
    data = listeners.client().send(w.encode_hello(w.SessionHello("sim", session)), 200)
    with pytest.raises(HelloRefused, match="maximum number of connections"):
        w.decode_attached_hello(data[4:])


def test_missing_hello_and_missing_credentials_are_counted(listeners):
    listeners.client().wait(1_000 * (CLIENT_HELLO_TIMEOUT_S + 1))
    listeners.client().send(w.encode_hello(w.SessionHello("sim", b"", "")), 100)
    assert listeners.limiter[1].refusals == {
        ("client", "login-timeout"): 1,
        ("client", "not-authenticated"): 1,
    }


def test_peer_listener_limits_its_log_by_source_address():
    peers = PeerTransport(Clock(), Random(1))
    with capturedLogs() as events:
        for number in range(10 * MAX_REFUSAL_LINES):
            peers.refused(0, IPv4Address("TCP", "10.0.0.1", 1), f"noise {number}")
        peers.refused(0, IPv4Address("TCP", "10.0.0.2", 1), "no hello")
    assert len(events) == MAX_REFUSAL_LINES + 1
    assert peers.refusals == {("peer", "refused"): 10 * MAX_REFUSAL_LINES + 1}


_RESERVATIONS = [(1, 1)]


@pytest.mark.parametrize("is_readable", [True, False])
def test_listeners_report_refusals_of_state_machine_consistently(
    listeners, monkeypatch, is_readable
):
    """The state machine replies `NotAuthorized` if the user can read the job, and `NotFound`
    otherwise."""
    if is_readable:
        change_access(listeners, TOKEN, g.AddGrant("guest", Grant(Right.READ, "mail")))
        change_access(listeners, TOKEN, g.AddGrant("guest", Grant(Right.WORK, "other")))
    http = listeners.http()
    assert http.request("POST", "/v1/tubes/mail/jobs", TOKEN, {"body": "x"})[0] == 201
    check = operation_table.check_permission

    def refusal(machine: Any, session: Any, command: Any) -> Any:
        is_about_job = hasattr(command, "id") or isinstance(command, operations.JobsOperation)
        refused = r.NotAuthorized() if is_readable else r.NotFound()
        return refused if is_about_job else check(machine, session, command)

    monkeypatch.setattr(operation_table, "check_permission", refusal)
    line = listeners.line()
    line.send(f"auth guest {GUEST}\r\n".encode(), 100)
    expected = b"NOT_AUTHORIZED\r\n" if is_readable else b"NOT_FOUND\r\n"
    for command in ("delete 1", "release 1 0 0", "bury 1 0", "touch 1", "kick-job 1"):
        assert line.send(f"{command}\r\n".encode(), 100) == expected, command
    client = listeners.client()
    client.send(w.encode_hello(w.SessionHello("sim", b"g" * 16, "", GUEST)), 100)
    refused_operations = [
        operations.Delete(_RESERVATIONS),
        operations.Release(_RESERVATIONS),
        operations.Bury(_RESERVATIONS),
        operations.Touch(_RESERVATIONS),
    ]
    for id, operation in enumerate(refused_operations, 1):
        (response,) = decode_responses(
            client.send(w.encode_request(w.OperationRequest(id, 0, [], operation)), 100)
        )
        assert isinstance(response.reply, r.NotAuthorized if is_readable else r.NotFound)
    reservation = {"token": 1}
    for method, path, body in (
        ("DELETE", "/v1/jobs/1", None),
        ("DELETE", "/v1/jobs/1?token=1", None),
        ("POST", "/v1/jobs/1/release", reservation),
        ("POST", "/v1/jobs/1/bury", reservation),
        ("POST", "/v1/jobs/1/touch", reservation),
        ("POST", "/v1/jobs/1/kick", None),
    ):
        status, text = http.request(method, path, GUEST, body)
        assert status == (403 if is_readable else 404), text


def test_every_user_can_read_the_members(listeners):
    http, client = listeners.http(), listeners.client()
    client.send(w.encode_hello(w.SessionHello("sim", b"", "", GUEST)), 100)
    (response,) = decode_responses(client.send(w.encode_request(w.MembersRequest(1))))
    assert isinstance(response.reply, w.Members)
    assert http.get("/v1/cluster", GUEST) == 200
    assert http.get("/v1/cluster") == 401


def test_refusal_reports_a_taken_schedule_name_without_its_tube(listeners):
    grants = (g.AddGrant("guest", Grant(right, "own")) for right in (Right.PUT, Right.MANAGE))
    change_access(listeners, TOKEN, *grants)
    http = listeners.http()

    def set_schedule(token, tube):
        schedule = {"tube": tube, "every_s": 3600, "body": "x"}
        return http.request("PUT", "/v1/schedules/nightly", token, schedule)

    assert set_schedule(TOKEN, "secret")[0] == 200
    status, problem = set_schedule(GUEST, "own")
    assert status == 403
    assert "the schedule name 'nightly' is taken" in str(problem)
    assert "secret" not in str(problem)
    assert "lacks the right manage on tube other" in str(set_schedule(GUEST, "other"))
