"""Connection sessions and the gateways that own them.

A session has a current tube and a watch list. A blocked reserve is queued on every watched tube.
"""

from collections.abc import Iterable

from raftd.common.limits import MAX_WATCHED_TUBES
from raftd.protocol.schema import commands as c
from raftd.protocol.schema import operations as o
from raftd.protocol.schema import replies as r
from raftd.protocol.schema.users import Right
from raftd.server.jobs import reservations
from raftd.server.jobs.auth import permissions
from raftd.server.jobs.containers.timers import Kind, Timer
from raftd.server.jobs.model.job import Job, JobState
from raftd.server.jobs.model.session import ConnectionSession, GatewayState
from raftd.server.jobs.model.tube import Tube
from raftd.server.jobs.policies import failures, tube_expiry
from raftd.server.jobs.policies.failures import Cause, Report
from raftd.server.jobs.sessions import clients
from raftd.server.jobs.state import Queue
from raftd.server.jobs.workflows import turns

#: Remaining time to run at which a waiting worker receives DEADLINE_SOON, as in beanstalkd.
_DEADLINE_SOON_MS = 1_000


def open_session(queue: Queue, gateway: GatewayState, number: int) -> ConnectionSession:
    session = gateway.sessions[number] = ConnectionSession(
        (gateway.node, number), gateway.incarnation, queue.default
    )
    queue.default.using += 1
    queue.default.watching += 1
    queue.watches += 1
    return session


# -- commands -----------------------------------------------------------------------------------


def log_in(
    queue: Queue, session: ConnectionSession, command: c.LogIn
) -> r.LoggedIn | r.NotAuthorized:
    """Authenticate the session. An invalid login leaves it unauthenticated."""
    name = queue.access.find_user(command.login, queue.now_ms)
    session.login = command.login if name is not None or not queue.access.is_enabled else None
    session.permitted_tubes = None
    return r.LoggedIn(name or "") if session.login is not None else r.NotAuthorized()


def use(queue: Queue, session: ConnectionSession, use: c.Use) -> r.Using:
    tube = queue.tube(use.tube)
    tube.using += 1
    session.used.using -= 1
    queue.drop_if_unused(session.used)
    session.used = tube
    return r.Using(tube.name)


def watch(queue: Queue, session: ConnectionSession, watch: c.Watch) -> r.Watching | r.OutOfMemory:
    if watch.tube not in session.watched:
        is_new = watch.tube not in queue.tubes
        if len(session.watched) >= MAX_WATCHED_TUBES or queue.find_tube_rejection(is_new):
            return r.OutOfMemory()
        tube = session.watched[watch.tube] = queue.tube(watch.tube)
        if session.permitted_tubes is not None:
            session.permitted_tubes[1].append(tube)  # permission was already checked
        queue.watch([tube])
    return r.Watching(len(session.watched))


def ignore(queue: Queue, session: ConnectionSession, ignore: c.Ignore) -> r.Watching | r.NotIgnored:
    tube = session.watched.get(ignore.tube)
    if tube is not None:
        if len(session.watched) == 1:
            return r.NotIgnored()
        del session.watched[ignore.tube]
        session.permitted_tubes = None
        tube_expiry.stop_watching(queue, [tube])
    return r.Watching(len(session.watched))


def reserve(queue: Queue, session: ConnectionSession, reserve: c.Reserve) -> r.Reply | None:
    queue.charge_to_batch(len(session.watched) * queue.costs.tube)
    watched: Iterable[Tube] = session.watched.values()
    if queue.access.is_enabled:
        watched = permissions.permitted_tubes(queue, session)
        if not watched:
            return r.NotAuthorized()
    job = turns.choose_job(queue, watched, "age")
    if job is not None:
        return reservations.reserve_and_reply(queue, session, job)
    deadline_soon_ms = _find_deadline_soon(queue, session)
    if deadline_soon_ms is not None and deadline_soon_ms <= queue.now_ms:
        return r.DeadlineSoon()
    if reserve.timeout_ms == 0:
        return r.ReserveTimedOut()
    queue.charge_to_batch(len(session.watched) * queue.costs.tube)
    session.waiting = True
    queue.gateways[session.key[0]].waiting += 1
    for tube in watched:
        tube.waiters[session] = None
    if reserve.timeout_ms is not None:
        session.wait_until_ms = queue.now_ms + reserve.timeout_ms
        queue.timers.add((session.wait_until_ms, Kind.WAIT, session.id))
    _schedule_deadline_soon(queue, session, deadline_soon_ms)
    return None


def wait_for_job(queue: Queue, session: ConnectionSession, operation: o.Reserve) -> r.Reply | None:
    """Replace the watch list with the operation's tubes, and wait for one job."""
    previous = session.watched
    session.watched = {name: queue.tube(name) for name in operation.tubes}
    session.permitted_tubes = None
    queue.charge_to_batch(len(previous) * queue.costs.tube)
    queue.watch(session.watched.values())
    tube_expiry.stop_watching(queue, previous.values())
    return reserve(queue, session, c.Reserve(session.key[1], operation.timeout_ms))


def reserve_job(queue: Queue, session: ConnectionSession, reserve: c.ReserveJob) -> r.Reply:
    job = permissions.find_job(queue, session, reserve.id, Right.WORK)
    if not isinstance(job, Job):
        return job
    if job.state is JobState.RESERVED or job.is_waiting:
        return r.NotFound()
    return reservations.reserve_and_reply(queue, session, job)


# -- wait timers --------------------------------------------------------------------------------


def _find_deadline_soon(queue: Queue, session: ConnectionSession) -> int | None:
    """Return the log time of the next deadline warning, or None if no job is reserved."""
    first_ms = session.first_deadline_ms(queue.jobs)
    return None if first_ms is None else first_ms - _DEADLINE_SOON_MS


def _schedule_deadline_soon(
    queue: Queue, session: ConnectionSession, deadline_soon_ms: int | None
) -> None:
    session.deadline_soon_ms = deadline_soon_ms or 0
    if deadline_soon_ms:
        queue.timers.add((deadline_soon_ms, Kind.SOON, session.id))


def wait_timed_out(queue: Queue, timer: Timer, id: tuple[int, int, int]) -> None:
    """Reply to a blocked reserve when it times out or a reservation is about to expire."""
    node, number, incarnation = id
    session = queue.session(node, number)
    if session is None or session.incarnation != incarnation:
        queue.timers.remove(timer)  # the session is closed
        return
    kind = timer[1]
    if kind is Kind.SOON:
        deadline_soon_ms = _find_deadline_soon(queue, session)
        if (deadline_soon_ms or 0) != session.deadline_soon_ms:
            # A reserved job was touched, or another session finished it using its token.
            queue.timers.remove(timer)
            _schedule_deadline_soon(queue, session, deadline_soon_ms)
            return
    reservations.end_wait(queue, session)
    queue.replies.append(
        (node, number, r.ReserveTimedOut() if kind is Kind.WAIT else r.DeadlineSoon())
    )


# -- closing ------------------------------------------------------------------------------------


def open_gateway(queue: Queue, node: int, incarnation: int) -> None:
    gateway = queue.gateways.get(node)
    if gateway is not None:
        if incarnation <= gateway.incarnation:
            return
        close_gateway(queue, node, gateway.incarnation)
    queue.gateways[node] = GatewayState(node, incarnation)


def close_gateway(queue: Queue, node: int, incarnation: int) -> None:
    gateway = queue.gateways.get(node)
    if gateway is None or gateway.incarnation != incarnation or not gateway.is_open:
        return
    gateway.is_open = False
    if (unreachable := queue.unreachable.pop(node, None)) is not None:
        for session in (*gateway.sessions.values(), *gateway.attached.values()):
            session.absent_since_ms = session.absent_since_ms or unreachable.since_ms
    close_connections(queue, gateway)
    # Sort the keys, because the dict's order differs on nodes that have loaded a snapshot.
    for number in sorted(gateway.attached):
        clients.detach(queue, gateway, number)


def close_connections(queue: Queue, gateway: GatewayState, *, releases: bool = False) -> None:
    """Close the gateway's connection sessions. Client sessions are not affected."""
    gateway.waiting = 0
    for session in gateway.sessions.values():
        session.releases = releases
        close(queue, session)
    gateway.sessions = {}


def close(queue: Queue, session: ConnectionSession) -> None:
    """Mark the session as closed. `close_sessions` removes it and requeues its jobs."""
    session.is_closed = True
    permissions.log_out(queue, session)
    session.permitted_tubes = None
    queue.closing.append(session)
    if queue.rules.limits_all_work:
        queue.closed[session.id] = session
    else:
        reservations.detach(queue, session)


def close_sessions(queue: Queue) -> None:
    """Remove closed sessions from their tubes and requeue their jobs, up to the work limit."""
    clients.suspend_detached(queue)
    closing, costs = queue.closing, queue.costs
    while closing and queue.work_units < queue.work_limit:
        session = closing[0]
        if type(session) is ConnectionSession and session.watched:
            reservations.detach(queue, session)
            continue
        oldest = session.reserved.min()
        if oldest is None:
            closing.popleft()
            queue.work_units += costs.session_close
            continue
        session.reserved.remove(oldest)
        queue.work_units += costs.requeue
        token, id = oldest
        job = queue.jobs.get(id)
        if job is not None and job.state is JobState.RESERVED and job.token == token:
            cause = Cause.STOPPED if session.releases else Cause.DISCONNECTED
            failures.end_attempt(queue, job, session, cause, Report("the worker disconnected"))
