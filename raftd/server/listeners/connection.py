"""The base class for client connections, with a session, ordered replies and limits.

Each connection writes its replies once, at the end of each loop iteration. It stops reading while
too many requests are pending or too much data is unsent. This limits the memory and CPU time used
by clients that send too many requests or do not read replies. `reply_budget.py` limits the unsent
data of all connections together.
"""

from abc import abstractmethod
from collections.abc import Callable
from enum import Enum, auto

from twisted.internet.interfaces import IHalfCloseableProtocol, IPushProducer
from twisted.internet.protocol import Factory, Protocol, connectionDone
from twisted.logger import Logger
from twisted.python.failure import Failure
from zope.interface import implementer

from raftd.common.clock import DelayedCall, Reactor, cancel_if_active
from raftd.common.limits import WRITE_BUFFER_BYTES
from raftd.common.slots import Slotted
from raftd.protocol.schema.users import Login
from raftd.server.listeners.auth.authentication import Authentication
from raftd.server.listeners.auth.read_permissions import Permissions, is_login_valid
from raftd.server.listeners.client_limits import ConnectionLimiter
from raftd.server.listeners.context import ServerContext
from raftd.server.listeners.runtime.sockets import (
    SocketTransport,
    is_secure,
    tune,
    unsent,
    unsent_in_kernel,
    write_immediately,
)
from raftd.server.node.gateway.ordered_channel import OrderedChannel
from raftd.server.node.node import Node

#: The maximum time in milliseconds spent on one connection per reactor iteration, so that one
#: client cannot delay the others for long. It counts toward `CLIENT_BUDGET_MS`.
CLIENT_SHARE_MS = 1
#: The number of requests between checks of the clock.
_REQUESTS_PER_CLOCK_CHECK = 8
#: The maximum number and total size of pending requests. Above these limits, the connection stops
#: reading. A reserve or a read counts as `Node.expected_job_size`. A single request is always
#: allowed.
MAX_PENDING_REQUESTS = 128
MAX_PENDING_BYTES = 1 << 20


class ConnectionState(Enum):
    OPEN = auto()  # requests are handled
    HALF_CLOSED = auto()  # the client has closed its side; received requests are handled
    QUIT = auto()  # the client has quit; only earlier requests are handled
    ENDING = auto()  # the client has quit and closed its side; closes after the last reply
    CLOSED = auto()


class ConnectionEvent(Enum):
    """The events that change the state."""

    CLIENT_CLOSED = auto()  # the client has closed its side
    CLIENT_QUIT = auto()
    CLOSE = auto()  # this node closes, or the connection is lost


_TRANSITIONS = {
    ConnectionState.OPEN: {
        ConnectionEvent.CLIENT_CLOSED: ConnectionState.HALF_CLOSED,
        ConnectionEvent.CLIENT_QUIT: ConnectionState.QUIT,
        ConnectionEvent.CLOSE: ConnectionState.CLOSED,
    },
    ConnectionState.HALF_CLOSED: {
        ConnectionEvent.CLIENT_QUIT: ConnectionState.ENDING,
        ConnectionEvent.CLOSE: ConnectionState.CLOSED,
    },
    ConnectionState.QUIT: {
        ConnectionEvent.CLIENT_CLOSED: ConnectionState.ENDING,
        ConnectionEvent.CLIENT_QUIT: ConnectionState.QUIT,
        ConnectionEvent.CLOSE: ConnectionState.CLOSED,
    },
    ConnectionState.ENDING: {
        ConnectionEvent.CLIENT_QUIT: ConnectionState.ENDING,
        ConnectionEvent.CLOSE: ConnectionState.CLOSED,
    },
    ConnectionState.CLOSED: {
        ConnectionEvent.CLIENT_CLOSED: ConnectionState.CLOSED,
        ConnectionEvent.CLIENT_QUIT: ConnectionState.CLOSED,
        ConnectionEvent.CLOSE: ConnectionState.CLOSED,
    },
}
_ACCEPTS_REQUESTS = (ConnectionState.OPEN, ConnectionState.HALF_CLOSED)
_CLOSES_AFTER_REPLIES = (ConnectionState.HALF_CLOSED, ConnectionState.ENDING)
#: The states in which the client has not closed its side. In the other states, there is nothing to
#: read, and a reservation ends as soon as its job has been sent.
_CLIENT_IS_OPEN = (ConnectionState.OPEN, ConnectionState.QUIT)
_CLOSED = ConnectionState.CLOSED


@implementer(IPushProducer, IHalfCloseableProtocol)
class ClientConnection(Protocol, metaclass=Slotted):
    """A client connection. Subclasses parse the requests.

                     CLIENT_CLOSED
            OPEN ───────────────────▶ HALF_CLOSED ──┐ answered
              │ CLIENT_QUIT              │ CLIENT_QUIT   │
              ▼      CLIENT_CLOSED       ▼               ▼
            QUIT ───────────────────▶ ENDING ────────▶ CLOSED    (CLOSE: from every state)

    The connection does not read while the output buffer is full, while it waits for the next
    iteration, or while too many requests are pending.
    """

    transport: SocketTransport
    #: The listener's name.
    listener: str
    _log = Logger("raftd")

    def __init__(self, factory: ConnectionFactory, host: str | None) -> None:
        """`host` is the client's address, or None on the Unix socket."""
        self.node = node = factory.node
        self.host = host
        self.authentication = factory.authentication
        self.session: OrderedChannel
        self._clock = factory.clock
        self._context = factory.context
        self._limiter = factory.limiter
        self._no_progress_s = node.config.limits.no_progress_s
        self._out: list[bytes] = []
        self._in_flight = 0
        self._bytes_in_flight = 0
        self._written = 0  # total bytes passed to the transport
        self._sent_at_last_check = 0  # total bytes sent as of the last progress check
        self._progress_timer: DelayedCall | None = None
        self._stalled_s = 0.0  # time for which the client has not read any data
        self._max_stall_s = 0.0  # the client's own limit, which can extend `_no_progress_s`
        self._reply_count = 0
        self._reply_timer: DelayedCall | None = None
        self._state = ConnectionState.OPEN
        #: Whether the connection ends because its client has closed it or has stopped responding.
        self._has_client_left = False
        self._output_full = False
        self._is_paused = False
        self._is_reading = True
        self._is_queued = False  # whether input is deferred to a later reactor iteration

    # -- for the subclass ---------------------------------------------------------------------

    @abstractmethod
    def _feed(self, data: bytes) -> None:
        """Store received bytes."""

    @abstractmethod
    def _handle_next(self) -> bool:
        """Handle the next complete request. Return whether there may be another one."""

    @property
    def is_closed(self) -> bool:
        return self._state is ConnectionState.CLOSED

    def _advance(self, event: ConnectionEvent) -> None:
        self._state = _TRANSITIONS[self._state][event]
        self.session.deliveries.is_open &= self._state in _CLIENT_IS_OPEN

    def request_started(self, size: int) -> None:
        """Count a request of `size` bytes as in flight."""
        self._in_flight += 1
        self._bytes_in_flight += size

    def request_withdrawn(self, size: int) -> None:
        """Undo `request_started` for a request that will be counted again later."""
        self._in_flight -= 1
        self._bytes_in_flight -= size

    def write_reply(self, data: bytes, size: int) -> None:
        """Send the reply to a request. `size` is the value passed to `request_started`."""
        if self._state is _CLOSED:
            return
        self._in_flight -= 1
        self._reply_count += 1
        self._bytes_in_flight -= size
        self.send(data)
        if self._state in _CLOSES_AFTER_REPLIES:
            self.node.call_at_iteration_end(self._finish_if_done)

    def send(self, data: bytes) -> None:
        """Write `data` at the end of the iteration, or immediately if it is large."""
        if not self._out:
            self.node.call_at_iteration_end(self._iteration_ended)
        self._out.append(data)
        if len(data) > WRITE_BUFFER_BYTES:  # the reply budget does not count `_out`
            self._flush()

    def set_paused(self, is_paused: bool) -> None:
        """Pause or resume handling requests."""
        self._is_paused = is_paused
        if not is_paused:
            self.node.call_at_iteration_end(self._iteration_ended)

    def stop_reading(self) -> None:
        """Stop reading after the client quits."""
        self._advance(ConnectionEvent.CLIENT_QUIT)

    def finish(self) -> None:
        """Close the connection after all data has been sent."""
        self._flush()
        self._advance(ConnectionEvent.CLOSE)
        self._watch_progress()
        self.transport.unregisterProducer()
        self.transport.loseConnection()

    def log_in(self, login: Login) -> bool:
        """Log the client in. Return False if this exceeds the user's connection quota."""
        is_accepted = self.authentication.log_in(self.node, login, self)
        self.session.login = login if is_accepted else None
        if self.permissions().user is not None:
            self._limiter.cancel_login_timeout(self)
        return is_accepted

    def log_out(self) -> None:
        """Treat the client as unauthenticated."""
        self.session.login = None
        self.authentication.log_out(self)
        self._limiter.start_login_timeout(self)

    @property
    def is_login_required(self) -> bool:
        """See `UnauthenticatedConnection.is_login_required`."""
        return self.node.has_users

    def check_login(self) -> bool:
        """See `UnauthenticatedConnection.check_login`."""
        login = self.session.login
        return login is not None and self.permissions().user is not None and self.log_in(login)

    def login_ended(self) -> None:
        """Log the client out when its login expires or is revoked. Close the connection if
        requests are pending."""
        self.log_out()
        if self._in_flight:
            if self._limiter.can_log(self.host):
                self._log.info(
                    "closed the connection from {host}: credentials expired or revoked",
                    host=self.host or "the Unix socket",
                )
            self.abort()

    def confirm(self, login: Login, then: Callable[[bool], None]) -> None:
        """Check the login without writing to the log, and pass the result to `then`.

        An unknown login is confirmed with a linearizable read, because this node may be lagging.
        """
        permissions = Permissions(self.node, login)
        if not self.node.has_users or permissions.user is not None:
            then(True)
            return
        self.session.read(
            is_login_valid(lambda: permissions), lambda answer, index: then(bool(answer))
        )
        self.node.wake()

    def permissions(self) -> Permissions:
        """Return the client's current permissions."""
        return Permissions(self.node, self.session.login)

    def is_unauthenticated(self) -> bool:
        """Return whether authentication is required and the client has no login. Requests from such
        clients are never sent to other nodes."""
        return self.session.login is None and self.node.has_users

    def refused(self, what: str, login: Login | None = None, reason: str = "") -> None:
        """Log and count a rejected request, which `what` describes. Log the client out if its login
        is not valid.

        `login` is the rejected login if it differs from the session's.
        """
        user = Permissions(self.node, login or self.session.login).user
        if user is None:
            # Unlike `log_out`, stay registered for `login_ended`, which aborts waiting requests.
            self.session.login = None
            self._limiter.start_login_timeout(self)
        reason = reason or ("not-authorized" if user is not None else "not-authenticated")
        self._limiter.refusals[self.listener, reason] += 1
        if self._limiter.can_log(self.host):
            who = f"user {user}" if user else "an unknown user"
            self._log.info(
                "not authorized: {who} at {host}: {what}",
                who=who,
                host=self.host or "the Unix socket",
                what=what,
            )

    def abort(self) -> None:
        """Close the connection immediately, without sending buffered data."""
        self._advance(ConnectionEvent.CLOSE)
        self._discard_unsent_jobs(is_client_gone=False)
        self.transport.abortConnection()

    # -- Twisted's side -----------------------------------------------------------------------

    def connectionMade(self) -> None:
        tune(self.transport)
        self.transport.registerProducer(self, True)
        self.session = self.node.open_session(self.abort)
        self._out = self.session.deliveries.output
        self._limiter.start_login_timeout(self)
        login = self.authentication.by_certificate(self.transport)
        if login is not None:
            self.log_in(login)

    def dataReceived(self, data: bytes) -> None:
        if self._state in _ACCEPTS_REQUESTS:
            self.session.rounds_before_input = self.node.gateway.read_rounds
            self._feed(data)
            self._read()

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        self._has_client_left |= not self.is_closed
        self._advance(ConnectionEvent.CLOSE)
        self._limiter.forget(self)
        self._limiter.replies.release(self)
        self._limiter.cancel_login_timeout(self)
        self._limiter.release(self.host)
        self.authentication.log_out(self)
        cancel_if_active(self._progress_timer)
        cancel_if_active(self._reply_timer)
        self._progress_timer = self._reply_timer = None
        self._discard_unsent_jobs(is_client_gone=True)  # unless `abort` has already done this
        self.session.close()
        self.node.wake()

    def readConnectionLost(self) -> None:
        """Handle a client that has closed its side. Received requests are still executed and
        answered."""
        self._has_client_left |= not self.is_closed
        self._advance(ConnectionEvent.CLIENT_CLOSED)
        self._limiter.set_reading(self, True)  # no more data can arrive
        self._watch_replies()
        self.session.stop_waiting()
        self.node.wake()
        self._read()
        self._finish_if_done()

    def writeConnectionLost(self) -> None:
        """Do nothing: this side is never half-closed."""

    def pauseProducing(self) -> None:
        """Pause while the transport's buffer is full."""
        self._output_full = True
        self.session.pause(True)
        self._watch_progress()
        self._set_reading(False)

    def resumeProducing(self) -> None:
        """Resume once all data is sent."""
        self._output_full = False
        self._limiter.replies.release(self)
        self.session.pause(False)
        self.node.wake()
        self._read()
        self._finish_if_done()

    def stopProducing(self) -> None:
        """Find the unsent jobs while the socket still exists. `connectionLost` follows."""
        self._discard_unsent_jobs(is_client_gone=True)

    def hung_up(self, is_gone: bool) -> None:
        """See `LimitedConnection.hung_up`. Received requests are still executed, but the client no
        longer waits for jobs."""
        self._has_client_left |= not self.is_closed
        if is_gone:
            self._discard_unsent_jobs(is_client_gone=True)
            self.abort()
        else:
            self.session.stop_waiting()
            self.node.wake()

    def _watch_replies(self) -> None:
        """Close a half-closed connection if none of its pending requests completes in time.

        Its client has probably given up. During a loss of quorum, commands from such clients would
        otherwise accumulate and be executed later.
        """
        if self._reply_timer is None:
            self._reply_timer = self._clock.callLater(
                self._no_progress_s, self._check_replies, self._reply_count
            )

    def _check_replies(self, before: int) -> None:
        self._reply_timer = None
        if self._reply_count == before and self._in_flight:
            self._log.info(
                "closed a connection: the client half-closed it, and no reply was sent "
                "for {seconds:.0f} s",
                seconds=self._no_progress_s,
            )
            self.abort()
        elif not self.is_closed:
            self._watch_replies()

    def _watch_progress(self) -> None:
        """Start a timer that closes the connection if the client stops reading its replies."""
        if self._progress_timer is None:
            self._sent_at_last_check = self._written - unsent(self.transport)
            self._progress_timer = self._clock.callLater(self._no_progress_s, self._check_progress)

    def _check_progress(self) -> None:
        self._progress_timer = None
        unsent_bytes = unsent(self.transport)
        is_stalled = unsent_bytes and self._written - unsent_bytes == self._sent_at_last_check
        self._stalled_s = self._stalled_s + self._no_progress_s if is_stalled else 0.0
        if is_stalled and (self.is_closed or self._stalled_s >= self._max_stall_s):
            self._log.info(
                "closed a connection: the client has not read any data for {seconds:.0f} s",
                seconds=self._stalled_s,
            )
            self._has_client_left |= not self.is_closed
            self.abort()
        elif unsent_bytes:
            self._watch_progress()
        elif self.is_closed and is_secure(self.transport):
            self.transport.abortConnection()  # TLS waits for the client to close its side

    # -- internals ----------------------------------------------------------------------------

    def _read(self) -> None:
        """Handle buffered requests, subject to the time budget and the pending request limits."""
        if self._is_queued:
            return
        now_s = self._clock.seconds()
        until_s = now_s + CLIENT_SHARE_MS / 1000
        for count in range(MAX_PENDING_REQUESTS):
            if not self._can_handle_next:
                self._set_reading(False)
                return
            if count % _REQUESTS_PER_CLOCK_CHECK == 0:
                if count:
                    now_s = self._clock.seconds()
                if not self._limiter.has_time_budget(now_s) or now_s > until_s:
                    break
            if not self._handle_next():
                self._set_reading(self._can_handle_next)
                return
        # Yield to other connections, even if more requests are buffered.
        self._set_reading(False)
        self._is_queued = True
        self._limiter.wait(self)

    @property
    def _can_handle_next(self) -> bool:
        """Whether another request can start.

        The size limit does not apply while only one request is pending, because a paused connection
        cannot detect that the client has disconnected.
        """
        if (
            self._state not in _ACCEPTS_REQUESTS
            or self._output_full
            or self._is_paused
            or self._in_flight >= MAX_PENDING_REQUESTS
        ):
            return False
        return self._in_flight <= 1 or self._bytes_in_flight < MAX_PENDING_BYTES

    def resume(self) -> None:
        """See `LimitedConnection.resume`."""
        self._is_queued = False
        self._read_guarded()
        self._finish_if_done()

    def _set_reading(self, reading: bool) -> None:
        if reading is not self._is_reading and self._state in _CLIENT_IS_OPEN:
            self._is_reading = reading
            self._limiter.set_reading(self, reading)
            if reading:
                self.transport.resumeProducing()
            else:
                self.transport.pauseProducing()

    def _finish_if_done(self) -> None:
        if self._state in _CLOSES_AFTER_REPLIES and not (
            self._in_flight or self._is_queued or self._output_full
        ):
            self.finish()

    def _iteration_ended(self) -> None:
        self._flush()
        if not self._is_reading or self._state in _CLOSES_AFTER_REPLIES:
            self._read_guarded()

    def _read_guarded(self) -> None:
        """Call `_read`, and close the connection if it raises an exception."""
        try:
            self._read()
        except Exception:  # an exception in the node's loop would terminate the process
            self._log.failure("internal error: closed the connection; the node is still running")
            self.abort()

    def _discard_unsent_jobs(self, is_client_gone: bool) -> None:
        self.session.deliveries.cut_off(self._count_sent_bytes, is_client_gone)

    def _count_sent_bytes(self) -> int:
        return self._written - unsent(self.transport) - unsent_in_kernel(self.transport)

    def _flush(self) -> None:
        if self._state is _CLOSED or not self._out:
            self._out.clear()
            return
        if (deliveries := self.session.deliveries).unwritten:
            deliveries.write_started(self._written, self._count_sent_bytes)
        data = b"".join(self._out)
        self._out.clear()
        self._written += len(data)
        write_immediately(self.transport, data)
        if self._output_full:
            self._limiter.replies.charge(self, len(data), self.node)


class ConnectionFactory(Factory):
    """A client listener, with the objects that its connections share.

    The ports are opened before the data directory is read, so `node` is set later, but before the
    reactor runs.
    """

    noisy = False
    node: Node
    connection_type: type[ClientConnection]

    def __init__(
        self,
        clock: Reactor,
        limiter: ConnectionLimiter,
        context: ServerContext,
        authentication: Authentication | None = None,
    ) -> None:
        self.clock = clock
        self.limiter = limiter
        self.context = context
        self.authentication = authentication or Authentication(clock)

    def buildProtocol(self, addr: object) -> ClientConnection | None:
        host = getattr(addr, "host", None)
        if not self.limiter.admit(host):
            self.limiter.refusals[self.connection_type.listener, "too-many-connections"] += 1
            return None
        return self.connection_type(self, host)
