"""Test that all front ends reject unauthorized job operations in the same way."""

from typing import Any

import pytest

from raftd.common.passwords import hash_token
from raftd.protocol.schema import commands as c
from raftd.protocol.schema import operations
from raftd.protocol.schema import replies as r
from raftd.protocol.schema import users as g
from raftd.protocol.schema.users import ALL_TUBES, Grant, Login, Right
from raftd.protocol.wire import client as w
from raftd.server.listeners.context import ServerContext
from tests.packages.server.listeners.harness import Listeners, decode_responses
from tests.packages.server.web.calls import FakeCall, begin, router_of

pytestmark = pytest.mark.slow

TOKEN = "t" * 43


@pytest.fixture
def listeners() -> Listeners:
    """Jobs 1 and 2 are delayed. The user ann can read only the tube of job 1."""
    listeners = Listeners()
    session = listeners.cluster[1].open_session(lambda: None)
    replies: list[Any] = []
    for command in (
        *(c.Put(session.number, 1, 60_000, 60_000, b"", tube) for tube in ("mail", "payroll")),
        c.ChangeAccess(
            session.number,
            [
                g.AddUser("root"),
                g.AddGrant("root", Grant(Right.OPERATE, ALL_TUBES)),
                g.AddUser("ann"),
                g.AddToken("ann", "t", hash_token(TOKEN)),
                g.AddGrant("ann", Grant(Right.READ, "mail")),
            ],
        ),
    ):
        session.submit(command, lambda reply, index: replies.append(reply))
    listeners.cluster[1].wake()
    assert listeners.cluster.run(1_000, lambda: replies[-1:] == [r.AccessChanged()])
    return listeners


def test_line_protocol_hides_unreadable_jobs(listeners):
    line = listeners.line()
    assert line.send(f"auth ann {TOKEN}\r\n".encode()) == b"AUTHORIZED\r\n"
    for verb in (b"delete", b"kick-job", b"reserve-job"):
        assert line.send(verb + b" 1\r\n") == b"NOT_AUTHORIZED\r\n"
        assert line.send(verb + b" 2\r\n") == line.send(verb + b" 99\r\n") == b"NOT_FOUND\r\n"


def test_client_protocol_hides_unreadable_jobs(listeners):
    client = listeners.client()
    client.send(w.encode_hello(w.SessionHello("", b"s" * 16, user_token=TOKEN)))
    requests = [
        operations.Delete([(1, 0)]),
        operations.KickJobs([1]),
        operations.Delete([(2, 0)]),
        operations.KickJobs([2]),
    ]
    replies = [
        decode_responses(client.send(w.encode_request(w.OperationRequest(id, id, [], operation))))[
            0
        ].reply
        for id, operation in enumerate(requests, 1)
    ]
    assert replies == [r.NotAuthorized()] * 2 + [r.UnchangedJobs([2])] * 2


def test_http_hides_unreadable_jobs(listeners):
    node = listeners.cluster[1]
    clock: Any = listeners.cluster.scheduler
    router = router_of(node, clock, ServerContext())
    responses = []
    for id in (1, 2):
        for method, path in (("DELETE", f"/v1/jobs/{id}"), ("POST", f"/v1/jobs/{id}/kick")):
            call = FakeCall(method, path)
            call.login = Login("token", "ann", hash_token(TOKEN))
            begin(call, router.handles)
            assert listeners.cluster.run(1_000, lambda call=call: call.response is not None)
            responses.append((call.response[0], call.problem_name))
    assert responses == [(403, "not-authorized")] * 2 + [(404, "no-such-job")] * 2
