"""A RabbitMQ client: AMQP 0-9-1, https://www.rabbitmq.com/resources/specs/amqp0-9-1.pdf.

A put is a publish that the broker confirms. A reserve is a delivery, and a delete is an
acknowledgement. AMQP does not confirm acknowledgements, so a delete is complete when it is sent.
One acknowledgement covers all deliveries that arrive together.
"""

import struct

from raftd.common.errors import LoadError
from raftd.lab.bench.loaders.connection import LoadConnection, unexpected_reply
from raftd.protocol.connection.tls import TlsFiles

_METHOD, _HEADER, _BODY, _HEARTBEAT, _END = 1, 2, 3, 8, b"\xce"
_CHANNEL = 1
_FRAME_BYTES = 131_072
# (class, method)
_START, _START_OK, _TUNE, _TUNE_OK = (10, 10), (10, 11), (10, 30), (10, 31)
_OPEN, _OPEN_OK, _CLOSE, _CHANNEL_OPEN, _CHANNEL_OPEN_OK, _CHANNEL_CLOSE = (
    (10, 40),
    (10, 41),
    (10, 50),
    (20, 10),
    (20, 11),
    (20, 40),
)
_DECLARE, _DECLARE_OK = (50, 10), (50, 11)
_QOS, _QOS_OK, _CONSUME, _CONSUME_OK = (60, 10), (60, 11), (60, 20), (60, 21)
_PUBLISH, _DELIVER, _ACK, _SELECT, _SELECT_OK = (60, 40), (60, 60), (60, 80), (85, 10), (85, 11)
_PERSISTENT = 2


def _short(text: str) -> bytes:
    return bytes([len(text)]) + text.encode()


def _long(data: bytes) -> bytes:
    return len(data).to_bytes(4, "big") + data


def _frame(kind: int, channel: int, payload: bytes) -> bytes:
    return struct.pack(">BHI", kind, channel, len(payload)) + payload + _END


def _method(method: tuple[int, int], arguments: bytes, channel: int = _CHANNEL) -> bytes:
    return _frame(_METHOD, channel, struct.pack(">HH", *method) + arguments)


class AmqpConnection(LoadConnection):
    """A connection that uses the queue `tube`.

    The first call to `reserve` starts the consumer and sets the prefetch limit to `count`.
    """

    def __init__(
        self, address: tuple[str, int], tube: str, body: bytes, tls: TlsFiles | None = None
    ) -> None:
        super().__init__(address, tube, body, tls)
        self._tube = tube
        self._buffer = b""
        #: Received methods other than confirmations and deliveries.
        self._methods: list[tuple[tuple[int, int], bytes]] = []
        self._confirmed = 0  # all puts up to this tag are confirmed
        self._confirmed_above: set[int] = set()
        self._requested = 0
        self._delivered: list[bytes] = []  # delivery tags
        self._is_consuming = False
        header = struct.pack(">HHQHB", 60, 0, len(body), 0x1000, _PERSISTENT)
        publish = _method(_PUBLISH, b"\0\0" + _short("") + _short(tube) + b"\0")
        self._put = publish + _frame(_HEADER, _CHANNEL, header) + _frame(_BODY, _CHANNEL, body)
        self.socket.sendall(b"AMQP\0\0\x09\x01")
        self._wait_for(_START)
        # With EXTERNAL, the certificate identifies the user.
        mechanism, response = ("EXTERNAL", b"") if tls else ("PLAIN", b"\0guest\0guest")
        login = _long(b"") + _short(mechanism) + _long(response) + _short("en_US")
        self._send(_START_OK, login, channel=0)
        self._wait_for(_TUNE)
        self._send(_TUNE_OK, struct.pack(">HIH", 1, _FRAME_BYTES, 0), channel=0)  # no heartbeats
        self._send(_OPEN, _short("/") + b"\0\0", channel=0)
        self._wait_for(_OPEN_OK)
        self._send(_CHANNEL_OPEN, _short(""))
        self._wait_for(_CHANNEL_OPEN_OK)
        self._send(_SELECT, b"\0")
        self._wait_for(_SELECT_OK)

    def declare(self) -> int:
        """Create the quorum queue if necessary, and return the number of ready messages."""
        kind = _short("x-queue-type") + b"S" + _long(b"quorum")
        self._send(_DECLARE, b"\0\0" + _short(self._tube) + b"\x02" + _long(kind))  # durable
        return int.from_bytes(self._wait_for(_DECLARE_OK)[-8:-4])

    def _send(self, method: tuple[int, int], arguments: bytes, channel: int = _CHANNEL) -> None:
        self.socket.sendall(_method(method, arguments, channel))

    def _wait_for(self, method: tuple[int, int]) -> bytes:
        while not self._methods:
            self.receive()
        received, arguments = self._methods.pop(0)
        if received != method:
            raise unexpected_reply(b"%d.%d: " % received + arguments)
        return arguments

    def put(self, count: int) -> None:
        self.socket.sendall(self._put * count)

    def reserve(self, count: int) -> None:
        if not self._is_consuming:
            self._is_consuming = True
            self._send(_QOS, struct.pack(">IHB", 0, count, 0))
            self._send(_CONSUME, b"\0\0" + _short(self._tube) + _short("") + b"\0" + _long(b""))
        self._requested += count
        self._acknowledge()

    def _acknowledge(self) -> None:
        count = min(self._requested, len(self._delivered))
        if count:
            self._send(_ACK, self._delivered[count - 1] + bytes([count > 1]))  # multiple
            del self._delivered[:count]
            self._requested -= count
            self.deletes_done += count

    def receive(self) -> None:
        buffer = self._buffer + self._read()
        start = 0
        while len(buffer) - start >= 8:
            kind, _, size = struct.unpack_from(">BHI", buffer, start)
            end = start + 7 + size + 1
            if end > len(buffer):
                break
            if kind == _METHOD:
                self._method_received(buffer[start + 7 : end - 1])
            elif kind not in (_HEADER, _BODY, _HEARTBEAT):
                raise unexpected_reply(buffer[start:])
            start = end
        self._buffer = buffer[start:]
        self._acknowledge()

    def _method_received(self, payload: bytes) -> None:
        method = struct.unpack_from(">HH", payload)
        arguments = payload[4:]
        if method == _ACK:  # for one tag, or for all tags up to it
            tag, is_multiple = struct.unpack(">QB", arguments)
            self._confirm(tag, is_multiple=bool(is_multiple & 1))
        elif method == _DELIVER:
            start = 1 + arguments[0]  # skip the consumer tag
            self._delivered.append(arguments[start : start + 8])
        elif method in (_CLOSE, _CHANNEL_CLOSE):
            raise LoadError(
                f"closed by the broker: {arguments[3 : 3 + arguments[2]].decode(errors='replace')}"
            )
        elif method not in (_QOS_OK, _CONSUME_OK):
            self._methods.append((method, arguments))

    def _confirm(self, tag: int, is_multiple: bool) -> None:
        before = self._confirmed + len(self._confirmed_above)
        if is_multiple:
            self._confirmed = max(self._confirmed, tag)
            self._confirmed_above = {other for other in self._confirmed_above if other > tag}
        else:
            self._confirmed_above.add(tag)
        while self._confirmed + 1 in self._confirmed_above:
            self._confirmed += 1
            self._confirmed_above.remove(self._confirmed)
        self.puts_done += self._confirmed + len(self._confirmed_above) - before
