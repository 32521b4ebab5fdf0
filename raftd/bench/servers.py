"""Start and stop the servers that `raftd bench` measures, on loopback.

All servers store their jobs on disk. raftd, beanstalkd and RabbitMQ quorum queues call fsync before
replying. JetStream replies once a majority of its nodes have received the message, and calls fsync
periodically.
"""

from __future__ import annotations

import os
import re
import shutil
import signal
import socket
import subprocess
import urllib.request
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, Self

import msgspec

from raftd import signals
from raftd.addresses import format_address
from raftd.bench.load import Protocol
from raftd.bench.loaders import nats
from raftd.bench.loaders.amqp import AmqpConnection
from raftd.bench.loaders.connection import LoadError
from raftd.bench.local import LocalCluster, LocalError, free_ports, wait_for
from raftd.bench.secure import SecureCluster
from raftd.client.connection import Connection
from raftd.client.tls import TlsFiles
from raftd.wire.client import Failed, TransferRequest

_RABBITMQ = Path("/usr/lib/rabbitmq/bin/rabbitmq-server")
_REPLICAS = 3
#: Startup timeout in seconds. Erlang can take minutes on a busy machine.
_START_TIMEOUT_S = 240.0
_TIMEOUT_S = 5.0
_TLS_NODES = 3
#: Request timeout in seconds. JetStream does not reply while it has no leader.
_RETRY_S = 0.5
_METRIC = re.compile(rb"^raftd_(turns_total|fsync_seconds_count) (\S+)$", re.MULTILINE)
#: Acknowledgement timeout. It is longer than any measurement, so that no message is redelivered.
_ACK_WAIT_NS = 3600 * 10**9


class Counts(msgspec.Struct, frozen=True):
    """Counters summed over a server's processes.

    `written_bytes` counts bytes written to disk. `fsyncs` and `loop_iterations` (`turns` in JSON)
    are None for servers other than raftd.
    """

    written_bytes: int
    fsyncs: int | None = None
    loop_iterations: int | None = msgspec.field(default=None, name="turns")

    def since(self, earlier: Counts) -> Counts:
        return Counts(
            self.written_bytes - earlier.written_bytes,
            self.fsyncs - earlier.fsyncs
            if self.fsyncs is not None and earlier.fsyncs is not None
            else None,
            self.loop_iterations - earlier.loop_iterations
            if self.loop_iterations is not None and earlier.loop_iterations is not None
            else None,
        )

    def plus(self, more: Counts) -> Counts:
        """Return the sums. Values that are None in `more` remain unknown."""
        return Counts(
            self.written_bytes + more.written_bytes,
            (self.fsyncs or 0) + more.fsyncs if more.fsyncs is not None else None,
            (self.loop_iterations or 0) + more.loop_iterations
            if more.loop_iterations is not None
            else None,
        )


def _cannot_transfer() -> None:
    raise LocalError("leadership transfer is only supported for raftd")


def _cannot_isolate() -> Callable[[], None]:
    raise LocalError("isolation requires nodes behind a proxy")


class Server(msgspec.Struct, frozen=True):
    """A running server.

    | field | contents |
    |---|---|
    | `addresses` | client addresses; for raftd, the leader comes first |
    | `check` | raises LocalError if a process has exited |
    | `processes` | returns the process ids, leader first |
    | `prepare` | creates a tube, if the server does not create it on first use; raises LocalError |
    | `counts` | returns totals across all processes |
    | `restart` | restarts the processes that have exited |
    | `transfer_leadership` | makes another node the leader; raftd only |
    | `isolate` | disconnects the leader; returns a function that reconnects it; requires a proxy |
    """

    name: str
    protocol: Protocol
    addresses: list[tuple[str, int]]
    check: Callable[[], None]
    processes: Callable[[], list[int]]
    prepare: Callable[[str], None]
    counts: Callable[[], Counts]
    restart: Callable[[], None]
    transfer_leadership: Callable[[], None] = _cannot_transfer
    isolate: Callable[[], Callable[[], None]] = _cannot_isolate
    tls: TlsFiles | None = None


class NotInstalled(LocalError):
    """The server is not installed. The message includes the installation command."""


def _prepare_nothing(tube: str) -> None:
    pass


def _written_bytes(pids: list[int]) -> int:
    return sum(
        int(
            re.findall(r"^write_bytes: (\d+)$", Path(f"/proc/{pid}/io").read_text(), re.MULTILINE)[
                0
            ]
        )
        for pid in pids
    )


@contextmanager
def raftd_server(
    directory: Path, nodes: int, cluster: LocalCluster | None = None
) -> Iterator[Server]:
    """Run `cluster`, or a new cluster of `nodes` nodes in `directory`."""
    with cluster or LocalCluster(directory, nodes) as cluster:

        def nodes_by_role() -> list[int]:
            leader = cluster.leader()
            return sorted(cluster.nodes, key=lambda node: node != leader)

        def processes() -> list[int]:
            return [cluster.running[node].process.pid for node in nodes_by_role()]

        def counts() -> Counts:
            found = {b"turns_total": 0.0, b"fsync_seconds_count": 0.0}
            for node in cluster.nodes:
                host, port = cluster.address(node, "http")
                scheme, context = (
                    ("https", cluster.tls.context()) if cluster.tls is not None else ("http", None)
                )
                with urllib.request.urlopen(
                    f"{scheme}://{format_address(host, port)}/metrics",
                    timeout=_TIMEOUT_S,
                    context=context,
                ) as response:
                    for name, value in _METRIC.findall(response.read()):
                        found[name] += float(value)
            return Counts(
                _written_bytes(processes()),
                int(found[b"fsync_seconds_count"]),
                int(found[b"turns_total"]),
            )

        def restart() -> None:
            for node, process in list(cluster.running.items()):
                if process.process.poll() is not None:
                    cluster.start(node)

        def transfer_leadership() -> None:
            leader, successor, *_ = nodes_by_role()
            with Connection(
                cluster.address(leader, "client"), _TIMEOUT_S, cluster.tls
            ) as connection:
                reply = connection.send_request(TransferRequest(1, successor)).reply
            if isinstance(reply, Failed):
                raise LocalError(f"could not transfer leadership: {reply.text}")

        with_tls = " with TLS" if cluster.tls is not None else ""
        name = f"raftd{with_tls}, {nodes} node{'s' if nodes > 1 else ''}"
        addresses = [cluster.line_address(node) for node in nodes_by_role()]
        yield Server(
            name,
            "beanstalkd",
            addresses,
            cluster.check,
            processes,
            _prepare_nothing,
            counts,
            restart,
            transfer_leadership,
            tls=cluster.tls,
        )


def raftd_tls_server(directory: Path) -> AbstractContextManager[Server]:
    """Run three raftd nodes with TLS on all listeners."""
    return raftd_server(directory, _TLS_NODES, SecureCluster(directory, _TLS_NODES))


@contextmanager
def raftd_http_server(directory: Path) -> Iterator[Server]:
    """Run three raftd nodes for HTTP clients."""
    cluster = LocalCluster(directory, _REPLICAS)
    with raftd_server(directory, _REPLICAS, cluster) as server:
        http = {cluster.line_address(node): cluster.address(node, "http") for node in cluster.nodes}
        yield msgspec.structs.replace(
            server,
            name="raftd over HTTP, 3 nodes",
            protocol="http",
            addresses=[http[address] for address in server.addresses],
        )


class _Processes:
    """A server's processes, each with its own environment and log file.

    As a context manager, it starts the processes on entry and kills them on exit. Their children
    are killed too, because RabbitMQ is launched by a wrapper script.
    """

    def __init__(
        self,
        name: str,
        directory: Path,
        commands: list[list[str]],
        environments: list[dict[str, str]] | None = None,
    ) -> None:
        self._name = name
        self._directory = directory
        self._commands = list(zip(commands, environments or [{} for _ in commands], strict=True))
        self.running: list[subprocess.Popen[bytes]] = []

    def __enter__(self) -> Self:
        with signals.held():
            self.running = [self._start(number) for number in range(len(self._commands))]
        return self

    def _start(self, number: int) -> subprocess.Popen[bytes]:
        command, environment = self._commands[number]
        with (self._directory / f"{number}.log").open("ab") as log:
            return subprocess.Popen(
                command,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
                cwd=self._directory,
                env=os.environ | environment,
                start_new_session=True,
            )

    def __exit__(self, *exception: object) -> None:
        with signals.held():
            for process in self.running:
                with suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)
            for process in self.running:
                process.wait()

    def restart(self) -> None:
        """Restart the processes that have exited."""
        with signals.held():
            for number, process in enumerate(self.running):
                if process.poll() is not None:
                    self.running[number] = self._start(number)

    @property
    def has_exited(self) -> bool:
        return any(process.poll() is not None for process in self.running)

    def check(self) -> None:
        """Raise LocalError if a process has exited."""
        for number, process in enumerate(self.running):
            if process.poll() is not None:
                output = "\n".join(
                    (self._directory / f"{number}.log")
                    .read_text(errors="replace")
                    .splitlines()[-5:]
                )
                raise LocalError(
                    f"{self._name} exited with status {process.returncode}. Last output:\n{output}"
                )


def _find_program(name: str, package: str) -> str:
    program = shutil.which(name)
    if program is None:
        raise NotInstalled(f"{name} is not installed (Debian: apt-get install {package})")
    return program


def _find_version(command: list[str]) -> str:
    output = subprocess.run(
        command, capture_output=True, text=True, timeout=_START_TIMEOUT_S, check=False
    ).stdout
    found = re.search(r"\d+(\.\d+)+", output)
    return found[0] if found else "(unknown version)"


def _is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


@contextmanager
def beanstalkd_server(directory: Path) -> Iterator[Server]:
    """Run a beanstalkd node that calls fsync after every write. Raises LocalError."""
    program = _find_program("beanstalkd", "beanstalkd")
    (port,) = free_ports(1)
    command = [program, "-l", "127.0.0.1", "-p", str(port), "-b", str(directory), "-f0"]
    name = f"beanstalkd {_find_version([program, '-v'])} -f0"
    with _Processes(name, directory, [command]) as server:
        wait_for(lambda: _is_listening(port) or server.has_exited, what="beanstalkd listening")
        server.check()

        def pids() -> list[int]:
            return [server.running[0].pid]

        def counts() -> Counts:
            return Counts(_written_bytes(pids()))

        yield Server(
            name,
            "beanstalkd",
            [("127.0.0.1", port)],
            server.check,
            pids,
            _prepare_nothing,
            counts,
            server.restart,
        )


@contextmanager
def nats_server(directory: Path) -> Iterator[Server]:
    """Run three NATS nodes with JetStream. Raises LocalError.

    A tube is a work-queue stream with three replicas and a pull consumer.
    """
    program = _find_program("nats-server", "nats-server")
    name = f"NATS JetStream {_find_version([program, '--version'])}, no fsync"
    ports, routes = free_ports(_REPLICAS), free_ports(_REPLICAS)
    commands = []
    for number, (port, route) in enumerate(zip(ports, routes, strict=True), 1):
        others = ", ".join(f"nats://127.0.0.1:{other}" for other in routes)
        (directory / f"{number}.conf").write_text(
            f"server_name: n{number}\nlisten: 127.0.0.1:{port}\n"
            f'jetstream {{ store_dir: "{directory / str(number)}", max_mem: 1G, max_file: 50G }}\n'
            f"cluster {{ name: bench, listen: 127.0.0.1:{route}, routes: [{others}] }}\n"
        )
        commands.append([program, "-c", str(directory / f"{number}.conf")])
    addresses = [("127.0.0.1", port) for port in ports]
    with _Processes(name, directory, commands) as server:
        tubes: list[str] = []  # the last tube is being measured

        @contextmanager
        def connected(address: tuple[str, int]) -> Iterator[nats.NatsConnection]:
            connection = nats.NatsConnection(address, "request", b"")
            connection.socket.settimeout(_RETRY_S)
            try:
                yield connection
            finally:
                connection.close()

        def request(
            subject: str, fields: object, address: tuple[str, int] = addresses[0]
        ) -> dict[str, Any] | None:
            """Send a JetStream API request. Return the reply, or None on failure."""
            try:
                with connected(address) as connection:
                    reply = connection.request(subject, fields)
            except (OSError, LoadError):
                return None
            return None if "error" in reply else reply

        def is_ready(address: tuple[str, int], tube: str) -> bool:
            try:
                with connected(address) as connection:
                    connection.check_ready(tube)
            except (OSError, LoadError):
                return False
            return True

        def prepare(tube: str) -> None:
            stream = {
                "name": tube,
                "subjects": [tube],
                "retention": "workqueue",
                "storage": "file",
                "num_replicas": _REPLICAS,
            }
            wait_for(
                lambda: request(f"STREAM.CREATE.{tube}", stream),
                _START_TIMEOUT_S,
                "a JetStream stream",
            )
            unlimited = {"max_ack_pending": -1, "max_waiting": 100_000}
            consumer = {
                "durable_name": nats.CONSUMER,
                "ack_policy": "explicit",
                "ack_wait": _ACK_WAIT_NS,
                **unlimited,
            }
            subject = f"CONSUMER.DURABLE.CREATE.{tube}.{nats.CONSUMER}"
            wait_for(
                lambda: request(subject, {"stream_name": tube, "config": consumer}),
                _START_TIMEOUT_S,
                "a JetStream consumer",
            )
            for address in addresses:
                wait_for(
                    partial(is_ready, address, tube),
                    _START_TIMEOUT_S,
                    "a reply from every JetStream node",
                )
            tubes.append(tube)

        def leader() -> str | None:
            replies = (request(f"STREAM.INFO.{tubes[-1]}", {}, address) for address in addresses)
            return next(
                (reply["cluster"].get("leader") for reply in replies if reply is not None), None
            )

        def processes() -> list[int]:
            first = (
                int(wait_for(leader, _START_TIMEOUT_S, "a JetStream leader")[1:]) - 1
                if tubes
                else 0
            )
            return [process.pid for process in (*server.running[first:], *server.running[:first])]

        wait_for(
            lambda: all(map(_is_listening, ports)) or server.has_exited,
            _START_TIMEOUT_S,
            "NATS listening",
        )
        server.check()

        def counts() -> Counts:
            return Counts(_written_bytes([process.pid for process in server.running]))

        yield Server(
            name, "nats", addresses, server.check, processes, prepare, counts, server.restart
        )


@contextmanager
def rabbitmq_server(directory: Path) -> Iterator[Server]:
    """Run three RabbitMQ nodes. Raises LocalError.

    A tube is a quorum queue with the first node as leader.
    """
    if not _RABBITMQ.exists():
        raise NotInstalled(
            "rabbitmq-server is not installed (Debian: apt-get install rabbitmq-server)"
        )
    # `rabbitmqctl version` would leave a daemon running.
    versions = [
        path.name.rpartition("-")[2]
        for path in _RABBITMQ.parent.parent.glob("lib/rabbitmq_server-*")
    ]
    name = f"RabbitMQ {versions[0] if versions else '(unknown version)'}"
    ports, distribution, (epmd,) = free_ports(_REPLICAS), free_ports(_REPLICAS), free_ports(1)
    names = [f"bench{number}@localhost" for number in range(1, _REPLICAS + 1)]
    (directory / "rabbitmq.conf").write_text(
        "cluster_formation.peer_discovery_backend = classic_config\n"
        + "".join(
            f"cluster_formation.classic_config.nodes.{number} = {node}\n"
            for number, node in enumerate(names, 1)
        )
        + "log.console.level = warning\nlog.file = false\n"
    )
    (directory / "plugins").write_text("[].\n")
    common = {
        "HOME": str(directory),  # location of the shared Erlang cookie
        "ERL_EPMD_PORT": str(epmd),
        "ERL_EPMD_ADDRESS": "127.0.0.1",
        "RABBITMQ_CONF_ENV_FILE": "/dev/null",
        "RABBITMQ_CONFIG_FILE": str(directory / "rabbitmq"),
        "RABBITMQ_ADVANCED_CONFIG_FILE": "/dev/null",
        "RABBITMQ_ENABLED_PLUGINS_FILE": str(directory / "plugins"),
        "RABBITMQ_NODE_IP_ADDRESS": "127.0.0.1",
        "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS": "-kernel inet_dist_use_interface {127,0,0,1}",
    }
    (directory / ".erlang.cookie").write_text("bench")
    (directory / ".erlang.cookie").chmod(0o600)
    environments = [
        common
        | {
            "RABBITMQ_NODENAME": names[number],
            "RABBITMQ_NODE_PORT": str(ports[number]),
            "RABBITMQ_DIST_PORT": str(distribution[number]),
            "RABBITMQ_MNESIA_BASE": str(directory / f"mnesia{number}"),
            "RABBITMQ_LOG_BASE": str(directory),
            "RABBITMQ_PID_FILE": str(directory / f"{number}.pid"),
        }
        for number in range(_REPLICAS)
    ]
    mapper = [_find_program("epmd", "rabbitmq-server"), "-port", str(epmd), "-address", "127.0.0.1"]
    commands = [mapper, *([str(_RABBITMQ)] for _ in names)]
    with _Processes(name, directory, commands, [common, *environments]) as server:

        def connected(port: int, tube: str) -> AmqpConnection | None:
            server.check()
            try:
                return AmqpConnection(("127.0.0.1", port), tube, b"")
            except (OSError, LoadError):
                return None

        def prepare(tube: str) -> None:
            connection = wait_for(
                lambda: connected(ports[0], tube), _START_TIMEOUT_S, "RabbitMQ's first node"
            )
            try:
                connection.declare()
            except (OSError, LoadError) as error:
                raise LocalError(f"RabbitMQ did not create the queue: {error}") from None
            finally:
                connection.close()

        for port in ports:
            wait_for(
                partial(connected, port, ""), _START_TIMEOUT_S, "connections to RabbitMQ"
            ).close()
        pids = [_find_erlang_process(process.pid) for process in server.running[1:]]
        addresses = [("127.0.0.1", port) for port in ports]
        yield Server(
            name,
            "amqp",
            addresses,
            server.check,
            lambda: pids,
            prepare,
            lambda: Counts(_written_bytes(pids)),
            server.restart,
        )


def _find_erlang_process(pid: int) -> int:
    """Return the PID of the Erlang process started by the script `pid`. Raises LocalError."""
    descendants = [pid]
    for process in descendants:  # the loop extends the list
        if Path(f"/proc/{process}/comm").read_text().startswith("beam"):
            return process
        descendants += map(
            int, Path(f"/proc/{process}/task/{process}/children").read_text().split()
        )
    raise LocalError("could not find RabbitMQ's Erlang process")


#: Servers to compare with raftd, keyed by command-line name.
COMPARISON_SERVERS: dict[str, Callable[[Path], AbstractContextManager[Server]]] = {
    "beanstalkd": beanstalkd_server,
    "raftd-tls": raftd_tls_server,
    "raftd-http": raftd_http_server,
    "nats": nats_server,
    "rabbitmq": rabbitmq_server,
}
