"""A blocking connection to a node, with per-request timeouts."""

import errno
import socket
import time
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from typing import Self

from raftd.common.addresses import format_address
from raftd.common.errors import (
    FrameError,
    HelloRefused,
    LoginFailed,
    NodeNotListening,
    NodeNotResponding,
    NodeUnreachable,
    UnknownUser,
)
from raftd.common.errors import NoReply as NoReply
from raftd.common.reporting import format_exact_seconds
from raftd.protocol.connection.credentials import (
    SLOW_PASSWORD_CHECK,
    CredentialFiles,
    check_override,
    parse_credentials,
)
from raftd.protocol.connection.lookup import find_ips
from raftd.protocol.connection.tls import TlsFiles, describe_connection_error, open_connection
from raftd.protocol.connection.url import HostPort, url_or_default
from raftd.protocol.schema.levels import FEATURE_LEVEL
from raftd.protocol.wire import client as w
from raftd.protocol.wire.frames import FrameDecoder

_RECV_BYTES = 64 << 10
_HELLO_TIMEOUT_S = 5.0
#: Maximum number of attempts at an address. A load balancer keeps sending some connections to a
#: failed node until it has noticed the failure.
_MAX_ATTEMPTS = 10
_TEMPORARY_ERRORS = (errno.EHOSTUNREACH, errno.ENETUNREACH, socket.EAI_AGAIN)


class ClientRefused(NodeUnreachable):
    """The node refused this client. The message gives the reason."""


class ReplyTimedOut(NoReply):
    """No reply arrived in time. The request may still take effect."""


def _to_unreachable(error: OSError | ValueError) -> NodeUnreachable:
    """Return the exception for a failure to look up a node or to connect to it."""
    reason = describe_connection_error(error)
    if isinstance(error, ConnectionRefusedError):
        return NodeNotListening(reason)
    if isinstance(error, TimeoutError) or getattr(error, "errno", None) in _TEMPORARY_ERRORS:
        return NodeNotResponding(reason)
    return NodeUnreachable(reason)


class AdminConnection:
    """A connection to a client listener, for one request at a time.

    As a context manager, it closes on exit. Any method can raise NoReply, in which case the
    request may have taken effect.
    """

    def __init__(
        self,
        address: HostPort,
        timeout_s: float,
        tls: TlsFiles | None = None,
        credentials: CredentialFiles | None = None,
        ip: str = "",
    ) -> None:
        """Connect and authenticate. Raises Unreachable or NotAuthorized.

        By default, the credentials are taken from $RAFTD_URL or $RAFTD_TOKEN.
        """
        self.address = address
        self._timeout_s = timeout_s
        self._decoder = FrameDecoder()
        hello_timeout_s = min(timeout_s, _HELLO_TIMEOUT_S)
        try:
            values = (credentials or parse_credentials(url_or_default(None))).read()
            self._socket = open_connection(address, hello_timeout_s, tls, ip)
        except (OSError, ValueError) as error:
            raise _to_unreachable(error) from None
        hello = w.SessionHello("", b"", "", *values, FEATURE_LEVEL)
        try:
            self._send(w.encode_hello(hello))
            reply = self._receive(w.decode_node_hello, hello_timeout_s)
        except NoReply as error:
            self._socket.close()
            if isinstance(error, LoginFailed | ClientRefused):
                raise
            if isinstance(error, ReplyTimedOut):
                hint = SLOW_PASSWORD_CHECK if values.password else "is this a client port?"
                reason = (
                    f"handshake timed out after {format_exact_seconds(hello_timeout_s)}; {hint}"
                )
                raise NodeNotResponding(reason) from None
            reason = str(error) if tls else f"{error} (if the node requires TLS, use raftds://)"
            raise NodeUnreachable(reason) from None
        check_override(values.token, reply.override)
        #: The id of the node.
        self.node = reply.node
        self.max_job_size = reply.max_job_size
        self._decoder.raise_size_limit()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self._socket.close()

    def send_request(self, request: w.Request) -> w.Answer:
        """Send a request and return the reply."""
        self._send(w.encode_request(request))
        answer = self._receive(w.decode_response, self._timeout_s)
        if answer.id not in (request.id, 0):
            raise NoReply("received a reply with an unexpected id")
        return answer

    def _send(self, data: bytes) -> None:
        try:
            self._socket.settimeout(self._timeout_s)
            self._socket.sendall(data)
        except OSError as error:
            raise NoReply(describe_connection_error(error)) from None

    def _receive[T](self, decode: Callable[[bytes], T], timeout_s: float) -> T:
        deadline_s = time.monotonic() + timeout_s
        try:
            while (body := self._decoder.next_frame()) is None:
                remaining_s = deadline_s - time.monotonic()
                if remaining_s <= 0:
                    raise ReplyTimedOut("timed out")
                self._socket.settimeout(remaining_s)
                data = self._socket.recv(_RECV_BYTES)
                if not data:
                    raise NoReply("the node closed the connection without a reply")
                self._decoder.feed(data)
            return decode(body)
        except TimeoutError:
            raise ReplyTimedOut("timed out") from None
        except OSError as error:
            raise NoReply(describe_connection_error(error)) from None
        except UnknownUser as error:
            raise LoginFailed(str(error)) from None
        except HelloRefused as error:
            raise ClientRefused(str(error)) from None
        except FrameError as error:
            raise NoReply(f"the port is not a raftd client listener ({error})") from None


def connect_to_any(
    addresses: Sequence[HostPort],
    timeout_s: float,
    tls: TlsFiles | None = None,
    credentials: CredentialFiles | None = None,
    attempt_timeout_s: float | None = None,
) -> AdminConnection:
    """Return a connection to the first reachable node. Raises NoReply.

    Each address is tried once. If its failure can pass, it is tried again until `timeout_s` has
    elapsed. `attempt_timeout_s` replaces that timeout for the connection itself.
    """
    deadline_s = time.monotonic() + timeout_s
    failures: dict[str, NodeUnreachable] = {}
    pending = deque((address, 1) for address in addresses)
    while pending:
        address, attempt = pending.popleft()
        if attempt > 1 and time.monotonic() >= deadline_s:
            break
        errors = []
        try:
            # A frozen node accepts the connection, so each IP address gets a handshake.
            for ip in find_ips(address[0]):
                try:
                    limit_s = attempt_timeout_s or timeout_s
                    return AdminConnection(address, limit_s, tls, credentials, ip)
                except NodeUnreachable as error:
                    errors.append(error)
        except (OSError, UnicodeError) as error:
            errors.append(_to_unreachable(error))
        failures |= {f"{format_address(*address)}: {error}": error for error in errors}
        if attempt < _MAX_ATTEMPTS and _can_pass(errors):
            pending.append((address, attempt + 1))
    if all(isinstance(error, NodeNotListening) for error in failures.values()):
        raise NodeNotListening("; ".join(failures))
    kind = NodeNotResponding if _can_pass(failures.values()) else NodeUnreachable
    raise kind("; ".join(failures))


def _can_pass(errors: Iterable[NodeUnreachable]) -> bool:
    return any(isinstance(error, NodeNotResponding) for error in errors)
