"""`raftd status`: the status reported by each node."""

from __future__ import annotations

import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import NoReturn

import msgspec
from rich.console import Console, Group, RenderableType
from rich.live import Live
from rich.table import Table
from rich.text import Text

from raftd.addresses import format_address
from raftd.cli.cluster import Cluster
from raftd.cli.output import with_aliases
from raftd.client.address import HostPort
from raftd.client.connection import Connection, NoReply, printable
from raftd.client.credentials import CredentialFiles
from raftd.client.tls import TlsFiles
from raftd.limits import MAX_CLOCK_SKEW_MS
from raftd.wire.client import (
    Failed,
    Members,
    MembersRequest,
    SnapshotFailures,
    SnapshotsRequest,
    Status,
    StatusRequest,
)

_LEFT_ALIGNED = ("client listener", "role", "version")
_HEADINGS = (
    *(
        "client listener",
        "node",
        "pid",
        "role",
        "term",
        "applied",
        "match",
        "lag",
        "log",
        "snapshot",
        "free",
    ),
    *("gateway", "clients", "ready", "reserved", "delayed", "buried", "version"),
)
#: Columns to drop on a narrow terminal, in order.
_OPTIONAL = (
    "version",
    "gateway",
    "buried",
    "delayed",
    "reserved",
    "clients",
    "free",
    "snapshot",
    "match",
    "applied",
    "log",
    "ready",
    "term",
)
_REFRESH_INTERVAL_S = 1.0
#: Names of the items in `jobs`, and in each row of `gateways`.
_JOB_STATES = ("ready", "reserved", "delayed", "buried")
_GATEWAY = ("node", "incarnation", "is_open", "clients")

#: Nodes up to this feature level log an unknown request and close the connection.
_STRICT_LEVEL = 1

#: The status of a node, or the reason why it did not reply.
StatusResult = Status | NoReply


class Nodes:
    """The nodes to show: those at `addresses`, and those in `url`.

    With `has_config`, `url` contains the nodes of a configuration file, and all other members of
    their cluster are also shown. Otherwise, `addresses` replace the nodes in `url`.
    """

    def __init__(self, addresses: list[HostPort], cluster: Cluster) -> None:
        """Raises ConfigError."""
        known, self._tls, self._credentials = (
            cluster.addresses,
            cluster.tls,
            cluster.find_credentials(),
        )
        has_config = cluster.config is not None
        self._configured = known if has_config else []
        self._addresses = addresses or ([] if has_config else known)

    def request_status(self, timeout_s: float) -> tuple[list[HostPort], list[StatusResult]]:
        """Return the addresses and their results.

        A configured node that does not reply is omitted if it is no longer a member.
        """
        addresses = [*self._addresses, *self._configured]
        results = self._request(addresses, timeout_s)
        if not self._configured:
            return addresses, results
        found = dict(zip(addresses, results, strict=True))
        reachable = [address for address, result in found.items() if isinstance(result, Status)]
        members = _find_members(reachable, timeout_s, self._tls, self._credentials)
        if not members:
            return addresses, results
        pairs = [
            (address, result)
            for address, result in zip(addresses, results, strict=True)
            if isinstance(result, Status) or address in members or address not in self._configured
        ]
        others = [address for address in members if address not in found]
        pairs += zip(others, self._request(others, timeout_s), strict=True)
        return [address for address, _ in pairs], [result for _, result in pairs]

    def _request(self, addresses: list[HostPort], timeout_s: float) -> list[StatusResult]:
        return request_all(addresses, timeout_s, self._tls, self._credentials)


class NodeStatus(Status, frozen=True, array_like=True, tag=40):
    """A status with failure details. The snapshot fields are None for older nodes."""

    snapshot_failures: int | None = None
    snapshot_failing_s: float | None = None
    peer_problems: dict[int, str] = msgspec.field(default_factory=dict)


def _find_members(
    addresses: list[HostPort],
    timeout_s: float,
    tls: TlsFiles | None,
    credentials: CredentialFiles | None,
) -> list[HostPort]:
    """Return the client listeners of all members, according to the first node to reply."""
    for address in addresses:
        try:
            with Connection(address, timeout_s, tls, credentials) as connection:
                reply = connection.send_request(MembersRequest(1)).reply
        except NoReply:
            continue
        if isinstance(reply, Members):
            members = sorted(reply.configuration.addresses.items())
            return [(member.host, member.client) for _, member in members if member.client]
    return []


def request_all(
    addresses: list[HostPort],
    timeout_s: float,
    tls: TlsFiles | None = None,
    credentials: CredentialFiles | None = None,
) -> list[StatusResult]:
    """Request the status of all nodes concurrently."""

    def request(address: HostPort) -> StatusResult:
        try:
            with Connection(address, timeout_s, tls, credentials) as connection:
                reply = connection.send_request(StatusRequest(1)).reply
                if isinstance(reply, Failed):
                    return NoReply(reply.text)
                if not isinstance(reply, Status):
                    return NoReply(f"unexpected reply: {type(reply).__name__}")
                return _with_failures(reply, _request_failures(connection, reply.feature_level))
        except NoReply as reason:
            return reason

    if not addresses:
        return []
    with ThreadPoolExecutor(max_workers=len(addresses)) as threads:
        return list(threads.map(request, addresses))


def _request_failures(connection: Connection, level: int) -> object:
    if level == _STRICT_LEVEL:
        return None
    try:
        return connection.send_request(SnapshotsRequest(2)).reply
    except NoReply:
        if level:
            raise
        return None  # an old node that does not know its cluster's feature level


def _with_failures(status: Status, failures: object) -> NodeStatus:
    fields = msgspec.structs.asdict(status)
    if not isinstance(failures, SnapshotFailures):
        return NodeStatus(**fields)
    return NodeStatus(
        **fields,
        snapshot_failures=failures.count,
        snapshot_failing_s=failures.failing_ms / 1_000,
        peer_problems=failures.peer_problems,
    )


def all_replied(results: list[StatusResult]) -> bool:
    return not any(isinstance(result, NoReply) for result in results)


def size(count: float) -> str:
    """Format a byte count with two or three digits and a unit."""
    for unit in ("B", "kB", "MB", "GB"):
        if count < 999.5:
            return f"{count:.0f} {unit}" if unit == "B" or count >= 10 else f"{count:.1f} {unit}"
        count /= 1000
    return f"{count:.1f} TB"


def _row(address: HostPort, status: Status, leader: Status | None) -> list[str]:
    match = lag = gateway = clients = "–"
    if leader is not None:
        index = leader.last_index if leader.node == status.node else leader.match.get(status.node)
        if index is not None:
            match, lag = str(index), str(leader.last_index - index)
    row = next((row for row in (leader or status).gateways if row[0] == status.node), None)
    if row is not None:
        gateway, clients = f"{row[1]}{'' if row[2] else ' closed'}", str(row[3])
    return [
        format_address(*address),
        *map(
            str,
            (status.node, status.pid, status.role, status.term, status.applied_index, match, lag),
        ),
        size(status.log_bytes),
        str(status.snapshot_index or "–"),
        size(status.free_bytes),
        gateway,
        clients,
        *map(str, status.jobs),
        f"{status.version} ({status.feature_level})",
    ]


def table(addresses: list[HostPort], results: list[StatusResult], width: int) -> RenderableType:
    """Return a table of the nodes at most `width` characters wide, followed by warnings."""
    replies = [result for result in results if isinstance(result, Status)]
    leader = max(
        (status for status in replies if status.role == "leader"),
        key=lambda status: status.term,
        default=None,
    )
    cells: list[list[str]] = []
    warnings: list[str] = []
    for address, result in zip(addresses, results, strict=True):
        if isinstance(result, NoReply):
            warnings.append(printable(f"{format_address(*address)} does not reply: {result}"))
        else:
            cells.append(_row(address, result, leader))
            warnings += _node_warnings(result)
            if leader is not None and not result.leader:
                warnings.append(
                    f"node {result.node} has no contact with the leader, node {leader.node}: other "
                    "nodes may refuse its connections"
                    + ("" if _peer_problems(result) else ". See its log for the reason")
                )
    if len({status.cluster_id for status in replies if status.cluster_id}) > 1:
        warnings.append("these nodes belong to different clusters, each with its own jobs")
    if any(status.space_is_scarce for status in replies):
        warnings.append(
            "new jobs are rejected: too few nodes have free disk space. Delete jobs or free disk "
            "space"
        )
    if replies and not any(status.leader for status in replies):
        warnings.append(
            "the cluster has no leader: commands wait until a majority of the nodes is connected"
        )
    lines: list[RenderableType] = [Text(warning, style="red") for warning in warnings]
    return Group(*([_fit_table(cells, width)] if replies else []), *lines)


def _peer_problems(status: Status) -> dict[int, str]:
    return status.peer_problems if isinstance(status, NodeStatus) else {}


def _node_warnings(status: Status) -> Iterator[str]:
    node = f"node {status.node}"
    for peer, problem in _peer_problems(status).items():
        yield printable(f"{node} has no working connection with node {peer}: {problem}")
    if status.is_draining:
        yield f"{node} is draining: it rejects new jobs until it receives SIGUSR1 again"
    if status.is_insecure:
        yield f"{node} is reachable from other machines without TLS: all clients have full access"
    if status.is_low_on_disk:
        yield f"{node} is low on disk space: {size(status.free_bytes)} are free"
    if isinstance(status, NodeStatus) and status.snapshot_failing_s:
        yield (
            f"{node} has failed to write snapshots for {status.snapshot_failing_s:.0f} s: see its "
            "log for the reason"
        )
    ahead_ms = status.clock_ahead_ms or 0
    if abs(ahead_ms) > MAX_CLOCK_SKEW_MS:
        difference = f"{abs(ahead_ms) / 1000:.1f} s {'ahead of' if ahead_ms > 0 else 'behind'}"
        yield (
            f"the wall clock of {node} is {difference} the leader's: synchronize the clocks. "
            "Schedules follow the clock of the leader"
        )


def _fit_table(cells: list[list[str]], width: int) -> Table:
    """Return a table without the optional columns that do not fit."""
    widths = {
        heading: max(len(heading), *(len(row[column]) for row in cells)) + 1
        for column, heading in enumerate(_HEADINGS)
    }
    columns = list(_HEADINGS)
    for heading in _OPTIONAL:
        if sum(widths[name] for name in columns) <= width:
            break
        columns.remove(heading)
    rows = Table(box=None, pad_edge=False, padding=(0, 1, 0, 0))
    for heading in columns:
        rows.add_column(
            heading, no_wrap=True, justify="left" if heading in _LEFT_ALIGNED else "right"
        )
    for row in cells:
        rows.add_row(*(Text(printable(row[_HEADINGS.index(heading)])) for heading in columns))
    return rows


def watch(nodes: Nodes, timeout_s: float, console: Console) -> NoReturn:
    """Print the table every second until interrupted."""
    while not console.is_terminal:
        console.print(table(*nodes.request_status(timeout_s), console.width))
        time.sleep(_REFRESH_INTERVAL_S)
    with Live(console=console, auto_refresh=False) as live:
        while True:
            live.update(table(*nodes.request_status(timeout_s), console.width), refresh=True)
            time.sleep(_REFRESH_INTERVAL_S)


def as_fields(addresses: list[HostPort], results: list[StatusResult]) -> list[dict[str, object]]:
    """Return a JSON object for each node, with its `status` or an `error`."""
    return [
        {"address": format_address(*address)}
        | ({"status": _fields(result)} if isinstance(result, Status) else {"error": str(result)})
        for address, result in zip(addresses, results, strict=True)
    ]


def _fields(status: Status) -> dict[str, object]:
    """Return the status fields, including aliases and named array items."""
    return {
        **with_aliases(msgspec.structs.asdict(status), {"space_is_scarce": "room_is_scarce"}),
        "cluster_id": status.cluster_id.hex(),
        "job_counts": dict(zip(_JOB_STATES, status.jobs, strict=False)),
        "gateway_list": [dict(zip(_GATEWAY, row, strict=False)) for row in status.gateways],
    }
