"""A RabbitMQ cluster."""

from __future__ import annotations

import os
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path

from raftd.bench.loaders.amqp import AmqpConnection
from raftd.bench.processes import ProcessGroup
from raftd.bench.servers.base import (
    HOST,
    ExternalServer,
    find_program,
)
from raftd.testing.local_cluster import free_ports

_HOME = Path("/usr/lib/rabbitmq")
_NODES = [f"bench{number}@localhost" for number in (1, 2, 3)]


class RabbitmqServer(ExternalServer):
    """A three-node cluster. Each tube is a quorum queue whose leader is the first node."""

    protocol = "amqp"
    durability = "synced to disk on 2 of 3 nodes"

    def _start(self, directory: Path, stack: ExitStack) -> None:
        program = find_program(f"{_HOME}/bin/rabbitmq-server", "rabbitmq-server")
        epmd = find_program("epmd", "rabbitmq-server")
        # `rabbitmqctl version` would leave a daemon running.
        versions = (path.name.rpartition("-")[2] for path in _HOME.glob("lib/rabbitmq_server-*"))
        self.name = f"RabbitMQ {next(versions, '(unknown version)')}"
        (epmd_port,) = free_ports(1)
        common = os.environ | _configure(directory, epmd_port)
        self._group = stack.enter_context(ProcessGroup(self.name, directory))
        self._group.start(epmd, "-port", str(epmd_port), "-address", HOST, env=common)
        self.addresses = []
        for number, node in enumerate(_NODES):
            port, distribution_port = free_ports(2)
            environment = {
                "RABBITMQ_NODENAME": node,
                "RABBITMQ_NODE_PORT": str(port),
                "RABBITMQ_DIST_PORT": str(distribution_port),
                "RABBITMQ_MNESIA_BASE": str(directory / f"mnesia{number}"),
                "RABBITMQ_PID_FILE": str(directory / f"{number}.pid"),
            }
            self._group.start(program, env=common | environment)
            self.addresses.append((HOST, port))
        for address in self.addresses:
            self._wait_until(partial(AmqpConnection, address, "", b""), "the listeners").close()

    def prepare(self, tube: str) -> None:
        self.count_jobs(tube)  # declares the queue

    def count_jobs(self, tube: str) -> int:
        """Return the number of ready jobs. AMQP does not report unacknowledged deliveries."""
        with closing(AmqpConnection(self.addresses[0], tube, b"")) as connection:
            return connection.declare()

    def processes(self) -> list[int]:
        return super().processes()[1:]  # without epmd


def _configure(directory: Path, epmd_port: int) -> dict[str, str]:
    """Write the files that all nodes share, and return their common environment."""
    (directory / "rabbitmq.conf").write_text(
        "cluster_formation.peer_discovery_backend = classic_config\n"
        + "".join(
            f"cluster_formation.classic_config.nodes.{number} = {node}\n"
            for number, node in enumerate(_NODES, 1)
        )
        + "log.console.level = warning\nlog.file = false\n"
    )
    (directory / "plugins").write_text("[].\n")
    (directory / ".erlang.cookie").write_text("bench")
    (directory / ".erlang.cookie").chmod(0o600)
    return {
        "HOME": str(directory),  # location of the shared Erlang cookie
        "ERL_EPMD_PORT": str(epmd_port),
        "ERL_EPMD_ADDRESS": HOST,
        "RABBITMQ_CONF_ENV_FILE": "/dev/null",
        "RABBITMQ_CONFIG_FILE": str(directory / "rabbitmq"),
        "RABBITMQ_ADVANCED_CONFIG_FILE": "/dev/null",
        "RABBITMQ_ENABLED_PLUGINS_FILE": str(directory / "plugins"),
        "RABBITMQ_LOG_BASE": str(directory),
        "RABBITMQ_NODE_IP_ADDRESS": HOST,
        "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS": "-kernel inet_dist_use_interface {127,0,0,1}",
    }
