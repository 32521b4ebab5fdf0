"""A line protocol client for raftd and beanstalkd."""

import re

from raftd.lab.bench.loaders.connection import LoadConnection, unexpected_reply
from raftd.protocol.connection.tls import TlsFiles


class BeanstalkdConnection(LoadConnection):
    """A connection that deletes each job as soon as it is reserved."""

    def __init__(
        self, address: tuple[str, int], tube: str, body: bytes, tls: TlsFiles | None = None
    ) -> None:
        super().__init__(address, tube, body, tls)
        self._put = b"put 0 0 3600 %d\r\n%b\r\n" % (len(body), body)
        self._tube = tube
        self._body = body
        self._rest = b""
        self._request(f"use {tube}", f"USING {tube}")
        self._request(f"watch {tube}", "WATCHING 2")
        self._request("ignore default", "WATCHING 1")

    def _request(self, line: str, expected: str) -> None:
        self.socket.sendall(line.encode() + b"\r\n")
        reply = b""
        while not reply.endswith(b"\r\n"):
            reply += self._read()
        if reply != expected.encode() + b"\r\n":
            raise unexpected_reply(reply)

    def count_jobs(self) -> int:
        """Return the number of ready and reserved jobs in the tube."""
        self.socket.sendall(b"stats-tube %b\r\n" % self._tube.encode())
        reply = b""
        while not reply.endswith(b"\n\r\n"):
            reply += self._read()
        return sum(map(int, re.findall(rb"current-jobs-(?:ready|reserved): (\d+)", reply)))

    def put(self, count: int) -> None:
        self.socket.sendall(self._put * count)

    def put_into(self, tubes: list[str]) -> None:
        """Put one job into each of `tubes`. Later puts use the last tube."""
        self.socket.sendall(b"".join(b"use %b\r\n" % tube.encode() + self._put for tube in tubes))

    def reserve(self, count: int) -> None:
        self.socket.sendall(b"reserve\r\n" * count)

    def receive(self) -> None:
        *lines, self._rest = (self._rest + self._read()).split(b"\r\n")
        deletes = []
        for line in lines:
            if line.startswith(b"INSERTED "):
                self.puts_done += 1
            elif line.startswith(b"RESERVED "):
                deletes.append(b"delete %b\r\n" % line.split(b" ")[1])
            elif line.startswith(b"USING "):
                continue  # reply to `put_into`
            elif line == b"DELETED":
                self.deletes_done += 1
            elif line != self._body:  # the body follows RESERVED
                raise unexpected_reply(line)
        if deletes:
            self.socket.sendall(b"".join(deletes))
