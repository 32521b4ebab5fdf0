"""Base class for load generator clients."""

import socket
from abc import ABC, abstractmethod

from raftd.common.errors import LoadError
from raftd.lab.bench.loaders.tls import TlsSocket
from raftd.protocol.connection.tls import TlsFiles

#: Seconds to wait for a reply before failing the measurement.
REPLY_TIMEOUT_S = 10.0
#: Size of the receive buffer. malloc() allocates larger buffers with mmap(), which can double the
#: load generator's CPU time.
_RECV_BYTES = 64 << 10


class LoadConnection(ABC):
    """A client connection. Any method can raise OSError or LoadError.

    `receive` adds completed operations to `puts_done` and `deletes_done`, which the load generator
    resets. All jobs use the tube `tube` and have the body `body`, which must not contain a line
    break.
    """

    def __init__(
        self, address: tuple[str, int], tube: str, body: bytes, tls: TlsFiles | None = None
    ) -> None:
        plain = socket.create_connection(address, REPLY_TIMEOUT_S)
        plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.socket: socket.socket | TlsSocket = plain
        self.puts_done = 0
        self.deletes_done = 0
        if tls is not None:
            try:
                self._negotiate_tls()
                self.socket = TlsSocket(plain, tls)
            except BaseException:
                plain.close()
                raise

    # This method is empty instead of abstract, because most protocols start with the handshake.
    def _negotiate_tls(self) -> None:  # noqa: B027
        """Exchange the messages that precede the TLS handshake, if the protocol has any."""

    @abstractmethod
    def put(self, count: int) -> None:
        """Send `count` puts. A put is complete when the server has confirmed it."""

    @abstractmethod
    def reserve(self, count: int) -> None:
        """Request `count` jobs. `receive` deletes each job when it arrives."""

    @abstractmethod
    def receive(self) -> None:
        """Read from the socket once and process the received data."""

    def _read(self) -> bytes:
        data = self.socket.recv(_RECV_BYTES)
        if not data:
            raise LoadError("the server closed the connection")
        return data

    def close(self) -> None:
        self.socket.close()


def unexpected_reply(reply: bytes) -> LoadError:
    """Build the exception for an invalid reply or a server error."""
    return LoadError(f"unexpected reply: {reply[:80]!r}")
