"""The configuration file.

Each error is a single line that names the key and the problem.
"""

import os
import re
import socket
from collections.abc import Callable, Iterator
from enum import StrEnum
from typing import Annotated, Any

import msgspec

from raftd.common import limits
from raftd.common.addresses import SLOTS, format_address, is_loopback, parse_address, parse_ip
from raftd.common.errors import ConfigError, describe_value
from raftd.common.yamlfile import convert_scalars, read_yaml

#: Bounds of the configurable timings, in milliseconds. With lower values a busy Python process
#: would miss its own heartbeats.
ELECTION_TIMEOUT_MIN_MS = 50
ELECTION_TIMEOUT_MAX_MS = 60_000
HEARTBEAT_MIN_MS = 10
SESSION_TIMEOUT_MIN_MS = 100
SESSION_TIMEOUT_MAX_MS = 3_600_000
#: Minimum for `snapshot_log_bytes`, in bytes.
SNAPSHOT_LOG_MIN_BYTES = 1 << 20


#: The largest integer that MessagePack can encode.
_MAX_NODE_ID = (1 << 64) - 1

Port = Annotated[int, msgspec.Meta(ge=1, le=65_535)]
#: The node settings that specify listener ports.
LISTENERS = ("line", "client", "peer", "http", "health")


class NodeAddress(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The address of a node, and the ports of its listeners.

    - `host`: host name or IP address to which other nodes and clients connect.
    - `peer`: port for the other nodes.
    - `line`: port for beanstalkd clients.
    - `client`: port for the Python clients and the `raftd` command.
    - `http`: port for the HTTP API, the dashboard and the metrics.
    - `listen`: address to which the listeners bind, if it differs from `host`.
    - `line_socket`: path of a Unix socket for beanstalkd clients.
    - `health`: port for /healthz and /readyz only, which never uses TLS.
    """

    host: Annotated[str, msgspec.Meta(min_length=1)]
    peer: Port
    line: Port | None = None
    client: Port | None = None
    http: Port | None = None
    listen: Annotated[str, msgspec.Meta(min_length=1)] | None = None
    line_socket: Annotated[str, msgspec.Meta(min_length=1, max_length=100)] | None = None
    health: Port | None = None

    @property
    def interface(self) -> str:
        """The bind address."""
        return self.listen or self.host


class TlsMode(StrEnum):
    """Whether listeners require TLS."""

    REQUIRED = "required"
    #: Listeners accept both TLS and plaintext, for migrating a cluster to or from TLS.
    ACCEPT = "accept"
    #: The same as a configuration without `tls`.
    OFF = "off"


_File = Annotated[str, msgspec.Meta(min_length=1)]


class Tls(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """TLS settings for all listeners. The files are PEM; `{node}` in a path is the node id.

    - `ca`: certificate authorities of nodes and clients. To replace an authority, list both.
    - `certificate`: certificate of the node, followed by intermediate certificates.
    - `key`: private key of `certificate`.
    - `crl`: revocation lists of the authorities.
    - `mode`: `accept` also allows plaintext, for switching a running cluster; `off` disables TLS.
    - `verify_clients`: whether clients need a certificate.
    """

    ca: _File
    certificate: _File
    key: _File
    crl: _File | None = None
    mode: TlsMode = TlsMode.REQUIRED
    verify_clients: bool = True

    def for_node(self, node: int) -> Tls:
        """Return the settings with the node id substituted into all paths."""
        return self._change_paths(lambda path: path.replace("{node}", str(node)))

    def resolve_paths(self, base: str) -> Tls:
        """Return the settings with relative paths resolved against `base`."""
        return self._change_paths(lambda path: os.path.join(base, os.path.expanduser(path)))

    def _change_paths(self, change: Callable[[str], str]) -> Tls:
        paths = {
            name: change(path)
            for name in ("ca", "certificate", "key", "crl")
            if (path := getattr(self, name)) is not None
        }
        return msgspec.structs.replace(self, **paths)


class Dashboard(StrEnum):
    """The access mode of the dashboard, which the HTTP listener serves at `/`."""

    FULL = "full"
    #: No user can modify the queue from the dashboard.
    READ_ONLY = "read-only"
    OFF = "off"


class AutoMembership(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Settings of a cluster that assigns node ids. The keys of `nodes` are then slots.

    - `initial_nodes`: number of slots, starting with the lowest, that form a new cluster. The
      cluster never scales down below this number. The default is all slots.
    - `remove_after_ms`: how long a member must be disconnected and absent from DNS before removal.
    """

    initial_nodes: Annotated[int, msgspec.Meta(ge=1)] | None = None
    remove_after_ms: Annotated[int, msgspec.Meta(ge=1_000)] = 60_000


class Config(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The configuration of a cluster, usually the same on all nodes.

    - `cluster`: name of the cluster. Nodes refuse connections from other clusters.
    - `data`: parent of the data directories. Node 2 uses its subdirectory `2`.
    - `nodes`: addresses by node id, or by slot with `auto_membership`.
    - `election_timeout_ms`: time to detect a failed leader, randomized up to twice this value.
    - `heartbeat_ms`: interval of the leader's heartbeats; at most half of `election_timeout_ms`.
    - `session_timeout_ms`: how long reservations survive the failure of a client, and the minimum
      for that of a node; at least twice `election_timeout_ms`.
    - `max_job_size`: maximum size of a job body in bytes. If it is not set, the limit is 1 MiB, and
      65,535 bytes for puts over the line protocol.
    - `snapshot_log_bytes`: maximum growth of the log between two snapshots. Above 256 MiB of state,
      the log can grow to half the size of the snapshot file.
    - `min_free_disk_bytes`: free space required in addition to room for the next snapshot.
    - `max_memory_bytes`: size of the queue in memory at which puts are rejected. The default is
      derived from the memory available to the node.
    - `topics_leader_only`: whether only the leader serves /topic and /message.
    - `tls`: certificates for all listeners. Without them, connections use plaintext.
    - `insecure`: whether nodes may listen on non-loopback addresses without TLS.
    - `local_user`: default user for local line protocol connections (loopback or the Unix
      socket) that do not log in.
    - `http_names`: host names that browsers can use in addition to those of the nodes, such as the
      name of an ingress.
    - `load_balancer`: `HOST:PORT` of a load balancer for the client listeners. New certificates
      include the host, and commands print URLs with this address instead of those of the nodes.
    - `dashboard`: access mode of the dashboard, for all users.
    - `auto_membership`: settings of automatic membership; `{}` enables it with the defaults.
    """

    cluster: Annotated[str, msgspec.Meta(min_length=1, max_length=200)]
    data: Annotated[str, msgspec.Meta(min_length=1)]
    nodes: dict[int, Any]
    election_timeout_ms: Annotated[
        int, msgspec.Meta(ge=ELECTION_TIMEOUT_MIN_MS, le=ELECTION_TIMEOUT_MAX_MS)
    ] = limits.ELECTION_TIMEOUT_MS
    heartbeat_ms: Annotated[int, msgspec.Meta(ge=HEARTBEAT_MIN_MS)] = limits.HEARTBEAT_MS
    session_timeout_ms: Annotated[
        int, msgspec.Meta(ge=SESSION_TIMEOUT_MIN_MS, le=SESSION_TIMEOUT_MAX_MS)
    ] = limits.SESSION_TIMEOUT_MS
    max_job_size: Annotated[int, msgspec.Meta(ge=1, le=limits.MAX_JOB_BYTES_CEILING)] | None = None
    snapshot_log_bytes: Annotated[int, msgspec.Meta(ge=SNAPSHOT_LOG_MIN_BYTES)] = (
        limits.SNAPSHOT_LOG_BYTES
    )
    min_free_disk_bytes: Annotated[int, msgspec.Meta(ge=0)] = limits.MIN_FREE_DISK_BYTES
    topics_leader_only: bool = False
    tls: Tls | None = None
    insecure: bool = False
    local_user: (
        Annotated[str, msgspec.Meta(min_length=1, max_length=limits.MAX_USER_NAME_LENGTH)] | None
    ) = None
    http_names: tuple[Annotated[str, msgspec.Meta(min_length=1)], ...] = ()
    dashboard: Dashboard = Dashboard.FULL
    auto_membership: AutoMembership | None = None
    max_memory_bytes: Annotated[int, msgspec.Meta(ge=1 << 20, le=1 << 60)] | None = None
    load_balancer: str | None = None

    @property
    def initial_voters(self) -> tuple[int, ...]:
        """The voters of a new cluster."""
        count = self.auto_membership.initial_nodes if self.auto_membership else None
        return tuple(sorted(self.nodes)[:count])

    def find_slot(self, node: int) -> int:
        """Return the number under which a node appears in `nodes` and in its certificate."""
        return node % SLOTS if self.auto_membership else node

    def address(self, node: int) -> NodeAddress:
        address: NodeAddress = self.nodes[self.find_slot(node)]
        return address


#: The default configuration: one node on loopback.
DEFAULT_NODE = {"host": "127.0.0.1", "line": 11300, "client": 11301, "peer": 11302, "http": 11303}
DEFAULT: dict[str, Any] = {"cluster": "raftd", "data": "raftd-data", "nodes": {1: DEFAULT_NODE}}


def load(path: str | None, data: str | None = None) -> Config:
    """Load a configuration file, or the default configuration if `path` is None.

    All paths in the result are absolute. `data` overrides the configured data directory. Raises
    ConfigError.
    """
    if path is None:
        raw: object = DEFAULT
        base = os.getcwd()
    else:
        raw = read_yaml(path)
        base = os.path.dirname(os.path.abspath(path))
    try:
        config = check(raw)
    except ConfigError as error:
        raise ConfigError(f"{path}: {error}") from None
    return resolve_paths(config, base, data)


def resolve_paths(config: Config, base: str, data: str | None = None) -> Config:
    """Return the configuration with relative paths resolved against `base`.

    `data` overrides the data directory. It is relative to the current directory.
    """
    directory = (
        os.path.abspath(data)
        if data is not None
        else os.path.join(base, os.path.expanduser(config.data))
    )
    nodes = {
        node: msgspec.structs.replace(address, line_socket=os.path.join(base, address.line_socket))
        if address.line_socket
        else address
        for node, address in config.nodes.items()
    }
    tls = config.tls.resolve_paths(base) if config.tls is not None else None
    return msgspec.structs.replace(config, data=directory, nodes=nodes, tls=tls)


def choose_node(config: Config, node: str | None) -> int:
    """Return the `nodes` key for --node, or for this host if omitted. Raises ConfigError."""
    known = ", ".join(map(str, sorted(config.nodes)))
    if node == "auto" and config.auto_membership is None:
        raise ConfigError("--node auto requires `auto_membership: {}` in the configuration file")
    if node is None or node == "auto":
        local = [id for id, address in config.nodes.items() if is_this_machine(address.host)]
        candidates = local or list(config.nodes)
        if len(candidates) > 1:
            detail = "" if local else f", and none matches the host name {socket.gethostname()!r}"
            raise ConfigError(
                f"the configuration has several nodes{detail}: specify --node with one of {known}"
            )
        return candidates[0]
    if not node.isascii() or not node.isdigit() or config.find_slot(int(node)) not in config.nodes:
        raise ConfigError(f"--node {node}: no such node in the configuration; available: {known}")
    return config.find_slot(int(node))


def is_this_machine(host: str) -> bool:
    """Return whether `host` is an IP address of this machine, or its short or qualified name.

    Names are not resolved, because the DNS record of a new machine can be missing or stale.
    """
    if parse_ip(host) is None:
        name, own = f"{host.lower()}.", f"{socket.gethostname().lower()}."
        return name.startswith(own) or own.startswith(name) or is_loopback(host)
    try:
        with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET) as probe:
            probe.bind((host, 0))
    except OSError:
        return False
    return True


def check_exposure(config: Config, node: int) -> None:
    """Raise ConfigError if the node is remotely reachable without TLS and `insecure` is unset."""
    address = config.address(node)
    if config.tls is None and not config.insecure and not is_loopback(address.interface):
        raise ConfigError(
            f"nodes.{node}.{'listen' if address.listen else 'host'}: {address.interface} is "
            "reachable from other machines, and without TLS every client has full access: set "
            "`tls` (`raftd tls init` creates certificates), or `insecure: true`, or pass --insecure"
        )


def find_changes(running: Config, node: int, path: str, has_data_override: bool) -> list[str]:
    """Return the keys in the file whose values differ from the running configuration.

    With `has_data_override`, the data directory is set by an option, not by the file. Raises
    ConfigError if the node could not start with the file.
    """
    config = load(path, running.data if has_data_override else None)
    choose_node(config, str(node))
    check_exposure(config, node)
    return list(_differences(msgspec.to_builtins(running), msgspec.to_builtins(config)))


def _differences(before: Any, after: Any, key: str = "") -> Iterator[str]:
    if isinstance(before, dict) and isinstance(after, dict):
        for name in {**before, **after}:
            path = f"{key}.{name}" if key else str(name)
            yield from _differences(before.get(name), after.get(name), path)
    elif before != after:
        yield key


def check(raw: object) -> Config:
    """Validate the contents of a configuration file. Raises ConfigError."""
    config = _convert(raw, Config, "")
    if not config.nodes:
        raise ConfigError("nodes: must have at least one node")
    if isinstance(raw, dict) and len(raw["nodes"]) != len(config.nodes):
        raise ConfigError(f"nodes: duplicate node id among {', '.join(map(str, raw['nodes']))}")
    nodes: dict[int, NodeAddress] = {}
    used: dict[tuple[str, int], str] = {}
    for node, entry in config.nodes.items():
        if node < 1:
            raise ConfigError(f"nodes.{node}: node id must be at least 1")
        if node > _MAX_NODE_ID:
            raise ConfigError(f"nodes.{node}: node id must be at most {_MAX_NODE_ID}")
        nodes[node] = address = _convert(entry, NodeAddress, f"nodes.{node}")
        for listener in LISTENERS:
            port = getattr(address, listener)
            if port is None:
                continue
            key = f"nodes.{node}.{listener}"
            if (address.host, port) in used:
                raise ConfigError(
                    f"{key}: {format_address(address.host, port)} is already used by "
                    f"{used[address.host, port]}"
                )
            used[address.host, port] = key
    if config.auto_membership is not None:
        if max(nodes) >= SLOTS:
            raise ConfigError(
                f"nodes.{max(nodes)}: node id must be less than {SLOTS} "
                "when auto_membership is enabled"
            )
        if (config.auto_membership.initial_nodes or 0) > len(nodes):
            raise ConfigError(
                f"auto_membership.initial_nodes: must not exceed the number of nodes ({len(nodes)})"
            )
    if config.load_balancer is not None:
        try:
            parse_address(config.load_balancer)
        except ValueError as error:
            raise ConfigError(f"load_balancer: {error}") from None
    if config.heartbeat_ms * 2 > config.election_timeout_ms:
        raise ConfigError(
            "heartbeat_ms: must be at most half of election_timeout_ms "
            f"({config.election_timeout_ms}), or elections would never complete"
        )
    if config.session_timeout_ms < 2 * config.election_timeout_ms:
        raise ConfigError(
            "session_timeout_ms: must be at least twice election_timeout_ms "
            f"({config.election_timeout_ms}), or sessions would expire during elections"
        )
    tls = config.tls if config.tls is None or config.tls.mode is not TlsMode.OFF else None
    return msgspec.structs.replace(config, nodes=nodes, tls=tls)


#: Maps msgspec type names to the wording used in error messages.
_TYPES = {
    "object": "a mapping",
    "null": "null",
    "array": "a list",
    "int": "an integer",
    "float": "a decimal number",
    "str": "a string",
    "bool": "a boolean",
}


def _describe_types(match: re.Match[str]) -> str:
    """Return the error message wording for a msgspec type, such as `int | null`."""
    return " or ".join(_TYPES.get(name, name) for name in match[1].split(" | "))


def _convert[T](raw: object, kind: type[T], parent: str) -> T:
    """Convert `raw` to `kind`. Raises ConfigError, with `parent` prefixed to the invalid key."""
    raw = convert_scalars(raw, kind)
    try:
        return msgspec.convert(raw, kind, strict=True)
    except msgspec.ValidationError as error:
        problem, _, path = str(error).partition(" - at `")
        path = re.sub(r"^(key in )?\$\.?", "", path.rstrip("`"))
        key = ".".join(part for part in (parent, path) if part)
        if "`key` in" in str(error):
            key, problem = "nodes", "node ids must be integers"
        if problem.startswith("Expected "):
            problem = re.sub(r"`([^`]+)`", _describe_types, problem)
            problem += describe_value(raw, path) if ", got " in problem else ""
        for original, text in (
            ("Expected ", "must be "),
            (", got ", ", not "),
            ("Invalid enum value", "invalid value"),
            ("Object contains unknown field", "unknown key"),
            ("Object missing required field", "missing key"),
        ):
            problem = problem.replace(original, text)
        raise ConfigError(f"{key}: {problem}" if key else problem) from None
