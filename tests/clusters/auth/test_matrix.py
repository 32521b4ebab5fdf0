"""The permissions of each operation on each listener, tested with users that have one permission
each.

The tables in this file list the required permission of each command, request, operation and route.
The tests fail if raftd has one that is missing in the tables.
"""

import http.client
import itertools
import json
import secrets
import socket
from collections.abc import Callable, Iterator
from typing import Any
from unittest.mock import Mock

import pytest

from raftd.client import Client
from raftd.common.errors import LoginFailed, UnknownUser
from raftd.common.limits import SESSION_TOKEN_BYTES
from raftd.common.passwords import hash_token
from raftd.protocol.connection.admin import AdminConnection
from raftd.protocol.connection.credentials import CredentialFiles
from raftd.protocol.schema import operations
from raftd.protocol.schema import replies as r
from raftd.protocol.schema import users as g
from raftd.protocol.schema.policy import Policy, PolicyChange
from raftd.protocol.schema.search import Search
from raftd.protocol.schema.users import Grant, Right
from raftd.protocol.schema.worker_ids import NO_WORKER
from raftd.protocol.wire import client as w
from raftd.protocol.wire.frames import FrameDecoder
from raftd.server.config import Dashboard
from raftd.server.listeners import line
from raftd.server.listeners.native import protocol as client_listener
from raftd.server.web.http.routing import Route
from raftd.server.web.v1.router import v1
from raftd.testing.local_cluster import wait_for
from tests.clusters.harness import ProcessCluster

pytestmark = [pytest.mark.extended, pytest.mark.slow]

TUBE, OTHER = "mine", "other"
PUT, WORK, READ, MANAGE, OPERATE, OBSERVE = Right
#: Any user; a user that can observe all tubes or operate; and no authentication.
USER, OVERVIEW, PUBLIC = "user", "overview", "no user"
#: Permission to put and to manage in all tubes; and any one of put, read and manage.
BOTH, ANY = "both", "any"
WORK_AND_PUT, PUT_ANYWHERE = "work and put", "put in all tubes"
Need = Right | str

USERS: dict[str, set[tuple[Right, str]]] = {
    "unauthenticated": set(),
    "no-permissions": set(),
    "put": {(PUT, TUBE)},
    "work": {(WORK, TUBE)},
    "read": {(READ, TUBE)},
    "manage": {(MANAGE, TUBE)},
    "operate": {(OPERATE, "*")},
    "observe": {(OBSERVE, TUBE)},
    "observes-all": {(OBSERVE, "*")},
    "reads-all": {(READ, "*")},
    "elsewhere": {(right, f"{OTHER}*") for right in (PUT, WORK, READ, MANAGE)},
    "everything": {(right, "*") for right in Right},
}


def is_allowed(user: str, need: Need) -> bool:
    granted = USERS[user]
    if need == PUBLIC:
        return True
    if user == "unauthenticated":
        return False
    if need == USER:
        return True
    if need == OVERVIEW:
        return bool({(OBSERVE, "*"), (READ, "*"), (OPERATE, "*")} & granted)
    if need == OBSERVE and is_allowed(user, READ):
        return True
    if need == ANY:
        return any(
            right in (PUT, READ, MANAGE) and tubes in (TUBE, "*") for right, tubes in granted
        )
    if need == WORK_AND_PUT:
        return is_allowed(user, WORK) and is_allowed(user, PUT)
    if need == PUT_ANYWHERE:
        return (PUT, "*") in granted
    if need == BOTH:
        return {(PUT, "*"), (MANAGE, "*")} <= granted
    return any(right is need and tubes in (TUBE, "*") for right, tubes in granted)


def make_token(user: str) -> str:
    return f"raftd-{user}"


class NodeWithUsers:
    """A node with the users of `USERS`, and clients with all permissions that prepare jobs and
    schedules."""

    def __init__(self, cluster: ProcessCluster) -> None:
        self.cluster = cluster
        self.ports = cluster.addresses[1]
        with AdminConnection(("127.0.0.1", self.ports["client"]), 10) as first:
            changes: list[g.Change] = []
            for user, granted in USERS.items():
                if user != "unauthenticated":
                    changes += [
                        g.AddUser(user),
                        g.AddToken(user, "t", hash_token(make_token(user))),
                    ]
                    changes += [g.AddGrant(user, Grant(*grant)) for grant in sorted(granted)]
            # until the leader has recorded that all nodes support users
            wait_for(
                lambda: (
                    first.send_request(w.ChangeAccessRequest(1, changes)).reply == r.AccessChanged()
                ),
                description="the users",
            )
        self.holder = "everything"  # the user that reserves jobs
        self.operator = self.connect("everything")
        self.operator_session = ClientSession(self.ports["client"], make_token("everything"))
        self.client = Client(
            f"raftd://127.0.0.1:{self.ports['client']}?token={self._write_token_file()}", timeout=10
        )

    def _write_token_file(self) -> str:
        path = self.cluster.directory / "everything.token"
        path.write_text(make_token("everything"))
        return str(path)

    def connect(self, user: str) -> AdminConnection:
        credentials = CredentialFiles(token=make_token(user) if user != "unauthenticated" else "")
        return AdminConnection(("127.0.0.1", self.ports["client"]), 10, credentials=credentials)

    def grant(self, user: str, right: Right, is_given: bool) -> None:
        grant = Grant(right, TUBE)
        change = g.AddGrant(user, grant) if is_given else g.RemoveGrant(user, grant)
        assert (
            self.operator.send_request(w.ChangeAccessRequest(1, [change])).reply
            == r.AccessChanged()
        )

    def clear_tube(self) -> None:
        """Delete all ready jobs of the tube."""
        while (job := self.client.reserve(TUBE, timeout=0)) is not None:
            job.delete()

    def put_ready(self) -> int:
        return self.client.put(TUBE, "x", ttr=600)

    def put_delayed(self) -> int:
        return self.client.put(TUBE, "x", delay=600)

    def reserve_job(self) -> tuple[int, int]:
        """Return the id and the token of a job that `self.holder` has reserved.

        The holder gets the permission to reserve only for this.
        """
        self.clear_tube()
        id = self.put_ready()
        body = json.dumps({"tubes": [TUBE]})
        headers = {
            "Authorization": f"Bearer {make_token(self.holder)}",
            "Content-Type": "application/json",
        }
        had_permission = is_allowed(self.holder, WORK)
        if not had_permission:
            self.grant(self.holder, WORK, True)
        status, response = self.request_http("POST", "/v1/reserve", body, headers)
        if not had_permission:
            self.grant(self.holder, WORK, False)
        assert status == 200
        (job,) = response["jobs"]
        assert job["id"] == id
        return id, job["token"]

    def request_http(
        self, method: str, path: str, body: str | None, headers: dict[str, str]
    ) -> tuple[int, Any]:
        connection = http.client.HTTPConnection("127.0.0.1", self.ports["http"], timeout=10)
        try:
            connection.request(method, path, body, headers)
            response = connection.getresponse()
            if response.getheader("Content-Type", "").startswith("text/event-stream"):
                return response.status, {}
            data = response.read()
            is_json = "json" in response.getheader("Content-Type", "")
            return response.status, json.loads(data) if data and is_json else {}
        finally:
            connection.close()


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[NodeWithUsers]:
    with ProcessCluster(tmp_path_factory.mktemp("matrix"), 1) as cluster:
        cluster.leader()
        prepared = NodeWithUsers(cluster)
        yield prepared
        prepared.client.close()


def find_differences(
    node: NodeWithUsers,
    table: dict[str, tuple[Need, Any]],
    ask: Callable[[NodeWithUsers, str, Any], bool],
) -> list[str]:
    """Return where the permissions differ from the table."""
    wrong = []
    for (name, (need, operation)), user in itertools.product(table.items(), USERS):
        node.holder = user if user != "unauthenticated" else "everything"
        was_allowed = ask(node, user, operation)
        if was_allowed is not is_allowed(user, need):
            wrong.append(
                f"{name} as {user}: {'allowed' if was_allowed else 'refused'}, but requires {need}"
            )
    return wrong


# -- the line protocol ----------------------------------------------------------------------------


class LineConnection:
    def __init__(self, port: int) -> None:
        self._socket = socket.create_connection(("127.0.0.1", port), timeout=10)
        self._file = self._socket.makefile("rb")

    def ask(self, command: bytes) -> bytes:
        self._socket.sendall(command + b"\r\n")
        response: bytes = self._file.readline()
        word, *rest = response.split()
        if word in (b"OK", b"FOUND", b"RESERVED"):
            response += self._file.read(int(rest[-1]) + 2)
        return response

    def close(self) -> None:
        self._file.close()
        self._socket.close()


REFUSED = (b"NOT_AUTHORIZED\r\n", b"NOT_FOUND\r\n")
MakeCommand = Callable[[NodeWithUsers], bytes]


def _format_command(
    text: str, prepare: Callable[[NodeWithUsers], Any] | None = None
) -> MakeCommand:
    """Return a function that replaces `%` in the text with the result of `prepare`."""
    return lambda node: text.replace(
        "%", str(prepare(node)) if prepare is not None else ""
    ).encode()


def _bury_job(node: NodeWithUsers) -> int:
    id, token = node.reserve_job()
    headers = {
        "Authorization": f"Bearer {make_token(node.holder)}",
        "Content-Type": "application/json",
    }
    node.request_http("POST", f"/v1/jobs/{id}/bury", json.dumps({"token": token}), headers)
    return id


def _put_ready_job(node: NodeWithUsers) -> int:
    node.clear_tube()
    return node.put_ready()


def _put_delayed_job(node: NodeWithUsers) -> int:
    return node.put_delayed()


#: For each command: the required permission, and the command. HELD is a job that the session has
#: reserved.
LINE: dict[str, tuple[Need, MakeCommand]] = {
    "put": (PUT, _format_command("put 0 0 600 1\r\nx")),
    "use": (ANY, _format_command(f"use {TUBE}")),
    "watch": (WORK, _format_command(f"watch {TUBE}")),
    "ignore": (USER, _format_command("ignore nothing")),
    "reserve": (WORK, _format_command("reserve", _put_ready_job)),
    "reserve-with-timeout": (WORK, _format_command("reserve-with-timeout 0", _put_ready_job)),
    "reserve-job": (WORK, _format_command("reserve-job %", _put_ready_job)),
    "delete": (MANAGE, _format_command("delete %", _put_delayed_job)),
    "release": (WORK, _format_command("release HELD 0 0")),
    "bury": (WORK, _format_command("bury HELD 0")),
    "touch": (WORK, _format_command("touch HELD")),
    "kick": (MANAGE, _format_command("kick 1")),
    "kick-job": (MANAGE, _format_command("kick-job %", _put_delayed_job)),
    "pause-tube": (MANAGE, _format_command(f"pause-tube {TUBE} 0")),
    "peek": (READ, _format_command("peek %", _put_delayed_job)),
    "peek-ready": (READ, _format_command("peek-ready", _put_ready_job)),
    "peek-delayed": (READ, _format_command("peek-delayed", _put_delayed_job)),
    "peek-buried": (READ, _format_command("peek-buried", _bury_job)),
    "stats-job": (READ, _format_command("stats-job %", _put_delayed_job)),
    "stats-tube": (OBSERVE, _format_command(f"stats-tube {TUBE}", _put_delayed_job)),
    "list-tubes": (OBSERVE, _format_command("list-tubes", _put_delayed_job)),
    "list-tubes-watched": (USER, _format_command("list-tubes-watched")),
    "list-tube-used": (USER, _format_command("list-tube-used")),
    "stats": (OVERVIEW, _format_command("stats")),
    "auth": (USER, _format_command("AUTH")),
}


def _is_command_allowed(node: NodeWithUsers, user: str, make_command: MakeCommand) -> bool:
    command = make_command(node)
    connection = LineConnection(node.ports["line"])
    try:
        auth = f"auth {user} {make_token(user)}".encode()
        if command == b"AUTH":
            return connection.ask(auth) == b"AUTHORIZED\r\n"
        if user != "unauthenticated":
            assert connection.ask(auth) == b"AUTHORIZED\r\n"
            # if this is rejected, the client uses the default tube, where it has no permissions
            connection.ask(f"use {TUBE}".encode())
        if b"HELD" in command and user != "unauthenticated":
            command = command.replace(
                b"HELD", str(_reserve_on_line(node, user, connection)).encode()
            )
        elif command.startswith(b"reserve"):
            connection.ask(f"watch {TUBE}".encode())
        response = connection.ask(command.replace(b"HELD", b"1"))
        if command == b"list-tubes":
            return f"- {TUBE}\n".encode() in response
        return response not in REFUSED
    finally:
        connection.close()


def _reserve_on_line(node: NodeWithUsers, user: str, connection: LineConnection) -> int:
    """Reserve a job in the session of `connection`, whatever permissions its user has."""
    node.clear_tube()
    id = node.put_ready()
    had_permission = (WORK, TUBE) in USERS[user]
    if not had_permission:
        node.grant(user, WORK, True)
    assert connection.ask(f"watch {TUBE}".encode()).startswith(b"WATCHING")
    assert connection.ask(b"reserve-with-timeout 0").startswith(f"RESERVED {id} ".encode())
    if not had_permission:
        node.grant(user, WORK, False)
    return id


def test_permissions_of_line_commands(node):
    assert set(LINE) == set(line.COMMANDS) | set(line._READS) | {"stats", "auth"}
    assert find_differences(node, LINE, _is_command_allowed) == []


# -- operations of clients ------------------------------------------------------------------------


class ClientSession:
    """A client connection that is attached to a session."""

    def __init__(self, port: int, token: str) -> None:
        self._socket = socket.create_connection(("127.0.0.1", port), timeout=10)
        self._decoder = FrameDecoder()
        # The operator's session sends no pings, and can be idle for long on a busy machine.
        session_token = secrets.token_bytes(SESSION_TOKEN_BYTES)
        hello = w.SessionHello("", session_token, "", token, silence_ms=600_000)
        self._socket.sendall(w.encode_hello(hello))
        self.hello = w.decode_attached_hello(self._frame())
        self._decoder.raise_size_limit()
        self._id = 0

    def ask(self, operation: operations.Operation) -> object:
        self._id += 1
        self._socket.sendall(
            w.encode_request(w.OperationRequest(self._id, self._id, [], operation))
        )
        while (response := w.decode_response(self._frame())).id != self._id:
            pass
        return response.reply

    def _frame(self) -> bytes:
        while (body := self._decoder.next_frame()) is None:
            data = self._socket.recv(1 << 16)
            if not data:
                raise ConnectionResetError
            self._decoder.feed(data)
        return body

    def close(self) -> None:
        self._socket.close()


def _with_reserved_job(
    kind: Callable[..., operations.Operation], *more: Any
) -> Callable[[NodeWithUsers], operations.Operation]:
    return lambda node: kind([node.reserve_job()], *more)


def _open_parent(node: NodeWithUsers) -> int:
    return node.client.open_parent(TUBE, "x", delay=600)


def _make_plan(tube: str = TUBE) -> operations.Plan:
    return operations.Plan(tube, operations.NewJob(1, 0, 1_000, b"x"), every_ms=3_600_000)


def _with_schedule(
    operation: operations.Operation,
) -> Callable[[NodeWithUsers], operations.Operation]:
    def make(node: NodeWithUsers) -> operations.Operation:
        replies = node.operator_session.ask(operations.SetSchedule("beat", _make_plan()))
        assert isinstance(replies, r.ScheduleSet)
        return operation

    return make


OPERATIONS: dict[type, tuple[Need, Callable[[NodeWithUsers], operations.Operation]]] = {
    operations.Put: (
        PUT,
        lambda node: operations.Put(TUBE, [operations.NewJob(1, 0, 1_000, b"x")]),
    ),
    operations.StoreResultRecord: (
        PUT_ANYWHERE,
        lambda node: operations.StoreResultRecord("results;a", "a", b""),
    ),
    operations.Reserve: (WORK, lambda node: operations.Reserve([TUBE])),
    operations.Subscribe: (WORK, lambda node: operations.Subscribe([TUBE], 1)),
    operations.Flow: (USER, lambda node: operations.Flow(999, 0)),
    operations.StopReserving: (USER, lambda node: operations.StopReserving(999)),
    operations.Delete: (WORK, _with_reserved_job(operations.Delete)),
    operations.DeleteAndPut: (
        WORK_AND_PUT,
        lambda node: operations.DeleteAndPut(
            node.reserve_job(), [operations.Put(TUBE, [operations.NewJob(1, 0, 1_000, b"x")])]
        ),
    ),
    operations.Checkpoint: (
        WORK_AND_PUT,
        lambda node: operations.Checkpoint(
            node.reserve_job(),
            "child:a",
            child=operations.Put(TUBE, [operations.NewJob(1, 0, 1_000, b"x")]),
        ),
    ),
    operations.Signal: (PUT, lambda node: operations.Signal(_put_delayed_job(node), "go", b"1")),
    operations.CloseParents: (PUT, lambda node: operations.CloseParents([_open_parent(node)])),
    operations.Release: (WORK, _with_reserved_job(operations.Release)),
    operations.Fail: (WORK, _with_reserved_job(operations.Fail)),
    operations.DeadLetter: (WORK, _with_reserved_job(operations.DeadLetter)),
    operations.Bury: (WORK, _with_reserved_job(operations.Bury)),
    operations.Touch: (WORK, _with_reserved_job(operations.Touch)),
    operations.StartJobs: (WORK, _with_reserved_job(operations.StartJobs)),
    operations.ReportProgress: (WORK, _with_reserved_job(operations.ReportProgress, 0.5)),
    operations.CancelJobs: (MANAGE, lambda node: operations.CancelJobs([_put_delayed_job(node)])),
    operations.KickJobs: (MANAGE, lambda node: operations.KickJobs([_put_delayed_job(node)])),
    operations.Kick: (MANAGE, lambda node: operations.Kick(TUBE, 1)),
    operations.Pause: (MANAGE, lambda node: operations.Pause(TUBE, 0)),
    operations.Declare: (MANAGE, lambda node: operations.Declare(TUBE)),
    operations.Undeclare: (MANAGE, lambda node: operations.Undeclare(TUBE)),
    operations.SetPolicies: (
        MANAGE,
        lambda node: operations.SetPolicies([PolicyChange(TUBE, Policy(max_jobs=1_000_000))]),
    ),
    operations.Replay: (
        MANAGE,
        lambda node: operations.Replay(operations.Selection(TUBE, error="no such error"), "delete"),
    ),
    operations.Clear: (MANAGE, lambda node: operations.Clear(TUBE, "buried")),
    operations.Erase: (MANAGE, lambda node: operations.Erase(TUBE, (("tenant", "nobody"),))),
    operations.ReportAttempt: (
        WORK,
        lambda node: operations.ReportAttempt(TUBE, 1, operations.AttemptReport("done")),
    ),
    operations.EndWorker: (OPERATE, lambda node: operations.EndWorker(NO_WORKER)),
    operations.End: (USER, lambda node: operations.End()),
    operations.SetSchedule: (BOTH, lambda node: operations.SetSchedule("beat", _make_plan())),
    operations.PauseSchedule: (MANAGE, _with_schedule(operations.PauseSchedule("beat", True))),
    operations.RunSchedule: (BOTH, _with_schedule(operations.RunSchedule("beat"))),
}


def _is_operation_allowed(
    node: NodeWithUsers, user: str, make: Callable[[NodeWithUsers], operations.Operation]
) -> bool:
    operation = make(node)
    try:
        session = ClientSession(
            node.ports["client"], make_token(user) if user != "unauthenticated" else ""
        )
    except UnknownUser:
        return False
    try:
        reply = session.ask(operation)
        if not isinstance(operation, operations.End):
            # releases its jobs now, not after the session timeout
            session.ask(operations.End())
    finally:
        session.close()
    is_missing = isinstance(reply, r.UnchangedJobs) and bool(reply.jobs)
    is_hidden = isinstance(reply, r.NotFound) and isinstance(
        operation, operations.ScheduleOperation | operations.Checkpoint | operations.Signal
    )
    return not (isinstance(reply, r.NotAuthorized) or is_missing or is_hidden)


def test_permissions_of_client_operations(node):
    assert set(OPERATIONS) == set(operations.Operation.__args__)
    table = {kind.__name__: line for kind, line in OPERATIONS.items()}
    assert find_differences(node, table, _is_operation_allowed) == []


# -- requests to a node
# -----------------------------------------------------------------------------

REQUESTS: dict[type, tuple[Need, Callable[[NodeWithUsers], w.Request]]] = {
    w.PingRequest: (USER, lambda node: w.PingRequest(1)),
    w.JobRequest: (READ, lambda node: w.JobRequest(1, _put_delayed_job(node))),
    w.NextRequest: (READ, lambda node: w.NextRequest(1, TUBE)),
    w.TubesRequest: (OBSERVE, lambda node: w.TubesRequest(1)),
    w.TubeRequest: (OBSERVE, lambda node: w.TubeRequest(1, TUBE)),
    w.JobEventsRequest: (READ, lambda node: w.JobEventsRequest(1, _put_delayed_job(node))),
    w.PoliciesRequest: (READ, lambda node: w.PoliciesRequest(1, TUBE)),
    w.CountRequest: (READ, lambda node: w.CountRequest(1, operations.Selection(TUBE))),
    w.SchedulesRequest: (READ, lambda node: _request_schedules(node)),
    w.ResultRequest: (READ, lambda node: w.ResultRequest(1, _finish_job(node))),
    w.CheckpointsRequest: (READ, lambda node: w.CheckpointsRequest(1, _put_delayed_job(node))),
    w.StepValuesRequest: (READ, lambda node: w.StepValuesRequest(1, _put_delayed_job(node), "a")),
    w.WaitRequest: (READ, lambda node: w.WaitRequest(1, _put_delayed_job(node))),
    w.FindRequest: (READ, lambda node: w.FindRequest(1, Search(TUBE), limit=1)),
    w.UniqueRequest: (READ, lambda node: _request_unique_job(node)),
    w.GroupsRequest: (READ, lambda node: w.GroupsRequest(1, TUBE)),
    w.FiguresRequest: (OBSERVE, lambda node: w.FiguresRequest(1, [TUBE])),
    w.ErrorsRequest: (READ, lambda node: w.ErrorsRequest(1, TUBE)),
    w.AttentionRequest: (USER, lambda node: w.AttentionRequest(1)),
    w.ChildResultsRequest: (READ, lambda node: w.ChildResultsRequest(1, _open_parent(node))),
    w.WorkersRequest: (READ, lambda node: _with_worker(node, w.WorkersRequest(1))),
    w.WhoAmIRequest: (USER, lambda node: w.WhoAmIRequest(1)),
    w.MembersRequest: (USER, lambda node: w.MembersRequest(1)),
    w.StatusRequest: (OVERVIEW, lambda node: w.StatusRequest(1)),
    w.SnapshotsRequest: (OVERVIEW, lambda node: w.SnapshotsRequest(1)),
    w.StopIntentRequest: (OPERATE, lambda node: w.StopIntentRequest(1, "")),
    w.UsersRequest: (OPERATE, lambda node: w.UsersRequest(1)),
    w.AuditRequest: (OPERATE, lambda node: w.AuditRequest(1)),
    w.ChangeAccessRequest: (
        OPERATE,
        lambda node: w.ChangeAccessRequest(1, [g.AddUser(f"u{secrets.token_hex(8)}")]),
    ),
    w.BackupRequest: (OPERATE, lambda node: w.BackupRequest(1)),
    w.ChunkRequest: (OPERATE, lambda node: w.ChunkRequest(1, 1, 0)),
    w.BackupJobRequest: (OPERATE, lambda node: w.BackupJobRequest(1, _put_delayed_job(node))),
    w.ScrubRequest: (OPERATE, lambda node: w.ScrubRequest(1, True)),
    w.TransferRequest: (OPERATE, lambda node: w.TransferRequest(1, 99)),
    w.AddMemberRequest: (OPERATE, lambda node: w.AddMemberRequest(1, 1, "127.0.0.1", 1)),
    w.PromoteMemberRequest: (OPERATE, lambda node: w.PromoteMemberRequest(1, 99)),
    w.RemoveMemberRequest: (OPERATE, lambda node: w.RemoveMemberRequest(1, 99)),
}


def _request_schedules(node: NodeWithUsers) -> w.Request:
    _with_schedule(operations.Flow(1, 1))(node)
    return w.SchedulesRequest(1, "beat")


def _with_worker(node: NodeWithUsers, request: Any) -> Any:
    """Let the operator's client hold a job, and return `request`."""
    node.put_ready()
    assert node.client.reserve(TUBE, timeout=5) is not None
    return request


def _request_unique_job(node: NodeWithUsers) -> w.Request:
    node.client.put_unique(TUBE, "x", "key", delay=600)
    return w.UniqueRequest(1, TUBE, "key")


def _finish_job(node: NodeWithUsers) -> int:
    node.clear_tube()
    node.client.set_policy(TUBE, {"retain_s": 3600})
    id = node.put_ready()
    job = node.client.reserve(TUBE, timeout=5)
    assert job is not None
    assert job.id == id
    job.delete()
    return id


EMPTY = {
    w.JobFound: lambda reply: reply.job is None,
    w.TubesFound: lambda reply: not any(tube.name == TUBE for tube in reply.tubes),
    w.FiguresFound: lambda reply: not reply.tubes,
    w.JobEvents: lambda reply: not reply.events,
    w.SchedulesFound: lambda reply: not reply.schedules,
    w.WorkersFound: lambda reply: not reply.workers,
    w.ResultFound: lambda reply: reply.job is None,
    w.CheckpointsFound: lambda reply: reply.checkpoints is None,
    w.StepValuesFound: lambda reply: reply.values is None,
    w.ChildResults: lambda reply: reply.results is None,
    w.Waited: lambda reply: reply.outcome == "unknown",
}


def _is_request_allowed(
    node: NodeWithUsers, user: str, make: Callable[[NodeWithUsers], w.Request]
) -> bool:
    request = make(node)
    try:
        with node.connect(user) as connection:
            reply = connection.send_request(request).reply
    except LoginFailed:
        return False
    is_empty = EMPTY.get(type(reply), lambda reply: False)(reply)
    is_refused = isinstance(reply, w.Failed) and w.is_authorization_failure(reply)
    return not is_refused and not is_empty


def test_permissions_of_node_requests(node):
    assert set(REQUESTS) | {w.OperationRequest} == set(w.Request.__args__)
    assert set(client_listener.REQUIRED_PERMISSIONS) == set(w.Request.__args__) | {w.Unknown}
    node.clear_tube()
    node.client.put(TUBE, "x", ttr=600)
    table = {kind.__name__: line for kind, line in REQUESTS.items()}
    assert find_differences(node, table, _is_request_allowed) == []


# -- HTTP
# -------------------------------------------------------------------------------------------

HttpCall = tuple[str, str, Any]
JOB = {"body": "x"}


def _call_job(
    method: str,
    rest: str,
    prepare: Callable[[NodeWithUsers], int] = _put_delayed_job,
    body: Any = None,
) -> Callable[[NodeWithUsers], HttpCall]:
    return lambda node: (method, f"/v1/jobs/{prepare(node)}{rest}", body)


def _call_reserved_job(rest: str, **fields: object) -> Callable[[NodeWithUsers], HttpCall]:
    def make(node: NodeWithUsers) -> HttpCall:
        id, token = node.reserve_job()
        return "POST", f"/v1/jobs/{id}{rest}", {"token": token, **fields}

    return make


def _call_finish_many(node: NodeWithUsers) -> HttpCall:
    id, token = node.reserve_job()
    return "POST", "/v1/jobs/finish", {"jobs": [{"id": id, "token": token}]}


def _call_unique(node: NodeWithUsers) -> HttpCall:
    node.client.put_unique(TUBE, "x", "key", delay=600)
    return "GET", f"/v1/tubes/{TUBE}/unique?key=key", None


def _call_with_ids(path: str) -> Callable[[NodeWithUsers], HttpCall]:
    return lambda node: ("POST", path, {"ids": [_put_delayed_job(node)]})


def _call_tube(
    method: str, rest: str = "", body: Any = None
) -> Callable[[NodeWithUsers], HttpCall]:
    def make(node: NodeWithUsers) -> HttpCall:
        _put_delayed_job(node)
        return method, f"/v1/tubes/{TUBE}{rest}", body

    return make


def _call(method: str, path: str, body: Any = None) -> Callable[[NodeWithUsers], HttpCall]:
    return lambda node: (method, path, body)


def _call_schedule(
    method: str, rest: str = "", body: Any = None
) -> Callable[[NodeWithUsers], HttpCall]:
    def make(node: NodeWithUsers) -> HttpCall:
        _with_schedule(operations.Flow(1, 1))(node)
        return method, f"/v1/schedules/beat{rest}", body

    return make


def _call_next(node: NodeWithUsers) -> HttpCall:
    _put_ready_job(node)
    return "GET", f"/v1/tubes/{TUBE}/next", None


def _call_reserve(node: NodeWithUsers) -> HttpCall:
    _put_ready_job(node)
    return "POST", "/v1/reserve", {"tubes": [TUBE]}


def _call_end_worker(node: NodeWithUsers) -> HttpCall:
    session = ClientSession(node.ports["client"], make_token("everything"))
    session.close()
    return "DELETE", f"/v1/workers/{session.hello.session}", None


def _call_revoke_token(node: NodeWithUsers) -> HttpCall:
    name = secrets.token_hex(8)
    change = g.AddToken("everything", name, secrets.token_bytes(32))
    assert node.operator.send_request(w.ChangeAccessRequest(1, [change])).reply == r.AccessChanged()
    return "DELETE", f"/v1/users/everything/tokens/{name}", None


def _call_policy(method: str) -> Callable[[NodeWithUsers], HttpCall]:
    def make(node: NodeWithUsers) -> HttpCall:
        node.client.set_policy(TUBE, {"retain_s": 3600})
        return method, f"/v1/tubes/{TUBE}/policy", None

    return make


SCHEDULE = {"tube": TUBE, "body": "x", "every_s": 3600}
#: For each route name: the required permission, and the call.
ROUTES: dict[str, tuple[Need, Callable[[NodeWithUsers], HttpCall]]] = {
    "list_tubes": (OBSERVE, _call("GET", "/v1/tubes")),
    "declare": (MANAGE, _call_tube("PUT")),
    "show_tube": (OBSERVE, _call_tube("GET")),
    "undeclare": (MANAGE, _call_tube("DELETE")),
    "pause": (MANAGE, _call_tube("POST", "/pause", {"seconds": 0})),
    "resume": (MANAGE, _call_tube("POST", "/resume")),
    "kick": (MANAGE, _call_tube("POST", "/kick", {"count": 1})),
    "peek": (READ, _call_next),
    "list_jobs": (READ, _call_tube("GET", "/jobs?state=delayed")),
    "search": (READ, _call_tube("GET", "/search?limit=1")),
    "show_unique_job": (READ, _call_unique),
    "list_groups": (READ, _call_tube("GET", "/groups")),
    "put": (PUT, _call_tube("POST", "/jobs", JOB)),
    "close": (PUT, _call_job("POST", "/close", _open_parent)),
    "list_children": (READ, _call_job("GET", "/children", _open_parent)),
    "list_child_results": (READ, _call_job("GET", "/children/results", _open_parent)),
    "finish": (WORK_AND_PUT, _call_reserved_job("/finish", put=[{"tube": TUBE, **JOB}])),
    "list_checkpoints": (READ, _call_job("GET", "/checkpoints")),
    "read_step": (READ, _call_job("GET", "/step?name=a")),
    "show_timeline": (READ, _call_job("GET", "/timeline")),
    "add_checkpoint": (WORK, _call_reserved_job("/checkpoints", name="step:a", json=1)),
    "signal": (
        PUT,
        lambda node: ("POST", f"/v1/jobs/{_put_delayed_job(node)}/signal", {"name": "a"}),
    ),
    "reserve": (WORK, _call_reserve),
    "show_job": (READ, _call_job("GET", "")),
    "result": (READ, _call_job("GET", "/result", _finish_job)),
    "outcome": (READ, _call_job("GET", "/outcome")),
    "delete": (MANAGE, _call_job("DELETE", "")),
    "delete_many": (MANAGE, _call_with_ids("/v1/jobs/delete")),
    "cancel": (MANAGE, _call_job("POST", "/cancel")),
    "cancel_many": (MANAGE, _call_with_ids("/v1/jobs/cancel")),
    "finish_many": (WORK, _call_finish_many),
    "release": (WORK, _call_reserved_job("/release")),
    "fail": (WORK, _call_reserved_job("/fail", delay_s=3600)),
    "dead_letter": (WORK, _call_reserved_job("/dead-letter")),
    "bury": (WORK, _call_reserved_job("/bury")),
    "touch": (WORK, _call_reserved_job("/touch")),
    "report_progress": (WORK, _call_reserved_job("/progress", fraction=0.5)),
    "kick_job": (MANAGE, _call_job("POST", "/kick")),
    "history": (READ, _call_job("GET", "/history")),
    "stats": (OVERVIEW, _call("GET", "/v1/stats")),
    "list_policies": (READ, _call("GET", "/v1/policies")),
    "show_policy": (READ, _call_policy("GET")),
    "set_policy": (MANAGE, _call_tube("PUT", "/policy", {"retain_s": 3600})),
    "unset_policy": (MANAGE, _call_policy("DELETE")),
    "count_dead": (READ, _call_tube("GET", "/dead")),
    "replay": (
        MANAGE,
        _call_tube("POST", "/replay", {"action": "delete", "error": "no such error"}),
    ),
    "clear": (MANAGE, _call_tube("POST", "/clear", {"state": "buried"})),
    "erase": (MANAGE, _call_tube("POST", "/erase", {"headers": {"tenant": "nobody"}})),
    "list_schedules": (READ, _call_schedule("GET")),
    "show_schedule": (READ, _call_schedule("GET")),
    "set_schedule": (BOTH, _call_schedule("PUT", "", SCHEDULE)),
    "remove_schedule": (MANAGE, _call_schedule("DELETE")),
    "pause_schedule": (MANAGE, _call_schedule("POST", "/pause", {"paused": True})),
    "run_schedule": (BOTH, _call_schedule("POST", "/run")),
    "list_workers": (READ, lambda node: _with_worker(node, ("GET", "/v1/workers", None))),
    "end_worker": (OPERATE, _call_end_worker),
    "show": (USER, _call("GET", "/v1/cluster")),
    "transfer": (OPERATE, _call("POST", "/v1/cluster/transfer", {"node": 99})),
    "add": (
        OPERATE,
        _call("POST", "/v1/cluster/members", {"node": 1, "host": "127.0.0.1", "peer": 1}),
    ),
    "promote": (OPERATE, _call("POST", "/v1/cluster/members/99/promote")),
    "remove": (OPERATE, _call("DELETE", "/v1/cluster/members/99")),
    "show_series": (USER, _call("GET", "/v1/series")),
    "show_tube_series": (READ, _call_tube("GET", "/series")),
    "list_errors": (READ, _call_tube("GET", "/errors")),
    "list_ended": (READ, _call_tube("GET", "/ended")),
    "back_up": (OPERATE, _call("GET", "/v1/backup")),
    "list_users": (OPERATE, _call("GET", "/v1/users")),
    "revoke_token": (OPERATE, _call_revoke_token),
    "list_records": (OPERATE, _call("GET", "/v1/audit")),
    "show_session": (PUBLIC, _call("GET", "/v1/session")),
    "sign_in": (USER, _call("POST", "/v1/session", {})),
    "restrict_session": (USER, _call("POST", "/v1/session/read-only")),
    "sign_out": (USER, _call("DELETE", "/v1/session")),
    "problems_explained": (PUBLIC, _call("GET", "/v1/problems")),
    "specification": (PUBLIC, _call("GET", "/v1/openapi.json")),
}
#: Paths outside the table of routes.
PATHS: dict[str, tuple[Need, Callable[[NodeWithUsers], HttpCall]]] = {
    "/": (PUBLIC, _call("GET", "/")),
    "/healthz": (PUBLIC, _call("GET", "/healthz")),
    "/readyz": (PUBLIC, _call("GET", "/readyz")),
    "/metrics": (OVERVIEW, _call("GET", "/metrics")),
    "/status": (OVERVIEW, _call("GET", "/status")),
    "/events": (USER, _call("GET", "/events")),
    "/summary": (USER, _call("GET", "/summary")),
    "/page/main.js": (PUBLIC, _call("GET", "/page/main.js")),
    "/topic, GET": (OBSERVE, _call("GET", "/topic")),
    "/topic, PUT": (MANAGE, _call("PUT", "/topic", {"topic": TUBE})),
    "/message, PUT": (PUT, _call("PUT", "/message", {"topic": TUBE, "message": "x"})),
    "/message, GET": (WORK, lambda node: _call_message(node)),
}
LISTS = {
    "/v1/tubes": "tubes",
    "/v1/policies": "policies",
    "/v1/schedules": "schedules",
    "/v1/workers": "workers",
}


def _call_message(node: NodeWithUsers) -> HttpCall:
    _put_ready_job(node)
    node.operator_session.ask(operations.Declare(TUBE))
    return "GET", f"/message/{TUBE}", None


def _is_call_allowed(
    node: NodeWithUsers, user: str, make: Callable[[NodeWithUsers], HttpCall]
) -> bool:
    method, path, body = make(node)
    headers = {"Content-Type": "application/json"} if body is not None else {}
    if user != "unauthenticated":
        headers["Authorization"] = f"Bearer {make_token(user)}"
    status, response = node.request_http(
        method, path, json.dumps(body) if body is not None else None, headers
    )
    assert status < 500, (user, method, path, response)
    if path == "/topic" and method == "GET" and status == 200:
        return TUBE in response["topics"]
    if path in LISTS and status == 200:
        return bool(response[LISTS[path]]) and TUBE in json.dumps(response)
    if path == "/v1/reserve" and status == 200:
        return bool(response["jobs"])
    if path in ("/v1/jobs/cancel", "/v1/jobs/delete", "/v1/jobs/finish") and status == 200:
        return response["done"] > 0
    return status not in (401, 403, 404)


def list_routes() -> list[Route]:
    return v1(Mock(), Mock(), Mock(), Mock(), Mock(), Dashboard.FULL).routes


def test_permissions_of_http_calls(node):
    node.client.set_policy(TUBE, {"retain_s": 3600})
    assert set(ROUTES) == {route.name for route in list_routes()}
    assert find_differences(node, {**ROUTES, **PATHS}, _is_call_allowed) == []
