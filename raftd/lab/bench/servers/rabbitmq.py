"""A RabbitMQ cluster."""

import os
import shutil
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path

from raftd.lab.bench.loaders.amqp import AmqpConnection
from raftd.lab.bench.servers.base import HOST, ExternalServer, NotInstalled, find_program
from raftd.lab.bench.servers.processes import ProcessGroup
from raftd.lab.secure_cluster import CLIENT_NAME
from raftd.testing.local_cluster import free_ports

_DEBIAN_PROGRAM = "/usr/lib/rabbitmq/bin/rabbitmq-server"
_NODES = [f"bench{number}@localhost" for number in (1, 2, 3)]
_SETTINGS = """
log.console.level = warning
log.file = false
cluster_formation.peer_discovery_backend = classic_config
""" + "".join(
    f"cluster_formation.classic_config.nodes.{number} = {node}\n"
    for number, node in enumerate(_NODES, 1)
)
_TLS_SETTINGS = f"""
listeners.tcp = none
listeners.ssl.default = {HOST}:{{port}}
ssl_options.cacertfile = {{ca}}
ssl_options.certfile = {{node}}.pem
ssl_options.keyfile = {{node}}.key
ssl_options.versions.1 = tlsv1.3
ssl_options.verify = verify_peer
ssl_options.fail_if_no_peer_cert = true
auth_mechanisms.1 = EXTERNAL
ssl_cert_login_from = common_name
default_user = {CLIENT_NAME}
"""
#: TLS options for the Erlang distribution, which connects the nodes. Its default is TLS 1.2.
_DISTRIBUTION_TLS = """[
  {server, [{cacertfile, "%(ca)s"}, {certfile, "%(node)s.pem"}, {keyfile, "%(node)s.key"},
            {verify, verify_peer}, {fail_if_no_peer_cert, true}, {versions, ['tlsv1.3']}]},
  {client, [{cacertfile, "%(ca)s"}, {certfile, "%(node)s.pem"}, {keyfile, "%(node)s.key"},
            {verify, verify_peer}, {versions, ['tlsv1.3']}]}
].
"""


class RabbitmqServer(ExternalServer):
    """A three-node cluster. Each tube is a quorum queue whose leader is the first node."""

    protocol = "amqp"
    durability = "synced to disk on 2 of 3 nodes"

    def _start(self, directory: Path, stack: ExitStack) -> None:
        home, version = _find_installation()
        epmd = find_program("epmd", "rabbitmq-server")
        self.name = f"RabbitMQ {version}"
        self._set_up_tls(directory, len(_NODES))
        (epmd_port,) = free_ports(1)
        common = os.environ | _configure(directory, epmd_port, self._use_tls)
        self._group = stack.enter_context(ProcessGroup(self.name, directory))
        self._group.start(epmd, "-port", str(epmd_port), "-address", HOST, env=common)
        self.addresses, self.peer_addresses = [], []
        for number in range(1, len(_NODES) + 1):
            port, distribution_port = free_ports(2)
            environment = _configure_node(directory, number, port, self._use_tls)
            environment["RABBITMQ_DIST_PORT"] = str(distribution_port)
            self._group.start(home / "sbin/rabbitmq-server", env=common | environment)
            self.addresses.append((HOST, port))
            self.peer_addresses.append((HOST, distribution_port))
        for address in self.addresses:
            connect = partial(AmqpConnection, address, "", b"", self.tls)
            self._wait_until(connect, "the listeners").close()

    def prepare(self, tube: str) -> None:
        self.count_jobs(tube)  # declares the queue

    def count_jobs(self, tube: str) -> int:
        """Return the number of ready jobs. AMQP does not report unacknowledged deliveries."""
        with closing(AmqpConnection(self.addresses[0], tube, b"", self.tls)) as connection:
            return connection.declare()

    def processes(self) -> list[int]:
        return super().processes()[1:]  # without epmd


def _find_installation() -> tuple[Path, str]:
    """Return the directory and version of RabbitMQ on PATH, or else Debian's. Raises NotInstalled.

    The program that Debian puts on PATH is a wrapper that would switch to another user.
    """
    for program in filter(None, (shutil.which("rabbitmq-server"), _DEBIAN_PROGRAM)):
        home = Path(program).resolve().parent.parent
        # `rabbitmqctl version` would leave a daemon running.
        if plugin := next(home.glob("plugins/rabbit_common-*"), None):
            return home, plugin.name.partition("-")[2].removesuffix(".ez")
    raise NotInstalled("rabbitmq-server is not installed (Debian: apt-get install rabbitmq-server)")


def _configure(directory: Path, epmd_port: int, use_tls: bool) -> dict[str, str]:
    """Write the files that all nodes share, and return their common environment."""
    (directory / "plugins").write_text("[rabbitmq_auth_mechanism_ssl].\n" if use_tls else "[].\n")
    (directory / ".erlang.cookie").write_text("bench")
    (directory / ".erlang.cookie").chmod(0o600)
    return {
        "HOME": str(directory),  # location of the shared Erlang cookie
        "ERL_EPMD_PORT": str(epmd_port),
        "ERL_EPMD_ADDRESS": HOST,
        "RABBITMQ_CONF_ENV_FILE": "/dev/null",
        "RABBITMQ_ADVANCED_CONFIG_FILE": "/dev/null",
        "RABBITMQ_ENABLED_PLUGINS_FILE": str(directory / "plugins"),
        "RABBITMQ_LOG_BASE": str(directory),
    }


def _configure_node(directory: Path, number: int, port: int, use_tls: bool) -> dict[str, str]:
    """Write the configuration of a node, and return its environment."""
    settings = _SETTINGS
    arguments = "-kernel inet_dist_use_interface {127,0,0,1}"
    if use_tls:
        files = {"ca": directory / "tls/ca.pem", "node": directory / f"tls/node-{number}"}
        settings += _TLS_SETTINGS.format(port=port, **files)
        options = directory / f"distribution{number}.conf"
        options.write_text(_DISTRIBUTION_TLS % files)
        arguments += f" -proto_dist inet_tls -ssl_dist_optfile {options}"
    else:
        settings += f"listeners.tcp.default = {HOST}:{port}\n"
    (directory / f"rabbitmq{number}.conf").write_text(settings)
    return {
        "RABBITMQ_NODENAME": _NODES[number - 1],
        "RABBITMQ_CONFIG_FILE": str(directory / f"rabbitmq{number}"),
        "RABBITMQ_MNESIA_BASE": str(directory / f"mnesia{number}"),
        "RABBITMQ_PID_FILE": str(directory / f"{number}.pid"),
        "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS": arguments,
    }
