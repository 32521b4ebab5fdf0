"""The client listener: binary frames with numbered requests (`docs/protocol.md`)."""

from __future__ import annotations

from collections.abc import Awaitable
from enum import Enum, auto
from functools import partial
from typing import Any, cast

from twisted.internet.defer import Deferred
from twisted.internet.protocol import connectionDone
from twisted.python.failure import Failure

from raftd.config import is_loopback
from raftd.errors import FrameError
from raftd.jobs import commands as c
from raftd.jobs import operations
from raftd.jobs import replies as r
from raftd.jobs.budget import CALENDAR_STEPS, LONG_REPLY_STEPS
from raftd.jobs.levels import downgrade, required_level
from raftd.limits import (
    MAX_WAITING_RESERVES,
    UNTRUSTED_TEXT_CHARACTERS,
)
from raftd.node.client_session import ClientSession
from raftd.node.loop import Node
from raftd.node.occurrences import find_time_problem
from raftd.node.session import scan_nothing, size_of
from raftd.raft.outcomes import Outcome, Refused
from raftd.server.access import (
    is_login_valid,
    submit_login,
)
from raftd.server.client_admin import administer, create_backup, describe_members
from raftd.server.client_hello import LOGIN_FAILED, HelloProtocol
from raftd.server.client_operations import DRAINING, describe, find_rejection, max_bytes, prepare
from raftd.server.client_reads import READS, make_query
from raftd.server.limiter import ConnectionLimiter
from raftd.server.protocol import MAX_PENDING_REQUESTS, ConnectionFactory
from raftd.server.stats import Counters, overview
from raftd.server.waiting import wait_for
from raftd.wire import client as w
from raftd.wire.checks import find_access_problem, find_problem
from raftd.wire.early import EarlyFailed, EarlyRequest, to_command

_REQUEST_BYTES = 64
#: Seconds without data after which a connection with a session is closed. The client's host may
#: have failed, and pending reserves would still receive jobs.
IDLE_TIMEOUT_S = 15.0


#: The reply to unauthorized requests other than operations. All client versions support it.
_NOT_AUTHORIZED = w.Failed(
    Outcome.NOT_AUTHORIZED,
    "not authorized (`raftd user whoami` shows the permissions)",
)


def _to_early_reply(reply: object) -> Any:
    """Convert a reply to the format for clients at feature level 1."""
    match reply:
        case r.NotAuthorized():
            return EarlyFailed(_NOT_AUTHORIZED.text)
        case w.Failed(text=text):
            return EarlyFailed(text)
        case r.TubeFull() | r.OverQuota():
            return r.OutOfMemory()
    return reply


_Message = w.ClientHello | w.SessionHello | w.Request | EarlyRequest | w.Unknown


class ClientProtocol(HelloProtocol):
    """A client protocol connection."""

    def __init__(
        self, node: Node, clock: Any, limiter: ConnectionLimiter, counters: Counters
    ) -> None:
        super().__init__(node, clock, limiter)
        self._counters = counters
        self._client: ClientSession | None = None
        self._name = ""  # the name that the client has sent, for log messages
        #: Requests up to this id are already applied; a retry only fetches the reply.
        self._applied_id = 0
        self._request_sizes: dict[int, int] = {}  # sizes of pending requests by id
        self._waiting_reserves: set[int] = set()  # ids of pending reserves with a timeout
        #: Descriptions of the newest requests for the log, in a cluster with users.
        self._descriptions: dict[int, str] = {}
        self._silence_timer: Any = None
        self._has_received_data = False

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        super().connectionLost(reason)
        if self._silence_timer is not None and self._silence_timer.active():
            self._silence_timer.cancel()
        if self._client is not None:
            self._client.close()
            self.node.wake()

    def _feed(self, data: bytes) -> None:
        self._has_received_data = True
        self._decoder.feed(data)

    def _handle_next(self) -> bool:
        try:
            body = self._decoder.next_frame()
            if body is None:
                return False
            message = w.decode_request(body) if self._greeted else w.decode_client_hello(body)
            if self.node.machine.level >= c.FEATURE_LEVEL or not self._awaits_level(message):
                self._process(message)
        except FrameError as error:
            self._refuse(str(error))
            return False
        return True

    def _awaits_level(self, message: _Message) -> bool:
        """Defer a request until cluster support for it has been determined. Return whether the
        request was deferred.

        The nodes of a new cluster do not yet know each other's versions.
        """
        level = _needed_level(message)
        if self.node.machine.level >= level:
            return False
        self.set_paused(True)
        self.node.levels.wait(level, partial(self._level_known, message))
        self.node.wake()
        return True

    def _level_known(self, message: _Message) -> None:
        if not self.is_closed:
            self.set_paused(False)
            try:
                self._process(message)
            except FrameError as error:
                self._refuse(str(error))

    def _process(self, message: _Message) -> None:
        if isinstance(message, w.ClientHello | w.SessionHello):
            Deferred.fromCoroutine(self._greet(message))
        else:
            self._handle(message)

    def _handle(self, request: w.Request | EarlyRequest | w.Unknown) -> None:
        size = _REQUEST_BYTES
        if self.node.has_users and not self._is_allowed(request):
            self.refused(type(request).__name__)
            reply = (
                _to_early_reply(_NOT_AUTHORIZED)
                if isinstance(request, EarlyRequest)
                else _NOT_AUTHORIZED
            )
            self._reply_now(request.id, reply)
            return
        read = READS.get(type(request))
        if read is not None:
            size += self.node.max_job_size  # the maximum size of the reply
            self.request_started(size)
            query = make_query(cast("w.Read", request), self.node.job_events, self.permissions)
            scanned = scan_nothing if getattr(request, "tube", "") else read.scanned
            self.session.read(query, partial(self._reply_to_read, request, size), scanned)
            self.node.wake()
            return
        match request:
            case w.OperationRequest():
                self._handle_operation(request)
            case w.ChangeAccessRequest():
                self._change_access(request)
            case w.PingRequest():
                self.send(
                    w.encode_response(
                        w.Answer(request.id, self.node.machine.applied_index, w.Done())
                    )
                )
            case w.Unknown(id=id, text=text):
                self._reply_now(id, w.Failed(Outcome.INVALID, text))
            case w.StatusRequest():
                self.request_started(size)
                self.session.local(
                    self._status, partial(self._reply_to, request.id, size), LONG_REPLY_STEPS
                )
            case w.SnapshotsRequest():
                compaction = self.node.compaction
                failures = w.SnapshotFailures(
                    compaction.failures,
                    int(compaction.failing_s * 1_000),
                    self._counters.find_peer_problems(),
                )
                self._reply_now(request.id, failures)
            case w.MembersRequest():
                self.request_started(size)
                self.session.local(
                    partial(describe_members, self.node), partial(self._reply_to, request.id, size)
                )
            case w.BackupRequest():
                Deferred.fromCoroutine(self._reply(request.id, size, create_backup(self)))
            case w.ChunkRequest(index=index, offset=offset):
                size += self.node.config.limits.snapshot_chunk_bytes
                self.request_started(size)
                if not self.node.copy(
                    index, offset, lambda data: self._send_reply(request.id, size, w.Chunk(data))
                ):
                    text = f"this node has no backup of entry {index}; request another"
                    self._send_reply(request.id, size, w.Failed(Outcome.NO_SNAPSHOT, text))
            case (
                w.TransferRequest()
                | w.AddMemberRequest()
                | w.PromoteMemberRequest()
                | w.RemoveMemberRequest()
            ):
                Deferred.fromCoroutine(
                    self._reply(request.id, size, administer(self, self._clock, request))
                )
            case _:
                self._handle_early(cast(EarlyRequest, request))

    def _handle_early(self, request: EarlyRequest) -> None:
        """Execute a feature level 1 request as a command in this connection's session."""
        command, arguments = to_command(request, self.session.number)
        size = size_of(command)
        if isinstance(command, c.Reserve):
            size += self.node.max_job_size  # the maximum size of the reply

        def answered(reply: object, index: int) -> None:
            if isinstance(reply, r.NotAuthorized):
                self.refused(type(request).__name__)
            self._reply_to(request.id, size, _to_early_reply(reply), index)

        self.request_started(size)
        if text := find_problem(arguments):
            self.session.local(lambda: w.Failed(Outcome.INVALID, text), answered)
        elif isinstance(command, c.Put) and len(command.body) > self.node.max_job_size:
            self.session.local(r.JobTooBig, answered)
        elif isinstance(command, c.Put) and self._counters.draining:
            self.session.local(lambda: DRAINING, answered)
        else:
            submit_login(self.session, self.permissions, self._reject_unauthenticated)
            self.session.submit(command, answered)
        self.node.wake()

    def _is_allowed(self, request: w.Request | EarlyRequest | w.Unknown) -> bool:
        """Return whether the user has the permission that `REQUIRED_PERMISSIONS` specifies. The
        state machine checks the permissions for tubes, jobs and changes."""
        permissions = self.permissions()
        if (joining := permissions.joining) and (
            isinstance(request, w.MembersRequest)
            or (isinstance(request, w.AddMemberRequest) and request.node == joining)
        ):
            return True
        match REQUIRED_PERMISSIONS.get(type(request), Need.USER):
            case Need.OVERVIEW:
                return permissions.can_read_all
            case Need.OPERATE:
                return permissions.is_operator
        return permissions.user is not None

    def _change_access(self, request: w.ChangeAccessRequest) -> None:
        text = find_access_problem(request.changes)
        if not self.node.supports_users:
            text = "not all nodes support users yet; start and upgrade all nodes"
        elif not self.node.has_users and not self._is_local:
            text = "create the first user on the same host as a node (`raftd init`)"
        if text:
            self._reply_now(request.id, w.Failed(Outcome.INVALID, text))
            return
        self.request_started(_REQUEST_BYTES)
        submit_login(self.session, self.permissions, self._reject_unauthenticated)
        self.session.submit(
            c.ChangeAccess(self.session.number, request.changes),
            partial(self._reply_to, request.id, _REQUEST_BYTES),
        )
        self.node.wake()

    async def _reply(self, id: int, size: int, reply: Awaitable[object]) -> None:
        """Send the result of a coroutine as the reply."""
        self.request_started(size)
        self._reply_to(id, size, await reply, 0)

    # -- the session --------------------------------------------------------------------------

    async def _attach(self, hello: w.SessionHello) -> None:
        """Attach the connection to the session. No request is read before the reply."""
        self._stop_waiting_for_hello()
        self._name = hello.client[:UNTRUSTED_TEXT_CHARACTERS]
        self.set_paused(True)
        self._silence_timer = self._clock.callLater(IDLE_TIMEOUT_S, self._check_silence)
        login = self.session.login if self.node.supports_users else None
        if login is not None and login.how == "node":  # the state machine does not know the members
            is_valid = wait_for(self.session.read, is_login_valid(self.permissions))
            self.node.wake()
            if not await is_valid:
                raise Refused(Outcome.NOT_AUTHORIZED, LOGIN_FAILED)
        self._client = self.node.open_client_session(self.abort, self._session_replied)
        self._client.login = login
        self._client.attach(hello.session, self._name or self.host or "")
        self.node.wake()

    def _attached(self, attached: r.Attached) -> None:
        self._applied_id = attached.last_id
        config, machine = self.node.config, self.node.machine
        self._accept_hello()
        session = (attached.session, attached.epoch, attached.last_id)
        timeouts = (machine.settings.session_timeout_ms, int(IDLE_TIMEOUT_S * 1000))
        self.send(
            w.encode_hello(
                w.AttachedHello(
                    config.cluster,
                    config.node,
                    self.node.max_job_size,
                    *session,
                    *timeouts,
                    config.level,
                )
            )
        )
        self.set_paused(False)

    def _handle_operation(self, request: w.OperationRequest) -> None:
        id, operation, level = request.id, request.what, self.node.machine.level
        text = find_problem(operation)
        if self._client is None:
            text = "this connection has no session; request one in the hello message"
        elif id in self._request_sizes or id in self._waiting_reserves or not 0 < id < 1 << 63:
            text = "id: must be greater than all previous ids, and at least 1"
        elif len(request.waiting) > MAX_WAITING_RESERVES:
            text = f"waiting: must contain at most {MAX_WAITING_RESERVES} ids"
        elif level < c.FEATURE_LEVEL and level < required_level(operation):
            text = "not all nodes support this operation yet; upgrade all nodes"
        if text:
            self._reply_now(id, w.Failed(Outcome.INVALID, text))
        elif id <= self._applied_id:
            self._submit(request)
        elif reply := find_rejection(operation, self.node.max_job_size, self._counters.draining):
            self._reply_now(id, reply)
        elif isinstance(operation, operations.SetSchedule) and operation.plan is not None:
            self._check_calendar(request, operation.plan)
        else:
            self._submit(request)

    def _check_calendar(self, request: w.OperationRequest, plan: operations.Plan) -> None:
        """Validate the times of a schedule, then submit the operation.

        Validating a cron expression is slow, so it may be deferred to a later loop iteration. The
        connection pauses until then, because operations must reach the log in id order.
        """
        self.request_started(_REQUEST_BYTES)
        self.set_paused(True)

        def checked(problem: Any, index: int) -> None:
            self.set_paused(False)
            if problem:
                self._reply_to(request.id, _REQUEST_BYTES, w.Failed(Outcome.INVALID, problem), 0)
            elif not self.is_closed:
                self.request_withdrawn(_REQUEST_BYTES)
                self._submit(request)

        self.session.local(lambda: find_time_problem(plan), checked, CALENDAR_STEPS)
        self.node.wake()

    def _submit(self, request: w.OperationRequest) -> None:
        """Submit an operation to the log."""
        id, operation = request.id, prepare(request.what, self.node.machine, self.permissions)
        if self._client is None:
            return
        if isinstance(operation, operations.Reserve) and operation.timeout_ms != 0:
            # A reserve can wait for a long time, so it is not counted as in flight.
            if len(self._waiting_reserves) >= MAX_WAITING_RESERVES:
                self._reply_now(id, r.TooMany())
                return
            self._waiting_reserves.add(id)
        else:
            size = _REQUEST_BYTES + max_bytes(operation)
            self._request_sizes[id] = size
            self.request_started(size)
        if self.node.has_users:
            self._descriptions[id] = describe(operation)
            if len(self._descriptions) > MAX_PENDING_REQUESTS + MAX_WAITING_RESERVES:
                del self._descriptions[next(iter(self._descriptions))]
        self._client.ask(id, request.answered, request.waiting, operation, id <= self._applied_id)
        self.node.wake()

    def _reply_now(self, id: int, reply: w.NodeReply | r.OperationReply) -> None:
        """Reply to a request that is not counted as in flight."""
        self.send(w.encode_response(w.Answer(id, 0, reply)))

    @property
    def _is_local(self) -> bool:
        """Whether the client runs on this machine."""
        own = getattr(self.transport.getHost(), "host", "")
        return self.host is None or self.host == own or is_loopback(self.host)

    def _session_replied(
        self,
        id: int,
        reply: r.OperationReply | r.Attached | r.TakenOver | r.NotAuthorized,
        index: int,
    ) -> None:
        """Send a reply from the session, or a job for a subscription."""
        if isinstance(reply, r.Attached):
            if self._acquire_connection():
                self._attached(reply)
            return
        if isinstance(reply, r.NotAuthorized):
            if id == 0:
                self._reject_unauthenticated()
                return
            self.refused(self._descriptions.pop(id, "an operation"))
        data = w.encode_response(w.Answer(id, index, reply))
        if isinstance(reply, r.TakenOver):
            self.send(data)
            self.finish()
        elif id in self._request_sizes and not isinstance(reply, r.Pushed):
            self.answer(data, self._request_sizes.pop(id))
        else:
            self._waiting_reserves.discard(id)
            self.send(data)

    def _check_silence(self) -> None:
        if self._has_received_data or self._is_queued or not self._is_reading:
            self._has_received_data = False
            self._silence_timer = self._clock.callLater(IDLE_TIMEOUT_S, self._check_silence)
        elif not self.is_closed:
            self._log.info(
                "closed the connection from client {name!r}: no data for {seconds:g} s",
                name=self._name,
                seconds=IDLE_TIMEOUT_S,
            )
            self.abort()

    # -- the node -----------------------------------------------------------------------------

    def _send_reply(self, id: int, size: int, reply: w.NodeReply) -> None:
        """Send a reply if the connection is still open."""
        if not self.is_closed:
            self._reply_to(id, size, reply, 0)

    def _status(self) -> w.Status:
        return overview(self.node, self._counters)

    def _reply_to_read(
        self, request: w.Request | EarlyRequest | w.Unknown, size: int, reply: object, index: int
    ) -> None:
        if isinstance(reply, r.NotAuthorized):
            self.refused(type(request).__name__)
        self._reply_to(request.id, size, downgrade(reply, self._level), index)

    def _reply_to(self, id: int, size: int, reply: object, index: int) -> None:
        if isinstance(reply, r.NotAuthorized):
            reply = _NOT_AUTHORIZED
        answer = w.Answer(id, index or self.node.machine.applied_index, cast("w.NodeReply", reply))
        self.answer(w.encode_response(answer), size)


class Need(Enum):
    """The permission that a request needs in a cluster with users."""

    USER = auto()  # a valid login; the state machine checks further permissions
    OVERVIEW = auto()  # the right to read all tubes, or to operate the cluster
    OPERATE = auto()


#: The required permission by request type.
REQUIRED_PERMISSIONS: dict[type, Need] = {
    w.OperationRequest: Need.USER,
    w.PingRequest: Need.USER,
    w.Unknown: Need.USER,
    w.JobRequest: Need.USER,
    w.NextRequest: Need.USER,
    w.TubesRequest: Need.USER,
    w.TubeRequest: Need.USER,
    w.HistoryRequest: Need.USER,
    w.PoliciesRequest: Need.USER,
    w.CountRequest: Need.USER,
    w.SchedulesRequest: Need.USER,
    w.ResultRequest: Need.USER,
    w.WhoAmIRequest: Need.USER,
    w.StatusRequest: Need.OVERVIEW,
    w.SnapshotsRequest: Need.OVERVIEW,
    w.MembersRequest: Need.USER,
    w.UsersRequest: Need.OPERATE,
    w.AuditRequest: Need.OPERATE,
    w.ChangeAccessRequest: Need.OPERATE,
    w.BackupRequest: Need.OPERATE,
    w.ChunkRequest: Need.OPERATE,
    w.TransferRequest: Need.OPERATE,
    w.AddMemberRequest: Need.OPERATE,
    w.PromoteMemberRequest: Need.OPERATE,
    w.RemoveMemberRequest: Need.OPERATE,
}


def _needed_level(message: _Message) -> int:
    """Return the feature level that a hello or a request requires."""
    match message:
        case w.SessionHello(session=session) if session:
            return c.CLIENTS_LEVEL
        case w.OperationRequest(what=operation):
            return required_level(operation)
        case w.ChangeAccessRequest():
            return c.ACCESS_LEVEL
    return 0


class ClientServerFactory(ConnectionFactory):
    protocol = ClientProtocol
    listener = "client"
