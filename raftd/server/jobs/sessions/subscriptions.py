"""The reserve operation, and the subscriptions through which clients prefetch jobs.

A subscription receives jobs without further requests while it has *credit*: the number of jobs that
its client will still accept. Each delivery uses one, and `flow` adds more. A subscription or a
blocked reserve is a `Wait`, and has the id of the request that created it.
"""

from collections import deque

from raftd.common.limits import (
    MAX_CREDIT,
    MAX_DELIVERED_BYTES,
    MAX_WAITING_RESERVES,
)
from raftd.protocol.schema import operations as o
from raftd.protocol.schema import replies as r
from raftd.protocol.schema.commands import Liveness
from raftd.server.jobs import reservations
from raftd.server.jobs.containers.timers import Kind
from raftd.server.jobs.model.session import ClientSession, ConnectionSession, Wait
from raftd.server.jobs.policies import tube_expiry
from raftd.server.jobs.sessions import clients, connections, runs, tube_sets, waits
from raftd.server.jobs.state import Queue
from raftd.server.jobs.workflows import turns

#: Maximum number of subscriptions per session. A single log entry can scan all of them.
MAX_SUBSCRIPTIONS = 16


def reserve(
    queue: Queue, session: ConnectionSession | ClientSession, reserve: o.Reserve, id: int = 0
) -> r.Reply | None:
    """Reserve jobs, or wait for one. `id` is set if an earlier request is applied again."""
    tubes = list(filter(None, map(queue.tubes.get, reserve.tubes)))
    tube_expiry.renew(queue, tubes)
    if reserve.worker_name and session.is_connection and queue.rules.names_http_workers:
        session.name = reserve.worker_name
    reserved: list[r.Job] = []
    size_bytes, takes_turns = 0, reserve.takes_turns and queue.rules.takes_turns
    # A node repeats a reserve whose jobs are damaged, even if its client has become silent.
    count = 0 if isinstance(session, ClientSession) and session.is_silent else reserve.count
    while len(reserved) < count and size_bytes < MAX_DELIVERED_BYTES:
        job = turns.choose_job(queue, tubes, "turns" if takes_turns else "age")
        if job is None:
            break
        max_jobs = count - len(reserved) if len(tubes) == 1 else 1
        run = runs.find_ready(queue, job, max_jobs) if max_jobs > 1 else (job,)
        jobs, sizes = waits.measure_deliveries(queue, run, MAX_DELIVERED_BYTES - size_bytes)
        reservations.reserve(queue, session, jobs)
        if takes_turns:
            job.tube.turn = queue.last_token
        for job in jobs:
            reserved.append(waits.describe_job(queue, job))
        size_bytes += sum(sizes)
    if reserved or reserve.timeout_ms == 0:
        return r.Jobs(reserved)
    if isinstance(session, ConnectionSession):
        return connections.wait_for_job(queue, session, reserve) if reserve.tubes else r.Jobs([])
    if sum(not wait.is_subscription for wait in session.waits.values()) >= MAX_WAITING_RESERVES:
        return r.TooMany()
    wait = waits.open_wait(queue, session, id or session.last_id, reserve.tubes, 1, False)
    if wait is None:
        return r.TooMany()
    wait.takes_turns = takes_turns
    waits.join_queues(wait)
    if reserve.timeout_ms is not None:
        wait.until_ms = queue.now_ms + reserve.timeout_ms
        queue.timers.add((wait.until_ms, Kind.CLIENT_WAIT, wait.id))
    return None


def reserve_timed_out(queue: Queue, number: int, id: int) -> None:
    """End a reserve whose timeout has expired."""
    wait = queue.clients.sessions[number].waits[id]
    queue.work_units += len(wait.tubes) * queue.costs.tube
    waits.end_reserve(queue, wait, r.Jobs([]))


def subscribe(
    queue: Queue, session: ClientSession, subscribe: o.Subscribe
) -> r.Subscribed | r.TooMany:
    if (
        subscribe.credit > MAX_CREDIT
        or sum(wait.is_subscription for wait in session.waits.values()) >= MAX_SUBSCRIPTIONS
    ):
        return r.TooMany()
    if tube_sets.needs_set(queue, subscribe):
        wait = waits.open_wait_with_set(queue, session, subscribe)
    else:
        tubes, credit = subscribe.tubes, subscribe.credit
        wait = waits.open_wait(queue, session, session.last_id, tubes, credit, True)
    if wait is None:
        return r.TooMany()
    _set_concurrency(queue, wait, subscribe.concurrency)
    wait.reports_start = subscribe.reports_start and queue.rules.tracks_jobs
    wait.takes_turns = subscribe.takes_turns and queue.rules.takes_turns
    return r.Subscribed()


def _set_concurrency(queue: Queue, wait: Wait, concurrency: int) -> None:
    """Set a subscription's concurrency. 0 leaves it unchanged."""
    if concurrency > 0 and queue.rules.counts_only_started_attempts:
        wait.concurrency = min(concurrency, MAX_CREDIT)


def flow(queue: Queue, session: ClientSession, flow: o.Flow) -> r.Flowing | r.NotFound | r.TooMany:
    wait = session.waits.get(flow.subscription)
    if wait is None or not wait.is_subscription:
        return r.NotFound()
    unconfirmed = wait.unconfirmed
    for _ in range(min(flow.received - wait.pushed, 0) + len(unconfirmed)):
        wait.unconfirmed_bytes -= unconfirmed.popleft()[2]
    _set_concurrency(queue, wait, flow.concurrency)
    queue.charge_to_batch(len(wait.tubes) * queue.costs.tube)
    if wait.credit + flow.credit > MAX_CREDIT:
        return r.TooMany()
    wait.credit += flow.credit
    return r.Flowing()


def stop_reserving(
    queue: Queue, session: ClientSession, stop: o.StopReserving
) -> r.Jobs | r.NotFound:
    wait = session.waits.get(stop.ask)
    if wait is None:
        return r.NotFound()
    queue.charge_to_batch(len(wait.tubes) * queue.costs.tube)
    if not wait.is_subscription:
        waits.end_reserve(queue, wait, r.Jobs([]))
        return r.Jobs([])
    waits.close_wait(queue, wait)
    unconfirmed = [(job, token) for job, token, _ in wait.unconfirmed]
    return r.Jobs(waits.find_reserved_jobs(queue, session, unconfirmed))


def set_liveness(queue: Queue, session: ClientSession, liveness: Liveness) -> None:
    """Stop or resume the deliveries to an attached session, and store its patience.

    Silence is not a suspension, which only the client can end, by confirming its deliveries. A
    silent client keeps its prefetched jobs, because it may start them before it reads any stop
    notice.
    """
    queue.charge_to_batch(session.watching * queue.costs.tube)
    session.is_silent, session.patience_ms = liveness.is_silent, liveness.patience_ms
    if session.is_silent:
        clients.record_absence(queue, session)
    else:
        session.absent_since_ms = 0
    for wait in list(session.waits.values()):
        if session.is_silent:
            waits.remove_from_waiters(wait)
        elif not wait.is_suspended and wait.request_id in session.waits:  # a job can end a reserve
            activate_wait(queue, wait)


def activate_wait(queue: Queue, wait: Wait) -> None:
    """Redeliver unconfirmed jobs after a reconnect, then dispatch ready jobs."""
    session = wait.session
    if wait.is_suspended:
        wait.is_suspended = False
        pushed, wait.unconfirmed = wait.unconfirmed, deque()
        wait.unconfirmed_bytes = 0
        for number, (id, token, size_bytes) in enumerate(pushed, wait.pushed - len(pushed) + 1):
            reserved = waits.find_reserved_jobs(queue, session, [(id, token)]) if token else []
            if reserved:
                waits.push(queue, wait, [queue.jobs[id]], number)
            elif token:
                wait.credit += 1  # refund the credit, because the job will not be redelivered
            wait.unconfirmed.append((id, token, size_bytes) if reserved else (id, 0, 0))
            wait.unconfirmed_bytes += size_bytes if reserved else 0
    if wait.accepts_jobs:
        waits.join_queues(wait)
        reservations.dispatch_to(queue, wait)
