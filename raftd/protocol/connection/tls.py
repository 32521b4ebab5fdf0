"""TLS for the clients: the files in a URL, and sockets for callers without an event loop.

The ssl module is imported only when TLS is used, because its import is slow.
"""

import os
import socket
import threading
from collections.abc import Callable
from contextlib import suppress
from functools import cache
from typing import NamedTuple
lazy import ssl

from raftd.common.system.polling import READ, WRITE, wait_until_ready
from raftd.protocol.connection.url_parameters import (
    SECURE_SCHEME,
    describe_file,
    parse_parameters,
    without_secrets,
)

_FORWARD_BYTES = 64 << 10
#: Seconds to wait for a TCP connection. The kernel accepts it even if the node is busy.
_CONNECT_TIMEOUT_S = 2.5


class TlsFiles(NamedTuple):
    """PEM files for TLS.

    `ca` holds the trusted CA certificates and defaults to the system trust store. `certificate`
    and `key` authenticate the client, and can be the same file.
    """

    ca: str | None = None
    certificate: str | None = None
    key: str | None = None

    def context(self) -> ssl.SSLContext:
        """Return a new TLS context. Raises ValueError for unusable files."""
        try:
            if self.ca is None:
                # Slow, because it loads the system trust store.
                context = ssl.create_default_context()
            else:
                context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
                context.load_verify_locations(self.ca)
            if self.certificate is not None:
                context.load_cert_chain(self.certificate, self.key, password="")
        except (OSError, ValueError) as error:
            raise ValueError(self.describe_problem(error)) from None
        context.minimum_version = ssl.TLSVersion.TLSv1_2
        return context

    def describe_problem(self, error: Exception) -> str:
        """Describe an error that occurred while loading the files."""
        for path in filter(os.path.isfile, filter(None, self)):
            with suppress(OSError), open(path, "rb") as file:
                data = file.read(1 << 20)
                if "-----BEGIN".encode("utf-16-le") in data:  # matches both byte orders
                    return f"{path}: the file is encoded in UTF-16: save it as UTF-8"
                if b"BEGIN ENCRYPTED" in data or b"Proc-Type: 4,ENCRYPTED" in data:
                    return (
                        f"{path}: the key is encrypted: remove its passphrase with `openssl pkey`"
                    )
        key = describe_file("key", self.key) if self.key is not None else None
        names = ", ".join(filter(None, (self.ca, self.certificate, key)))
        reason = describe_connection_error(error)
        return f"cannot use {names}: {reason}; certificates and keys must be in PEM format"


def parse_tls_files(url: str) -> TlsFiles | None:
    """Return the TLS files in a URL, or None for a URL without TLS. Raises ValueError.

    The URL has the form `raftds://HOST:PORT?ca=FILE&certificate=FILE&key=FILE`.

    >>> parse_tls_files("raftds://queue.example?ca=ca.pem")
    TlsFiles(ca='ca.pem', certificate=None, key=None)
    """
    files = {
        name: os.path.expanduser(value)
        for name, value in parse_parameters(url).items()
        if name in TlsFiles._fields
    }
    if not url.startswith(SECURE_SCHEME):
        return None
    if "key" in files and "certificate" not in files:
        raise ValueError(f"invalid URL {without_secrets(url)!r}: key= requires certificate=")
    return TlsFiles(**files)


def to_server_name(host: str) -> str:
    """Return the name to check in a node's certificate, where names have no final dot."""
    return host.removesuffix(".")


def open_connection(
    address: tuple[str, int], timeout_s: float, files: TlsFiles | None, ip: str = ""
) -> socket.socket:
    """Return a connected socket. Raises OSError, or ValueError for unusable files.

    `ip` selects one of the host's addresses.
    """
    context = files.context() if files is not None else None
    target = (ip or address[0], address[1])
    plain = socket.create_connection(target, timeout=min(timeout_s, _CONNECT_TIMEOUT_S))
    plain.settimeout(timeout_s)
    if context is None:
        return plain
    try:
        return context.wrap_socket(plain, server_hostname=to_server_name(address[0]))
    except BaseException:
        plain.close()
        raise


def tunnel(address: tuple[str, int], timeout_s: float, files: TlsFiles | None) -> socket.socket:
    """Return a connected socket that several threads can use.

    TLS sockets are not thread-safe, so with TLS a separate thread forwards the data.
    """
    remote = open_connection(address, timeout_s, files)
    if files is None:
        return remote
    local, inner = socket.socketpair()
    remote.setblocking(False)
    threading.Thread(target=_forward, args=(inner, remote), name="raftd TLS", daemon=True).start()
    return local


def _forward(local: socket.socket, remote: socket.socket) -> None:
    """Forward data in both directions until one side closes the connection."""
    out = b""
    with local, remote, suppress(OSError):
        while True:
            events = {
                remote.fileno(): READ | (WRITE if out else 0),
                local.fileno(): 0 if out else READ,
            }
            if local.fileno() in wait_until_ready(events):
                out = local.recv(_FORWARD_BYTES)
                if not out:
                    return
            with suppress(BlockingIOError):
                out = out[_call_nonblocking(remote.send, out) :] if out else out
            with suppress(BlockingIOError):
                while True:
                    # A connection that ends without a TLS close alert raises an OSError.
                    data = _call_nonblocking(remote.recv, _FORWARD_BYTES)
                    if not data:
                        return
                    local.sendall(data)


@cache
def _load_blocking_errors() -> tuple[type[OSError], ...]:
    """Return the errors of a call that would block. A finalizer at exit could not import them."""
    return ssl.SSLWantReadError, ssl.SSLWantWriteError


def _call_nonblocking[A, R](call: Callable[[A], R], argument: A) -> R:
    """Call a TLS socket method. Raises BlockingIOError if it would block."""
    try:
        return call(argument)
    except _load_blocking_errors():
        raise BlockingIOError from None


class SecureSocket:
    """A non-blocking TLS socket with the usual socket methods plus `do_handshake`."""

    def __init__(self, plain: socket.socket, context: ssl.SSLContext, host: str) -> None:
        self._socket = context.wrap_socket(
            plain, server_hostname=to_server_name(host), do_handshake_on_connect=False
        )
        #: Whether the handshake is waiting to send rather than to receive.
        self.wants_to_write = False
        #: Whether the peer has closed the connection. poll() does not always report this.
        self.is_at_eof = False

    def do_handshake(self) -> bool:
        """Continue the handshake and return whether it is complete. Raises OSError."""
        try:
            self._socket.do_handshake()
        except (ssl.SSLWantReadError, ssl.SSLWantWriteError) as error:
            self.wants_to_write = isinstance(error, ssl.SSLWantWriteError)
            return False
        return True

    def send(self, data: bytes) -> int:
        """Send data and return the number of bytes sent. Raises BlockingIOError."""
        return _call_nonblocking(self._socket.send, data)

    def recv(self, size: int) -> bytes:
        """Return all received data, or b"" at EOF. Raises BlockingIOError if none is ready."""
        parts: list[bytes] = []
        while not self.is_at_eof:
            try:
                part = _call_nonblocking(self._socket.recv, size)
            except BlockingIOError:
                if not parts:
                    raise
                break
            self.is_at_eof = not part
            parts.append(part)
        return b"".join(parts)

    def fileno(self) -> int:
        return self._socket.fileno()

    def close(self) -> None:
        self._socket.close()


def describe_connection_error(error: BaseException) -> str:
    """Describe a connection failure, without OpenSSL error codes.

    >>> error = OSError(1, "[SSL: VERIFY_FAILED] certificate has expired (_ssl.c:1000)")
    >>> describe_connection_error(error)
    'certificate has expired'
    """
    text = str(getattr(error, "strerror", None) or error)
    if not isinstance(error, OSError):
        return text
    text = text.partition("] ")[2] or text
    return text.rpartition(" (_ssl")[0] or text
