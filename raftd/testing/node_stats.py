"""Read a node's statistics from its line listener."""

import socket
import time

from raftd.common.reporting import printable
from raftd.protocol.connection.admin import NoReply
from raftd.protocol.connection.tls import TlsFiles, describe_connection_error, open_connection

_MAX_REPLY_BYTES = 64 << 10
_WRONG_PROTOCOL = "the server does not use the beanstalkd protocol"


def fetch_stats(
    address: tuple[str, int], timeout_s: float, tls: TlsFiles | None = None
) -> dict[str, str]:
    """Return the reply to `stats`. All values are strings.

    `timeout_s` applies to the whole request. Raises NoReply.
    """
    deadline_s = time.monotonic() + timeout_s
    try:
        with open_connection(address, timeout_s, tls) as connection:
            connection.sendall(b"stats\r\n")
            text = _read_reply(connection, deadline_s)
    except (OSError, ValueError) as error:
        raise NoReply(describe_connection_error(error)) from None
    head, *lines = text.decode("ascii", errors="replace").splitlines() or [""]
    stats = {
        key: printable(value.strip('"'))
        for key, colon, value in (line.partition(": ") for line in lines)
        if colon
    }
    if head != "---" or "current-jobs-ready" not in stats:
        raise NoReply("invalid reply to `stats`")
    return stats


def _read_reply(connection: socket.socket, deadline_s: float) -> bytes:
    """Return the body of an `OK <size>` reply."""
    received = b""
    while True:
        head, end, rest = received.partition(b"\r\n")
        if end:
            word, _, size = head.partition(b" ")
            if word != b"OK" or not size.isdigit() or len(size) > 6 or int(size) > _MAX_REPLY_BYTES:
                raise NoReply(_WRONG_PROTOCOL)
            if len(rest) >= int(size) + 2:
                return rest[: int(size)]
        if len(received) > _MAX_REPLY_BYTES:
            raise NoReply(_WRONG_PROTOCOL)
        remaining_s = deadline_s - time.monotonic()
        if remaining_s <= 0:
            raise TimeoutError("timed out waiting for the reply to `stats`")
        connection.settimeout(remaining_s)
        data = connection.recv(_MAX_REPLY_BYTES)
        if not data:
            raise NoReply(
                "the server closed the connection; it may have reached its connection limit"
                if not received
                else _WRONG_PROTOCOL
            )
        received += data
