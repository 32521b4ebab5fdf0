"""A NATS JetStream client: https://docs.nats.io/reference/reference-protocols/nats-protocol.

A put is a publish that the stream acknowledges. Reserves that are sent together are one pull
request. A delete acknowledges the message and waits for confirmation, without which the message
might be redelivered.
"""

import json
from collections.abc import Iterable
from typing import Any

from raftd.lab.bench.loaders.connection import LoadConnection, unexpected_reply
from raftd.protocol.connection.tls import TlsFiles

#: Subscription IDs.
_PUT, _MESSAGE, _ACK, _REPLY = b"1", b"2", b"3", b"4"
#: Name of each stream's only consumer.
CONSUMER = "workers"
#: How long the server keeps a pull request open, in nanoseconds.
_PULL_NS = 600 * 10**9


class NatsConnection(LoadConnection):
    """A connection that uses the stream `tube`, whose only subject has the same name."""

    def __init__(
        self, address: tuple[str, int], tube: str, body: bytes, tls: TlsFiles | None = None
    ) -> None:
        super().__init__(address, tube, body, tls)
        self._buffer = b""
        self._inbox = inbox = b"_INBOX.%d.%d" % (address[1], self.socket.getsockname()[1])
        self._replies: list[bytes] = []
        self._put_prefix = b"PUB %b %b.put" % (tube.encode(), inbox)
        self._put = self._encode_put(body)
        next_message = b"$JS.API.CONSUMER.MSG.NEXT.%b.%b" % (tube.encode(), CONSUMER.encode())
        self._pull_prefix = b"PUB %b %b.message" % (next_message, inbox)
        subscriptions = ((b"put", _PUT), (b"message", _MESSAGE), (b"ack", _ACK), (b"reply", _REPLY))
        self.socket.sendall(
            b'CONNECT {"verbose":false,"pedantic":false,"headers":true}\r\n'
            + b"".join(
                b"SUB %b.%b %b\r\n" % (inbox, name, number) for name, number in subscriptions
            )
            + b"PING\r\n"
        )
        greeting = b""
        while not greeting.endswith(b"PONG\r\n"):  # after INFO
            greeting += self._read()
            if b"-ERR" in greeting:
                raise unexpected_reply(greeting[greeting.index(b"-ERR") :])

    def _negotiate_tls(self) -> None:
        while not self._read().endswith(b"\n"):  # the server sends INFO first
            pass

    def put(self, count: int) -> None:
        self.socket.sendall(self._put * count)

    def publish(self, bodies: Iterable[bytes]) -> None:
        """Send a put for each of `bodies`, which can contain line breaks."""
        self.socket.sendall(b"".join(map(self._encode_put, bodies)))

    def _encode_put(self, body: bytes) -> bytes:
        return b"%b %d\r\n%b\r\n" % (self._put_prefix, len(body), body)

    def reserve(self, count: int) -> None:
        pull = b'{"batch":%d,"expires":%d}' % (count, _PULL_NS)
        self.socket.sendall(b"%b %d\r\n%b\r\n" % (self._pull_prefix, len(pull), pull))

    def request(self, subject: str, fields: object) -> dict[str, Any]:
        """Send a JetStream API request and return the reply.

        Raises OSError (TimeoutError if JetStream is not ready).
        """
        reply = json.loads(self._request(f"$JS.API.{subject}", json.dumps(fields).encode()))
        assert isinstance(reply, dict)
        return reply

    def check_ready(self, tube: str) -> None:
        """Probe the stream and its consumer through this server, without side effects.

        Until both are ready, puts and pulls are silently dropped. Raises OSError (TimeoutError if
        either is not ready).
        """
        # The header makes the stream reject the message, so the pull finds nothing to consume.
        self._request(tube, b"", b"NATS/1.0\r\nNats-Expected-Stream: another stream\r\n\r\n")
        self._request(f"$JS.API.CONSUMER.MSG.NEXT.{tube}.{CONSUMER}", b'{"batch":1,"no_wait":true}')

    def _request(self, subject: str, text: bytes, headers: bytes = b"") -> bytes:
        to = b"%b %b.reply" % (subject.encode(), self._inbox)
        if headers:
            self.socket.sendall(
                b"HPUB %b %d %d\r\n%b%b\r\n"
                % (to, len(headers), len(headers) + len(text), headers, text)
            )
        else:
            self.socket.sendall(b"PUB %b %d\r\n%b\r\n" % (to, len(text), text))
        while not self._replies:
            self.receive()
        return self._replies.pop()

    def receive(self) -> None:
        buffer = self._buffer + self._read()
        out: list[bytes] = []
        start = 0
        while (end := buffer.find(b"\r\n", start)) >= 0:
            line = buffer[start:end]
            next_start = end + 2
            word, *fields = line.split(b" ")
            # fields: subject, subscription, optional reply subject, size of headers (HMSG), size
            if word in (b"MSG", b"HMSG"):
                next_start += int(fields[-1]) + 2
                if next_start > len(buffer):
                    break
                payload = buffer[end + 2 : next_start - 2]
                if word == b"HMSG" and fields[1] != _REPLY:  # a failed put or pull
                    raise unexpected_reply(payload)
                self._message_received(fields, payload, out)
            elif word == b"PING":
                out.append(b"PONG\r\n")
            elif word != b"PONG" and word != b"INFO":  # INFO also reports topology changes
                raise unexpected_reply(buffer[start:])
            start = next_start
        self._buffer = buffer[start:]
        if out:
            self.socket.sendall(b"".join(out))

    def _message_received(self, fields: list[bytes], payload: bytes, out: list[bytes]) -> None:
        if fields[1] == _PUT:
            if b'"error"' in payload or b'"seq"' not in payload:
                raise unexpected_reply(payload)
            self.puts_done += 1
        elif fields[1] == _MESSAGE:
            if len(fields) != 4:
                raise unexpected_reply(payload)
            out.append(b"PUB %b %b.ack 4\r\n+ACK\r\n" % (fields[2], self._inbox))
        elif fields[1] == _ACK:
            self.deletes_done += 1
        else:
            self._replies.append(payload)
