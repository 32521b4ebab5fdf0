"""The workers of a tube, for the dashboard."""

from heapq import nsmallest
from itertools import chain, islice
from typing import cast

import msgspec

from raftd.server.jobs.machine import StateMachine
from raftd.server.jobs.model.session import NO_NODE, AnySession, ClientSession, Wait
from raftd.server.jobs.model.tube import Tube
from raftd.server.node.monitoring.job_events import JobEventBuffer

#: How long a client counts as a worker after its last reservation, in milliseconds.
WORKER_ACTIVE_MS = 60_000
#: The maximum number of events, and of reservations, that are scanned for workers (about 1 ms).
MAX_WORKERS_SCANNED = 10_000
#: The maximum number of workers in a list.
MAX_LISTED_WORKERS = 100


class WorkerView(msgspec.Struct):
    """A worker. `node` and `client` identify its session, as in a job's `held_by`. `name`: chosen
    by the client, or empty. `user`: shown only to operators. `connected_to`: the node that the
    worker is connected to, or null. `oldest_job`: the job that the worker has held the longest."""

    node: int
    client: int
    name: str
    user: str | None
    connected_to: int | None
    reserved: int
    oldest_job: int | None


def list_workers(
    machine: StateMachine, events: JobEventBuffer, tube: Tube, with_users: bool
) -> tuple[int, list[WorkerView]]:
    """Return the number of workers, and the first `MAX_LISTED_WORKERS` by name.

    A worker is a client that is waiting for a job from `tube`, holds one or has reserved one
    recently. `Tube.watching` would miss clients that watch the tube only while they wait. Each job
    that is reserved over HTTP counts as a worker, but is not listed, because it has no session.
    """
    clients, gateways = machine.clients.sessions, machine.gateways
    jobs: dict[AnySession, list[int]] = {
        waiter.session if isinstance(waiter, Wait) else cast(AnySession, waiter): []
        for waiter in tube.list_waiting()
    }
    since_ms = machine.now_ms - WORKER_ACTIVE_MS
    for node, number in events.find_workers(tube.name, since_ms, MAX_WORKERS_SCANNED):
        recent = clients.get(number) if node == NO_NODE else machine.session(node, number)
        if recent is not None:
            jobs[recent] = []
    sessions = chain(clients.values(), *(row.sessions.values() for row in gateways.values()))
    reservations = ((session, id) for session in sessions for _, id in session.reserved)
    scanned = list(islice(reservations, MAX_WORKERS_SCANNED)) if tube.reserved else []
    for session, id in scanned:
        if machine.jobs[id].tube is tube:
            jobs.setdefault(session, []).append(id)
    count = len(jobs)
    if len(scanned) < MAX_WORKERS_SCANNED:
        count += tube.reserved - sum(map(len, jobs.values()))
    listed = nsmallest(MAX_LISTED_WORKERS, jobs, key=lambda session: (_name(session), session.key))
    return count, [_view(machine, session, jobs[session], with_users) for session in listed]


def _name(session: AnySession) -> str:
    return session.name if isinstance(session, ClientSession) else ""


def _view(
    machine: StateMachine, session: AnySession, jobs: list[int], with_user: bool
) -> WorkerView:
    connection = session.attached_to if isinstance(session, ClientSession) else session.key
    return WorkerView(
        *session.key,
        name=_name(session),
        user=machine.access.find_user(session.login, machine.now_ms) if with_user else None,
        connected_to=connection[0] if connection is not None else None,
        reserved=len(jobs),
        oldest_job=jobs[0] if jobs else None,
    )
