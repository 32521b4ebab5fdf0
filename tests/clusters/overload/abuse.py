"""Clients that misuse a line listener, run in a separate process.

`python -m tests.clusters.overload.abuse KIND PORT COUNT SECONDS` keeps `COUNT` connections busy
for `SECONDS` and then prints the result as JSON.
"""

import json
import random
import select
import socket
import sys
import time
from collections.abc import Callable, Iterator
from typing import Any

_CHUNK = 64 << 10
_Writer = Callable[[], bytes]


def garbage() -> _Writer:
    """Return random bytes with some line ends, so that many lines are invalid commands."""
    choose = random.Random(1)
    pieces = [
        choose.randbytes(choose.randrange(1, 40))
        + choose.choice([b"\r\n", b"\n", b"\0", b"", b"\r\n\r\n"])
        for _ in range(2_000)
    ]
    data = b"".join(pieces)
    return lambda: data


def nonsense() -> _Writer:
    """Return the shortest invalid lines: the node replies to each."""
    data = b"x\r\n" * (_CHUNK // 3)
    return lambda: data


def deletes() -> _Writer:
    """Return many small commands that are written to the log."""
    data = b"delete 1\r\n" * 5_000
    return lambda: data


def puts() -> _Writer:
    data = b"put 0 0 60 200\r\n%b\r\n" % (b"x" * 200) * 200
    return lambda: data


def big_puts() -> _Writer:
    data = b"put 0 0 60 65535\r\n%b\r\n" % (b"x" * 65_535)
    return lambda: data


def oversized() -> _Writer:
    """Return a put with a body over the limit, which the node must discard."""
    data = b"put 0 0 60 200000000\r\n" + b"x" * _CHUNK
    return lambda: data


def statistics() -> _Writer:
    data = b"stats\r\n" * 2_000
    return lambda: data


FLOODS = {
    write.__name__: write
    for write in (garbage, nonsense, deletes, puts, big_puts, oversized, statistics)
}


def flood(
    connections: list[socket.socket], seconds: float, write: _Writer, reads: bool
) -> dict[str, int]:
    """Send as fast as the sockets accept data, and discard the replies or leave them unread."""
    poll = select.epoll()
    pending: dict[int, list[Any]] = {}
    for connection in connections:
        connection.setblocking(False)
        pending[connection.fileno()] = [connection, memoryview(b"")]
        poll.register(connection, select.EPOLLOUT | (select.EPOLLIN if reads else 0))
    sent = received = closed = 0
    end = time.monotonic() + seconds
    while time.monotonic() < end and pending:
        for number, event in poll.poll(0.1):
            state = pending[number]
            try:
                if event & select.EPOLLIN and reads:
                    data = state[0].recv(1 << 20)
                    received += len(data)
                    if not data:
                        raise ConnectionResetError
                if event & select.EPOLLOUT:
                    unsent = state[1] or memoryview(write())
                    sent_bytes = state[0].send(unsent)
                    sent += sent_bytes
                    state[1] = unsent[sent_bytes:]
                if event & (select.EPOLLHUP | select.EPOLLERR):
                    raise ConnectionResetError
            except BlockingIOError:
                pass
            except OSError:
                closed += 1
                poll.unregister(number)
                del pending[number]
    return {"sent": sent, "received": received, "closed": closed}


def dribble(connections: list[socket.socket], seconds: float) -> dict[str, int]:
    """Send commands and bodies byte by byte, on each connection in turn."""

    def generate() -> Iterator[bytes]:
        while True:
            for byte in b"put 0 0 60 5\r\nhello\r\nreserve-with-timeout 0\r\nnonsense\r\n":
                yield bytes([byte])

    streams = [generate() for _ in connections]
    sent = 0
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        for connection, data in zip(connections, streams, strict=True):
            connection.sendall(next(data))
            sent += 1
    return {"sent": sent}


def idle(connections: list[socket.socket], seconds: float) -> dict[str, int]:
    """Send one command on each connection, then keep them open until the end of standard input."""
    for connection in connections:
        connection.sendall(b"list-tube-used\r\n")
    answered = sum(connection.recv(100) == b"USING default\r\n" for connection in connections)
    print(json.dumps({"answered": answered}), flush=True)
    sys.stdin.read()
    return {"answered": answered}


def main() -> None:
    kind, port, count, seconds = sys.argv[1], int(sys.argv[2]), int(sys.argv[3]), float(sys.argv[4])
    connections = [socket.create_connection(("127.0.0.1", port), timeout=30) for _ in range(count)]
    if kind == "idle":
        result = idle(connections, seconds)
    elif kind == "dribble":
        result = dribble(connections, seconds)
    else:
        flood_kind, _, mode = kind.partition("-")
        result = flood(connections, seconds, FLOODS[flood_kind](), reads=mode != "unread")
    print(json.dumps(result), flush=True)


if __name__ == "__main__":
    main()
