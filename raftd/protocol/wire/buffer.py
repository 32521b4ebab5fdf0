"""A receive buffer that keeps data in the chunks it arrived in."""

import re
import struct

#: Data is appended to the last chunk until the chunk reaches this size.
_SMALL_CHUNK_BYTES = 4096


class Buffer:
    """Received bytes that have not been consumed yet."""

    __slots__ = ("_chunk", "_next_chunks", "_position", "size")

    def __init__(self) -> None:
        self._chunk = b""
        self._position = 0  # bytes already consumed from `_chunk`
        self._next_chunks: list[bytes] = []
        #: Number of bytes in the buffer.
        self.size = 0

    def feed(self, data: bytes) -> None:
        self.size += len(data)
        if self._position == len(self._chunk):
            self._chunk, self._position = data, 0
        elif self._next_chunks and len(self._next_chunks[-1]) < _SMALL_CHUNK_BYTES:
            # Otherwise a client that sends single bytes would create an object for each byte.
            self._next_chunks[-1] += data
        else:
            self._next_chunks.append(data)

    def take(self, count: int) -> bytes:
        """Remove and return the next `count` bytes. The buffer must contain them."""
        if self._next_chunks:
            self._gather(count)
        start = self._position
        self._position += count
        self.size -= count
        data = self._chunk[start : self._position]
        if self._next_chunks:
            self._advance()
        return data

    def take_sized(self, length: struct.Struct, max_bytes: int) -> bytes | None:
        """Consume a length and that many bytes, up to `max_bytes`. Return those bytes.

        Return None, and remove nothing, if the buffer lacks some of them or has several chunks.
        """
        chunk, start = self._chunk, self._position + length.size
        if self._next_chunks or len(chunk) < start:
            return None
        (count,) = length.unpack_from(chunk, self._position)
        if count > max_bytes or len(chunk) < start + count:
            return None
        self._position = start + count
        self.size = len(chunk) - self._position
        return chunk[start : self._position]

    def skip(self, count: int) -> None:
        """Remove the next `count` bytes without copying them."""
        self.size -= count
        while count:
            step = min(count, len(self._chunk) - self._position)
            self._position += step
            count -= step
            self._advance()

    def match(self, pattern: re.Pattern[bytes]) -> re.Match[bytes] | None:
        """Match `pattern` at the start of the buffer. Only the first chunk is examined."""
        return pattern.match(self._chunk, self._position)

    def take_body(self, head: re.Match[bytes], count: int, terminator: bytes) -> bytes | None:
        """Consume `head`, a body of `count` bytes, and `terminator`. Return the body.

        `head` is a result of `match`. Return None, and remove nothing, if the first chunk does not
        contain all of these bytes or `terminator` does not follow.
        """
        chunk, start = self._chunk, head.end()
        end = start + count
        if not chunk.startswith(terminator, end):
            return None
        position = end + len(terminator)
        self.size -= position - self._position
        self._position = position
        if self._next_chunks:
            self._advance()
        return chunk[start:end]

    def take_bodies(
        self, head: re.Pattern[bytes], prefix: bytes, max_count: int, max_bytes: int
    ) -> list[bytes]:
        """Repeat `take_body` with CRLF as the terminator, for bodies of up to `max_bytes`.

        The first group of each `head` must equal `prefix`, and the second is the size of the body.
        """
        chunk, position = self._chunk, self._position
        bodies = []
        for _ in range(max_count):
            match = head.match(chunk, position)
            if match is None or match[1] != prefix or (size := int(match[2])) > max_bytes:
                break
            end = match.end() + size
            if chunk[end : end + 2] != b"\r\n":
                break
            bodies.append(chunk[end - size : end])
            position = end + 2
        self.skip(position - self._position)
        return bodies

    def find(self, pattern: bytes, max_bytes: int | None = None) -> int:
        """Return the offset of `pattern` in the first `max_bytes` bytes, or -1 if not found."""
        count = self.size if max_bytes is None else min(max_bytes, self.size)
        self._gather(count)
        position = self._chunk.find(pattern, self._position, self._position + count)
        return position - self._position if position >= 0 else -1

    def _gather(self, count: int) -> None:
        if len(self._chunk) - self._position < count:
            self._chunk = b"".join([self._chunk[self._position :], *self._next_chunks])
            self._position = 0
            self._next_chunks = []

    def _advance(self) -> None:
        if self._position == len(self._chunk) and self._next_chunks:
            self._chunk, self._position = self._next_chunks.pop(0), 0
