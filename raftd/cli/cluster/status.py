"""`raftd status`: the status reported by each node."""

import re
import time
from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import NoReturn

import click
import msgspec
lazy from rich.console import Group, RenderableType
lazy from rich.text import Text

from raftd.cli.cluster.attention import describe_concerns
from raftd.cli.support.argument_types import parse_endpoint
from raftd.cli.support.cluster_options import ClusterClient, check_reply, cluster_options
from raftd.cli.support.output import (
    JsonFormat,
    create_console,
    format_size,
    json_rows,
    print_rows,
)
from raftd.cli.support.tables import format_table
from raftd.client.core.node_choice import find_client_addresses
from raftd.common.addresses import format_address
from raftd.common.errors import CommandRefused, LoginFailed, RaftdError
from raftd.common.limits import MAX_CLOCK_SKEW_MS, MAX_UNAPPLIED_ENTRIES
from raftd.common.reporting import printable
from raftd.protocol.connection.admin import AdminConnection, ClientRefused
from raftd.protocol.connection.url import DEFAULT_PORT, HostPort
from raftd.protocol.schema.levels import TOO_OLD
from raftd.protocol.wire import client as w
from raftd.raft.membership import format_nodes

_LEFT_ALIGNED = ("client listener", "role", "version")
#: Columns to drop on a narrow terminal, in order.
_OPTIONAL_COLUMNS = (
    "version",
    "gateway",
    "buried",
    "dead",
    "blocked",
    "delayed",
    "reserved",
    "clients",
    "free",
    "memory",
    "snapshot",
    "match",
    "applied",
    "log",
    "ready",
    "term",
)
_REFRESH_INTERVAL_S = 1.0
_MAX_CONCERNS = 3
#: Names of the items in `jobs`, and in each row of `gateways`.
_JOB_STATES = ("ready", "reserved", "delayed", "buried")
_GATEWAY = ("node", "incarnation", "is_open", "clients")
#: The release that has `MIN_LEVEL`. A status has only the level of the cluster, which can be lower.
_MIN_VERSION = (0, 8)


class UnsupportedVersion(CommandRefused):
    """A node has a version of raftd that is too old for this command."""


class DetailedStatus(w.Status, frozen=True, array_like=True, tag=40):
    """A status with the details of `SnapshotFailures`."""

    snapshot_failures: int = 0
    snapshot_failing_s: float = 0.0
    peer_problems: dict[int, str] = msgspec.field(default_factory=dict)
    memory_bytes: int | None = None
    max_memory_bytes: int | None = None
    is_memory_low: bool = False
    blocked_jobs: int = 0
    kept_bytes: int = 0
    limit_node: int = 0
    limit_bytes: int = 0
    is_allowance_used_up: bool = False
    is_disk_full: bool = False
    is_diverged: bool = False
    disputed_with: tuple[int, ...] = ()
    disk_limit_bytes: int = 0
    largest: tuple[w.Holder, ...] = ()
    are_disks_too_small: bool = False
    stop_intent: w.StopIntent = ""
    revoked_count: int | None = None
    is_lagging: bool = False
    dead_jobs: int = 0
    dead_buried_jobs: int = 0

    def lacks_revocations(self, others: Iterable[DetailedStatus]) -> bool:
        """Return whether another node refuses more certificates than this node."""
        count = self.revoked_count
        return count is not None and any((other.revoked_count or 0) > count for other in others)


#: The status of each node, or the reason why it is not available.
Results = dict[HostPort, DetailedStatus | RaftdError]


@click.command(short_help="Show the status of the nodes.")
@click.argument("addresses", nargs=-1, metavar="[HOST:PORT]...")
@cluster_options(2.0)
@json_rows("array")
@click.option("--watch", is_flag=True, help="Refresh every second until Ctrl-C.")
def status(
    addresses: tuple[str, ...], cluster: ClusterClient, form: JsonFormat | None, watch: bool
) -> None:
    """Show the role, log, disk space, memory, clients and jobs of each node.

    HOST:PORT is the client listener of a node. By default, and with --config, show the nodes in
    --url or in the file, and all other members of their cluster.

    The table is followed by the first lines of `raftd attention`.

    Exit with status 0 if all of these nodes reply.
    """
    if watch and form is not None:
        raise click.UsageError("--watch and --json cannot be combined")
    endpoints = [parse_endpoint(address, DEFAULT_PORT) for address in addresses]
    cluster.find_credentials()  # report invalid credentials once, not for each node
    if watch:
        _watch(cluster, endpoints)
    results = _collect(cluster, endpoints)
    if form is not None:
        print_rows(as_fields(results), form, is_indented=True)
    else:
        console = create_console()
        console.print(render(results, console.width, _request_concerns(cluster, results)))
    raise SystemExit(0 if _replies(results) == results else 1)


def _watch(cluster: ClusterClient, addresses: list[HostPort]) -> NoReturn:
    """Print the table every second until interrupted."""
    from rich.live import Live

    console = create_console()

    def render_now() -> RenderableType:
        results = _collect(cluster, addresses)
        return render(results, console.width, _request_concerns(cluster, results))

    # Poll, because nodes do not push status changes over the client protocol.
    while not console.is_terminal:
        console.print(render_now())
        time.sleep(_REFRESH_INTERVAL_S)
    with Live(console=console, auto_refresh=False) as live:
        while True:
            live.update(render_now(), refresh=True)
            time.sleep(_REFRESH_INTERVAL_S)


def _collect(cluster: ClusterClient, addresses: list[HostPort]) -> Results:
    """Return the results for `addresses`, or by default for the URL's nodes and all other members.

    With --config, always add the configured nodes and the members. A configured node is omitted if
    it does not reply and is no longer a member.
    """
    if addresses and cluster.config is None:
        return request_statuses(cluster, addresses)
    results = request_statuses(cluster, addresses + cluster.addresses)
    replies = _replies(results)
    members = _find_members(cluster, list(replies))
    if members and cluster.config is not None:
        for address in results.keys() - {*addresses, *replies, *members.values()}:
            del results[address]
    shown = {status.node for status in replies.values()}  # the URL can have another name for a node
    others = [each for node, each in members.items() if node not in shown and each not in results]
    return results | request_statuses(cluster, others)


def _request_concerns(cluster: ClusterClient, results: Results) -> list[str]:
    """Return the first lines of `raftd attention`, preferably from the leader."""
    replies = _replies(results)
    address = max(replies, key=lambda each: replies[each].role == "leader", default=None)
    if address is None:
        return []
    try:
        with cluster.connect_to(address) as connection:
            found = check_reply(
                connection.send_request(w.AttentionRequest(1)).reply, w.AttentionFound
            )
    except RaftdError as error:
        return [printable(f"cannot determine what needs attention: {error}")]
    lines = list(describe_concerns(found.concerns[:_MAX_CONCERNS], is_brief=True))
    return lines + ["`raftd attention` lists more"] * (len(found.concerns) > _MAX_CONCERNS)


def _replies(results: Results) -> dict[HostPort, DetailedStatus]:
    return {
        address: result for address, result in results.items() if isinstance(result, DetailedStatus)
    }


def _find_members(cluster: ClusterClient, addresses: list[HostPort]) -> dict[int, HostPort]:
    """Return the client listeners of the members by id, according to the first node to reply."""
    for address in addresses:
        with suppress(RaftdError), cluster.connect_to(address) as connection:
            reply = check_reply(connection.send_request(w.MembersRequest(1)).reply, w.Members)
            usable = find_client_addresses(reply, address[0])
            members = sorted(reply.configuration.addresses.items())
            listeners = {node: (member.host, member.client) for node, member in members}
            return {node: each for node, each in listeners.items() if each in usable}
    return {}


def request_statuses(cluster: ClusterClient, addresses: list[HostPort]) -> Results:
    """Request the status of the nodes concurrently."""
    from concurrent.futures import ThreadPoolExecutor

    def request(address: HostPort) -> DetailedStatus | RaftdError:
        try:
            with cluster.connect_to(address) as connection:
                status = request_status(connection)
                reply = connection.send_request(w.SnapshotsRequest(2)).reply
                return _with_failures(status, check_reply(reply, w.SnapshotFailures))
        except RaftdError as error:
            return error

    with ThreadPoolExecutor(max_workers=len(addresses) or 1) as threads:
        return dict(zip(addresses, threads.map(request, addresses), strict=True))


def request_status(connection: AdminConnection) -> w.Status:
    """Return the status of a node. Raises RaftdError, such as UnsupportedVersion."""
    status = check_reply(connection.send_request(w.StatusRequest(1)).reply, w.Status)
    if tuple(map(int, re.findall("[0-9]+", status.version))) < _MIN_VERSION:
        raise UnsupportedVersion(f"node {status.node} {TOO_OLD}")
    return status


def _with_failures(status: w.Status, failures: w.SnapshotFailures) -> DetailedStatus:
    details = msgspec.structs.asdict(failures)
    return DetailedStatus(
        **msgspec.structs.asdict(status),
        **{name: details[name] for name in DetailedStatus.__struct_fields__ if name in details},
        snapshot_failures=failures.count,
        snapshot_failing_s=failures.failing_ms / 1_000,
    )


def _format_memory(status: DetailedStatus) -> str:
    if status.memory_bytes is None or not status.max_memory_bytes:
        return "–"
    return f"{format_size(status.memory_bytes)}/{format_size(status.max_memory_bytes)}"


def _row(address: HostPort, status: DetailedStatus, leader: w.Status | None) -> dict[str, object]:
    """Return a node's table row, keyed by column heading."""
    match = lag = gateway = clients = "–"
    if leader is not None:
        index = leader.last_index if leader.node == status.node else leader.match.get(status.node)
        if index is not None:
            match, lag = str(index), str(leader.last_index - index)
    for node, incarnation, is_open, count in (leader or status).gateways:
        if node == status.node:
            gateway, clients = f"{incarnation}{'' if is_open else ' closed'}", str(count)
    counts = dict(zip(_JOB_STATES, status.jobs, strict=False))
    # The two counts come from separate replies.
    counts["buried"] = max(0, counts["buried"] - status.dead_buried_jobs)
    return {
        "client listener": format_address(*address),
        "node": status.node,
        "pid": status.pid,
        "role": status.role,
        "term": status.term,
        "applied": status.applied_index,
        "match": match,
        "lag": lag,
        "log": format_size(status.log_bytes),
        "snapshot": status.snapshot_index or "–",
        "free": format_size(status.free_bytes),
        "memory": _format_memory(status),
        "gateway": gateway,
        "clients": clients,
        **counts,
        "dead": status.dead_jobs,
        "blocked": status.blocked_jobs,
        "version": f"{status.version} ({status.feature_level})",
    }


def render(results: Results, width: int, concerns: Iterable[str] = ()) -> RenderableType:
    """Return a table of the nodes at most `width` characters wide, then warnings and `concerns`."""
    replies = _replies(results).values()
    leaders = (status for status in replies if status.role == "leader")
    leader = max(leaders, key=lambda status: status.term, default=None)
    rows, warnings = [], []
    for address, result in results.items():
        if isinstance(result, UnsupportedVersion):
            warnings.append(str(result))
        elif isinstance(result, RaftdError):
            is_refusal = isinstance(result, CommandRefused | LoginFailed | ClientRefused)
            problem = "has refused the request" if is_refusal else "is not responding"
            warnings.append(f"{format_address(*address)} {problem}: {result}")
        else:
            rows.append(_row(address, result, leader))
            warnings += _node_warnings(result)
            if result.lacks_revocations(replies):
                warnings.append(
                    f"node {result.node} admits certificates that other nodes refuse: give it the "
                    "current revocation list"
                )
            if leader is not None and not result.leader:
                warnings.append(
                    f"node {result.node} has no contact with the leader, node {leader.node}: other "
                    "nodes may be refusing its connections"
                    + ("" if result.peer_problems else ". See its log for the reason")
                )
    if len({status.cluster_id for status in replies if status.cluster_id}) > 1:
        warnings.append("these nodes belong to different clusters, each with its own jobs")
    disputes = ({status.node, *status.disputed_with} for status in replies if status.disputed_with)
    if disputed := set().union(*disputes):
        warnings.append(
            f"nodes {format_nodes(disputed)} have different states, and no majority agrees: jobs "
            "may be lost or run twice (see `raftd docs repairs states`)"
        )
    if any(status.are_disks_too_small for status in replies):
        warnings.append(
            "new jobs are rejected: too few nodes have free disk space, even for an empty queue. "
            "Free up or add space, or lower min_free_disk_bytes"
        )
    elif any(status.space_is_scarce for status in replies):
        warnings.append(
            "new jobs are rejected: too few nodes have free disk space. Delete jobs or free up "
            "space"
        )
    if low := next((status for status in replies if status.is_memory_low), None):
        cause = "a node has reached its memory limit"
        if low.limit_node and low.limit_bytes:
            size = format_size(low.limit_bytes)
            cause = f"the queue has reached the memory limit of node {low.limit_node} ({size})"
        warnings.append(f"new jobs are rejected: {cause}. Delete jobs or add memory")
    if any(status.is_allowance_used_up for status in replies):
        warnings.append(
            "running tasks cannot finish: their next jobs and results have used up the allowance. "
            "Raise max_memory_bytes, free up disk space, or delete jobs"
        )
    if replies and not any(status.leader for status in replies):
        warnings.append(
            "the cluster has no leader: commands wait until a majority of the nodes is connected"
        )
    lines = [Text(printable(warning), style="red") for warning in warnings]
    if source := next((each for each in (leader, *replies) if each and each.largest), None):
        lines += (Text(printable(line)) for line in _describe_space(source))
    lines += map(Text, concerns)
    return Group(_fit_table(rows, width), *lines) if rows else Group(*lines)


def _describe_space(status: DetailedStatus) -> Iterator[str]:
    limits = {"memory": status.limit_bytes, "disk": status.disk_limit_bytes}
    # A limit of 0 is unknown, and a disk limit of 1 means that only the reserved space remains.
    known = [f"{name} limit {format_size(size)}" for name, size in limits.items() if size > 1]
    yield "largest tubes and sets" + (f" ({', '.join(known)}):" if known else ":")
    for holder in status.largest:
        name, item = f"tube {holder.tube}", "job"
        if holder.set_name:
            name, item = f"set '{holder.set_name}' in {name}", "result"
        count = f"{holder.count:,} {item}{'s' * (holder.count != 1)}"
        yield f"  {name}: {count}, {format_size(holder.size_bytes)}"


def _node_warnings(status: DetailedStatus) -> Iterator[str]:
    node = f"node {status.node}"
    for peer, problem in status.peer_problems.items():
        yield f"{node} cannot communicate with node {peer}: {problem}"
    if status.is_draining:
        yield f"{node} is draining: it rejects new jobs until it receives SIGUSR1 again"
    if status.stop_intent == "waiting":
        yield f"{node} is waiting to stop, because the cluster needs it for a quorum"
    if status.is_insecure:
        yield f"{node} is reachable from other machines without TLS: all clients have full access"
    if status.is_diverged:
        yield (
            f"{node} is not ready: its state differs from that of a majority, and is being rebuilt "
            "(see `raftd docs repairs states`)"
        )
    if status.is_lagging:
        yield (
            f"{node} is not ready: it cannot keep up with the cluster, and sends its clients to "
            "other nodes. Check its disk, network and processor"
        )
    if status.commit_index - status.applied_index > MAX_UNAPPLIED_ENTRIES:
        yield f"{node} is replaying its log, so its numbers of jobs are outdated"
    if status.is_disk_full:
        has_jobs = any(status.jobs) or status.blocked_jobs
        yield (
            f"{node} is not ready: its disk is full ({format_size(status.free_bytes)} free). "
            "It catches up when the queue fits again. "
            + ("Delete jobs or free up space" if has_jobs else "Free up space")
        )
    elif status.is_low_on_disk:
        yield f"{node} is low on disk space: {format_size(status.free_bytes)} free"
    if status.snapshot_failing_s:
        yield (
            f"{node} has been unable to write a snapshot for {status.snapshot_failing_s:.0f} s: "
            "see its log for details"
        )
    ahead_ms = status.clock_ahead_ms or 0
    if abs(ahead_ms) > MAX_CLOCK_SKEW_MS:
        difference = f"{abs(ahead_ms) / 1000:.1f} s {'ahead of' if ahead_ms > 0 else 'behind'}"
        yield (
            f"the wall clock of {node} is {difference} the leader's: synchronize the clocks. "
            "Schedules use the leader's clock"
        )


def _fit_table(rows: list[dict[str, object]], width: int) -> RenderableType:
    """Return a table, dropping optional columns until it fits in `width`."""
    widths = {
        heading: max(len(heading), *(len(str(row[heading])) for row in rows)) + 1
        for heading in rows[0]
    }
    for heading in ("dead", "blocked"):
        if not any(row[heading] for row in rows):
            del widths[heading]
    for heading in _OPTIONAL_COLUMNS:
        if sum(widths.values()) > width:
            widths.pop(heading, None)
    right = [heading for heading in widths if heading not in _LEFT_ALIGNED]
    cells = ([row[heading] for heading in widths] for row in rows)
    headings, *lines = format_table(widths, cells, right, width)
    return Group(Text(headings, style="bold"), *map(Text, lines))


def as_fields(results: Results) -> Iterator[dict[str, object]]:
    """Yield a JSON object for each node, with its `status` or an `error`."""
    for address, result in results.items():
        if isinstance(result, DetailedStatus):
            yield {"address": format_address(*address), "status": _fields(result)}
        else:
            yield {"address": format_address(*address), "error": str(result)}


def _fields(status: DetailedStatus) -> dict[str, object]:
    """Return the status as JSON fields, with names for the items of positional arrays."""
    fields = msgspec.structs.asdict(status)
    del fields["jobs"], fields["gateways"]
    return fields | {
        "cluster_id": status.cluster_id.hex(),
        "job_counts": dict(
            zip(_JOB_STATES, status.jobs, strict=False), blocked=status.blocked_jobs
        ),
        "gateway_list": [dict(zip(_GATEWAY, row, strict=False)) for row in status.gateways],
        "largest": [msgspec.structs.asdict(holder) for holder in status.largest],
    }
