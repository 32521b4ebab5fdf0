"""A blocking connection to beanstalkd that pipelines its commands."""

from collections.abc import Iterable, Sequence
from itertools import islice

from raftd.common.addresses import format_address
from raftd.common.errors import RaftdError
from raftd.protocol.connection.tls import describe_connection_error, open_connection
from raftd.protocol.connection.url import HostPort
from raftd.protocol.wire.line_reply_parser import ReplyParser

#: Commands per write. They must fit in the socket's buffers, because replies are read later.
_PIPELINED = 100
_RECV_BYTES = 120 << 10
_NOTHING = (b"NOT_FOUND", b"TIMED_OUT", b"DEADLINE_SOON")

#: The fields of a reply to `stats`, `stats-tube` or `stats-job`.
Fields = dict[str, str]


class Beanstalkd:
    """A connection to beanstalkd. Any method can raise RaftdError."""

    def __init__(self, address: HostPort, timeout_s: float) -> None:
        self.address = format_address(*address)
        self._host_port = address
        self._timeout_s = timeout_s
        self._connect()

    def _connect(self) -> None:
        self._parser = ReplyParser()
        self._watched = "default"
        try:
            self._socket = open_connection(self._host_port, self._timeout_s, None)
        except (OSError, ValueError) as error:
            raise self._to_error(describe_connection_error(error)) from None
        self._socket.settimeout(self._timeout_s)

    def reconnect(self) -> None:
        """Replace the connection. After an interrupted method, its next replies are stale."""
        self.close()
        self._connect()

    def close(self) -> None:
        """Close the connection, which releases its reserved jobs."""
        self._socket.close()

    def stats(self) -> Fields:
        (fields,) = self._read_fields(["stats"])
        if not {"pid", "uptime", "max-job-size", "current-workers"} <= fields.keys():
            raise self._to_error("unexpected reply to stats")
        return fields

    def tubes(self) -> dict[str, Fields]:
        ((_, listing),) = self._request(["list-tubes"], b"OK")
        lines = listing.decode(errors="replace").splitlines()
        names = [line[2:].strip('"') for line in lines if line.startswith("- ")]
        found = self._read_fields(f"stats-tube {name}" for name in names)
        return {name: fields for name, fields in zip(names, found, strict=True) if fields}

    def describe_jobs(self, ids: Sequence[int]) -> dict[int, Fields]:
        """Return the statistics of the jobs that exist."""
        found = self._read_fields(f"stats-job {id}" for id in ids)
        return {id: fields for id, fields in zip(ids, found, strict=True) if fields}

    def peek(self, ids: Sequence[int]) -> dict[int, bytes]:
        """Return the bodies of the jobs that exist."""
        return self._read_jobs((f"peek {id}" for id in ids), b"FOUND")

    def find_next(self, tube: str, state: str) -> int | None:
        """Return the id of the tube's next job in a state."""
        self._request([f"use {tube}"], b"USING")
        return next(iter(self._read_jobs([f"peek-{state}"], b"FOUND")), None)

    def put_empty(self, tube: str, delay_s: int) -> int | None:
        """Put a job without a body. Return its id, or None if the server rejects it."""
        self._request([f"use {tube}"], b"USING")
        (reply,) = self._exchange([f"put 0 {delay_s} 1 0\r\n"])
        return int(reply.split()[1]) if reply.startswith(b"INSERTED ") else None

    def reserve(self, tube: str, count: int) -> dict[int, bytes]:
        """Reserve up to `count` ready jobs, the most urgent first, and return their bodies."""
        if tube != self._watched:
            self._request([f"watch {tube}", f"ignore {self._watched}"], b"WATCHING")
            self._watched = tube
        return self._read_jobs(["reserve-with-timeout 0"] * count, b"RESERVED")

    def release(self, priorities: dict[int, int]) -> None:
        """Release the jobs that this connection has reserved, and ignore other jobs."""
        self._request((f"release {id} {pri} 0" for id, pri in priorities.items()), b"RELEASED")

    def delete(self, ids: Sequence[int]) -> list[int]:
        """Delete jobs, and return those that do not exist or that a worker has reserved."""
        replies = self._request((f"delete {id}" for id in ids), b"DELETED")
        return [id for id, (words, _) in zip(ids, replies, strict=True) if not words]

    def _read_jobs(self, commands: Iterable[str], expected: bytes) -> dict[int, bytes]:
        return {int(words[1]): body for words, body in self._request(commands, expected) if words}

    def _read_fields(self, commands: Iterable[str]) -> list[Fields]:
        texts = (data.decode(errors="replace") for _, data in self._request(commands, b"OK"))
        return [
            dict(line.split(": ", 1) for line in text.replace('"', "").split("\n") if ": " in line)
            for text in texts
        ]

    def _request(self, commands: Iterable[str], expected: bytes) -> list[tuple[list[bytes], bytes]]:
        """Return the words and the data of each reply. Both are empty if nothing was found."""
        results: list[tuple[list[bytes], bytes]] = []
        remaining = iter(commands)
        while part := list(islice(remaining, _PIPELINED)):
            for command, reply in zip(part, self._exchange(part), strict=False):
                line, _, data = reply.partition(b"\r\n")
                words = line.split(b" ")
                if words[0] != expected and line not in _NOTHING:
                    raise self._to_error(f"unexpected reply to {command}: {line[:80]!r}")
                results.append((words, data[:-2]) if words[0] == expected else ([], b""))
        return results

    def _exchange(self, commands: list[str]) -> list[bytes]:
        replies: list[bytes] = []
        try:
            self._socket.sendall("\r\n".join([*commands, ""]).encode())
            while len(replies) < len(commands):
                if not (data := self._socket.recv(_RECV_BYTES)):
                    raise self._to_error("the server closed the connection")
                replies += self._parser.feed(data)
        except OSError as error:
            raise self._to_error(describe_connection_error(error)) from None
        return replies

    def _to_error(self, problem: str) -> RaftdError:
        return RaftdError(f"beanstalkd at {self.address}: {problem}")
