"""The interfaces of connections, and the socket functions that Twisted lacks.

The functions accept any transport: TCP or a Unix socket, with or without TLS, or one in memory. If
a transport lacks a buffer or a socket option, they do nothing or report zero.
"""

import ipaddress
import os
import select
import socket
import stat
from contextlib import suppress
from typing import Any, Protocol, TypeGuard

from twisted.internet import tcp
from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IProtocolFactory

from raftd.common.addresses import parse_ip
from raftd.common.limits import PEER_TCP_TIMEOUT_MS
from raftd.common.system.sockets import (
    HANG_UP_EVENT,
    count_unsent_bytes,
    measure_silence_ms,
    set_keepalive_times,
    set_send_timeout,
)
lazy from raftd.server.pki.identity import RemoteCertificate


class SocketTransport(Protocol):
    """The part of a Twisted transport that the listeners use."""

    def write(self, data: bytes) -> None: ...
    def registerProducer(self, producer: object, streaming: bool) -> None: ...
    def unregisterProducer(self) -> None: ...
    def pauseProducing(self) -> None: ...
    def resumeProducing(self) -> None: ...
    def loseConnection(self) -> None: ...
    def abortConnection(self) -> None: ...
    def getHost(self) -> object: ...
    def getPeer(self) -> object: ...


class TlsTransport(SocketTransport, Protocol):
    """The interface of `SecureTransport`, whose module a node without TLS must not import."""

    transport: SocketTransport
    certificate: RemoteCertificate | None
    early_data: list[bytes]

    def encrypt(self, data: bytes) -> bytes: ...


class Endpoint(Protocol):
    """An address to which a protocol from `factory` can be connected."""

    def connect(self, factory: IProtocolFactory, /) -> Deferred[Any]: ...


def is_secure(transport: SocketTransport) -> TypeGuard[TlsTransport]:
    return getattr(transport, "is_secure", False) is True


def source_key(host: str | None) -> str:
    """Return the key for per-address limits: an IPv4 address, or a /64 network for IPv6.

    `host` is None for a Unix socket.
    """
    if host is None:
        return "the Unix socket"
    address = parse_ip(host)
    if address and address.version == 6:
        return str(ipaddress.ip_network((address, 64), strict=False))
    return host


def write_immediately(transport: SocketTransport, data: bytes) -> None:
    """Write as much as the socket accepts immediately, and queue the rest.

    `transport.write` would wait for the next poll of the reactor, which reduces the throughput of
    clients that wait for each reply by 30 to 50 %. It is only used if the transport is not a TCP
    connection, or already has queued data.
    """
    if is_secure(transport):
        data, transport = transport.encrypt(data), transport.transport
    if (
        isinstance(transport, tcp.Connection)
        and not transport.TLS
        and transport.connected
        and not transport.disconnecting
        and not transport.dataBuffer
        and not transport._tempDataBuffer
    ):
        written = transport.writeSomeData(data)
        if isinstance(written, int):  # otherwise an error, which the reactor will encounter again
            if written == len(data):
                return
            data = _write_rest(transport, data, written)
    transport.write(data)


def _write_rest(transport: Any, data: bytes, offset: int) -> bytes:
    """Write `data` from `offset` until the socket is full, and return the rest.

    `writeSomeData` writes at most 128 KiB, even if the socket has room for more.
    """
    rest = memoryview(data)[offset:]
    while rest and isinstance(written := transport.writeSomeData(rest), int) and written:
        rest = rest[written:]
    return bytes(rest)


def unsent(transport: SocketTransport) -> int:
    """Return the number of bytes still in the transport's write buffers."""
    if is_secure(transport):
        return sum(map(len, transport.early_data)) + unsent(transport.transport)
    if not isinstance(transport, tcp.Connection):
        return 0
    return len(transport.dataBuffer) - transport.offset + transport._tempDataLen


def unsent_in_kernel(transport: SocketTransport) -> int:
    """Return the number of bytes that the TCP socket has accepted but not sent, or 0 if unknown."""
    handle = _find_tcp_socket(transport)
    return count_unsent_bytes(handle) if handle else 0


def buffered(transport: SocketTransport) -> int:
    """Return the size of the transport's write buffers in bytes.

    Unlike `unsent`, this includes the sent part of a buffer, which is freed only as a whole.
    """
    inner = transport.transport if is_secure(transport) else transport
    return unsent(transport) + (inner.offset if isinstance(inner, tcp.Connection) else 0)


def discard_unsent(transport: SocketTransport) -> None:
    """Free the write buffers of an aborted transport."""
    if is_secure(transport):
        transport.early_data, transport = [], transport.transport
    if isinstance(transport, tcp.Connection):
        transport.dataBuffer, transport.offset = b"", 0
        transport._tempDataBuffer, transport._tempDataLen = [], 0


def remove_stale_socket(path: str) -> str | None:
    """Remove the Unix socket left by a dead process. Return an error message if the path cannot be
    used, otherwise None."""
    try:
        if not stat.S_ISSOCK(os.stat(path).st_mode):
            return f"{path} exists and is not a socket"
    except FileNotFoundError:
        return None
    except OSError as error:
        return f"cannot access socket {path}: {error.strerror}"
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as probe:
        try:
            probe.connect(path)
        except ConnectionRefusedError:
            os.unlink(path)
            return None
        except OSError as error:
            return f"cannot access socket {path}: {error.strerror}"
    return f"{path}: another process is listening; stop it first"


def tune(transport: SocketTransport) -> None:
    """Disable Nagle's algorithm and enable TCP keepalive."""
    with suppress(OSError):  # macOS rejects all options once the peer has reset the connection
        if hasattr(transport, "setTcpNoDelay"):
            transport.setTcpNoDelay(True)
        if hasattr(transport, "setTcpKeepAlive"):
            transport.setTcpKeepAlive(True)


def tune_peer(transport: SocketTransport) -> None:
    """Configure a peer socket. Linux detects dead peers even while data is in flight."""
    tune(transport)
    if handle := _find_tcp_socket(transport):
        set_send_timeout(handle, PEER_TCP_TIMEOUT_MS)


def shorten_keepalive(transport: SocketTransport) -> None:
    """Make the kernel probe an idle connection every two seconds, for `is_host_unresponsive`.

    The kernel itself gives up only after 85 seconds, which is later than `SilenceTimer` does,
    because Twisted reports that like a connection that the client has closed.
    """
    if handle := _find_tcp_socket(transport):
        with suppress(OSError):  # as in `tune`
            set_keepalive_times(handle, idle_s=5, interval_s=2, count=40)


def is_host_unresponsive(transport: SocketTransport, timeout_s: float) -> bool:
    """Return whether the remote host has ignored data or probes for `timeout_s` seconds.

    Keepalive is inactive while data is in flight. `set_send_timeout` covers that case, but also
    closes the connection of a live process that does not read.
    """
    handle = _find_tcp_socket(transport)
    return handle is not None and measure_silence_ms(handle) >= timeout_s * 1_000


def has_hung_up(transport: SocketTransport) -> bool:
    """Return whether the remote side has closed its TCP connection, even if data is unread."""
    if (handle := _find_tcp_socket(transport)) is None:
        return False
    poll = select.poll()
    poll.register(handle, HANG_UP_EVENT)
    return bool(poll.poll(0))


def _find_tcp_socket(transport: SocketTransport) -> socket.socket | None:
    """Return the socket of an open TCP connection, with or without TLS."""
    inner = transport.transport if is_secure(transport) else transport
    handle: socket.socket | None = getattr(inner, "socket", None)
    return handle if handle and handle.family != socket.AF_UNIX else None
