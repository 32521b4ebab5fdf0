"""The commands and queries of one HTTP request, with a deadline.

The node serves sessions, but HTTP clients have none. An `Exchange` opens a session for a single
request, and turns the node's callbacks into results that a handler can await.
"""

from collections.abc import Callable, Iterable
from typing import Any, Self

from twisted.internet.defer import CancelledError, Deferred

from raftd.common.clock import Clock, DelayedCall, cancel_if_active
from raftd.common.limits import HTTP_REPLY_TIMEOUT_S
from raftd.protocol.schema import commands as c
from raftd.protocol.schema import operations as o
from raftd.protocol.schema import replies as r
from raftd.protocol.schema.users import Login
from raftd.server.jobs import queries
from raftd.server.jobs.auth.permissions import Need
from raftd.server.jobs.machine import StateMachine
from raftd.server.listeners.auth.read_permissions import Permissions, submit_login
from raftd.server.listeners.auth.refusals import explain, explain_commands, record_refused_puts
from raftd.server.node.gateway.ordered_channel import (
    ChannelState,
    Done,
    OrderedChannel,
    scan_nothing,
)
from raftd.server.node.node import Node
from raftd.server.web.http.problems import RETRY_SOON, Rejected
from raftd.server.web.http.site import HttpRequest, do_nothing

#: The maximum time in seconds that an idle session stays open.
IDLE_SESSION_S = 0.05


def has_missed(reply: object) -> bool:
    """Return whether the reply to an operation on jobs reports a job that was not changed."""
    return bool(reply.jobs) if isinstance(reply, r.UnchangedJobs) else isinstance(reply, r.NotFound)


class SessionPool:
    """Idle sessions for reuse by later requests with the same login.

    Closing a session requires a command, and often an extra log entry that delays the client's next
    request.
    """

    def __init__(self, node: Node, clock: Clock) -> None:
        self._node = node
        self._clock = clock
        self._idle: dict[Login | None, list[OrderedChannel]] = {}

    def take(self, login: Login | None, on_lost: Callable[[], None]) -> OrderedChannel:
        """Return an idle session, or open a new one."""
        idle = self._idle.get(login)
        while idle:
            session = idle.pop()
            if session.number in self._node.gateway.sessions:  # otherwise it was abandoned
                session.on_lost = on_lost
                return session
        return self._node.open_session(on_lost)

    def keep(self, session: OrderedChannel) -> None:
        """Return a session to the pool. It must have no pending requests, reservations or selected
        tubes."""
        if not self._idle:
            self._clock.callLater(IDLE_SESSION_S, self._close_idle)
        session.on_lost = do_nothing
        self._idle.setdefault(session.login, []).append(session)

    def _close_idle(self) -> None:
        for sessions in self._idle.values():
            for session in sessions:
                session.close()
        self._idle.clear()
        self._node.wake()


class Exchange:
    """A context manager that provides a session for one HTTP request.

    If the request handler has not finished after `within_s` seconds, or if its outcome can no
    longer be determined, the client receives an error and the handler is cancelled. It is also
    cancelled if the client disconnects. Set `no_effect_on_timeout` if commands that complete after
    the timeout are undone or harmless; the error then states that nothing was changed. Pass a
    `pool` only if the commands leave no state in the session.
    """

    def __init__(
        self,
        node: Node,
        clock: Clock,
        call: HttpRequest,
        within_s: float = HTTP_REPLY_TIMEOUT_S,
        no_effect_on_timeout: bool = False,
        pool: SessionPool | None = None,
    ) -> None:
        self._pool = pool
        self._node = node
        self._call = call
        self._no_effect_on_timeout = no_effect_on_timeout
        self._deadline: DelayedCall | None = clock.callLater(within_s, self._deadline_passed)
        self._waiting: Deferred[Any] | None = None
        #: The replies to all commands of the latest `submit`.
        self._replies: list[r.Reply] = []
        self.session = pool.take(call.login, self._lost) if pool else node.open_session(self._lost)
        self.session.login = call.login
        self.session.deliveries.is_open = False  # a handler that has sent its jobs calls `leave`
        self._is_login_submitted = call.login is None
        call.on_disconnect = self.cancel

    def __enter__(self) -> Self:
        return self

    def __exit__(self, error: type[BaseException] | None, *details: object) -> None:
        """End the session and release its reservations, or return it to the pool."""
        self.cancel_deadline()
        if self._pool is not None and error is None:
            self._pool.keep(self.session)
        else:
            self.session.close()
            self._node.wake()
        # Break the reference cycle between the exchange, request and connection, because it may
        # never be collected (`garbage_collector.py`).
        self._waiting = None
        self._call.on_disconnect = self._call.on_login_ended = do_nothing

    @property
    def number(self) -> int:
        return self.session.number

    def cancel_on_logout(self) -> None:
        """Reply with 401 when the caller's login expires or is revoked. Use this for long polls."""

        def ended() -> None:
            if self._call.is_open:
                self._call.problem("not-authenticated")
                self.cancel()

        self._call.on_login_ended = ended

    def permissions(self) -> Permissions:
        """Return the caller's current permissions."""
        return Permissions(self._node, self.session.login)

    def perform(self, operation: o.ConnectionOperation) -> Deferred[Any]:
        """Run an operation that the cluster supports. Return the reply. Raises Rejected."""
        if type(operation) is o.Put and operation == o.Put(operation.tube, operation.jobs[:1]):
            # The short command of the line protocol is faster to apply.
            job = operation.jobs[0]
            fields = job.pri, job.delay_ms, job.ttr_ms, job.body, operation.tube
            return self.submit(c.Put(self.number, *fields))
        return self.submit(c.Perform(self.number, operation))

    async def perform_all(self, operations: Iterable[o.ConnectionOperation]) -> list[r.Reply]:
        """Run operations without waiting for each other. Return all replies. Raises Rejected."""
        await self.submit(*(c.Perform(self.number, operation) for operation in operations))
        return self._replies

    async def reserve(self, operation: o.Reserve) -> list[r.Job | r.Reserved]:
        """Reserve jobs. The list is empty after a timeout. Raises Rejected."""
        reply = await self.perform(operation)
        # Drop the references to the bodies, because the exchange lasts until the reply is sent.
        self._replies, self._waiting = [], None
        if isinstance(reply, r.Reserved):  # the reserve has waited
            return [reply]
        return list(reply.jobs) if isinstance(reply, r.Jobs) else []

    def submit(self, *commands: c.Command) -> Deferred[Any]:
        """Run the commands. Return the reply to the last one. Raises Rejected."""
        if not self._is_login_submitted:
            self._is_login_submitted = True
            submit_login(self.session, self.permissions, self._login_refused)
        replies = self._replies = []
        done = self._start_wait()

        def replied(reply: Any, index: int) -> None:
            replies.append(reply)
            if isinstance(reply, r.NotAuthorized):
                record_refused_puts(self.permissions(), commands[len(replies) - 1])
                reason = explain_commands(self.permissions(), commands)
                self._resume(done, Rejected("not-authorized", reason))
            elif len(replies) == len(commands) or isinstance(reply, r.OverQuota):
                self._resume(done, reply)

        for command in commands:
            self.session.submit(command, replied)
        self._node.wake()
        return done

    async def read(
        self,
        query: queries.Query,
        count_scanned: Callable[[StateMachine], int] = scan_nothing,
    ) -> Any:
        """Run a linearizable query, which can raise Rejected. Return the result.

        The session might not exist in the state machine, because reads do not write to the log.
        `count_scanned` returns the number of items that the query scans in addition to its result.
        """

        def checked(machine: StateMachine, now_ms: int, node: int, session: int) -> object:
            try:
                return query(machine, now_ms, node, session)
            except Rejected as rejected:
                return rejected

        return await self.run(lambda done: self.session.read(checked, done, count_scanned))

    async def compute(self, make_reply: Callable[[], object], steps: int) -> Any:
        """Call `make_reply` once the work budget has `steps` steps available. Return the result."""
        return await self.run(lambda done: self.session.local(make_reply, done, steps))

    async def run(self, start: Callable[[Done], None], *needs: Need) -> Any:
        """Start a request on the session, and return the result that it passes to its callback.

        `needs` are the rights that the request checks, which explain a refusal.
        """
        done = self._start_wait()
        start(lambda result, index: self._resume(done, result))
        self._node.wake()
        if isinstance(result := await done, r.NotAuthorized):
            raise Rejected("not-authorized", explain(self.permissions(), *needs))
        return result

    def wait[T](self, done: Deferred[T]) -> Deferred[T]:
        """Arrange for `done` to be cancelled on timeout or disconnect, and return it."""
        self._waiting = done
        return done

    def _start_wait(self) -> Deferred[Any]:
        if self.session.state is ChannelState.CLOSED:
            raise CancelledError
        self._waiting = Deferred()
        return self._waiting

    def _resume(self, done: Deferred[Any], result: object) -> None:
        if done.called:
            return
        if isinstance(result, r.OverQuota):
            result = Rejected("over-quota", headers=RETRY_SOON)
        if isinstance(result, Rejected):
            done.errback(result)
        else:
            done.callback(result)

    def _login_refused(self) -> None:
        self._call.problem("not-authorized")
        self.cancel()

    def cancel_deadline(self) -> None:
        """Cancel the deadline after replying."""
        cancel_if_active(self._deadline)
        self._deadline = None

    def reply_timeout(self, may_be_submitted: bool) -> None:
        """Reply with a timeout error. `may_be_submitted` indicates whether a command may have been
        sent to the cluster."""
        is_unknown = may_be_submitted and not self._no_effect_on_timeout
        self._call.problem("outcome-unknown" if is_unknown else "not-committed", headers=RETRY_SOON)

    def cancel(self) -> None:
        """Cancel the request handler when its reply is no longer needed. Commands that have not
        been sent to the cluster are dropped."""
        if self._waiting is not None:
            self._waiting.cancel()

    def _deadline_passed(self) -> None:
        was_sent = self.session.state is ChannelState.REPLICATED and (
            # A pooled session may already be replicated, so check for commands in flight.
            self._pool is None or self.session.unanswered > len(self.session.queued)
        )
        self.reply_timeout(was_sent)
        self.cancel()

    def _lost(self) -> None:
        """Reply that the outcome is unknown after the cluster closes this node's gateway."""
        self.reply_timeout(True)
        Exchange.cancel(self)
