"""Base classes for the servers."""

import re
import shutil
import socket
import subprocess
from abc import ABC, abstractmethod
from collections.abc import Callable
from contextlib import ExitStack, closing
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Self

from raftd.common.errors import LoadError, LocalError
from raftd.lab.bench.loaders.generator import CONNECTIONS, Protocol
from raftd.lab.bench.rounds import ProcessCounts
from raftd.lab.bench.servers.processes import ProcessGroup, written_bytes
from raftd.lab.secure_cluster import create_certificates
from raftd.protocol.connection.tls import TlsFiles
from raftd.testing.local_cluster import wait_for

HOST = "127.0.0.1"
#: Startup timeout in seconds. Erlang can take minutes on a busy machine.
_START_TIMEOUT_S = 240.0
#: Number of jobs that `fill` puts at a time.
FILL_BATCH = 1_000


class NotInstalled(LocalError):
    """The server is not installed, or its version is too old."""


class Server(ABC):
    """A context manager that runs a server, with its files in a temporary directory in `data`.

    Any method can raise LocalError, LoadError or OSError.
    """

    #: Name in reports, including the version.
    name: str
    #: Where a job is stored when its put is acknowledged.
    durability: str
    protocol: Protocol
    #: Client addresses. After `prepare`, the leader comes first.
    addresses: list[tuple[str, int]]
    tls: TlsFiles | None = None

    def __init__(self, data: Path | None) -> None:
        self._data = data

    def __enter__(self) -> Self:
        with ExitStack() as stack:
            directory = TemporaryDirectory(prefix="raftd-bench-", dir=self._data)
            self._start(Path(stack.enter_context(directory)).resolve(), stack)
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *exception: object) -> None:
        self._stack.close()

    @abstractmethod
    def _start(self, directory: Path, stack: ExitStack) -> None:
        """Start the processes, register their cleanup with `stack` and set the attributes."""

    def prepare(self, tube: str) -> None:  # noqa: B027
        """Prepare `tube` for a measurement, creating it if the server requires that."""

    def fill(self, tube: str, jobs: int, body: bytes) -> None:
        """Put `jobs` jobs into a prepared tube."""
        connect = CONNECTIONS[self.protocol]
        with closing(connect(self.addresses[0], tube, body, self.tls)) as connection:
            while (done := connection.puts_done) < jobs:
                count = min(FILL_BATCH, jobs - done)
                connection.put(count)
                while connection.puts_done < done + count:
                    connection.receive()

    def find_worker_listeners(self) -> tuple[Protocol, list[tuple[str, int]]]:
        """Return the protocol and the addresses for the clients of cycles and backlogs."""
        return self.protocol, self.addresses

    # This method is empty instead of abstract, because most servers have no workers.
    def attach_workers(self, tube: str, stack: ExitStack) -> None:  # noqa: B027
        """Connect the server's own workers, if it has any, until `stack` closes.

        Each waits for a job from `tube`, and then stays busy with it.
        """

    @abstractmethod
    def count_jobs(self, tube: str) -> int:
        """Return the number of ready and reserved jobs in a tube."""

    @abstractmethod
    def processes(self) -> list[int]:
        """Return the process ID of each node, leader first."""

    def counts(self) -> ProcessCounts:
        return ProcessCounts(sum(map(written_bytes, self.processes())))

    @abstractmethod
    def check(self) -> None:
        """Raise LocalError if a process has exited."""

    @abstractmethod
    def restart(self) -> None:
        """Restart the processes that have exited."""


class ExternalServer(Server):
    """A server other than raftd. `_start` must set `_group`.

    With `use_tls`, all connections of clients and between nodes use TLS, and both ends present a
    certificate. The client's certificate identifies a user.
    """

    _group: ProcessGroup

    def __init__(self, data: Path | None, use_tls: bool = False) -> None:
        super().__init__(data)
        self._use_tls = use_tls

    def _set_up_tls(self, directory: Path, nodes: int) -> None:
        """If TLS is used, create certificates in `directory`/tls, and add TLS to the name."""
        if self._use_tls:
            self.tls = create_certificates(directory / "tls", range(1, nodes + 1))
            self.name += ", TLS"

    def processes(self) -> list[int]:
        return [process.pid for process in self._group.running]

    def check(self) -> None:
        self._group.check()

    def restart(self) -> None:
        self._group.restart()

    def _wait_until[T](self, condition: Callable[[], T | None], description: str) -> T:
        """Poll like `wait_for`. Retry after failed requests, unless a process has exited."""

        def attempt() -> T | None:
            self.check()
            try:
                return condition()
            except OSError, LoadError:
                return None

        return wait_for(attempt, _START_TIMEOUT_S, f"{description} of {self.name}")


def find_program(name: str, package: str) -> str:
    """Return the path of a program. Raises NotInstalled."""
    program = shutil.which(name)
    if program is None:
        raise NotInstalled(f"{name} is not installed (Debian: apt-get install {package})")
    return program


def run_program(*command: str | Path, **popen: Any) -> str:
    """Run a program to completion and return its output. Raises LocalError if it fails."""
    result = subprocess.run(command, capture_output=True, text=True, check=False, **popen)
    if result.returncode:
        raise LocalError(f"{command[0]} failed: {result.stderr.strip()}")
    return str(result.stdout)


def find_version(program: str | Path, option: str = "--version") -> str:
    found = re.search(r"\d+(\.\d+)+", run_program(program, option))
    return found[0] if found else "(unknown version)"


def parse_version(text: str) -> list[int]:
    """Return the numbers in `text`, for comparing versions."""
    return [int(number) for number in re.findall(r"\d+", text)]


def is_listening(address: tuple[str, int]) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(address) == 0
