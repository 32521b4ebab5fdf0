"""The client listener: binary frames with numbered requests (`docs/reference/protocol.md`).

A connection has up to two channels to the node. `session` carries reads and administrative
requests, and ends with the connection. `_client` carries operations. It is attached to a replicated
session, which outlives the connection, so that a client can resend its requests through any node.
"""

from functools import partial
from typing import Any, cast, get_args

from twisted.internet.defer import Deferred
from twisted.internet.protocol import connectionDone
from twisted.python.failure import Failure

from raftd.common.addresses import is_loopback
from raftd.common.clock import cancel_if_active
from raftd.common.errors import FrameError
from raftd.common.limits import (
    HOST_TIMEOUT_S,
    MAX_SEARCHED_BYTES,
    MAX_UNIQUE_KEY_LENGTH,
    MAX_WAITING_RESERVES,
    UNTRUSTED_TEXT_CHARACTERS,
)
from raftd.protocol.schema import commands as c
from raftd.protocol.schema import operations
from raftd.protocol.schema import replies as r
from raftd.protocol.schema.levels import (
    FEATURE_LEVEL,
    REVOCATION_LEVEL,
    downgrade,
    required_level,
)
from raftd.protocol.schema.users import find_operator_methods
from raftd.protocol.wire import client as w
from raftd.protocol.wire.validation import find_access_problem, find_problem, find_search_problem
from raftd.raft.admin_results import AdminOutcome, AdminRefused
from raftd.server.jobs.auth.permissions import Need
from raftd.server.jobs.work_budget import CRON_UNITS, LONG_REPLY_UNITS
from raftd.server.listeners.auth.read_permissions import Permissions, is_login_valid, submit_login
from raftd.server.listeners.auth.refusals import (
    OBSERVE_ALL,
    OPERATE,
    explain,
    explain_commands,
    record_refused_puts,
)
from raftd.server.listeners.connection import MAX_PENDING_REQUESTS, ConnectionFactory
from raftd.server.listeners.native.admin import (
    ClusterRequest,
    administer,
    create_backup,
    scrub,
)
from raftd.server.listeners.native.hello import LOGIN_FAILED, HelloProtocol
from raftd.server.listeners.native.operations import (
    DRAINING,
    WITHOUT_DATA,
    add_fingerprint,
    describe,
    find_rejection,
    match_earlier_sibling,
    max_bytes,
    prepare,
)
from raftd.server.listeners.native.reads import READS, find_need, make_query
from raftd.server.listeners.native.search import find_jobs
from raftd.server.listeners.runtime.deferreds import wait_for
from raftd.server.listeners.runtime.sockets import (
    is_host_unresponsive,
    is_secure,
    shorten_keepalive,
)
from raftd.server.listeners.stats import describe_problems, overview
from raftd.server.node.gateway.ordered_channel import Done, scan_nothing
from raftd.server.node.gateway.session_channel import SessionChannel
from raftd.server.node.gateway.silence import SilenceTimer, to_limit_s
from raftd.server.node.leader.cron import find_time_problem
from raftd.server.node.monitoring.members import describe_members

_REQUEST_BYTES = 64
_ADAPTED_REPLIES = frozenset(
    {r.Attached, r.TakenOver, r.NotAuthorized, r.StopNotice, r.JournalNotice, r.OutOfMemory}
)
#: The feature level from which clients repeat rejected puts on another node.
_MOVING_CLIENT_LEVEL = 8

_UPGRADE_NEEDED = "not all nodes support this operation yet; upgrade all nodes"


def _refusal(text: str) -> w.Failed:
    return w.Failed(AdminOutcome.NOT_AUTHORIZED, text)


_Request = w.Request | w.Unknown


class ClientProtocol(HelloProtocol):
    def __init__(self, factory: ConnectionFactory, host: str | None) -> None:
        super().__init__(factory, host)
        self._client: SessionChannel | None = None
        self._session_token = b""
        self._name = ""  # the name that the client has sent, for log messages
        #: Requests up to this id are already applied; a retry only fetches the reply.
        self._applied_id = 0
        self._drained_id = -1  # the last put that was rejected in drain mode
        self._request_sizes: dict[int, int] = {}  # sizes of pending requests by id
        self._waiting_reserves: set[int] = set()  # ids of pending reserves with a timeout
        #: Pending operations and recent subscriptions by id, if a rejection needs an explanation.
        self._operations: dict[int, operations.Operation] = {}
        self._silence: SilenceTimer | None = None
        self._silence_limit_s = 0.0
        self._has_sent_request = False

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        super().connectionLost(reason)
        if self._silence is not None:
            self._silence.stop()
            self._silence = None
        self.node.job_waits.cancel(self.session)
        if self._client is not None:
            # A client that gives up on a slow handshake also closes its connection.
            self._client.is_client_gone |= self._has_client_left and self._has_sent_request
            self._client.close()
            self.node.wake()

    def _feed(self, data: bytes) -> None:
        if self._silence is not None:
            self._silence.data_received()
        self._decoder.feed(data)

    def _handle_next(self) -> bool:
        try:
            body = self._decoder.next_frame()
            if body is None:
                return False
            if not self._greeted:
                Deferred.fromCoroutine(self._greet(w.decode_client_hello(body)))
            elif self._is_supported(request := w.decode_request(body)):
                self._handle(request)
            else:
                self._wait_for_level(request)
        except FrameError as error:
            self._refuse(str(error))
            return False
        return self._decoder.buffered_bytes > 0

    def _is_supported(self, request: _Request) -> bool:
        """Return whether the cluster's feature level is known to suffice for a request."""
        return self.node.machine.level >= FEATURE_LEVEL or _find_level(request) <= self.node.level

    def _wait_for_level(self, request: _Request) -> None:
        """Handle a request once it is known whether all nodes support it."""

        def known() -> None:
            if self.is_closed:
                return
            self.set_paused(False)
            if self._is_supported(request):
                self._handle(request)
            else:
                self._reply_now(request.id, w.Failed(AdminOutcome.INVALID, _UPGRADE_NEEDED))

        self.set_paused(True)
        self.node.levels.wait(_find_level(request), known)
        self.node.wake()

    def _handle(self, request: _Request) -> None:
        id, node = request.id, self.node
        self._has_sent_request = True
        if type(request) is w.OperationRequest and (
            node.machine.access.is_permanent(self.session.login) or not node.has_users
        ):
            self._handle_operation(request)
            return
        if node.has_users and not _is_allowed(self.permissions(), request):
            self.refused(type(request).__name__)
            need = REQUIRED_PERMISSIONS.get(type(request))
            self._reply_now(id, _refusal(explain(self.permissions(), *([need] if need else []))))
            return
        match request:
            case w.OperationRequest():
                self._handle_operation(request)
            case _ if type(request) in READS:
                self._handle_read(cast("w.Read", request))
            case w.WaitRequest():
                self._wait_for_job(request)
            case w.FindRequest():
                self._find_jobs(request)
            case w.ChangeAccessRequest():
                self._change_access(request)
            case w.PingRequest():
                self._reply_now(id, w.Done(), node.machine.applied_index)
            case w.Unknown(text=text):
                self._reply_now(id, w.Failed(AdminOutcome.INVALID, text))
            case w.StatusRequest():
                status = partial(overview, node, self._context)
                self.session.local(status, self._start_request(id), LONG_REPLY_UNITS)
            case w.SnapshotsRequest():
                problems = partial(describe_problems, node, self._context, self.permissions)
                self.session.local(problems, self._start_request(id), LONG_REPLY_UNITS)
            case w.StopIntentRequest(intent=intent):
                self._context.stop_intent = intent
                self._reply_now(id, w.Done())
            case w.AttentionRequest():
                assert self._context.attention is not None
                report = Deferred.fromCoroutine(self._context.attention.report(self.permissions))
                report.addCallback(self._start_request(id), 0)
            case w.MembersRequest():
                self.session.local(partial(describe_members, node), self._start_request(id))
            case w.BackupRequest():
                Deferred.fromCoroutine(create_backup(self)).addCallback(self._start_request(id), 0)
            case w.ChunkRequest(index=index, offset=offset):
                done = self._start_request(
                    id, _REQUEST_BYTES + node.config.limits.snapshot_chunk_bytes
                )
                if not node.read_backup_chunk(index, offset, lambda data: done(w.Chunk(data), 0)):
                    text = f"the snapshot at index {index} is not available; start a new backup"
                    done(w.Failed(AdminOutcome.NO_SNAPSHOT, text), 0)
            case w.ScrubRequest():
                reply = Deferred.fromCoroutine(scrub(self, self._clock, self._context, request))
                reply.addCallback(self._start_request(id), 0)
            case _:
                assert isinstance(request, ClusterRequest)
                reply = Deferred.fromCoroutine(administer(self, self._clock, request))
                reply.addCallback(self._start_request(id), 0)

    def _start_request(self, id: int, size: int = _REQUEST_BYTES) -> Done:
        """Count a request of `size` bytes as in flight. Return a function that sends its reply."""
        self.request_started(size)

        def done(reply: Any, index: int) -> None:
            if isinstance(reply, r.NotAuthorized):
                reply = _refusal(explain(self.permissions(), OPERATE))
            answer = w.Answer(id, index or self.node.machine.applied_index, reply)
            self.write_reply(w.encode_response(answer), size)

        return done

    def _start_read(self, request: w.Read | w.FindRequest, size: int) -> Done:
        """Count a read with a reply of `size` bytes as in flight, as `_start_request` does."""
        done = self._start_request(request.id, _REQUEST_BYTES + size)

        def answered(reply: object, index: int) -> None:
            if isinstance(reply, r.NotAuthorized):
                self.refused(type(request).__name__)
                reply = _refusal(explain(self.permissions(), find_need(request)))
            elif type(reply) is w.UsersFound:
                reply = reply.without_newer_rights(self._level)
            done(downgrade(reply, self._level), index)

        return answered

    def _handle_read(self, request: w.Read) -> None:
        answered = self._start_read(request, self.node.expected_job_size)
        query = make_query(request, self.node, self.permissions)
        is_one_policy = isinstance(request, w.PoliciesRequest) and request.tube
        count_scanned = scan_nothing if is_one_policy else READS[type(request)].count_scanned
        self.session.read(query, answered, count_scanned)
        self.node.wake()

    def _find_jobs(self, request: w.FindRequest) -> None:
        if text := find_search_problem(request):
            self._reply_now(request.id, w.Failed(AdminOutcome.INVALID, text))
            return
        answered = self._start_read(request, MAX_SEARCHED_BYTES + self.node.expected_job_size)
        find_jobs(self.session, request, self.permissions, answered)
        self.node.wake()

    def _wait_for_job(self, request: w.WaitRequest) -> None:
        """Start a wait. It can take a long time, so it is not counted as in flight."""
        if max(map(len, (request.step, *(request.value or ())))) > MAX_UNIQUE_KEY_LENGTH:
            text = f"the tube, key or step is longer than {MAX_UNIQUE_KEY_LENGTH} characters"
            self._reply_now(request.id, w.Failed(AdminOutcome.INVALID, text))
            return
        self.node.job_waits.wait(
            self.session,
            request.awaited,
            request.timeout_ms,
            lambda: self.permissions().readable,
            partial(self._reply_now, request.id),
        )
        self.node.wake()

    def _change_access(self, request: w.ChangeAccessRequest) -> None:
        text, login = find_access_problem(request.changes), self.session.login
        if not (self.node.has_users or self._is_local or (login and login.how == "node")):
            text = "the first user must be created from the node's own host (`raftd init`)"
        if text:
            self._reply_now(request.id, w.Failed(AdminOutcome.INVALID, text))
            return
        done = self._start_request(request.id)
        submit_login(self.session, self.permissions, self.login_ended)
        methods = () if request.force else find_operator_methods(is_secure(self.transport))
        self.session.submit(c.ChangeAccess(self.session.number, request.changes, methods), done)
        self.node.wake()

    # -- the session --------------------------------------------------------------------------

    async def _attach(self, hello: w.SessionHello) -> None:
        """Attach the connection to the session. Reading is paused until the hello is answered."""
        cancel_if_active(self._hello_timeout)
        self._name = hello.name[:UNTRUSTED_TEXT_CHARACTERS]
        self.set_paused(True)
        self._silence_limit_s = to_limit_s(hello.silence_ms)
        if hello.silence_ms:
            self._max_stall_s = self._silence_limit_s
        shorten_keepalive(self.transport)
        login = self.session.login
        if login is not None and login.how == "node":  # the state machine does not know the members
            is_valid = wait_for(self.session.read, is_login_valid(self.permissions))
            self.node.wake()
            if not await is_valid:
                raise AdminRefused(AdminOutcome.NOT_AUTHORIZED, LOGIN_FAILED)
        self._client = self.node.open_client_session(self.abort, self._session_replied)
        self._client.login, self._client.deliveries = login, self.session.deliveries
        self._session_token = hello.session_token
        self._client.attach(hello.session_token, self._name or self.host or "")
        self._silence = SilenceTimer(self.node, self._client, self, hello.silence_ms, hello.level)
        self.node.wake()

    def _attached(self, attached: r.Attached) -> None:
        self._applied_id = attached.last_id
        config = self.node.config
        self._accept_hello(
            w.AttachedHello(
                config.cluster,
                config.node,
                self.node.max_job_size,
                attached.session,
                attached.epoch,
                attached.last_id,
                self.node.machine.settings.session_timeout_ms,
                round(self._silence_limit_s * 1_000),
                config.level,
                cluster_level=self.node.machine.level,
            )
        )

    def _handle_operation(self, request: w.OperationRequest) -> None:
        id, operation = request.id, request.what
        text = find_problem(operation)
        if self._client is None:
            text = "this connection has no session; request one in the hello message"
        elif id in self._request_sizes or id in self._waiting_reserves or not 0 < id < 1 << 63:
            text = "id: must be greater than all previous ids, and at least 1"
        elif len(request.waiting) > MAX_WAITING_RESERVES:
            text = f"waiting: must contain at most {MAX_WAITING_RESERVES} ids"
        if text:
            self._reply_now(id, w.Failed(AdminOutcome.INVALID, text))
        elif type(operation) in WITHOUT_DATA:
            self._pass_on(request, operation, _REQUEST_BYTES)
        elif id <= self._applied_id:
            self._submit(request)
        elif type(operation) is operations.Put and self._is_drained(request):
            self._reply_now(id, DRAINING)
        elif reply := find_rejection(operation, self.node):
            self._reply_now(id, reply)
        elif type(operation) is operations.SetSchedule and operation.plan is not None:
            self._check_calendar(request, operation.plan)
        else:
            self._submit(request)

    def _is_drained(self, put: w.OperationRequest) -> bool:
        """Return whether a put is rejected because of drain mode.

        That includes a put that was sent before the client learned of a rejection. The client will
        send the rejected put again, and this put must follow it.
        """
        if self._context.draining:
            self._drained_id = put.id
            return True
        return put.answered <= self._drained_id and self._level >= _MOVING_CLIENT_LEVEL

    def _check_calendar(self, request: w.OperationRequest, plan: operations.Plan) -> None:
        """Validate a schedule's timing settings, then submit the operation.

        Validating a cron expression is slow, so it may be deferred to a later loop iteration. The
        connection pauses until then, because operations must reach the log in id order.
        """
        done = self._start_request(request.id)
        self.set_paused(True)

        def checked(problem: object, index: int) -> None:
            self.set_paused(False)
            if problem:
                done(w.Failed(AdminOutcome.INVALID, str(problem)), 0)
            elif not self.is_closed:
                self.request_withdrawn(_REQUEST_BYTES)
                self._submit(request)

        self.session.local(lambda: find_time_problem(plan), checked, CRON_UNITS)
        self.node.wake()

    def _submit(self, request: w.OperationRequest) -> None:
        """Prepare an operation, and submit it to the log."""
        if self._client is None:
            return
        id, machine, operation = request.id, self.node.machine, request.what
        if type(operation) is operations.Put and operation.key:
            put = add_fingerprint(request, operation, machine, self._client.login)
            operation = match_earlier_sibling(request, put, machine, self._session_token)
        operation = prepare(operation, machine, self.permissions, self._level)
        if type(operation) is operations.Reserve and operation.timeout_ms != 0:
            # A reserve can wait for a long time, so it is not counted as in flight.
            if len(self._waiting_reserves) >= MAX_WAITING_RESERVES:
                self._reply_now(id, r.TooMany())
                return
            self._waiting_reserves.add(id)
            self._pass_on(request, operation, 0)
        else:
            self._pass_on(request, operation, _REQUEST_BYTES + max_bytes(operation))

    def _pass_on(
        self, request: w.OperationRequest, operation: operations.Operation, size: int
    ) -> None:
        """Pass a prepared operation to the session. Unless `size` is 0, it counts as in flight."""
        assert self._client is not None
        id = request.id
        if size:
            self._request_sizes[id] = size
            self.request_started(size)
        if self.node.has_users or type(operation) is operations.RunSchedule:
            self._operations[id] = request.what
            if len(self._operations) > MAX_PENDING_REQUESTS + MAX_WAITING_RESERVES:
                del self._operations[next(iter(self._operations))]
        self._client.submit(
            id, request.answered, request.waiting, operation, id <= self._applied_id
        )
        self.node.wake()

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
        if type(reply) is r.Pushed:
            self.send(w.encode_response(w.Answer(id, index, reply)))
        elif type(reply) in _ADAPTED_REPLIES:
            self._adapt_reply(id, reply, index)
        else:
            self._answer(id, reply, index)  # type: ignore[arg-type]  # `Attached` is adapted

    def _adapt_reply(self, id: int, reply: object, index: int) -> None:
        """Handle a reply that concerns the connection, or whose form depends on the client."""
        match reply:
            case r.Attached():
                if self._acquire_connection():
                    self._attached(reply)
            case r.TakenOver():
                self.send(w.encode_response(w.Answer(id, index, reply)))
                self.finish()
            case r.NotAuthorized() if id == 0:
                self.login_ended()
            case r.NotAuthorized():
                self._answer(id, self._operation_refused(id), index)
            case r.StopNotice() | r.JournalNotice() if id or self._level >= reply.since:
                self._answer(id, reply, index)
            case r.OutOfMemory():
                self._answer(id, self._explain_rejection(self._operations.get(id), reply), index)

    def _answer(self, id: int, reply: r.OperationReply | w.NodeReply, index: int) -> None:
        """Send the reply to an operation."""
        if self._operations and type(reply) is not r.Subscribed:
            self._operations.pop(id, None)
        if self._level < FEATURE_LEVEL and type(reply) is r.Checkpointed:
            reply = downgrade(reply, self._level)  # unknown fields take a slow path in the client
        data = w.encode_response(w.Answer(id, index, reply))
        if (size := self._request_sizes.pop(id, None)) is not None:
            self.write_reply(data, size)
        else:
            self._waiting_reserves.discard(id)
            self.send(data)

    def _explain_rejection(
        self, operation: object, reply: r.OutOfMemory
    ) -> r.OutOfMemory | r.TubeFull:
        """Return the reply to an operation that lacked space, in a form that the client expects."""
        if self._level >= w.NoSpace.since:
            return self.node.explain_rejection(reply)
        is_run = isinstance(operation, operations.RunSchedule)
        return r.TubeFull() if is_run else downgrade(reply, self._level)

    def _operation_refused(self, id: int) -> w.Failed | r.NotAuthorized:
        """Log a refused operation. Return the reply, which newer clients receive with a reason."""
        operation = self._operations.pop(id, None)
        record_refused_puts(self.permissions(), operation)
        self.refused("an operation" if operation is None else describe(operation))
        if self._level < REVOCATION_LEVEL:
            return r.NotAuthorized()
        return _refusal(explain_commands(self.permissions(), [operation]))

    @property
    def is_listening(self) -> bool:
        """See `WatchedConnection.is_listening`."""
        return self._is_reading and not self._is_queued

    @property
    def is_host_unresponsive(self) -> bool:
        """See `WatchedConnection.is_host_unresponsive`."""
        return is_host_unresponsive(self.transport, HOST_TIMEOUT_S)

    def give_up(self, reason: str) -> None:
        """See `WatchedConnection.give_up`."""
        if not self.is_closed:
            self._log.info(
                "closed the connection from client {name!r}: {reason}",
                name=self._name,
                reason=reason,
            )
            self.abort()


#: The grant that each request type needs in a cluster with users, or None if a login is enough.
#: Permissions for individual tubes and jobs are checked when the request is executed.
REQUIRED_PERMISSIONS: dict[type, Need | None] = {
    **dict.fromkeys(
        (
            w.OperationRequest,
            w.PingRequest,
            w.Unknown,
            w.JobRequest,
            w.UniqueRequest,
            w.GroupsRequest,
            w.FiguresRequest,
            w.ErrorsRequest,
            w.AttentionRequest,
            w.ChildResultsRequest,
            w.CheckpointsRequest,
            w.StepValuesRequest,
            w.NextRequest,
            w.TubesRequest,
            w.TubeRequest,
            w.JobEventsRequest,
            w.PoliciesRequest,
            w.CountRequest,
            w.SchedulesRequest,
            w.ResultRequest,
            w.WaitRequest,
            w.FindRequest,
            w.WhoAmIRequest,
            w.WorkersRequest,
            w.MembersRequest,
        ),
        None,
    ),
    **dict.fromkeys((w.StatusRequest, w.SnapshotsRequest), OBSERVE_ALL),
    **dict.fromkeys(
        (
            w.UsersRequest,
            w.AuditRequest,
            w.ChangeAccessRequest,
            w.BackupRequest,
            w.ChunkRequest,
            w.BackupJobRequest,
            w.ScrubRequest,
            w.StopIntentRequest,
            *get_args(ClusterRequest),
        ),
        OPERATE,
    ),
}


def _find_level(request: _Request) -> int:
    """Return the feature level that the cluster needs to store what a request changes."""
    if type(request) is w.OperationRequest:
        return required_level(request.what)
    return required_level(request.changes) if type(request) is w.ChangeAccessRequest else 0


def _is_allowed(permissions: Permissions, request: _Request) -> bool:
    """Return whether a request is allowed. A joining node can list the members and add itself."""
    if (joining := permissions.joining) and (
        isinstance(request, w.MembersRequest)
        or (isinstance(request, w.AddMemberRequest) and request.node == joining)
    ):
        return True
    need = REQUIRED_PERMISSIONS.get(type(request))
    if need is None:
        return permissions.user is not None
    return permissions.can_observe_all if need == OBSERVE_ALL else permissions.is_operator


class ClientServerFactory(ConnectionFactory):
    connection_type = ClientProtocol
