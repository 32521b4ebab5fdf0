"""The list of workers, for the client protocol and HTTP.

A worker is a session that holds jobs or waits for them. A user sees only the tubes that they can
read and the jobs in these tubes, and does not see a worker that has no such tube.
"""

from bisect import bisect_right
from collections.abc import Iterator
from itertools import islice

from raftd.common.limits import (
    MAX_JOBS_PER_WORKER_LISTED,
    MAX_WORKER_ITEMS_SCANNED,
    MAX_WORKERS_LISTED,
)
from raftd.protocol.schema.users import Right
from raftd.protocol.schema.worker_ids import WorkerId
from raftd.protocol.wire import client as w
from raftd.server.jobs.machine import StateMachine
from raftd.server.jobs.model.session import NO_NODE, ClientSession, ConnectionSession
from raftd.server.jobs.sessions.waits import find_running_since_ms
from raftd.server.listeners.auth.read_permissions import Permissions, estimate_scan_units

#: The cost of examining a worker, in addition to its jobs and tubes, in scanned items.
_WORKER_ITEMS = 20

_Session = ClientSession | ConnectionSession


def count_scanned(machine: StateMachine) -> int:
    """Return the cost of `find_workers`, which also sorts the numbers of the sessions."""
    connections = sum(len(gateway.sessions) for gateway in machine.gateways.values())
    sessions = len(machine.clients.sessions) + connections
    items = sessions * _WORKER_ITEMS + machine.watches + machine.counts.reserved
    return sessions + estimate_scan_units(machine, min(items, MAX_WORKER_ITEMS_SCANNED))


def find_workers(
    machine: StateMachine, now_ms: int, permissions: Permissions, after: WorkerId, limit: int
) -> w.WorkersFound:
    """Return the next workers in the order of their ids. The page ends early if it is costly."""
    reader = _Reader(machine, now_ms, permissions)
    limit = min(max(1, limit), MAX_WORKERS_LISTED)
    workers: list[w.WorkerInfo] = []
    for id, session in _sessions_after(machine, after):
        if len(workers) == limit or reader.scanned >= MAX_WORKER_ITEMS_SCANNED:
            return w.WorkersFound(workers, after, has_more=True)
        if (worker := reader.describe(id, session)) is not None:
            workers.append(worker)
        after = id
    return w.WorkersFound(workers, after, has_more=False)


def _sessions_after(machine: StateMachine, after: WorkerId) -> Iterator[tuple[WorkerId, _Session]]:
    tables: dict[tuple[int, int], dict[int, ClientSession] | dict[int, ConnectionSession]] = {
        (gateway.node, gateway.incarnation): gateway.sessions
        for gateway in machine.gateways.values()
    }
    tables[NO_NODE, 0] = machine.clients.sessions
    for owner in sorted(owner for owner in tables if owner >= after[:2]):
        numbers = sorted(tables[owner])
        start = bisect_right(numbers, after[2]) if owner == after[:2] else 0
        for number in islice(numbers, start, None):
            yield (*owner, number), tables[owner][number]


class _Reader:
    """The view that one user has of the sessions. `scanned` counts the examined items."""

    def __init__(self, machine: StateMachine, now_ms: int, permissions: Permissions) -> None:
        self.scanned = 0
        self._machine = machine
        self._now_ms = now_ms
        self._readable = permissions.readable
        self._can_read_all = permissions.can_read_all
        self._is_operator = permissions.is_operator
        self._user = permissions.user

    def describe(self, id: WorkerId, session: _Session) -> w.WorkerInfo | None:
        """Return the description of a session, or None unless it is a visible worker."""
        self.scanned += 1
        awaited = self._find_awaited_tubes(session)
        if not (awaited or session.reserved):
            return None
        machine = self._machine
        held = [machine.jobs[job] for _, job in islice(session.reserved, MAX_WORKER_ITEMS_SCANNED)]
        self.scanned += _WORKER_ITEMS + len(held)
        tubes = {
            tube for tube in {*awaited, *(job.tube.name for job in held)} if tube in self._readable
        }
        if not tubes:
            return None
        jobs = [job for job in held if job.tube.name in tubes]
        oldest = jobs[:MAX_JOBS_PER_WORKER_LISTED]
        starts_ms = [find_running_since_ms(machine, job) for job in oldest]
        since_ms = min((start_ms for start_ms in starts_ms if start_ms is not None), default=None)
        user = machine.access.find_user(session.login, self._now_ms) or ""
        return w.WorkerInfo(
            id,
            session.name,
            user if self._is_operator or user == self._user else "",
            *_describe_connection(session),
            tubes=sorted(tubes),
            reserved=len(jobs) + (len(session.reserved) - len(held) if self._can_read_all else 0),
            jobs=[job.id for job in oldest],
            running_ms=None if since_ms is None else max(0, self._now_ms - since_ms),
        )

    def _find_awaited_tubes(self, session: _Session) -> list[str]:
        if isinstance(session, ClientSession):
            names = [tube.name for wait in session.waits.values() for tube in wait.all_tubes]
            self.scanned += len(names)
            return names
        if not session.waiting:
            return []
        self.scanned += len(session.watched)
        # Every connection initially watches `default`, but waits only where its user may work.
        access, login = self._machine.access, session.login
        return [
            tube for tube in session.watched if access.allows(login, Right.WORK, tube, self._now_ms)
        ]


def _describe_connection(session: _Session) -> tuple[int, w.WorkerState]:
    """Return the node to which a session is connected, and its state."""
    if isinstance(session, ConnectionSession):
        return session.key[0], "connected"
    if session.attached_to is None:
        return NO_NODE, "disconnected"
    return session.attached_to[0], "silent" if session.is_silent else "connected"
