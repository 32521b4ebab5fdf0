"""The `health` listener, for probes that cannot present a certificate.

The listener uses neither TLS nor authentication, so it shares no handlers or connection slots with
the HTTP listener.
"""

import json
from collections.abc import Callable
from http import HTTPStatus

from twisted.internet.protocol import Factory, Protocol, connectionDone
from twisted.python.failure import Failure

from raftd.common.clock import Clock, cancel_if_active
from raftd.common.limits import HELLO_TIMEOUT_S, MAX_HELLO_FRAME_BYTES
from raftd.server.listeners.runtime.sockets import SocketTransport

#: Maximum number of open connections. Above this limit, the oldest is closed, so that idle clients
#: cannot block probes.
MAX_PROBES = 8


class _Probe(Protocol):
    """A connection that serves one request."""

    transport: SocketTransport

    def __init__(self, listener: HealthFactory) -> None:
        self._listener = listener
        self._head = b""

    def connectionMade(self) -> None:
        self._timeout = self._listener.clock.callLater(
            HELLO_TIMEOUT_S, self.transport.abortConnection
        )
        probes = self._listener.probes
        probes.append(self)
        for probe in probes[:-MAX_PROBES]:
            probe.transport.abortConnection()

    def dataReceived(self, data: bytes) -> None:
        self._head += data
        if len(self._head) > MAX_HELLO_FRAME_BYTES:
            self.transport.abortConnection()
        elif b"\r\n\r\n" in self._head:
            method, _, rest = self._head.partition(b" ")
            status, fields = self._listener.check(method, rest.partition(b" ")[0])
            body = json.dumps(fields)
            head = (
                f"HTTP/1.1 {status.value} {status.phrase}\r\nContent-Type: application/json\r\n"
                f"Content-Length: {len(body)}\r\nAllow: GET, HEAD\r\nConnection: close\r\n\r\n"
            )
            self.transport.write((head if method == b"HEAD" else head + body).encode())
            self.transport.loseConnection()

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        self._listener.probes.remove(self)
        cancel_if_active(self._timeout)


class HealthFactory(Factory):
    """Serves /healthz and /readyz. `find_reason(needs_leader)` is as in `find_unready_reason`."""

    noisy = False

    def __init__(self, clock: Clock, find_reason: Callable[[bool], str]) -> None:
        self.clock = clock
        self.probes: list[_Probe] = []
        self._find_reason = find_reason

    def buildProtocol(self, addr: object) -> _Probe | None:
        # Aborted connections briefly keep their descriptors.
        return _Probe(self) if len(self.probes) < 2 * MAX_PROBES else None

    def check(self, method: bytes, target: bytes) -> tuple[HTTPStatus, dict[str, object]]:
        """Return the status and the JSON body for a request."""
        path, _, query = target.partition(b"?")
        if path not in (b"/healthz", b"/readyz"):
            return HTTPStatus.NOT_FOUND, {"success": False}
        if method not in (b"GET", b"HEAD"):
            return HTTPStatus.METHOD_NOT_ALLOWED, {"success": False}
        if path == b"/healthz":
            return HTTPStatus.OK, {"alive": True}
        reason = self._find_reason(b"exclude=leader" not in query.split(b"&"))
        status = HTTPStatus.SERVICE_UNAVAILABLE if reason else HTTPStatus.OK
        return status, {"ready": not reason, "reason": reason}
