"""Background load during a measurement: waiting jobs, tubes and idle connections."""

import resource
import socket
from typing import Self

from raftd.common.errors import LocalError
from raftd.lab.bench.loaders.beanstalkd import BeanstalkdConnection
from raftd.lab.bench.servers.base import Server

#: Maximum number of puts in flight. This keeps the socket buffers from filling up.
_PUTS_IN_FLIGHT = 500
_TUBE = "bench-waiting"
_TIMEOUT_S = 30.0
#: Number of file descriptors that the benchmark needs in addition to the idle connections.
_OTHER_DESCRIPTORS = 64


class BackgroundLoad:
    """A context manager that creates background load on a beanstalkd-compatible server.

    It puts `waiting` jobs, creates `tubes` tubes and opens `idle` connections. Raises OSError,
    LoadError or LocalError.
    """

    def __init__(self, server: Server, tubes: int, waiting: int, idle: int, size: int) -> None:
        self._addresses = server.addresses
        self._tls = server.tls
        self._tubes = tubes
        self._backlog_size = waiting
        self._idle = idle
        self._size = size
        self._connections: list[socket.socket] = []

    def __enter__(self) -> Self:
        if self._backlog_size or self._tubes > 1:
            connection = BeanstalkdConnection(
                self._addresses[0], _TUBE, b"x" * self._size, self._tls
            )
            try:
                self._put_jobs(connection)
            finally:
                connection.close()
        try:
            self._open_idle_connections()
        except OSError:
            self.__exit__()
            raise
        return self

    def _open_idle_connections(self) -> None:
        if not self._idle:
            return
        _, max_files = resource.getrlimit(resource.RLIMIT_NOFILE)
        if self._idle > max_files - _OTHER_DESCRIPTORS:
            raise LocalError(
                f"--idle {self._idle} exceeds the limit of {max_files} open files; "
                "raise it with ulimit -Hn"
            )
        resource.setrlimit(resource.RLIMIT_NOFILE, (max_files, max_files))
        for number in range(self._idle):
            self._connections.append(
                socket.create_connection(
                    self._addresses[number % len(self._addresses)], timeout=_TIMEOUT_S
                )
            )

    def _put_jobs(self, connection: BeanstalkdConnection) -> None:
        remaining = self._backlog_size
        while remaining:
            count = min(remaining, _PUTS_IN_FLIGHT)
            connection.put(count)
            self._wait_for_puts(connection, count)
            remaining -= count
        for start in range(1, self._tubes, _PUTS_IN_FLIGHT):
            names = [
                f"bench-tube-{number}"
                for number in range(start, min(start + _PUTS_IN_FLIGHT, self._tubes))
            ]
            connection.put_into(names)
            self._wait_for_puts(connection, len(names))

    def _wait_for_puts(self, connection: BeanstalkdConnection, count: int) -> None:
        connection.puts_done -= count
        while connection.puts_done < 0:
            connection.receive()

    def __exit__(self, *exception: object) -> None:
        for connection in self._connections:
            connection.close()
