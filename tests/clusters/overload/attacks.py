"""Clients whose commands are expensive for the node, run in a separate process.

`python -m tests.clusters.overload.attacks NAME PORT SIZE` runs one pass for each line of standard
input, and then prints the number of replies of each kind as JSON. At the end of the input it ends,
which closes all its connections at once.
"""

import json
import select
import socket
import sys
from collections import Counter
from collections.abc import Callable, Iterator

_JOB = b"put 10 %d 600 1\r\nx\r\n"


class Pipe:
    """A connection that sends as fast as the node accepts data, and reads the replies meanwhile."""

    def __init__(self, port: int) -> None:
        self.socket = socket.create_connection(("127.0.0.1", port), timeout=60)
        self.words: Counter[str] = Counter()
        self.numbers: list[int] = []
        self._rest = b""
        self._body = 0  # whether the next line is the body of a job

    def ask(self, commands: list[bytes]) -> Counter[str]:
        """Send all commands, and return the reply counts by first word."""
        self.words.clear()
        self.numbers.clear()
        data, sent, replied = memoryview(b"".join(commands)), 0, 0
        while replied < len(commands):
            writing = [self.socket] if sent < len(data) else []
            readable, writable, _ = select.select([self.socket], writing, [], 60)
            if writable:
                sent += self.socket.send(data[sent : sent + 65_536], socket.MSG_DONTWAIT)
            if readable:
                replied += self._read()
        return self.words

    def _read(self) -> int:
        data = self.socket.recv(1 << 18)
        if not data:
            raise ConnectionResetError
        *lines, self._rest = (self._rest + data).split(b"\r\n")
        reply_count = 0
        for line in lines:
            if self._body:
                self._body = 0  # each body is one line
                continue
            word, *rest = line.split(b" ")
            reply_count += 1
            self.words[word.decode()] += 1
            if word in (b"INSERTED", b"KICKED", b"RESERVED"):
                self.numbers.append(int(rest[0]))
            self._body = word == b"RESERVED"
        return reply_count


def release(port: int, size: int) -> Iterator[Counter[str]]:
    """Reserve and release each job, at the same priority."""
    pipe = Pipe(port)
    pipe.ask([_JOB % 0] * size)
    ids = list(pipe.numbers)
    yield pipe.words
    commands = [
        command
        for id in ids
        for command in (b"reserve-job %d\r\n" % id, b"release %d 10 0\r\n" % id)
    ]
    while True:
        yield pipe.ask(commands)


def kick(port: int, size: int) -> Iterator[Counter[str]]:
    """Send a kilobyte of kicks for a large number of delayed jobs."""
    pipe = Pipe(port)
    pipe.ask([_JOB % 3_600] * size)
    yield pipe.words
    while True:
        yield pipe.ask([b"kick 1000000\r\n"] * 73)


def hold(port: int, size: int) -> Iterator[Counter[str]]:
    """Reserve a large number of jobs with one connection, then try to reserve more."""
    pipe = Pipe(port)
    pipe.ask([_JOB % 0] * size)
    yield pipe.ask([b"reserve-with-timeout 0\r\n"] * size)
    while True:
        yield pipe.ask([b"reserve-with-timeout 0\r\n"] * 2_000)


def delete(port: int, size: int) -> Iterator[Counter[str]]:
    """Delete half of a large number of delayed jobs, the earliest first."""
    pipe = Pipe(port)
    pipe.ask([_JOB % 3_600] * size)
    ids = list(pipe.numbers)
    yield pipe.words
    while True:
        half, ids = ids[: size // 4], ids[size // 4 :]
        yield pipe.ask([b"delete %d\r\n" % id for id in half])


def watch(port: int, size: int) -> Iterator[Counter[str]]:
    """Open sessions that each watch a thousand tubes and wait for a job, then close all at once."""
    while True:
        total: Counter[str] = Counter()
        pipes = [Pipe(port) for _ in range(size)]
        for pipe in pipes:
            total += pipe.ask([b"watch tube%d\r\n" % number for number in range(1_000)])
            pipe.socket.sendall(b"reserve\r\n")
        yield total
        for pipe in pipes:
            pipe.socket.close()


def read(port: int, size: int) -> Iterator[Counter[str]]:
    """Open many connections that each wait for a read, then close all at once.

    Without a quorum no read gets a reply.
    """
    while True:
        pipes = [Pipe(port) for _ in range(size)]
        for pipe in pipes:
            pipe.socket.sendall(b"peek 1\r\n")
        yield Counter(asked=size)
        for pipe in pipes:
            pipe.socket.close()


ATTACKS: dict[str, Callable[[int, int], Iterator[Counter[str]]]] = {
    attack.__name__: attack for attack in (release, kick, hold, delete, watch, read)
}


def main() -> None:
    name, port, size = sys.argv[1], int(sys.argv[2]), int(sys.argv[3])
    passes = ATTACKS[name](port, size)
    for _ in sys.stdin:
        print(json.dumps(next(passes)), flush=True)


if __name__ == "__main__":
    main()
