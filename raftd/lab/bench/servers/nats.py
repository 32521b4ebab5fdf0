"""A NATS JetStream cluster."""

from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from typing import Any

from raftd.lab.bench.loaders.nats import CONSUMER, NatsConnection
from raftd.lab.bench.servers.base import (
    HOST,
    ExternalServer,
    NotInstalled,
    find_program,
    find_version,
    is_listening,
    parse_version,
)
from raftd.lab.bench.servers.processes import ProcessGroup
from raftd.lab.secure_cluster import CLIENT_NAME
from raftd.testing.local_cluster import free_ports

_NODES = 3
#: Request timeout in seconds. JetStream does not reply while it has no leader.
_RETRY_S = 0.5
_STREAM = {"retention": "workqueue", "storage": "file", "num_replicas": _NODES}
_CONSUMER = {
    "durable_name": CONSUMER,
    "ack_policy": "explicit",
    "ack_wait": 3600 * 10**9,  # longer than any measurement, so that nothing is redelivered
    "max_ack_pending": -1,
    "max_waiting": 100_000,
}


class NatsServer(ExternalServer):
    """A three-node cluster. Each tube is a replicated work-queue stream with a pull consumer.

    With `fsync`, the nodes sync every write. By default, they only sync periodically.
    """

    protocol = "nats"

    def __init__(self, data: Path | None, fsync: bool = False, use_tls: bool = False) -> None:
        super().__init__(data, use_tls)
        self._fsync = fsync
        self._tube: str | None = None  # the tube being measured
        self.durability = (
            "synced to disk on 2 of 3 nodes" if fsync else "received by 2 of 3 nodes, not synced"
        )

    def _start(self, directory: Path, stack: ExitStack) -> None:
        program = find_program("nats-server", "nats-server")
        version = find_version(program)
        if self._fsync and parse_version(version) < [2, 10]:
            raise NotInstalled(
                f"nats-server {version} does not support `sync_interval: always`; "
                "version 2.10 or later is required on PATH"
            )
        self.name = f"NATS JetStream {version}, {'fsync' if self._fsync else 'no fsync'}"
        self._set_up_tls(directory, _NODES)
        self._ports, route_ports = free_ports(_NODES), free_ports(_NODES)
        self.peer_addresses = [(HOST, port) for port in route_ports]
        self.addresses = [(HOST, port) for port in self._ports]
        routes = ", ".join(f"nats://{HOST}:{port}" for port in route_ports)
        sync = ", sync_interval: always" if self._fsync else ""
        self._group = stack.enter_context(ProcessGroup(self.name, directory))
        for node in range(_NODES):
            config = directory / f"{node}.conf"
            client_tls, route_tls = _format_tls(node + 1) if self.tls else ("", "")
            config.write_text(
                f"server_name: n{node}\nlisten: {HOST}:{self._ports[node]}\n"
                f'jetstream {{ store_dir: "{node}", max_mem: 1G, max_file: 50G{sync} }}\n'
                f"cluster {{ name: bench, listen: {HOST}:{route_ports[node]}, "
                f"routes: [{routes}]\n{route_tls}}}\n{client_tls}"
            )
            self._group.start(program, "-c", config)
        self._wait_until(lambda: all(map(is_listening, self.addresses)), "the listeners")

    def prepare(self, tube: str) -> None:
        self._request(f"STREAM.CREATE.{tube}", name=tube, subjects=[tube], **_STREAM)
        self._request(
            f"CONSUMER.DURABLE.CREATE.{tube}.{CONSUMER}", stream_name=tube, config=_CONSUMER
        )
        for address in self.addresses:
            self._wait_until(partial(self._is_ready, address, tube), "a reply from every node")
        self._tube = tube
        self.addresses = [(HOST, self._ports[node]) for node in self._nodes_by_role()]

    def count_jobs(self, tube: str) -> int:
        return int(self._request(f"STREAM.INFO.{tube}")["state"]["messages"])

    def processes(self) -> list[int]:
        return [self._group.running[node].pid for node in self._nodes_by_role()]

    def _nodes_by_role(self) -> list[int]:
        leader = self._tube and self._wait_until(
            lambda: self._request(f"STREAM.INFO.{self._tube}")["cluster"].get("leader"),
            "the leader",
        )
        return sorted(range(_NODES), key=lambda node: f"n{node}" != leader)

    def _request(self, subject: str, **fields: object) -> dict[str, Any]:
        """Retry a JetStream API request until it succeeds, and return the reply."""

        def attempt() -> dict[str, Any] | None:
            with self._connect(self.addresses[0]) as connection:
                reply = connection.request(subject, fields)
            return None if "error" in reply else reply

        return self._wait_until(attempt, subject)

    def _connect(self, address: tuple[str, int]) -> closing[NatsConnection]:
        connection = NatsConnection(address, "request", b"", self.tls)
        connection.socket.settimeout(_RETRY_S)
        return closing(connection)

    def _is_ready(self, address: tuple[str, int], tube: str) -> bool:
        with self._connect(address) as connection:
            connection.check_ready(tube)
        return True


def _format_tls(node: int) -> tuple[str, str]:
    """Return the settings for clients, and those for routes, which always verify certificates."""
    # The default timeout of two seconds for a handshake is too short on a busy machine.
    common = (
        f'ca_file: "tls/ca.pem", cert_file: "tls/node-{node}.pem", '
        f'key_file: "tls/node-{node}.key", timeout: 10'
    )
    users = f'authorization {{ users: [{{ user: "CN={CLIENT_NAME}" }}] }}\n'
    return f"tls {{ {common}, verify_and_map: true }}\n{users}", f"tls {{ {common} }}\n"
