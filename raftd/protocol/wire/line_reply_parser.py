"""The replies of the line protocol, as a client receives them."""

#: A reply size with this many digits or more is invalid.
_SIZE_DIGITS = 12
#: Prefixes of replies whose line ends with the size of the data that follows it.
_WITH_DATA = (b"RESERVED ", b"FOUND ", b"OK ")


class ReplyParser:
    """Splits received bytes into replies."""

    def __init__(self) -> None:
        self._buffer = b""

    def feed(self, data: bytes) -> list[bytes]:
        """Add received bytes, and return the replies that are now complete, with their data."""
        self._buffer += data
        replies = []
        while (reply := self._next()) is not None:
            replies.append(reply)
        return replies

    def _next(self) -> bytes | None:
        line, end, _ = self._buffer.partition(b"\r\n")
        if not end:
            return None
        size = len(line) + 2
        if line.startswith(_WITH_DATA):
            last = line.rpartition(b" ")[2]
            size += int(last) + 2 if last.isdigit() and len(last) < _SIZE_DIGITS else 0
        if len(self._buffer) < size:
            return None
        reply, self._buffer = self._buffer[:size], self._buffer[size:]
        return reply
