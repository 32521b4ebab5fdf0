"""TLS for all listeners, and plain text on the same port in `accept` mode.

A connection is passed to its listener's protocol only after the handshake.
"""

from collections.abc import Callable

from twisted.internet import interfaces
from twisted.internet.protocol import Factory, Protocol, connectionDone
from twisted.logger import Logger
from twisted.python.failure import Failure
from zope.interface import implementer

from raftd.common.clock import Clock, DelayedCall, cancel_if_active
from raftd.common.limits import CLIENT_HELLO_TIMEOUT_S, HELLO_TIMEOUT_S
from raftd.common.reporting import format_exact_seconds
from raftd.server.config import TlsMode
from raftd.server.listeners.client_limits import ConnectionLimiter
from raftd.server.listeners.runtime.ports import mark_handshake
from raftd.server.listeners.runtime.sockets import SocketTransport
from raftd.server.listeners.tls.handshake_queue import TOO_MANY, HandshakeQueue
from raftd.server.listeners.tls.transport import SecureTransport, TlsFactory, describe_tls_failure
from raftd.server.pki.certificate_loader import Context

#: Maximum number of unfinished TLS handshakes of the peer listener. If there are more, the oldest
#: connection is closed. It can temporarily have twice as many, while connections are closing.
MAX_PEER_HANDSHAKES = 32
#: Maximum size of the data that a client can send while its handshake waits: one TLS record.
MAX_FIRST_FLIGHT_BYTES = 17 << 10
_HANDSHAKE_START = b"\x16"


@implementer(interfaces.IHandshakeListener)
class _ServerHandshake(Protocol):
    """The protocol used during the TLS handshake."""

    transport: SecureTransport

    def __init__(self, listener: SecureListener, address: object) -> None:
        self._listener = listener
        self._address = address

    def handshakeCompleted(self) -> None:
        self._listener.connection_finished(self.transport.transport)
        protocol = self._listener.factory.buildProtocol(self._address)
        self.transport.wrappedProtocol = protocol or Protocol()  # a refusal is not a TLS failure
        if protocol is None:
            self.transport.abortConnection()
        else:
            protocol.makeConnection(self.transport)

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        self._listener.connection_finished(self.transport.transport)
        self._listener.failed(self._address, describe_tls_failure(reason, self.transport))


class _HandshakeFactory(Factory):
    noisy = False

    def __init__(self, listener: SecureListener) -> None:
        self._listener = listener

    def buildProtocol(self, addr: object) -> _ServerHandshake:
        return _ServerHandshake(self._listener, addr)


class _TlsDetector(Protocol):
    """The protocol of a new connection. It detects TLS from the first byte."""

    transport: SocketTransport
    #: As in `UnauthenticatedConnection`. A client cannot log in before the handshake.
    is_login_required = True

    def __init__(self, listener: SecureListener, address: object) -> None:
        self._listener = listener
        self.listener = listener.name
        self.address = address
        self.host: str | None = getattr(address, "host", None)
        self.is_handed_off = False
        #: The start of a handshake that waits for its turn.
        self.first_flight = b""

    def check_login(self) -> bool:
        return False

    def abort(self, reason: str = "") -> None:
        """See `NewConnection.abort`."""
        if reason and not self.is_handed_off:  # otherwise `_ServerHandshake` reports the failure
            self._listener.failed(self.address, reason)
        self._listener.stop_handshake(self)
        self.transport.abortConnection()

    def connectionMade(self) -> None:
        self._listener.connection_opened(self)

    def dataReceived(self, data: bytes) -> None:
        """Keep reading while the handshake waits, to notice if the client leaves."""
        if self.first_flight:
            self.first_flight += data
        elif data.startswith(_HANDSHAKE_START):
            self.first_flight = data
            self._listener.handshake_requested(self)
        else:
            self._listener.plain_text_received(self, data)
        if len(self.first_flight) > MAX_FIRST_FLIGHT_BYTES:
            self.abort("the start of the TLS handshake is too long")

    def start_handshake(self) -> None:
        """See `NewConnection.start_handshake`."""
        data, self.first_flight = self.first_flight, b""
        self._listener.start_handshake(self, data)

    def hand_off(self, factory: Factory | TlsFactory, data: bytes = b"") -> None:
        """Pass the connection to a protocol built by `factory`."""
        self.is_handed_off = True
        protocol = factory.buildProtocol(self.address)
        if protocol is None:
            self.transport.abortConnection()
            return
        self.transport.protocol = protocol  # type: ignore[attr-defined]  # a TCP connection
        protocol.makeConnection(self.transport)
        if data:
            protocol.dataReceived(data)

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        self._listener.connection_finished(self.transport)


class SecureListener(Factory):
    """A TLS listener that passes connections to `factory`. In `accept` mode, it also accepts plain
    text."""

    noisy = False
    _log = Logger("raftd")

    def __init__(
        self,
        name: str,
        factory: Factory,
        context: Callable[[], Context],
        mode: TlsMode,
        clock: Clock,
        limiter: ConnectionLimiter,
    ) -> None:
        """`limiter` counts refusals, and limits connections unless `name` is "peer"."""
        self.factory = factory
        self.name = name
        self._mode = mode
        self._clock = clock
        self._limiter = limiter
        self._tls = TlsFactory(context, _HandshakeFactory(self))
        #: Timers for connections whose handshake is not complete.
        self._timeouts: dict[_TlsDetector, DelayedCall] = {}
        self._is_for_peers = name == "peer"
        self._queue = HandshakeQueue(clock, limiter)  # peers do not wait in it
        self._timeout_s = CLIENT_HELLO_TIMEOUT_S if name == "client" else HELLO_TIMEOUT_S
        #: Connections that are handshaking, or that were aborted but still have a descriptor.
        self._connections: dict[SocketTransport, _TlsDetector] = {}

    def buildProtocol(self, addr: object) -> _TlsDetector | None:
        """Return None if there are too many connections."""
        if self._is_for_peers:
            has_room = len(self._connections) < 2 * MAX_PEER_HANDSHAKES
        else:
            has_room = self._limiter.admit(getattr(addr, "host", None))
        if not has_room:
            self._limiter.refusals[self.name, "too-many-connections"] += 1
            return None
        return _TlsDetector(self, addr)

    def connection_opened(self, protocol: _TlsDetector) -> None:
        self._connections[protocol.transport] = protocol
        self._set_timeout(protocol, self._timeout_s)
        if not self._is_for_peers:
            self._limiter.start_login_timeout(protocol)
            self._queue.add(protocol)
        elif len(self._timeouts) > MAX_PEER_HANDSHAKES:
            next(iter(self._timeouts)).abort(TOO_MANY)

    def handshake_requested(self, protocol: _TlsDetector) -> None:
        if self._is_for_peers:
            protocol.start_handshake()
        else:
            self._set_timeout(protocol, CLIENT_HELLO_TIMEOUT_S)  # the delay is not the client's
            self._queue.request_turn(protocol)

    def start_handshake(self, protocol: _TlsDetector, data: bytes) -> None:
        self._set_timeout(protocol, self._timeout_s)
        mark_handshake(protocol.transport, True)
        try:
            protocol.hand_off(self._tls, data)
        except Exception:  # the queue must still serve the other clients
            self._log.failure("internal error: closed the connection; the node is still running")
            protocol.abort()

    def stop_handshake(self, protocol: _TlsDetector) -> None:
        """Stop waiting for the handshake of a connection, and do not start it."""
        cancel_if_active(self._timeouts.pop(protocol, None))
        self._queue.remove(protocol)
        mark_handshake(protocol.transport, False)

    def plain_text_received(self, protocol: _TlsDetector, data: bytes) -> None:
        connection = protocol.transport
        if self._mode is TlsMode.ACCEPT:
            self.connection_finished(connection)
            protocol.hand_off(self.factory, data)
            return
        self.stop_handshake(protocol)
        self.failed(
            protocol.address, "the peer is using plain text, but this listener requires TLS"
        )
        if self.name == "http":
            connection.write(
                b"HTTP/1.1 400 Bad Request\r\nContent-Length: 0\r\nConnection: close\r\n\r\n"
            )
            connection.loseConnection()
        else:
            connection.abortConnection()

    def _set_timeout(self, protocol: _TlsDetector, timeout_s: float) -> None:
        cancel_if_active(self._timeouts.get(protocol))
        self._timeouts[protocol] = self._clock.callLater(
            timeout_s, self._timed_out, protocol, timeout_s
        )

    def _timed_out(self, protocol: _TlsDetector, timeout_s: float) -> None:
        """Handle a handshake timeout by closing the connection. If plain text is allowed, keep a
        client that has sent nothing: it may be an idle line protocol client."""
        if self._mode is TlsMode.ACCEPT and not (protocol.is_handed_off or protocol.first_flight):
            self.connection_finished(protocol.transport)
            protocol.hand_off(self.factory)
        else:
            protocol.abort(f"no TLS handshake within {format_exact_seconds(timeout_s)}")

    def connection_finished(self, connection: SocketTransport) -> None:
        """Stop tracking a connection that has closed or was passed to the listener's protocol."""
        if (protocol := self._connections.pop(connection, None)) is not None:
            self.stop_handshake(protocol)
            if not self._is_for_peers:
                self._limiter.cancel_login_timeout(protocol)
                self._limiter.release(protocol.host)

    def failed(self, address: object, reason: str) -> None:
        """Count and log a refused connection."""
        self._limiter.refusals[self.name, "tls"] += 1
        if self._limiter.can_log(getattr(address, "host", None)):
            who = getattr(address, "host", address)
            self._log.warn(
                "refused a connection from {who} to the {name} listener: {reason}",
                who=who,
                name=self.name,
                reason=reason,
            )
