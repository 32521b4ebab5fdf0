"""The order in which a client listener starts TLS handshakes.

A handshake takes milliseconds of CPU time, so thousands of clients that connect at once could keep
a node from serving its peers and its connected clients. Handshakes therefore run in the time that
connected clients leave of their budget, at least one in each reactor iteration.

The newest connection is served first. If more clients arrive than the node can serve, the oldest
are about to give up, and all work for them would be wasted.
"""

from collections import OrderedDict
from typing import Protocol

from raftd.common.clock import Clock
from raftd.server.listeners.client_limits import ConnectionLimiter
from raftd.server.listeners.runtime.sockets import SocketTransport, has_hung_up

#: The maximum number of connections per listener whose handshake has not started. Above it, the
#: oldest is closed. Each takes a few KiB.
MAX_WAITING = 4_096
#: The maximum number of handshakes in progress per listener. Each takes about 50 KiB.
MAX_STARTED = 1_024
#: Seconds for which a handshake in progress is not closed to make room for another.
GRACE_S = 2.0
_RETRY_S = 0.05

TOO_MANY = "too many pending TLS handshakes"


class NewConnection(Protocol):
    """A connection whose handshake is not complete."""

    transport: SocketTransport

    def start_handshake(self) -> None:
        """Process the data that the client has sent."""

    def abort(self, reason: str = "") -> None:
        """Close the connection, and report a refusal if there is a reason."""


class HandshakeQueue:
    """The new connections of one listener."""

    def __init__(self, clock: Clock, limiter: ConnectionLimiter) -> None:
        self._clock = clock
        self._limiter = limiter
        #: The connections whose handshake has not started, oldest first.
        self._waiting: OrderedDict[NewConnection, None] = OrderedDict()
        #: The waiting connections that have sent their first data, oldest first.
        self._ready: dict[NewConnection, None] = {}
        #: The start of each handshake in progress, oldest first.
        self._started: OrderedDict[NewConnection, float] = OrderedDict()
        self._is_scheduled = False

    def add(self, connection: NewConnection) -> None:
        """Register a connection that was accepted."""
        self._waiting[connection] = None
        if len(self._waiting) > MAX_WAITING:
            self._close(next(iter(self._waiting)))

    def request_turn(self, connection: NewConnection) -> None:
        """Queue the handshake of a connection that has sent its first data.

        Even an idle node first reads its other sockets, or their data would wait behind handshakes.
        """
        self._ready[connection] = None
        if not self._is_scheduled:
            self._schedule()

    def remove(self, connection: NewConnection) -> None:
        """Forget a connection that has closed, or whose handshake is complete."""
        self._waiting.pop(connection, None)
        self._ready.pop(connection, None)
        self._started.pop(connection, None)

    def _schedule(self) -> None:
        self._is_scheduled = True
        self._limiter.call_after_clients(self._start_handshakes)

    def _start_handshakes(self) -> None:
        self._is_scheduled, is_first = False, True
        while self._ready:
            now_s = self._clock.seconds()
            if not (is_first or self._limiter.has_time_budget(now_s)):
                self._schedule()
                return
            if not self._make_room(now_s):
                self._is_scheduled = True
                self._clock.callLater(_RETRY_S, self._schedule)
                return
            is_first = False
            connection, _ = self._ready.popitem()
            del self._waiting[connection]
            if has_hung_up(connection.transport):
                connection.abort()
            else:
                self._started[connection] = now_s
                connection.start_handshake()

    def _make_room(self, now_s: float) -> bool:
        """Return whether another handshake can start. Close a stalled one if necessary."""
        if len(self._started) >= MAX_STARTED:
            oldest, started_s = next(iter(self._started.items()))
            if now_s < started_s + GRACE_S:
                return False
            self._close(oldest)
        return True

    def _close(self, connection: NewConnection) -> None:
        self.remove(connection)
        connection.abort(TOO_MANY)
