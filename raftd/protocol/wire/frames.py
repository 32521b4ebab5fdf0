"""Frames: a four-byte big-endian length followed by the body.

The first frame in each direction of a connection is a hello. It consists of a magic string that
identifies the protocol, one byte for the protocol version, and a struct. Each later frame contains
one struct.
"""

import struct

import msgspec

from raftd.common.errors import UNDECODABLE, FrameError
from raftd.common.limits import MAX_FRAME_BYTES, MAX_HELLO_FRAME_BYTES
from raftd.protocol.wire.buffer import Buffer

_LENGTH = struct.Struct(">I")
#: The first two bytes of a TLS handshake. No valid hello starts with them, because its length would
#: exceed the limit.
_TLS = 0x1603


def frame(body: bytes) -> bytes:
    """Return `body` as a frame. Raises FrameError if it exceeds the receiver's limit."""
    if len(body) > MAX_FRAME_BYTES:
        raise FrameError(f"frame of {len(body)} bytes exceeds the limit of {MAX_FRAME_BYTES} bytes")
    return _LENGTH.pack(len(body)) + body


def decode_body[T](body: bytes, kind: type[T], name: str = "frame") -> T:
    """Decode MessagePack. Raises FrameError, whose message refers to the data as `name`."""
    try:
        return msgspec.msgpack.decode(body, type=kind)
    except UNDECODABLE as error:
        raise FrameError(f"invalid {name}: {error}") from None


class FrameDecoder:
    """Decodes frames from received bytes. A frame that exceeds the limit is not buffered.

    The limit is low until `raise_size_limit` is called, so that unauthenticated clients cannot use
    much memory.
    """

    def __init__(self) -> None:
        self._limit = MAX_HELLO_FRAME_BYTES
        self._buffer = Buffer()
        self._body_size: int | None = None  # size of the current frame, if known

    def raise_size_limit(self, limit: int = MAX_FRAME_BYTES) -> None:
        """Raise the frame size limit to `limit` bytes once the hello has been received."""
        self._limit = limit

    @property
    def is_in_frame(self) -> bool:
        """Whether part of the next frame has been received."""
        return self._body_size is not None or self._buffer.size > 0

    @property
    def buffered_bytes(self) -> int:
        """The size of the data that `next_frame` has not returned yet."""
        return self._buffer.size

    def feed(self, data: bytes) -> None:
        """Buffer received bytes. `next_frame` returns the frames."""
        self._buffer.feed(data)

    def next_frame(self) -> bytes | None:
        """Return the body of the next complete frame, or None.

        Raises FrameError if the frame is invalid. The connection must then be closed.
        """
        if self._body_size is None:
            if self._buffer.size < _LENGTH.size:
                return None
            if (body := self._buffer.take_sized(_LENGTH, self._limit)) is not None:
                return body
            (size,) = _LENGTH.unpack(self._buffer.take(_LENGTH.size))
            if size >> 16 == _TLS and self._limit == MAX_HELLO_FRAME_BYTES:
                raise FrameError(
                    "TLS is not enabled for this listener (`tls` in the configuration)"
                )
            if size > self._limit:
                raise FrameError(f"frame of {size} bytes exceeds the limit of {self._limit} bytes")
            self._body_size = size
        if self._buffer.size < self._body_size:
            return None
        body = self._buffer.take(self._body_size)
        self._body_size = None
        return body
