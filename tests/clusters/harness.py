"""Real nodes on loopback, and a blocking client for the line protocol."""

import socket
import sys
from contextlib import closing
from pathlib import Path
from typing import Self

import yaml

from raftd.protocol.connection.tls import TlsFiles, open_connection
from raftd.testing.local_cluster import LocalCluster, wait_for

TWISTD = [str(Path(sys.executable).parent / "twistd")]


class Closed(Exception):
    """The connection is closed, so the outcome of the last command is unknown."""


class LineClient:
    """A connection to a line listener. Each method can raise Closed."""

    def __init__(self, port: int, timeout_s: float = 30.0, tls: TlsFiles | None = None) -> None:
        try:
            self._socket = open_connection(("127.0.0.1", port), timeout_s, tls)
        except OSError as error:
            raise Closed from error
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._file = self._socket.makefile("rb")

    def send(self, data: bytes) -> None:
        try:
            self._socket.sendall(data)
        except OSError as error:
            raise Closed from error

    def read_line(self) -> bytes:
        """Return the next line of a reply, without its CRLF."""
        try:
            line = self._file.readline()
        except OSError as error:
            raise Closed from error
        if not line.endswith(b"\r\n"):
            raise Closed
        return line[:-2]

    def read_body(self, size: int) -> bytes:
        try:
            data = self._file.read(size + 2)
        except OSError as error:
            raise Closed from error
        if len(data) != size + 2:
            raise Closed
        return data[:-2]

    def ask(self, line: bytes) -> bytes:
        self.send(line + b"\r\n")
        return self.read_line()

    def put(self, body: bytes, pri: int = 0, delay: int = 0, ttr: int = 60) -> int:
        self.send(b"put %d %d %d %d\r\n%b\r\n" % (pri, delay, ttr, len(body), body))
        reply = self.read_line()
        assert reply.startswith(b"INSERTED "), reply
        return int(reply.split()[1])

    def reserve(self, timeout: int | None = None) -> tuple[int, bytes] | None:
        reply = self.ask(b"reserve" if timeout is None else b"reserve-with-timeout %d" % timeout)
        if reply in (b"TIMED_OUT", b"DEADLINE_SOON"):
            return None
        word, id, size = reply.split()
        assert word == b"RESERVED", reply
        return int(id), self.read_body(int(size))

    def delete(self, id: int) -> bool:
        return self.ask(b"delete %d" % id) == b"DELETED"

    def reserve_and_delete(self, id: int) -> bool:
        """Reserve and delete this job, even if other jobs are ready."""
        word, reserved, size = self.ask(b"reserve-job %d" % id).split()
        assert (word, int(reserved)) == (b"RESERVED", id)
        self.read_body(int(size))
        return self.delete(id)

    def stats(self) -> dict[str, str]:
        word, size = self.ask(b"stats").split()
        assert word == b"OK"
        return {
            key: str(value)
            for key, value in yaml.load(self.read_body(int(size)), yaml.BaseLoader).items()
        }

    def close(self) -> None:
        self._file.close()
        self._socket.close()


class ProcessCluster(LocalCluster):
    """Nodes that are started like those of `raftd demo`, and clients for them."""

    def __init__(self, directory: Path, count: int, **settings: object) -> None:
        super().__init__(directory, count, cluster="test", **settings)

    def __enter__(self) -> Self:
        super().__enter__()
        return self

    def read_stats(self, node: int) -> dict[str, str]:
        """Wait until a node has started, and return its statistics. Silence is an error."""
        with closing(self.client(node)) as client:
            return client.stats()

    def wait_for_followers(self) -> int:
        """Wait until every running node follows the leader, and return the leader.

        `leader` returns as soon as a majority does, when other nodes may still be connecting.
        """

        def find_common_leader() -> int:
            leaders = {int((self.stats(node) or {}).get("leader", 0)) for node in self.running}
            return leaders.pop() if len(leaders) == 1 and leaders <= self.running.keys() else 0

        return wait_for(find_common_leader, description="a leader that all nodes follow")

    def client(self, node: int) -> LineClient:
        """Wait until the node replies, and return a client for it.

        A successful connection is not enough: a forked child process that writes a snapshot can
        keep the listener open for a short time after its node was killed.
        """

        def connect() -> LineClient | None:
            self.running[node].check()
            try:
                client = LineClient(self.addresses[node]["line"], tls=self.tls)
                client.stats()
                return client
            except Closed:
                return None

        return wait_for(connect, description=f"node {node} answering")
