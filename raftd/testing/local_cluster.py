"""Run raftd nodes as processes on loopback, for the demo, the benchmarks and the tests.

Each node is a `twistd -n raftd` process in its own session. Ctrl-C therefore interrupts only the
command, which then stops its nodes.
"""

import atexit
import signal
import socket
import subprocess
import sys
import time
from collections import deque
from collections.abc import Callable
from pathlib import Path
from typing import Any, Self

import yaml

from raftd.common import exit_signals
from raftd.common.errors import LocalError, NoReply
from raftd.common.reporting import format_exact_seconds
from raftd.common.system import IS_LINUX
from raftd.protocol.connection.tls import TlsFiles
from raftd.testing.node_stats import fetch_stats

#: Command that runs twistd with this Python interpreter.
TWISTD = [sys.executable, "-c", "from twisted.scripts.twistd import run; run()"]

_POLL_S = 0.02
_START_TIMEOUT_S = 20.0
_STOP_TIMEOUT_S = 10.0
_STATS_TIMEOUT_S = 2.0
_LOG_TAIL_LINES = 5

#: Maximum number of reserved ports. When the limit is exceeded, the oldest port is released.
RESERVED_PORTS = 500
_reserved: deque[tuple[int, socket.socket]] = deque(maxlen=RESERVED_PORTS)


@atexit.register
def _release_ports() -> None:
    """Close the reserved sockets, which would otherwise cause a ResourceWarning."""
    while _reserved:
        _reserved.pop()[1].close()


def free_ports(count: int) -> list[int]:
    """Return free ports on loopback for servers that set SO_REUSEADDR.

    Each port is reserved by a bound, non-listening socket, which keeps other programs and the
    kernel from using it until this process exits or reserves RESERVED_PORTS more ports. Only
    Linux lets a server share that port. Elsewhere, this function merely avoids returning it twice.
    """
    ports: list[int] = []
    while len(ports) < count:
        reserved = socket.socket()
        reserved.bind(("127.0.0.1", 0))
        port = reserved.getsockname()[1]
        if IS_LINUX:
            # Set this option after bind(). Otherwise another process could bind the same port.
            reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        else:
            reserved.close()
            if port in dict(_reserved):
                continue
        _reserved.append((port, reserved))
        ports.append(port)
    return ports


def wait_for[T](
    condition: Callable[[], T | None],
    timeout_s: float = _START_TIMEOUT_S,
    description: str = "the condition",
    interval_s: float = _POLL_S,
) -> T:
    """Poll `condition` and return its first true result. Raises LocalError on timeout."""
    deadline = time.monotonic() + timeout_s
    while time.monotonic() < deadline:
        result = condition()
        if result:
            return result
        time.sleep(interval_s)  # other processes do not signal changes
    raise LocalError(f"timed out after {format_exact_seconds(timeout_s)} waiting for {description}")


def check_running(name: str, process: subprocess.Popen[bytes], log: Path) -> None:
    """Raise LocalError with the last lines of `log` if the process has exited."""
    if process.poll() is not None:
        output = "\n".join(log.read_text(errors="replace").splitlines()[-_LOG_TAIL_LINES:])
        raise LocalError(f"{name} exited with status {process.returncode}. Last output:\n{output}")


def _choose_addresses() -> dict[str, str | int]:
    listeners = ("line", "client", "peer", "http")
    return {"host": "127.0.0.1", **dict(zip(listeners, free_ports(len(listeners)), strict=True))}


class LocalNode:
    """A node process that writes its output to the file `log`.

    `options` are additional command line options, and `popen` contains additional arguments for
    subprocess.Popen.
    """

    #: Function that starts the process. Tests replace it.
    start: Callable[..., subprocess.Popen[bytes]] = subprocess.Popen

    def __init__(self, config: Path, node: int, log: Path, *options: str, **popen: Any) -> None:
        self.node = node
        self.log = log
        arguments = [
            *TWISTD,
            "-n",
            "--pidfile=",
            "raftd",
            "--config",
            str(config),
            "--node",
            str(node),
            *options,
        ]
        with log.open("ab") as output:
            self.process = LocalNode.start(
                arguments,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.STDOUT,
                cwd=config.parent,
                start_new_session=True,
                **popen,
            )

    def kill(self) -> None:
        """Kill the process with SIGKILL."""
        self.process.kill()
        self.process.wait()

    def stop(self) -> float:
        """Stop the process with SIGTERM. Return how many seconds it took to exit."""
        started = time.monotonic()
        self.process.send_signal(signal.SIGTERM)
        self.process.wait(timeout=_STOP_TIMEOUT_S)
        return time.monotonic() - started

    def check(self) -> None:
        """Raise LocalError if the process has exited."""
        check_running(f"node {self.node}", self.process, self.log)


class LocalCluster:
    """A cluster of `count` nodes with data, logs and configuration in `directory`.

    As a context manager, it starts all nodes on entry and kills them on exit.
    """

    def __init__(self, directory: Path, count: int, **settings: object) -> None:
        self.directory = directory = directory.resolve()
        self.nodes = list(range(1, count + 1))
        self.addresses = {node: _choose_addresses() for node in self.nodes}
        self.config = directory / "cluster.yaml"
        self._settings = settings
        self.write_config(self.config, self.addresses)
        self.running: dict[int, LocalNode] = {}
        #: Additional command line options for the nodes.
        self.options: list[str] = []
        #: Certificate files for connections to nodes with TLS.
        self.tls: TlsFiles | None = None

    def __enter__(self) -> Self:
        try:
            for node in self.nodes:
                self.start(node)
        except BaseException:
            self.close()
            raise
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def close(self) -> None:
        """Kill all nodes and wait for them to exit."""
        with exit_signals.delay_signals():
            for node in self.running.values():
                node.process.kill()
            for node in self.running.values():
                node.process.wait()
            self.running.clear()

    def line_address(self, node: int) -> tuple[str, int]:
        return self.address(node, "line")

    def address(self, node: int, listener: str) -> tuple[str, int]:
        return "127.0.0.1", int(self.addresses[node][listener])

    def log(self, node: int) -> str:
        """Return the node's output across all restarts."""
        return (self.directory / f"{node}.log").read_text(errors="replace")

    def write_config(self, path: Path, addresses: dict[int, dict[str, str | int]]) -> None:
        path.write_text(
            yaml.safe_dump(
                {"cluster": "local", "data": "data", "nodes": addresses, **self._settings}
            )
        )

    def add_addresses(self) -> int:
        """Add a node to the configuration file, but not to the membership. Return its ID."""
        node = max(self.nodes) + 1
        self.nodes.append(node)
        self.addresses[node] = _choose_addresses()
        self.write_config(self.config, self.addresses)
        return node

    def find_config(self, node: int) -> Path:
        """Return the node's configuration file."""
        return self.config

    def start(self, node: int) -> None:
        with exit_signals.delay_signals():
            self.running[node] = LocalNode(
                self.find_config(node), node, self.directory / f"{node}.log", *self.options
            )

    def check(self) -> None:
        """Raise LocalError if a node has exited unexpectedly."""
        for node in self.running.values():
            node.check()

    def kill(self, node: int) -> None:
        """Kill the node with SIGKILL."""
        with exit_signals.delay_signals():
            self.running.pop(node).kill()

    def signal(self, node: int, number: int) -> None:
        """Send a signal to a node. Do nothing if the node is not running."""
        if node in self.running:
            self.running[node].process.send_signal(number)

    def stats(self, node: int) -> dict[str, str] | None:
        """Return a node's statistics, or None if it does not reply.

        Raises LocalError if the node has exited unexpectedly.
        """
        if node in self.running:
            self.running[node].check()
        try:
            return fetch_stats(self.line_address(node), _STATS_TIMEOUT_S, self.tls)
        except NoReply:
            return None

    def find_leader(self) -> int:
        """Return the leader that a majority of nodes agree on, or 0."""
        replies = [stats for node in self.running if (stats := self.stats(node))]
        leaders = [(int(stats["term"]), int(stats["leader"])) for stats in replies]
        for term, leader in sorted(set(leaders), reverse=True):
            if leader in self.running and leaders.count((term, leader)) > len(self.nodes) // 2:
                return leader
        return 0

    def leader(self) -> int:
        """Wait for a leader to be elected and return its node ID. Raises LocalError."""
        return wait_for(self.find_leader, description="an elected leader")
