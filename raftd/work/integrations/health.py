"""The server of `--health-port`, with the paths and the replies of a node's health port.

It uses no thread and no blocking call of its own, because it runs in the supervisor, which forks.
"""

import json
import os
import select
import socket
import time
from collections.abc import Callable
from contextlib import suppress
from http import HTTPStatus

from raftd.common.errors import CommandRefused

#: Number of open connections above which the oldest is closed, so that idle ones block no probe.
_MAX_CONNECTIONS = 32
_MAX_REQUEST_BYTES = 8 << 10
#: Seconds between two calls of `is_over`.
_POLL_S = 0.05


class HealthServer:
    """A listener on all interfaces, where Kubernetes expects it. Raises CommandRefused."""

    def __init__(self, port: int) -> None:
        has_both = socket.has_dualstack_ipv6()
        family = socket.AF_INET6 if has_both else socket.AF_INET
        try:
            self._listener = socket.create_server(
                ("", port), family=family, dualstack_ipv6=has_both
            )
        except OSError as error:
            reason = os.strerror(error.errno or 0)
            raise CommandRefused(f"cannot listen on --health-port {port}: {reason}") from None
        self._listener.setblocking(False)
        #: The bytes that each connection has sent.
        self._requests: dict[socket.socket, bytes] = {}

    def serve(
        self, find_reason: Callable[[], str], is_over: Callable[[], bool], timeout_s: float
    ) -> None:
        """Answer probes for a while. `find_reason` returns why the worker is not ready, or ""."""
        end_s = time.monotonic() + timeout_s
        while not is_over() and time.monotonic() < end_s:
            readable, _, _ = select.select([*self._requests, self._listener], [], [], _POLL_S)
            for connection in readable:
                if connection in self._requests:
                    self._read(connection, find_reason)
            if self._listener in readable:
                self._accept()

    def close(self) -> None:
        """Close the sockets. A forked process must do this too."""
        for connection in self._listener, *self._requests:
            connection.close()

    def _accept(self) -> None:
        with suppress(OSError):  # the client has already disconnected
            connection, _ = self._listener.accept()
            connection.setblocking(False)
            self._requests[connection] = b""
        if len(self._requests) > _MAX_CONNECTIONS:
            self._drop(next(iter(self._requests)))

    def _read(self, connection: socket.socket, find_reason: Callable[[], str]) -> None:
        with suppress(OSError):
            data = connection.recv(_MAX_REQUEST_BYTES)
            self._requests[connection] = request = self._requests[connection] + data
            if b"\r\n\r\n" in request:
                connection.send(_create_response(request, find_reason()))
            elif data and len(request) < _MAX_REQUEST_BYTES:
                return
        self._drop(connection)

    def _drop(self, connection: socket.socket) -> None:
        del self._requests[connection]
        connection.close()


def _create_response(request: bytes, reason: str) -> bytes:
    method, _, rest = request.partition(b" ")
    path = rest.partition(b" ")[0].partition(b"?")[0]
    fields: dict[str, object] = {"success": False}
    if path not in (b"/healthz", b"/readyz"):
        status = HTTPStatus.NOT_FOUND
    elif method not in (b"GET", b"HEAD"):
        status = HTTPStatus.METHOD_NOT_ALLOWED
    elif path == b"/healthz":
        status, fields = HTTPStatus.OK, {"alive": True}
    else:
        status = HTTPStatus.SERVICE_UNAVAILABLE if reason else HTTPStatus.OK
        fields = {"ready": not reason, "reason": reason}
    body = json.dumps(fields)
    head = (
        f"HTTP/1.1 {status.value} {status.phrase}\r\nContent-Type: application/json\r\n"
        f"Content-Length: {len(body)}\r\nAllow: GET, HEAD\r\nConnection: close\r\n\r\n"
    )
    return (head if method == b"HEAD" else head + body).encode()
