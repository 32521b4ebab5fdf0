"""`raftd scrub`: make all members check their files and compare their states now."""

import time
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass

import click
import msgspec

from raftd.cli.cluster.status import request_status
from raftd.cli.support.cluster_options import ClusterClient, check_reply, cluster_options
from raftd.cli.support.output import (
    JsonFormat,
    format_size,
    json_rows,
    print_rows,
    progress_bar,
)
from raftd.cli.support.tables import print_table
from raftd.client.core.node_choice import find_client_addresses
from raftd.common.addresses import format_address
from raftd.common.errors import CommandRefused, RaftdError
from raftd.common.reporting import Progress, describe_jobs, format_exact_seconds
from raftd.common.terminal.diagnostics import print_error
from raftd.protocol.connection.admin import AdminConnection
from raftd.protocol.connection.url import HostPort
from raftd.protocol.wire import client as w
from raftd.protocol.wire.client.status import Agreement

_POLL_INTERVAL_S = 0.1
_HEADINGS = (
    "node",
    "read",
    "damaged files",
    "repaired jobs",
    "jobs without an intact copy",
    "state",
)
_STATE_PROBLEMS: dict[Agreement | None, str] = {
    "diverged": "differed from that of a majority; the node keeps a copy of it, and is rebuilt",
    "disputed": "differs from that of another node, and no majority agrees",
    "not compared": "could not be compared with that of a majority; try again when no node lags",
}


@dataclass
class _Member:
    """The scrub of a member. It has ended with an `error` unless that is empty."""

    node: int
    address: HostPort | None = None
    connection: AdminConnection | None = None
    error: str = ""
    status: w.ScrubStatus | None = None
    #: The time at which `status` last changed.
    changed_s: float = 0.0
    with_vacuum: bool = False

    @property
    def is_pending(self) -> bool:
        if self.error or self.status is None:
            return not self.error
        return self.status.is_running or bool(self.status.vacuum and self.status.vacuum.is_running)

    def poll(self, cluster: ClusterClient) -> None:
        """Start the scrub, or update its status. Give up after the timeout without progress."""
        timeout_s = cluster.timeout_s
        try:
            status = self._request_status(should_start=self.status is None)
        except RaftdError as error:
            if (diverged := self._ask_if_diverged(cluster)) is None:
                self.error = str(error)
                return
            status = diverged
        if status != self.status:
            self.status, self.changed_s = status, time.monotonic()
        elif self.is_pending and time.monotonic() - self.changed_s >= timeout_s:
            self.error = (
                f"its scrub has made no progress for {format_exact_seconds(timeout_s)}; see its log"
            )

    def _ask_if_diverged(self, cluster: ClusterClient) -> w.ScrubStatus | None:
        """Return the status if the node has closed the connection because it has diverged."""
        assert self.address is not None
        with suppress(RaftdError):
            self.connection = cluster.enter_context(cluster.connect_to(self.address))
            if (status := self._request_status(should_start=False)).state == "diverged":
                return status
        return None

    def _request_status(self, should_start: bool) -> w.ScrubStatus:
        assert self.connection is not None
        request = w.ScrubRequest(2, should_start, self.with_vacuum)
        return check_reply(self.connection.send_request(request).reply, w.ScrubStatus)


@click.command(short_help="Check and repair the files and states of all nodes.")
@click.option(
    "--vacuum",
    "with_vacuum",
    is_flag=True,
    help="Also remove all data that has left the queue from the nodes' files.",
)
@cluster_options(60.0)
@json_rows("array")
def scrub(with_vacuum: bool, cluster: ClusterClient, form: JsonFormat | None) -> None:
    """Make all members read and repair their log, snapshots, vote file and body files now.

    A node replaces a damaged log or snapshot with a new snapshot, and damaged bodies with the
    copies of other nodes. The nodes also compare their states, and rebuild a node that differs from
    a majority.

    Nodes also do this in the background, at a lower rate. They continue if the command is
    interrupted. --timeout also limits the time without progress on a node.

    With --vacuum, each node also replaces its log, its snapshots and each body file that contains a
    removed job, and forgets the recent errors of removed jobs. A backup in progress can fail.

    Exit with status 1 if a job has no intact copy, a file could not be repaired, states differ, a
    member could not be checked, or a vacuum is incomplete.
    """
    members = _connect(cluster)
    for member in members:
        member.with_vacuum = with_vacuum
    with progress_bar("scrubbing", in_bytes=True) as progress:
        _run(members, cluster, progress)
    for member in members:
        # A member that finished early may have received the old files of a slower leader.
        if with_vacuum and not member.error:
            member.poll(cluster)
    results = {each.node: each.status for each in members if each.status and not each.error}
    if form is not None:
        print_rows(map(_as_fields, members), form, is_indented=True)
    elif results:
        headings = (*_HEADINGS, "vacuum") if with_vacuum else _HEADINGS
        rows = (_row(node, status)[: len(headings)] for node, status in results.items())
        print_table(headings, rows, headings)
    problems = [f"node {each.node} was not checked: {each.error}" for each in members if each.error]
    problems += _find_problems(results)
    problems += (
        f"the vacuum of node {node} is incomplete: {problem}"
        for node, status in results.items()
        for problem in (_find_vacuum_problems(status) if with_vacuum else ())
    )
    for line in problems:
        print_error(line)
    raise SystemExit(1 if problems else 0)


def _connect(cluster: ClusterClient) -> list[_Member]:
    """Return all members, each with a connection or an error. Raises RaftdError.

    The addresses in the URL come first, because those in the membership may not be reachable from
    this machine.
    """
    from concurrent.futures import ThreadPoolExecutor

    def identify(address: HostPort) -> tuple[AdminConnection, w.Status] | RaftdError:
        try:
            connection = cluster.enter_context(cluster.connect_to(address))
            return connection, request_status(connection)
        except RaftdError as error:
            return error

    reply = cluster.request(w.MembersRequest(1), w.Members)
    configuration = reply.configuration
    listed = find_client_addresses(reply, cluster.addresses[0][0])
    addresses = list(dict.fromkeys(cluster.addresses + listed))
    with ThreadPoolExecutor(max_workers=len(addresses)) as threads:
        found = dict(zip(addresses, threads.map(identify, addresses), strict=True))
    reached: dict[int, _Member] = {}
    for endpoint, result in found.items():
        if isinstance(result, tuple) and result[1].cluster_id == configuration.cluster_id:
            reached.setdefault(result[1].node, _Member(result[1].node, endpoint, result[0]))
    members = [reached.get(node) or _Member(node) for node in sorted(configuration.states)]
    for member in members:
        if member.connection is None:
            member.error = "its client listener is unknown; add its address to --url"
            address = configuration.addresses.get(member.node)
            if address and isinstance(
                error := found.get((address.host, address.client)), RaftdError
            ):
                member.error = f"{format_address(address.host, address.client)}: {error}"
    if not members:
        raise CommandRefused("the node has not joined a cluster yet")
    return members


def _run(members: list[_Member], cluster: ClusterClient, progress: Progress) -> None:
    """Scrub the members at the same time, and wait until each has finished or failed."""
    while True:
        for member in members:
            if member.is_pending:
                member.poll(cluster)
        if not any(member.is_pending for member in members):
            return
        statuses = [member.status for member in members if member.status and not member.error]
        progress(
            sum(status.read_bytes for status in statuses),
            sum(status.total_bytes for status in statuses),
        )
        time.sleep(_POLL_INTERVAL_S)  # nodes do not push their progress


def _row(node: int, status: w.ScrubStatus) -> tuple[object, ...]:
    size = format_size(status.read_bytes)
    counts = (status.damaged_files, status.repaired_jobs, status.lost_jobs)
    vacuum = "incomplete" if _find_vacuum_problems(status) else "complete"
    return node, size, *counts, status.state or "–", vacuum


def _as_fields(member: _Member) -> dict[str, object]:
    """Return a JSON object with the member's `result` or an `error`."""
    if member.error or member.status is None:
        return {"node": member.node, "error": member.error}
    fields = msgspec.structs.asdict(member.status)
    del fields["is_running"], fields["vacuum"]
    if member.with_vacuum:
        fields["vacuum_problems"] = _find_vacuum_problems(member.status)
    return {"node": member.node, "result": fields}


def _find_vacuum_problems(status: w.ScrubStatus) -> list[str]:
    """Return the reasons why a node's files may still contain removed data."""
    if status.vacuum is None:
        return ["its version of raftd has no vacuum; upgrade the node"]
    return ["it is still running"] if status.vacuum.is_running else status.vacuum.problems


def _find_problems(results: dict[int, w.ScrubStatus]) -> Iterator[str]:
    """Yield a line for each state that differs, then for damage that remains, then the remedy."""
    for node, status in results.items():
        if problem := _STATE_PROBLEMS.get(status.state):
            yield f"the state of node {node} {problem} (see `raftd docs repairs states`)"
    for node, status in results.items():
        if status.lost_jobs:
            unlisted = status.lost_jobs - len(status.lost_ids)
            more = f" and {unlisted} more" if unlisted else ""
            yield f"node {node} found no intact copy of {describe_jobs(status.lost_ids)}{more}"
        elif status.unrepaired_files:
            yield (
                f"node {node} could not repair {status.unrepaired_files} of its files: check its "
                "log and its free disk space"
            )
    if any(status.lost_jobs for status in results.values()):
        yield (
            "if a member is down, start it and run this command again. Otherwise, give up each "
            "job with `raftd delete ID`, and put it again (see `raftd docs repairs a job`)"
        )
