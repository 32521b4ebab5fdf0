"""`raftd bench workflows`: the fairness and the cost of groups, and the pauses of a large parent.

Each of the three measurements uses a fresh cluster of three nodes, with TLS, a user and policies.
"""

import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from operator import truediv
from pathlib import Path
from statistics import median
from typing import Any

import msgspec
from rich import box
from rich.console import Console
from rich.table import Table

from raftd.client.blocking import Client
from raftd.common.errors import LoadError
from raftd.common.limits import MAX_JOBS_PER_OPERATION, MAX_JOBS_PER_PUT
from raftd.common.terminal.console_width import ensure_width
from raftd.lab.bench.capacity.usage import SlowestPing
from raftd.lab.bench.host import show_python
from raftd.lab.bench.loaders.connection import REPLY_TIMEOUT_S
from raftd.lab.bench.loaders.raftd import BATCH, RaftdConnection
from raftd.lab.bench.servers.production import POLICY, ProductionServer
from raftd.lab.bench.servers.raftd import RaftdServer
from raftd.protocol.connection.admin import AdminConnection
from raftd.protocol.connection.tls import TlsFiles
from raftd.protocol.schema import operations as o
from raftd.protocol.schema import replies as r
from raftd.protocol.wire import client as w

_PLAIN, _ORDERED = "bench-plain", "bench-ordered"
_PARENTS, _CHILDREN = "bench-parents", "bench-children"
_POLICIES = {
    **dict.fromkeys((_PLAIN, _PARENTS, _CHILDREN), POLICY),
    _ORDERED: {**POLICY, "ordered": True},
}
_BODY = b"x" * 200
_JOB = o.NewJob(0, 0, 3_600_000, _BODY)
_CONNECTIONS_PER_NODE = 2
_PUTS_IN_FLIGHT = 500
#: Each group has a second job, so that it has a blocked job and is never removed.
_JOBS_PER_GROUP = 2
#: Maximum number of reservations before the quiet group counts as starved.
_MAX_POSITION = 100
_POLL_INTERVAL_S = 0.1
#: Time for cancelling the children of a parent, in seconds.
_CANCEL_TIMEOUT_S = 600

#: The description and the result of a measurement.
_Row = tuple[str, str]
_Work = Callable[[RaftdConnection], int]


class WorkflowOptions(msgspec.Struct, frozen=True):
    """Options for `raftd bench workflows`."""

    parts: tuple[str, ...]
    jobs: int
    groups: int
    seconds: float
    rounds: int
    data: Path | None


def _put_jobs(client: Client, tube: str, count: int, **options: Any) -> None:
    for left in range(count, 0, -MAX_JOBS_PER_PUT):
        client.put_many(tube, [_BODY] * min(left, MAX_JOBS_PER_PUT), ttr=3_600, **options)


@contextmanager
def _connect(server: RaftdServer) -> Iterator[Callable[[_Work], int]]:
    """Open several connections to each node.

    Yield a function that runs its argument on all connections, and returns the sum of the results.
    """
    with ExitStack() as stack:
        connections = [
            stack.enter_context(closing(RaftdConnection(address, "", _BODY, server.tls)))
            for address in server.addresses * _CONNECTIONS_PER_NODE
        ]
        executor = stack.enter_context(ThreadPoolExecutor(len(connections)))
        yield lambda work: sum(executor.map(work, connections))


def _reserve(connection: RaftdConnection, tube: str, batches: int = 1) -> list[r.Job]:
    replies = connection.perform([o.Reserve([tube], BATCH, 0)] * batches)
    return [job for reply in replies if isinstance(reply, r.Jobs) for job in reply.jobs]


# -- fairness -----------------------------------------------------------------------------------


def _measure_fairness(server: RaftdServer, options: WorkflowOptions) -> Iterator[_Row]:
    with Client(server.url) as client:
        _put_jobs(client, _PLAIN, options.jobs, group="busy")
        quiet = client.put(_PLAIN, _BODY, group="quiet")
        ids = [job.id for job in client.reserve_many(_PLAIN, count=_MAX_POSITION, timeout=0)]
    position = str(ids.index(quiet) + 1) if quiet in ids else f"over {_MAX_POSITION}"
    yield f"position of a quiet group behind {options.jobs:,} jobs", position


# -- ordered groups -----------------------------------------------------------------------------


def _fill(connection: RaftdConnection, tube: str, groups: list[str]) -> None:
    for start in range(0, len(groups), _PUTS_IN_FLIGHT):
        names = groups[start : start + _PUTS_IN_FLIGHT]
        connection.perform([o.Put(tube, [_JOB] * _JOBS_PER_GROUP, group=name) for name in names])


def _cycle(tube: str, until_s: float, connection: RaftdConnection) -> int:
    """Reserve jobs, delete each, and put another into its group. Return the number of cycles."""
    cycles = 0
    while True:
        jobs = _reserve(connection, tube)
        deletes = [o.Delete([(job.id, job.token)]) for job in jobs]
        connection.perform([*deletes, *(o.Put(tube, [_JOB], group=job.group) for job in jobs)])
        cycles += len(jobs)
        if time.monotonic() >= until_s:
            return cycles


def _measure_groups(server: RaftdServer, options: WorkflowOptions) -> Iterator[_Row]:
    with Client(server.url) as client:
        _put_jobs(client, _PLAIN, options.groups * _JOBS_PER_GROUP)
    with closing(RaftdConnection(server.addresses[0], "", _BODY, server.tls)) as connection:
        _fill(connection, _ORDERED, [f"group-{number}" for number in range(options.groups)])
    rates: dict[str, list[float]] = {_PLAIN: [], _ORDERED: []}
    with _connect(server) as run_on_all:
        for _ in range(options.rounds):
            for tube, values in rates.items():
                started_s = time.monotonic()
                cycles = run_on_all(partial(_cycle, tube, started_s + options.seconds))
                values.append(cycles / (time.monotonic() - started_s))
    plain, ordered = map(median, rates.values())
    yield "cycles/s without groups", f"{plain:,.0f}"
    yield f"cycles/s with {options.groups:,} ordered groups", f"{ordered:,.0f}"
    # The machine's speed changes less between adjacent rounds than during the whole run.
    ratio = median(map(truediv, rates[_ORDERED], rates[_PLAIN], strict=False))
    yield "median ratio of adjacent rounds", f"{ratio:.0%}"


# -- a large parent -----------------------------------------------------------------------------


def _delete_children(connection: RaftdConnection) -> int:
    count = 0
    while jobs := _reserve(connection, _CHILDREN, MAX_JOBS_PER_OPERATION // BATCH):
        connection.perform([o.Delete([(job.id, job.token) for job in jobs])])
        count += len(jobs)
    return count


def _put_parent(client: Client, children: int) -> None:
    with client.parent(_PARENTS, _BODY) as parent:
        _put_jobs(client, _CHILDREN, children, parent=parent.id)


def _finish_parent(server: RaftdServer, client: Client, children: int) -> None:
    with _connect(server) as run_on_all:
        run_on_all(_delete_children)
    job = client.reserve(_PARENTS, timeout=0)
    if job is None or job.children is None or job.children.done != children:
        raise LoadError(f"the parent did not become ready after its {children:,} children")
    job.delete()


def _cancel_parent(client: Client) -> None:
    parent = client.peek_next(_PARENTS, "delayed")
    assert parent is not None
    client.cancel(parent.id)
    deadline_s = time.monotonic() + _CANCEL_TIMEOUT_S
    while (stats := client.stats(_CHILDREN)) and stats.ready:
        if time.monotonic() > deadline_s:
            raise LoadError(f"the children were not cancelled within {_CANCEL_TIMEOUT_S} s")
        time.sleep(_POLL_INTERVAL_S)  # no reply reports the end of the cancellation


def _measure_parent(server: RaftdServer, options: WorkflowOptions) -> Iterator[_Row]:
    count = options.jobs
    with Client(server.url) as client:
        steps: dict[str, Callable[[], None]] = {
            f"put {count:,} children": partial(_put_parent, client, count),
            "reserve and delete them": partial(_finish_parent, server, client, count),
            "put them again": partial(_put_parent, client, count),
            "cancel their parent": partial(_cancel_parent, client),
        }
        for name, step in steps.items():
            started_s = time.monotonic()
            with SlowestPing(server.addresses[0], server.tls) as ping:
                step()
            yield name, f"{time.monotonic() - started_s:.1f} s, longest pause {ping.ms:.0f} ms"
    work_ms = max(_find_longest_work_ms(address, server.tls) for address in server.addresses)
    yield "most CPU time in a pause of any node", f"{work_ms:.0f} ms"


def _find_longest_work_ms(address: tuple[str, int], tls: TlsFiles | None) -> float:
    with AdminConnection(address, REPLY_TIMEOUT_S, tls) as connection:
        status = connection.send_request(w.StatusRequest(1)).reply
    assert isinstance(status, w.Status)
    return status.longest_work_ms


_PARTS = {"fairness": _measure_fairness, "groups": _measure_groups, "parent": _measure_parent}


def run(options: WorkflowOptions, console: Console) -> None:
    """Run the measurements, and print the results. Raises LocalError, LoadError or OSError."""
    show_python(console)
    table = Table(caption=f"{len(_BODY)}-byte jobs, three nodes with TLS.", box=box.SIMPLE)
    table.add_column("measurement")
    table.add_column("result", justify="right")
    for part in options.parts or _PARTS:
        with ProductionServer(options.data, "raftd") as server, console.status(f"{part} …"):
            with Client(server.url) as client:
                client.set_policies(_POLICIES)
            for row in _PARTS[part](server, options):
                table.add_row(*row)
    ensure_width(console).print(table)
