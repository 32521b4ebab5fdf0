"""The line protocol client used by `raftd console`."""

import socket
import threading
from collections import deque
from collections.abc import Callable
from contextlib import suppress

from raftd.common.addresses import format_address
from raftd.common.errors import RaftdError
from raftd.protocol.connection.tls import TlsFiles, describe_connection_error, tunnel
from raftd.protocol.connection.url import HostPort
from raftd.protocol.wire.line_reply_parser import ReplyParser

_CONNECT_TIMEOUT_S = 3.0
_RETRY_INTERVAL_S = 0.3
_RECV_BYTES = 64 << 10


class NotConnected(RaftdError):
    """No node is reachable, or the connection was lost."""


class LineClient:
    """Client that connects to one of `addresses`.

    If `reconnects` is true, the client fails over to the next address when the connection is lost.
    The reader thread calls `on_reply` with each reply, and `on_event` with a status message when
    the connection is lost or restored.
    """

    def __init__(
        self,
        addresses: list[HostPort],
        on_reply: Callable[[bytes], None],
        on_event: Callable[[str], None],
        reconnects: bool = True,
        tls: TlsFiles | None = None,
    ) -> None:
        self._tls = tls
        self._reconnects = reconnects
        self._addresses = deque(addresses)
        self._on_reply = on_reply
        self._on_event = on_event
        self._changed = threading.Condition()
        self._socket: socket.socket | None = None
        self._pending: deque[bytes] = deque()  # commands awaiting a reply
        self._is_closed = False
        self._error: Exception | None = None

    def connect(self) -> None:
        """Connect to the first reachable address. Raises NotConnected."""
        problems = []
        for _ in range(len(self._addresses)):
            address = self._addresses[0]
            try:
                connection = tunnel(address, _CONNECT_TIMEOUT_S, self._tls)
            except (OSError, ValueError) as error:
                problems.append(f"{format_address(*address)}: {describe_connection_error(error)}")
                self._addresses.rotate(-1)
                continue
            connection.settimeout(None)
            with self._changed:
                self._socket = connection
                self._changed.notify_all()
            threading.Thread(target=self._read, args=(connection,), daemon=True).start()
            return
        raise NotConnected("; ".join(problems))

    @property
    def address(self) -> HostPort:
        """The address of the current connection, or of the next attempt."""
        return self._addresses[0]

    def send(self, command: bytes, body: bytes | None = None) -> None:
        """Send a command, followed by `body` if given.

        Raises NotConnected, or any exception raised by `on_reply`.
        """
        with self._changed:
            if self._error is not None:
                raise self._error
            if self._socket is None:
                raise NotConnected(f"not connected; connecting to {format_address(*self.address)}")
            if command.split(b" ")[0].lower() != b"quit":
                has_secret = command.startswith(b"auth ")
                self._pending.append(b"auth" if has_secret else command)
            connection = self._socket
        data = command + b"\r\n" + (body + b"\r\n" if body is not None else b"")
        try:
            # Send without holding the lock, which the reader thread needs.
            connection.sendall(data)
        except OSError as error:
            if self._error is not None:  # the reader thread has closed the connection
                raise self._error from None
            raise NotConnected(
                f"cannot send to {format_address(*self.address)}: {error.strerror or error}"
            ) from None

    def wait(self) -> bool:
        """Wait until all commands have a reply. Return False if the connection is lost.

        Propagates any exception raised by `on_reply`.
        """
        with self._changed:
            self._changed.wait_for(lambda: not self._pending or self._socket is None)
            if self._error is not None:
                raise self._error
            return not self._pending and self._socket is not None

    def close(self) -> None:
        with self._changed:
            self._is_closed = True
            if self._socket is not None:
                with suppress(OSError):
                    self._socket.shutdown(socket.SHUT_RDWR)

    def _read(self, connection: socket.socket) -> None:
        try:
            self._read_all(connection)
        except Exception as error:  # from `on_reply`: standard output may be closed
            self._error = error
            self._is_closed = True
        with suppress(OSError):
            connection.shutdown(socket.SHUT_RDWR)  # wakes a thread that is blocked in sendall
        connection.close()
        with self._changed:
            pending, is_closed = list(self._pending), self._is_closed
            self._socket = None
            self._changed.notify_all()
        if self._reconnects and not is_closed:
            self._reconnect(pending)

    def _read_all(self, connection: socket.socket) -> None:
        parser = ReplyParser()
        while True:
            try:
                data = connection.recv(_RECV_BYTES)
            except OSError:
                data = b""
            if not data:
                return
            for reply in parser.feed(data):
                self._on_reply(reply)
                with self._changed:
                    if self._pending:
                        self._pending.popleft()
                    self._changed.notify_all()

    def _reconnect(self, pending: list[bytes]) -> None:
        """Connect to the next reachable address. `pending` lists the unanswered commands."""
        commands = ", ".join(command.decode(errors="replace") for command in pending)
        self._on_event(
            f"lost the connection to {format_address(*self.address)}"
            + (f"; no reply to: {commands}" if commands else "")
        )
        self._addresses.rotate(-1)
        with self._changed:
            self._pending.clear()
        while not self._is_closed:
            with suppress(NotConnected):
                self.connect()
                self._on_event(
                    f"connected to {format_address(*self.address)}; repeat your `use` and "
                    "`watch` commands"
                )
                return
            with self._changed:
                self._changed.wait(_RETRY_INTERVAL_S)
