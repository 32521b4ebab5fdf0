"""A TLS connection on top of a Twisted transport.

It uses `ssl.SSLObject`, which needs much less CPU time per record than Twisted's wrapper and
pyOpenSSL.
"""

import re
import ssl
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Any

from cryptography import x509
from twisted.internet.interfaces import IHalfCloseableProtocol, IHandshakeListener
from twisted.internet.main import CONNECTION_LOST
from twisted.internet.protocol import Factory, Protocol, connectionDone
from twisted.protocols.policies import ProtocolWrapper, WrappingFactory
from twisted.python.failure import Failure

from raftd.server.listeners.runtime.sockets import (
    SocketTransport,
    TlsTransport,
    unsent,
    write_immediately,
)
from raftd.server.pki.certificate_loader import Context
from raftd.server.pki.handshake import describe_verify_error
from raftd.server.pki.identity import RemoteCertificate, parse_remote

#: The maximum plain text size of a TLS record.
_RECORD_BYTES = 16 << 10

_UNTRUSTED = "the peer does not trust this node's certificate: "
#: Maps OpenSSL errors to user-facing messages.
_MESSAGES = {
    "peer did not return a certificate": "the peer sent no certificate",
    "wrong version number": "the peer is using plain text or an unsupported TLS version",
    "http request": "the peer is using plain text",
    "unsupported protocol": "the peer's TLS version is too old",
    "no shared cipher": "the peer supports none of the required ciphers",
    "tlsv1 alert unknown ca": f"{_UNTRUSTED}unknown certificate authority",
    "sslv3 alert bad certificate": f"{_UNTRUSTED}the host name does not match",
    "sslv3 alert certificate expired": f"{_UNTRUSTED}certificate expired",
    "sslv3 alert certificate revoked": f"{_UNTRUSTED}certificate revoked",
    "tlsv13 alert certificate required": "the peer requires a certificate from this node",
}
# Newer versions of OpenSSL use a different prefix.
_MESSAGES |= {name.replace("sslv3", "ssl/tls"): text for name, text in _MESSAGES.items()}


class SecureTransport(ProtocolWrapper):
    """A TLS connection. The wrapped protocol receives data only from a trusted remote side.

    The remote side can close with an alert or by closing its socket. As with TCP, a protocol that
    provides `IHalfCloseableProtocol` learns of this after all data, and can still write.
    """

    transport: SocketTransport
    wrappedProtocol: Any
    is_secure = True  # used by `runtime/sockets.py`
    #: The verified remote certificate, or None.
    certificate: RemoteCertificate | None = None
    #: The reason why the remote certificate is not trusted, or "".
    verify_error = ""
    #: The number of unsent bytes when the remote side closed the TLS session, or None until then.
    unsent_at_close: int | None = None
    _is_established = False  # the handshake has succeeded
    _is_closing = False  # the closing alert has been sent
    _has_ended = False  # nothing more is read or written
    _is_remote_closed = False  # the remote side has closed, but this side can still write
    _is_half_closeable = False  # the protocol can write after the remote side has closed
    _is_paused = False  # the protocol does not read
    _has_producer = False
    _reason: Failure | None = None

    def __init__(self, factory: WrappingFactory[Any], protocol: Protocol, context: Context) -> None:
        super().__init__(factory, protocol)
        #: Data that was written before the end of the handshake.
        self.early_data: list[bytes] = []
        self._context = context
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        is_server = context.protocol == ssl.PROTOCOL_TLS_SERVER
        self._tls = context.wrap_bio(self._incoming, self._outgoing, server_side=is_server)
        # `SSLObject` would add a Python call to each record.
        self._records: ssl.SSLObject = self._tls._sslobj  # type: ignore[attr-defined]

    def __conform__(self, interface: object) -> SecureTransport | None:
        """Let Twisted report a half-close. `alsoProvides` is too slow for each connection."""
        return self if interface is IHalfCloseableProtocol and self._is_half_closeable else None

    def makeConnection(self, transport: SocketTransport) -> None:
        super().makeConnection(transport)
        self.dataReceived(b"")  # a client starts the handshake

    def dataReceived(self, data: bytes) -> None:
        if self._has_ended or self._is_remote_closed:
            return
        self._incoming.write(data)
        was_established, is_closed, error = self._is_established, False, None
        parts = []
        # Decrypt everything first: the protocol may close the connection, and `unwrap` fails if
        # there are unread records.
        try:
            if not was_established:
                self._shake_hands()
            # OpenSSL does not read ahead, and each call returns a whole record.
            while self._incoming.pending and not is_closed:
                parts.append(part := self._records.read(_RECORD_BYTES))
                is_closed = not part
        except ssl.SSLWantReadError:
            pass
        except ssl.SSLZeroReturnError:
            is_closed = True
        except ssl.SSLError as raised:
            error = raised.with_traceback(None)  # the traceback would form a reference cycle
        if self._outgoing.pending:
            write_immediately(self.transport, self._outgoing.read())
        if self._is_established and not was_established:
            self._handshake_completed()
        if (data := b"".join(parts)) and not self._has_ended:
            self.wrappedProtocol.dataReceived(data)
        if error is not None:
            self._end(error)
        elif is_closed:
            self.readConnectionLost()

    def readConnectionLost(self) -> None:
        """Handle the end of the remote side's data."""
        if self._is_closing or not self._is_half_closeable:
            # The response to a close is not application data, and often cannot be sent.
            self.unsent_at_close = unsent(self)
            self._send_closing_alert()
            self._end()
        elif not (self._has_ended or self._is_remote_closed):
            self._is_remote_closed = True
            self.transport.pauseProducing()
            if not self._is_paused:
                self.wrappedProtocol.readConnectionLost()

    def pauseProducing(self) -> None:
        self._is_paused = True
        self.transport.pauseProducing()

    def resumeProducing(self) -> None:
        was_paused, self._is_paused = self._is_paused, False
        if not self._is_remote_closed:
            self.transport.resumeProducing()
        elif was_paused:
            self.wrappedProtocol.readConnectionLost()

    def _shake_hands(self) -> None:
        """Continue the handshake. Raises SSLWantReadError until it is complete."""
        try:
            self._tls.do_handshake()
        except ssl.SSLCertVerificationError as error:
            self.verify_error = describe_verify_error(error.verify_code)
            raise
        if encoded := self._tls.getpeercert(binary_form=True):
            try:
                certificate = parse_remote(encoded)
                chain = self._context.identify_chain(self._tls, certificate)
                self.verify_error = self._context.admit(self, certificate, chain)
            except ValueError, x509.InvalidVersion:  # OpenSSL is more tolerant
                self.verify_error = "the certificate is malformed"
            if self.verify_error:
                self._outgoing.read()  # do not confirm the handshake
                raise ssl.SSLError(self.verify_error)
            self.certificate = certificate
        self._is_established = True

    def _handshake_completed(self) -> None:
        early_data, self.early_data = self.early_data, []
        self.writeSequence(early_data)
        if IHandshakeListener.providedBy(self.wrappedProtocol):
            self.wrappedProtocol.handshakeCompleted()
        self._is_half_closeable = IHalfCloseableProtocol.providedBy(self.wrappedProtocol)
        self._close_if_requested()

    def encrypt(self, data: bytes) -> bytes:
        """Like `write`, but return the output instead of passing it to the underlying transport."""
        if self._has_ended or self._is_closing or not data:
            return b""
        if not self._is_established:
            if not self.disconnecting:
                self.early_data.append(data)
            return b""
        try:
            if len(data) <= _RECORD_BYTES:
                self._records.write(data)
                return self._outgoing.read()
            # A MemoryBIO never shrinks, so pass only one record through it at a time.
            view, records = memoryview(data), []
            for start in range(0, len(data), _RECORD_BYTES):
                self._records.write(view[start : start + _RECORD_BYTES])
                records.append(self._outgoing.read())
            return b"".join(records)
        except ssl.SSLError as error:
            self._end(error.with_traceback(None))
            return b""

    def write(self, data: bytes) -> None:
        if records := self.encrypt(data):
            self.transport.write(records)

    def writeSequence(self, data: Iterable[bytes]) -> None:
        self.write(b"".join(data))

    def registerProducer(self, producer: object, streaming: bool) -> None:
        self.transport.registerProducer(producer, streaming)
        self._has_producer = True

    def unregisterProducer(self) -> None:
        if self._has_producer:
            self._has_producer = False
            self.transport.unregisterProducer()
            self._close_if_requested()

    def loseConnection(self) -> None:
        """Send the closing alert after all data. The socket stays open until the remote side
        responds, because closing it with unread data would reset the connection."""
        if self.disconnecting or not self.connected:
            return
        if not self._is_established and not self.early_data:
            self.abortConnection()
        self.disconnecting = True
        self._close_if_requested()

    def abortConnection(self) -> None:
        self.disconnecting = self._has_ended = True
        self.transport.abortConnection()

    def _close_if_requested(self) -> None:
        if self.disconnecting and self._is_established and not self._has_producer:
            self._send_closing_alert()
            if self._is_remote_closed:
                self._end()

    def _send_closing_alert(self) -> None:
        if self._is_closing or self._has_ended:
            return
        self._is_closing = True
        with suppress(ssl.SSLError):  # usually SSLWantReadError, for the response
            self._tls.unwrap()
        self.transport.write(self._outgoing.read())

    def _end(self, error: ssl.SSLError | None = None) -> None:
        """Close the underlying transport after it has sent its data."""
        if error is not None:
            self._reason = Failure(error)
        self._has_ended = True
        # Twisted would resume a paused producer instead of closing the connection.
        self.unregisterProducer()
        self.transport.loseConnection()

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        if not self._has_ended:  # the remote side sent no closing alert
            reason = Failure(CONNECTION_LOST)
        self._has_ended, self.connected = True, False
        reason, self._reason = self._reason or reason, None
        super().connectionLost(reason)


class TlsFactory(WrappingFactory):
    """Creates connections with the current context, which changes with the certificates."""

    noisy = False

    def __init__(self, context: Callable[[], Context], factory: Factory) -> None:
        super().__init__(factory)
        self._context = context

    def buildProtocol(self, addr: object) -> SecureTransport:
        return SecureTransport(self, self.wrappedFactory.buildProtocol(addr), self._context())


def find_remote_uris(transport: SocketTransport) -> frozenset[str] | None:
    """Return the URIs in the remote certificate, or None without TLS. The set is empty if the
    remote side has no certificate."""
    if not isinstance(transport, SecureTransport):
        return None
    return frozenset(transport.certificate.uris if transport.certificate else ())


def find_remote_name(transport: TlsTransport) -> str:
    """Return the common name in the remote certificate, or ""."""
    return transport.certificate.common_name if transport.certificate else ""


def describe_tls_failure(reason: Failure, transport: SocketTransport) -> str:
    """Return the reason why a TLS connection was lost."""
    verify_error = getattr(transport, "verify_error", "")
    if verify_error:
        return f"the peer is not trusted: {verify_error}"
    if not isinstance(reason.value, ssl.SSLError):
        return str(reason.getErrorMessage())
    # The format is "[LIBRARY: REASON] text (_ssl.c:LINE)". `reason` is not always set.
    text = re.sub(r"^\[.*?\] | \(_ssl\.c:\d+\)$", "", str(reason.value))
    return _MESSAGES.get(text, text)
