"""Process-wide limits on the number of clients and on their share of each reactor iteration.

`connection.py` limits individual connections. All clients share CLIENT_BUDGET_MS per iteration.
When that budget is exhausted, connections are queued for later iterations. New clients get the time
that connected clients leave. Between iterations, the node handles ticks and peer messages, so that
client load cannot depose a leader.
"""

import select
from collections import Counter, OrderedDict
from collections.abc import Callable
from typing import Protocol

from twisted.logger import Logger

from raftd.common.addresses import is_loopback
from raftd.common.clock import Clock, DelayedCall
from raftd.common.limits import CLIENT_BUDGET_MS
from raftd.common.system.processes import adjust_descriptor_limit
from raftd.common.system.sockets import GONE_EVENTS, HANG_UP_EVENT
from raftd.server.listeners.reply_budget import ReplyBudget, ReplyConnection
from raftd.server.listeners.runtime.reactor import find_call_soon
from raftd.server.listeners.runtime.sockets import SocketTransport, source_key

#: Rate limit for logging refused clients: lines per source address per period, the period in
#: seconds, and the number of addresses tracked separately. All other addresses share one limit.
MAX_REFUSAL_LINES = 10
REFUSAL_LOG_PERIOD_S = 10.0
MAX_REFUSAL_SOURCES = 100
#: Seconds after which a client that has not logged in is disconnected, if authentication is
#: required. This is long enough to enter a token manually.
LOGIN_TIMEOUT_S = 30.0

#: Descriptors that clients cannot use. They are reserved for the log, listeners and peer
#: connections. A node that cannot open its next log segment must stop.
RESERVED_DESCRIPTORS = 256
#: One in every RESERVED_SHARE connection slots is reserved for authenticated clients.
RESERVED_SHARE = 4
#: The maximum number of closing connections above the limit. They still use descriptors.
MAX_CLOSING_CONNECTIONS = 64
#: Seconds between checks for unauthenticated connections that have timed out.
_LOGIN_CHECK_S = 1.0
#: The lower bound of the connection limit, which applies even if descriptors are scarce.
MIN_CLIENTS = 16


class RefusalLog:
    """Rate-limits log messages about refused clients, per source address.

    Otherwise the messages about one client could hide those about others. The number of omitted
    messages is logged.
    """

    _log = Logger("raftd")

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        #: Period start and message count for each source address, oldest period first.
        self._periods: OrderedDict[str, tuple[float, int]] = OrderedDict()

    def allows(self, host: str | None) -> bool:
        """Count a log message about a client from `host`. Return whether it can be logged."""
        self.end_periods()
        source = source_key(host)
        if source not in self._periods and len(self._periods) >= MAX_REFUSAL_SOURCES:
            source = "other addresses"
        start_s, lines = self._periods.get(source, (float(self._clock.seconds()), 0))
        self._periods[source] = start_s, lines + 1
        return lines < MAX_REFUSAL_LINES

    def end_periods(self) -> None:
        """Log the number of omitted messages for each period that has ended."""
        cutoff_s = self._clock.seconds() - REFUSAL_LOG_PERIOD_S
        while self._periods:
            source, (start_s, lines) = next(iter(self._periods.items()))
            if start_s > cutoff_s:
                break
            del self._periods[source]
            if lines > MAX_REFUSAL_LINES:
                self._log.warn(
                    "omitted {omitted} log lines about refused clients from {source}",
                    omitted=lines - MAX_REFUSAL_LINES,
                    source=source,
                )


class LimitedConnection(Protocol):
    """A connection whose requests are throttled."""

    transport: SocketTransport

    def resume(self) -> None:
        """Continue handling requests after `ConnectionLimiter.wait`."""

    def hung_up(self, is_gone: bool) -> None:
        """Handle a disconnect that was detected while reading was paused.

        If `is_gone` is false, the client has only closed its side of the connection.
        """


class UnauthenticatedConnection(Protocol):
    """A connection whose client has not logged in."""

    host: str | None
    #: The listener's name.
    listener: str

    @property
    def is_login_required(self) -> bool:
        """Whether authentication is enabled on this node."""

    def check_login(self) -> bool:
        """Return whether the client is authenticated now.

        A user for its certificate or address may have been created after it connected.
        """

    def abort(self) -> None:
        """Close the connection."""


class ConnectionLimiter:
    """Limits the number of connections to all client listeners.

    Up to `max_connections` are accepted, at most half of them from any one non-loopback address.
    Beyond that, the oldest unauthenticated connection is closed.
    """

    _log = Logger("raftd")

    def __init__(self, clock: Clock, max_connections: int) -> None:
        self.max_connections = max_connections
        self._clock = clock
        self._call_soon = find_call_soon(clock)
        self.connections = 0
        self._by_host: Counter[str] = Counter()
        #: The address in the last log message about too many connections.
        self._last_refused_host: str | None = None
        self._is_full = False  # whether reaching the limit has been logged
        self._waiting: OrderedDict[LimitedConnection, None] = OrderedDict()
        self._after_clients: list[Callable[[], None]] = []
        self._paused: OrderedDict[LimitedConnection, None] = OrderedDict()
        #: Unauthenticated connections and when each was opened or last sent a request, oldest
        #: first.
        self._unauthenticated: OrderedDict[UnauthenticatedConnection, float] = OrderedDict()
        self._login_check_timer: DelayedCall | None = None
        self._required_after_s = 0.0  # the last time at which authentication was not required
        self.refusal_log = RefusalLog(clock)
        #: The number of failed logins, and of refused requests and connections, by listener and
        #: reason.
        self.refusals: Counter[tuple[str, str]] = Counter()
        self.replies = ReplyBudget(clock, self._slow_reader_closed)
        #: The end of this iteration's time slice for clients, or None if it has not started.
        self._slice_ends_s: float | None = None

    # -- connections --------------------------------------------------------------------------

    def admit(self, host: str | None = None) -> bool:
        """Return whether a new connection is accepted. It is counted until `release` is called.

        `host` is the source address, or None for a Unix socket.
        """
        is_host_full = (
            host is not None
            and self._by_host[host] >= self.max_connections // 2
            and not is_loopback(host)
        )
        if is_host_full:
            has_room = self._make_room(host)
        elif self.connections >= self.max_connections:
            has_room = self._make_room()
        else:
            has_room = True
            if (
                len(self._unauthenticated)
                >= self.max_connections - self.max_connections // RESERVED_SHARE
            ):
                self._make_room()
        if not has_room:
            self._log_refusal(host if is_host_full else None)
            return False
        self.connections += 1
        if host is not None:
            self._by_host[host] += 1
        return True

    def _log_refusal(self, host: str | None) -> None:
        """Log that there are too many connections, in total or from `host`. Repeated messages are
        suppressed."""
        if host is None and not self._is_full:
            self._is_full = True
            self._log.warn(
                "refusing clients: limit of {most} connections reached "
                "(ulimit -n minus {reserved} reserved file descriptors)",
                most=self.max_connections,
                reserved=RESERVED_DESCRIPTORS,
            )
        elif host is not None and self._last_refused_host != host and self.can_log(host):
            self._last_refused_host = host
            self._log.warn(
                "refusing clients from {host}: limit of {count} connections per address reached",
                count=self._by_host[host],
                host=host,
            )

    def release(self, host: str | None = None) -> None:
        """Release the connection slot of a client from `host`."""
        self.connections -= 1
        if host is not None:
            self._by_host[host] -= 1
            if not self._by_host[host]:
                del self._by_host[host]
        # Log again only after the number has fallen below 90 %, not for each refused connection.
        self._is_full = self._is_full and self.connections > self.max_connections * 9 // 10

    def _slow_reader_closed(self, connection: ReplyConnection) -> None:
        self.refusals[connection.listener, "slow-reader"] += 1
        if self.can_log(connection.host):
            self._log.warn(
                "closed a connection from {host} to the {listener} listener: unsent replies exceed "
                "the node's limit, and the client reads too slowly "
                "(see `raftd docs limits unsent`)",
                host=connection.host or "the Unix socket",
                listener=connection.listener,
            )

    # -- unauthenticated clients --------------------------------------------------------------

    def start_login_timeout(self, connection: UnauthenticatedConnection) -> None:
        """Close the connection unless its client logs in within LOGIN_TIMEOUT_S."""
        self._unauthenticated.setdefault(connection, self._clock.seconds())
        if self._login_check_timer is None:
            self._login_check_timer = self._clock.callLater(_LOGIN_CHECK_S, self._check_logins)

    def cancel_login_timeout(self, connection: UnauthenticatedConnection) -> None:
        """Cancel the login timeout after a login or disconnect."""
        self._unauthenticated.pop(connection, None)
        if not self._unauthenticated and self._login_check_timer is not None:
            self._login_check_timer.cancel()
            self._login_check_timer = None

    def restart_login_timeout(self, connection: UnauthenticatedConnection) -> None:
        """Restart the login timeout after a request that requires no login."""
        if connection in self._unauthenticated:
            self._unauthenticated[connection] = self._clock.seconds()
            self._unauthenticated.move_to_end(connection)

    def _make_room(self, host: str | None = None) -> bool:
        """Close the oldest unauthenticated connection (from `host`, if given).

        Return False if no connection can be closed, or if too many are already closing.
        """
        if self.connections >= self.max_connections + MAX_CLOSING_CONNECTIONS:
            return False
        while True:
            candidates = (item for item in self._unauthenticated if host in (None, item.host))
            oldest = next(candidates, None)
            if oldest is None or not oldest.is_login_required:
                return False
            if self._close_unauthenticated(oldest, "too-many-connections"):
                return True

    def _close_unauthenticated(self, connection: UnauthenticatedConnection, reason: str) -> bool:
        """Close the connection if it is still unauthenticated. Return whether it was closed."""
        is_authenticated = connection.check_login()
        self.cancel_login_timeout(connection)
        if not is_authenticated:
            self.refusals[connection.listener, reason] += 1
            if self.can_log(connection.host):
                self._log.info(
                    "closed an unauthenticated connection from {host} to the {listener} listener: "
                    "{reason}",
                    host=connection.host or "the Unix socket",
                    listener=connection.listener,
                    reason=reason,
                )
            connection.abort()
        return not is_authenticated

    def _check_logins(self) -> None:
        """Close connections whose clients have not logged in within LOGIN_TIMEOUT_S."""
        now_s = self._clock.seconds()
        self._login_check_timer = self._clock.callLater(_LOGIN_CHECK_S, self._check_logins)
        while self._unauthenticated:
            oldest, since_s = next(iter(self._unauthenticated.items()))
            if not oldest.is_login_required:
                self._required_after_s = now_s
                break
            if now_s - max(since_s, self._required_after_s) < LOGIN_TIMEOUT_S:
                break
            self._close_unauthenticated(oldest, "login-timeout")

    # -- time ---------------------------------------------------------------------------------

    def has_time_budget(self, now_s: float) -> bool:
        """Return whether more requests can be handled in this iteration."""
        if self._slice_ends_s is None:
            self._slice_ends_s = now_s + CLIENT_BUDGET_MS / 1000
            self._call_soon(self._resume_waiting)
        return now_s < self._slice_ends_s

    def wait(self, connection: LimitedConnection) -> None:
        """Queue `connection`. Its `resume` is called in a later iteration."""
        self._waiting[connection] = None
        if self._slice_ends_s is None:
            self._slice_ends_s = self._clock.seconds()
            self._call_soon(self._resume_waiting)

    def call_after_clients(self, call: Callable[[], None]) -> None:
        """Call a function once connected clients have had their turn in this iteration."""
        self._after_clients.append(call)
        self.has_time_budget(self._clock.seconds())  # starts a slice, whose end runs the call

    def forget(self, connection: LimitedConnection) -> None:
        """Stop tracking a closed connection."""
        self._waiting.pop(connection, None)
        self._paused.pop(connection, None)

    def _resume_waiting(self) -> None:
        """Resume waiting connections before new data is read. Connections with more requests go to
        the back of the queue."""
        calls, self._after_clients = self._after_clients, []
        try:
            for call in calls:
                call()
        finally:
            self._slice_ends_s = None
        if self._after_clients:
            self.has_time_budget(self._clock.seconds())
        for _ in range(len(self._waiting)):
            if not self.has_time_budget(self._clock.seconds()):
                break
            connection, _ = self._waiting.popitem(last=False)
            connection.resume()

    # -- disconnected clients -----------------------------------------------------------------

    def set_reading(self, connection: LimitedConnection, is_reading: bool) -> None:
        """Record that reading from the connection has been paused or resumed.

        While reading is paused, only `check_hangups` can detect that the client has disconnected.
        """
        if is_reading:
            self._paused.pop(connection, None)
        else:
            self._paused[connection] = None

    def check_hangups(self) -> None:
        """Detect disconnects on paused connections. Call this every HANGUP_CHECK_S seconds."""
        self.refusal_log.end_periods()
        poll = select.poll()
        by_descriptor: dict[int, LimitedConnection] = {}
        for connection in self._paused:
            descriptor = (
                connection.transport.fileno() if hasattr(connection.transport, "fileno") else -1
            )
            if descriptor >= 0:
                by_descriptor[descriptor] = connection
                poll.register(descriptor, HANG_UP_EVENT)
        for descriptor, event in poll.poll(0):
            by_descriptor[descriptor].hung_up(bool(event & GONE_EVENTS))

    # -- log ----------------------------------------------------------------------------------

    def can_log(self, host: str | None = None) -> bool:
        """See `RefusalLog.allows`."""
        return self.refusal_log.allows(host)


def max_client_connections() -> int:
    """Raise the open file limit as far as possible, and return the resulting connection limit."""
    return max(MIN_CLIENTS, adjust_descriptor_limit() - RESERVED_DESCRIPTORS)
