"""TLS for all listeners, and plain text on the same port in `accept` mode.

A connection is passed to its listener's protocol only after the handshake.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable

from twisted.internet import interfaces
from twisted.internet.protocol import Factory, Protocol, connectionDone
from twisted.logger import Logger
from twisted.python.failure import Failure
from zope.interface import implementer

from raftd.common.clock import Clock, DelayedCall, cancel_if_active
from raftd.config import TlsMode
from raftd.limits import CLIENT_HELLO_TIMEOUT_S, HELLO_TIMEOUT_S
from raftd.pki.certificate_loader import Context
from raftd.server.client_limits import ConnectionLimiter
from raftd.server.runtime.sockets import SocketTransport
from raftd.server.tls.transport import SecureTransport, TlsFactory, describe_tls_failure

#: Maximum number of unfinished TLS handshakes per listener. If there are more, the oldest
#: connection is closed. Client connections also count toward the client limit. The peer listener
#: can temporarily have twice as many, while connections are closing.
MAX_HANDSHAKES = 256
MAX_PEER_HANDSHAKES = 32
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

    def check_login(self) -> bool:
        return False

    def abort(self) -> None:
        self.transport.abortConnection()

    def connectionMade(self) -> None:
        self._listener.connection_opened(self)

    def dataReceived(self, data: bytes) -> None:
        factory = self._listener.factory_for(data[:1], self.address, self.transport)
        if factory is not None:
            self.hand_off(factory, data)

    def hand_off(self, factory: Factory, data: bytes = b"") -> None:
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
        #: Timers for connections whose handshake is in progress, oldest first.
        self._timeouts: OrderedDict[SocketTransport, DelayedCall] = OrderedDict()
        self._is_for_peers = name == "peer"
        self._max_handshakes = MAX_PEER_HANDSHAKES if self._is_for_peers else MAX_HANDSHAKES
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
        connection = protocol.transport
        self._connections[connection] = protocol
        if not self._is_for_peers:
            self._limiter.start_login_timeout(protocol)
        self._timeouts[connection] = self._clock.callLater(
            self._timeout_s, self._timed_out, protocol
        )
        if len(self._timeouts) > self._max_handshakes:
            oldest = next(iter(self._timeouts))
            self._cancel_timeout(oldest)
            self._abort(self._connections[oldest], "too many pending TLS handshakes")

    def _timed_out(self, protocol: _TlsDetector) -> None:
        """Handle a handshake timeout by closing the connection. If plain text is allowed, keep a
        client that has sent nothing: it may be an idle line protocol client."""
        connection = protocol.transport
        if self._mode is TlsMode.ACCEPT and not protocol.is_handed_off:
            self.connection_finished(connection)
            protocol.hand_off(self.factory)
        else:
            self._abort(protocol, f"no TLS handshake within {self._timeout_s:g} s")

    def _abort(self, protocol: _TlsDetector, reason: str) -> None:
        """Close a connection before its handshake completes."""
        if not protocol.is_handed_off:  # otherwise `_ServerHandshake` reports the failure
            self.failed(protocol.address, reason)
        protocol.abort()

    def _cancel_timeout(self, connection: SocketTransport) -> None:
        cancel_if_active(self._timeouts.pop(connection, None))

    def connection_finished(self, connection: SocketTransport) -> None:
        """Stop tracking a connection that has closed or was passed to the listener's protocol."""
        self._cancel_timeout(connection)
        if connection in self._connections:
            protocol = self._connections.pop(connection)
            if not self._is_for_peers:
                self._limiter.cancel_login_timeout(protocol)
                self._limiter.release(protocol.host)

    def factory_for(
        self, first: bytes, address: object, connection: SocketTransport
    ) -> interfaces.IProtocolFactory | None:
        """Return the factory for a connection with this first byte, or None if it is refused."""
        if first == _HANDSHAKE_START:
            return self._tls
        if self._mode is TlsMode.ACCEPT:
            self.connection_finished(connection)
            return self.factory
        self._cancel_timeout(connection)
        self.failed(address, "the peer is using plain text, but this listener requires TLS")
        if self.name == "http":
            connection.write(
                b"HTTP/1.1 400 Bad Request\r\nContent-Length: 0\r\nConnection: close\r\n\r\n"
            )
            connection.loseConnection()
        else:
            connection.abortConnection()
        return None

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
