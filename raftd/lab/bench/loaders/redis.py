"""A Redis client that uses the reliable queue pattern.

A put is an LPUSH. A reserve is a BLMOVE to the worker's own list, from which the job could be
recovered if the worker failed. A delete is an LREM from that list.
"""

from collections import deque
from typing import Literal

from raftd.lab.bench.loaders.connection import LoadConnection, unexpected_reply
from raftd.protocol.connection.tls import TlsFiles

_Step = Literal["put", "reserve", "delete"]


def _encode(*words: bytes) -> bytes:
    return b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%b\r\n" % (len(w), w) for w in words)


class RedisConnection(LoadConnection):
    """A connection that uses the list `tube`, and a list `tube:PORT` for its reserved jobs."""

    #: Optional command sent after each group of commands. It must return 1.
    _barrier = b""

    def __init__(
        self, address: tuple[str, int], tube: str, body: bytes, tls: TlsFiles | None = None
    ) -> None:
        super().__init__(address, tube, body, tls)
        ready = tube.encode()
        reserved = b"%b:%d" % (ready, self.socket.getsockname()[1])
        self._commands: dict[_Step, bytes] = {
            "put": _encode(b"LPUSH", ready, body),
            "reserve": _encode(b"BLMOVE", ready, reserved, b"RIGHT", b"LEFT", b"0"),
            "delete": _encode(b"LREM", reserved, b"-1", body),
        }
        self._body = body
        self._rest = b""
        self._replies: list[bytes] = []
        #: Operation and command count of each group that awaits replies, oldest first.
        self._pending: deque[tuple[_Step, int]] = deque()

    def request(self, *words: str) -> int:
        """Run a command that returns an integer."""
        self.socket.sendall(_encode(*(word.encode() for word in words)))
        while not self._replies:
            self.receive()
        return int(self._replies.pop()[1:])

    def put(self, count: int) -> None:
        self._send("put", count)

    def reserve(self, count: int) -> None:
        self._send("reserve", count)

    def _send(self, step: _Step, count: int) -> None:
        self.socket.sendall(self._commands[step] * count + self._barrier)
        self._pending.append((step, count))

    def receive(self) -> None:
        *lines, self._rest = (self._rest + self._read()).split(b"\r\n")
        for line in lines:
            if line.startswith(b":") or line == self._body:
                self._replies.append(line)
            elif line != b"$%d" % len(self._body):
                raise unexpected_reply(line)
        while self._pending:
            step, count = self._pending[0]
            size = count + bool(self._barrier)
            if len(self._replies) < size:
                break
            if b":0" in self._replies[:size]:  # nothing was deleted or replicated
                raise unexpected_reply(b":0")
            del self._pending[0], self._replies[:size]
            if step == "put":
                self.puts_done += count
            elif step == "reserve":
                self._send("delete", count)
            else:
                self.deletes_done += count


class RedisWaitConnection(RedisConnection):
    """A connection that waits for one replica after each group of commands."""

    _barrier = _encode(b"WAIT", b"1", b"0")
