"""The client listener: binary frames with numbered requests (`docs/protocol.md`)."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from enum import Enum, auto
from functools import partial
from typing import Any, cast

import msgspec
from twisted.internet.defer import CancelledError, Deferred, TimeoutError
from twisted.internet.protocol import connectionDone
from twisted.logger import Logger
from twisted.python.failure import Failure

from raftd.addresses import format_address
from raftd.config import is_loopback
from raftd.errors import FrameError
from raftd.jobs import commands as c
from raftd.jobs import operations
from raftd.jobs import replies as r
from raftd.jobs.budget import CALENDAR_STEPS, LONG_REPLY_STEPS
from raftd.jobs.levels import downgrade, required_level
from raftd.jobs.machine import StateMachine
from raftd.jobs.rights import Login
from raftd.limits import (
    HELLO_TIMEOUT_S,
    MAX_DELIVERED_BYTES,
    MAX_HELLO_FRAME_BYTES,
    MAX_PUT_BYTES,
    MAX_WAITING_RESERVES,
    PASSWORD_TIMEOUT_S,
    SESSION_TOKEN_BYTES,
    UNTRUSTED_TEXT_CHARACTERS,
)
from raftd.node.client_session import ClientSession
from raftd.node.loop import Node
from raftd.node.occurrences import find_time_problem
from raftd.node.session import scan_nothing, size_of
from raftd.raft.messages import (
    AddMember,
    AdminRequest,
    MemberAddress,
    PromoteMember,
    RemoveMember,
    TransferLeadership,
)
from raftd.raft.outcomes import AdminResult, Outcome, Refused
from raftd.server.access import (
    check_operator,
    describe_admin_request,
    hide_unreadable_origin,
    is_login_valid,
    keep_hidden_dead_letter,
    submit_login,
)
from raftd.server.client_reads import READS, make_query
from raftd.server.limiter import ConnectionLimiter
from raftd.server.protocol import MAX_PENDING_REQUESTS, ClientConnection, ConnectionFactory
from raftd.server.sockets import is_secure
from raftd.server.stats import Counters, overview
from raftd.server.waiting import back_up, wait_for
from raftd.wire import client as w
from raftd.wire.checks import find_access_problem, find_problem
from raftd.wire.early import EarlyFailed, EarlyRequest, to_command
from raftd.wire.frames import FrameDecoder

_REQUEST_BYTES = 64
#: Seconds without data after which a connection with a session is closed. The client's host may
#: have failed, and pending reserves would still receive jobs.
IDLE_TIMEOUT_S = 15.0


#: The reply to unauthorized requests other than operations. All client versions support it.
_NOT_AUTHORIZED = w.Failed(
    Outcome.NOT_AUTHORIZED,
    "not authorized (`raftd user whoami` shows the permissions)",
)
_LOGIN_FAILED = "authentication failed: use a valid token, password or certificate"
_DRAINING = w.Failed(
    Outcome.DRAINING, "this node is draining and rejects new jobs; use another node"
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


class ClientProtocol(ClientConnection):
    """A client protocol connection."""

    listener = "client"
    _log = Logger("raftd.client")

    def __init__(
        self, node: Node, clock: Any, limiter: ConnectionLimiter, counters: Counters
    ) -> None:
        super().__init__(node, clock, limiter)
        self._counters = counters
        self._decoder = FrameDecoder()
        self._greeted = False
        self._hello_timeout: Any = None
        self._client: ClientSession | None = None
        self._name = ""  # the name that the client has sent, for log messages
        self._level = 0  # the feature level that the client supports
        #: Requests up to this id are already applied; a retry only fetches the reply.
        self._applied_id = 0
        self._request_sizes: dict[int, int] = {}  # sizes of pending requests by id
        self._waiting_reserves: set[int] = set()  # ids of pending reserves with a timeout
        #: Descriptions of the newest requests for the log, in a cluster with users.
        self._descriptions: dict[int, str] = {}
        self._silence_timer: Any = None
        self._has_received_data = False

    def connectionMade(self) -> None:
        super().connectionMade()
        self._hello_timeout = self._clock.callLater(HELLO_TIMEOUT_S, self._hello_timed_out)

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        super().connectionLost(reason)
        self._stop_waiting_for_hello()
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

    async def _greet(self, hello: w.ClientHello | w.SessionHello) -> None:
        """Log the client in and reply to its hello. No request is read before the reply."""
        try:
            self._check_hello(hello)
            self._level = getattr(hello, "level", 0)
            if isinstance(hello, w.SessionHello) and (hello.token or hello.password):
                self.session.login = await self._log_in(hello)
            elif self.session.login is not None and self.node.has_users:
                await self._check_certificate(hello, self.session.login)
            if self.is_unauthenticated():
                self._refuse(_LOGIN_FAILED, Outcome.NOT_AUTHORIZED, "not-authenticated")
            elif isinstance(hello, w.SessionHello) and hello.session:
                await self._attach(hello)
            elif self._acquire_connection():
                config = self.node.config
                self._accept_hello()
                self.send(
                    w.encode_hello(w.NodeHello(config.cluster, config.node, self.node.max_job_size))
                )
                self.set_paused(False)
        except CancelledError:  # the connection was closed
            pass
        except FrameError as error:
            self._refuse(str(error))
        except Refused as refused:
            self.session.login = None
            self._refuse(refused.result.text, refused.result.outcome)

    def _check_hello(self, hello: w.ClientHello | w.SessionHello) -> None:
        """Raise FrameError if the hello is invalid."""
        cluster = self.node.config.cluster
        if hello.cluster not in ("", cluster):
            raise FrameError(f"wrong cluster {hello.cluster!r}: this is {cluster!r}")
        if not isinstance(hello, w.SessionHello) or not hello.session:
            return
        if len(hello.session) != SESSION_TOKEN_BYTES:
            raise FrameError(f"session: must be {SESSION_TOKEN_BYTES} random bytes")
        if not self.node.supports_client_sessions:
            raise FrameError(
                "not all nodes support sessions yet, or no leader has been elected since this node "
                "started; try again, or upgrade all nodes"
            )

    async def _log_in(self, hello: w.SessionHello) -> Login:
        """Return the login for the token or password in the hello. Raises Refused if it is not
        valid, and FrameError for passwords without TLS."""
        self.set_paused(True)
        self.session.login = None
        if hello.token:
            login = self.authentication.by_token(hello.user, hello.token)
        elif not is_secure(self.transport):
            raise FrameError("passwords are only accepted over TLS (raftds://)")
        else:
            self._stop_waiting_for_hello()
            self._hello_timeout = self._clock.callLater(
                PASSWORD_TIMEOUT_S + HELLO_TIMEOUT_S, self._hello_timed_out
            )
            login = await self._wait_for(
                self.authentication.by_password,
                *(self.node.machine, hello.user, hello.password, self.host),
                lambda: not self.is_closed,
            )
            if login is None:
                raise Refused(
                    Outcome.BUSY,
                    "too many passwords are waiting to be checked; try again, or use a token",
                )
        is_valid = login is not None and await self._wait_for(self.confirm, login)
        login = login or Login("token", hello.user)
        delay_s = self.authentication.record_result(is_valid, self.host, login)
        if not is_valid:
            await self._wait_for(self._clock.callLater, delay_s)
            raise Refused(Outcome.NOT_AUTHORIZED, _LOGIN_FAILED)
        return login

    async def _wait_for(self, start: Callable[..., object], *args: Any) -> Any:
        """Call `waiting.wait_for`. Raises CancelledError if the connection is closed while it
        waits."""
        result = await wait_for(start, *args)
        if self.is_closed:
            raise CancelledError
        return result

    async def _check_certificate(self, hello: w.ClientHello | w.SessionHello, login: Login) -> None:
        """Raise Refused if the certificate login is not valid. A joining node is not a member yet,
        but can connect without a session."""
        self.set_paused(True)
        has_session = isinstance(hello, w.SessionHello) and bool(hello.session)
        if await self._wait_for(self.confirm, login) or (
            self.permissions().joining and not has_session
        ):
            return
        if login.how == "node":
            text = f"the certificate belongs to {login.user}, which is not a member of the cluster"
        else:
            text = (
                f"the certificate belongs to {login.user!r}, which is not a user of the cluster "
                "(`raftd user add`)"
            )
        raise Refused(Outcome.NOT_AUTHORIZED, text)

    def _acquire_connection(self) -> bool:
        """Acquire a slot in the user's quota, or refuse the connection and return False."""
        login = self.session.login
        if login is None or self.log_in(login):
            return True
        self.refused("connection quota exceeded", login, "over-quota")
        self._refuse(
            "the user has reached the maximum number of connections to this node",
            Outcome.NOT_AUTHORIZED,
            counted_as=None,
        )
        return False

    def _reject_unauthenticated(self) -> None:
        self.session.login = None
        self._refuse(_LOGIN_FAILED, Outcome.NOT_AUTHORIZED)

    def login_ended(self) -> None:
        """Close the connection when its login expires or is revoked.

        The session can have pending reserves and subscriptions even if no request is in flight.
        """
        self._reject_unauthenticated()

    def _accept_hello(self) -> None:
        self._greeted = True
        self._stop_waiting_for_hello()
        # The largest requests are puts. Accept slightly larger frames, so that the client receives
        # an error message for a job that is too large.
        self._decoder.greeted(
            2 * max(self.node.max_job_size, MAX_PUT_BYTES) + MAX_HELLO_FRAME_BYTES
        )

    def _stop_waiting_for_hello(self) -> None:
        if self._hello_timeout is not None and self._hello_timeout.active():
            self._hello_timeout.cancel()

    def _hello_timed_out(self) -> None:
        if self._is_queued:  # the hello may have been received but not handled
            self._hello_timeout = self._clock.callLater(HELLO_TIMEOUT_S, self._hello_timed_out)
        elif self._is_paused:
            self._refuse(
                f"the cluster did not check the login within {HELLO_TIMEOUT_S:g} s; try again",
                Outcome.NO_LEADER,
            )
        elif not self.is_closed:
            self._limiter.refusals[self.listener, "login-timeout"] += 1
            self._refuse(f"no hello within {HELLO_TIMEOUT_S:g} s")

    def _refuse(
        self,
        reason: str,
        outcome: Outcome = Outcome.INVALID,
        counted_as: str | None = "failed-login",
    ) -> None:
        """Close the connection. `counted_as` is the metric label for an unauthorized hello."""
        if not self.is_closed:
            reason = reason[:UNTRUSTED_TEXT_CHARACTERS]
            address = self.transport.getPeer()
            who = format_address(
                str(getattr(address, "host", address)), getattr(address, "port", "")
            )
            if outcome is Outcome.NOT_AUTHORIZED and not self._greeted and counted_as:
                self._limiter.refusals[self.listener, counted_as] += 1
            if self._limiter.can_log(self.host):
                self._log.info("refused the client at {who}: {reason}", who=who, reason=reason)
            self.send(w.encode_response(w.Answer(0, 0, w.Failed(outcome, reason))))
            self.finish()

    def _handle(self, request: w.Request | EarlyRequest | w.Unknown) -> None:
        size = _REQUEST_BYTES
        if self.node.has_users and not self._is_allowed(request):
            self.refused(type(request).__name__)
            reply = (
                _to_early_reply(_NOT_AUTHORIZED)
                if isinstance(request, EarlyRequest)
                else _NOT_AUTHORIZED
            )
            self.send(w.encode_response(w.Answer(request.id, 0, reply)))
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
                self.send(w.encode_response(w.Answer(id, 0, w.Failed(Outcome.INVALID, text))))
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
                self.send(w.encode_response(w.Answer(request.id, 0, failures)))
            case w.MembersRequest():
                self.request_started(size)
                self.session.local(self._members, partial(self._reply_to, request.id, size))
            case w.BackupRequest():
                Deferred.fromCoroutine(self._reply(request.id, size, self._back_up()))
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
                Deferred.fromCoroutine(self._reply(request.id, size, self._administer(request)))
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
            self.session.local(lambda: _DRAINING, answered)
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
            self.send(w.encode_response(w.Answer(request.id, 0, w.Failed(Outcome.INVALID, text))))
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

    async def _administer(self, request: _AdminRequest) -> object:
        """Record an admin request in the audit log, then execute it. Return the reply."""
        admin_request = _admin_request(request)
        joining = request.node if isinstance(request, w.AddMemberRequest) else 0
        allowed = wait_for(self.session.read, check_operator(self.permissions, joining))
        self.node.wake()
        try:
            if not await allowed.addTimeout(HELLO_TIMEOUT_S, self._clock):
                return _NOT_AUTHORIZED
        except TimeoutError:
            return w.Failed(Outcome.NO_LEADER, "no leader is known; try again after the election")
        if self.node.supports_users:  # otherwise the cluster cannot have users yet
            reply = await self._record(describe_admin_request(admin_request))
            if not isinstance(reply, r.MayOperate):
                return reply
        result: AdminResult = await wait_for(self.node.administer, admin_request)
        if result.is_done:
            return w.Done()
        if self.node.supports_users and result.outcome is not Outcome.UNKNOWN:
            await self._record(describe_admin_request(admin_request, is_refused=True))
        return w.Failed(result.outcome, result.text)

    def _record(self, action: tuple[str, str]) -> Deferred[object]:
        """Add an action to the audit log. Return the reply."""
        if (login := self.session.login) is not None:
            self.session.submit(c.LogIn(self.session.number, login), _ignore_reply)
        done = wait_for(self.session.submit, c.Operate(self.session.number, *action))
        self.node.wake()
        return done

    async def _back_up(self) -> object:
        """Write a backup and return the reply."""
        # The read ensures that this node has applied all acknowledged changes.
        allowed = wait_for(self.session.read, check_operator(self.permissions))
        self.node.wake()
        if not await allowed:
            return _NOT_AUTHORIZED
        snapshot, problem = await back_up(self.node)
        if snapshot is None:
            return w.Failed(Outcome.NO_SNAPSHOT, f"no snapshot could be written: {problem}")
        return w.BackupReply(snapshot.index, snapshot.size_bytes)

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
                raise Refused(Outcome.NOT_AUTHORIZED, _LOGIN_FAILED)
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
        elif id <= self._applied_id:
            pass
        elif (
            isinstance(operation, operations.SetSchedule)
            and operation.plan is not None
            and len(operation.plan.job.body) > self.node.max_job_size
        ):
            self._reject_operation(id, r.JobTooBig())
            return
        elif isinstance(operation, operations.Put) and self._counters.draining:
            self._reject_operation(id, _DRAINING)
            return
        elif (
            isinstance(operation, operations.Put)
            and len(operation.jobs) > 1
            and sum(len(job.body) for job in operation.jobs) > MAX_PUT_BYTES
        ):
            text = f"jobs: the total size must be at most {MAX_PUT_BYTES} bytes"
        elif isinstance(operation, operations.Put) and any(
            len(job.body) > self.node.max_job_size for job in operation.jobs
        ):
            self._reject_operation(id, r.JobTooBig())
            return
        if text or self._client is None:
            self._reject_operation(id, w.Failed(Outcome.INVALID, text))
            return
        if (
            isinstance(operation, operations.SetSchedule)
            and operation.plan is not None
            and id > self._applied_id
        ):
            self._check_calendar(request, operation.plan)
            return
        self._submit(request, operation)

    def _check_calendar(self, request: w.OperationRequest, plan: operations.Plan) -> None:
        """Validate the times of a schedule, then submit the operation. Validating a cron expression
        is slow, so it may have to wait for a later loop iteration."""
        self.request_started(_REQUEST_BYTES)

        def checked(problem: Any, index: int) -> None:
            if problem:
                self._reply_to(request.id, _REQUEST_BYTES, w.Failed(Outcome.INVALID, problem), 0)
            elif not self.is_closed:
                self.request_withdrawn(_REQUEST_BYTES)
                self._submit(request, request.what)

        self.session.local(lambda: find_time_problem(plan), checked, CALENDAR_STEPS)
        self.node.wake()

    def _submit(self, request: w.OperationRequest, operation: operations.Operation) -> None:
        """Submit an operation to the log."""
        id = request.id
        if self._client is None:
            return
        if isinstance(operation, operations.Reserve) and operation.timeout_ms != 0:
            # A reserve can wait for a long time, so it is not counted as in flight.
            if len(self._waiting_reserves) >= MAX_WAITING_RESERVES:
                self._reject_operation(id, r.TooMany())
                return
            self._waiting_reserves.add(id)
        else:
            size = _REQUEST_BYTES + _max_bytes(operation)
            self._request_sizes[id] = size
            self.request_started(size)
        if isinstance(operation, operations.Put) and (
            operation.takes_default_pri or operation.takes_default_ttr
        ):
            operation = with_defaults(operation, self.node.machine)
        if isinstance(operation, operations.SetPolicies):
            permissions = self.permissions()
            operation = operations.SetPolicies(
                [keep_hidden_dead_letter(permissions, change) for change in operation.changes]
            )
        if isinstance(operation, operations.Replay):
            operation = hide_unreadable_origin(self.permissions(), operation)
        if self.node.has_users:
            self._descriptions[id] = _describe(operation)
            if len(self._descriptions) > MAX_PENDING_REQUESTS + MAX_WAITING_RESERVES:
                del self._descriptions[next(iter(self._descriptions))]
        self._client.ask(id, request.answered, request.waiting, operation, id <= self._applied_id)
        self.node.wake()

    def _reject_operation(self, id: int, reply: w.Failed | r.TooMany | r.JobTooBig) -> None:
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

    def _members(self) -> w.Members:
        raft = self.node.raft
        is_settled = (
            raft.membership.index <= raft.log.commit_index and not raft.membership.latest.outgoing
        )
        config = self.node.config
        timings = (config.election_timeout_ms, config.heartbeat_ms)
        return w.Members(config.cluster, raft.leader, is_settled, raft.membership.latest, *timings)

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


_AdminRequest = (
    w.TransferRequest | w.AddMemberRequest | w.PromoteMemberRequest | w.RemoveMemberRequest
)


def _admin_request(request: _AdminRequest) -> AdminRequest:
    match request:
        case w.TransferRequest(node=node):
            return TransferLeadership(node)
        case w.AddMemberRequest(node=node, host=host, peer=peer, client=client):
            return AddMember(node, MemberAddress(host, peer, client))
        case w.PromoteMemberRequest(node=node):
            return PromoteMember(node)
        case w.RemoveMemberRequest(node=node):
            return RemoveMember(node)


def _describe(operation: operations.Operation) -> str:
    """Return a description of an operation for log messages."""
    tubes = getattr(operation, "tubes", None) or [getattr(operation, "tube", "")]
    return f"{type(operation).__name__.lower()} {' '.join(tubes)}".strip()


def _ignore_reply(reply: object, index: int) -> None:
    pass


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


def with_defaults(put: operations.Put, machine: StateMachine) -> operations.Put:
    """Replace a missing priority or time to run with the tube's default, as known to this node."""
    tube = machine.policies.tubes.get(put.tube)
    if tube is None or tube.policy is None:
        return put
    policy = tube.policy
    has_pri = put.takes_default_pri and policy.default_pri is not None
    has_ttr = put.takes_default_ttr and bool(policy.default_ttr_ms)
    return msgspec.structs.replace(
        put,
        jobs=[
            operations.NewJob(
                policy.default_pri if has_pri and policy.default_pri is not None else job.pri,
                job.delay_ms,
                policy.default_ttr_ms if has_ttr else job.ttr_ms,
                job.body,
            )
            for job in put.jobs
        ],
    )


def _max_bytes(operation: operations.Operation) -> int:
    """Return the maximum size of an operation and its reply."""
    if isinstance(operation, operations.Put):
        return sum(len(job.body) for job in operation.jobs)
    return (
        MAX_DELIVERED_BYTES if isinstance(operation, operations.Reserve | operations.Cancel) else 0
    )


class ClientServerFactory(ConnectionFactory):
    protocol = ClientProtocol
    listener = "client"
