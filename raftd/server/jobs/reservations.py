"""Reserving jobs, and dispatching them to the sessions that wait for them.

A tube must never have both an available job and a waiter, or a worker would sit idle. Whatever
makes a job ready or lifts a limit on concurrency or rate therefore calls `dispatch`. If the entry
runs out of work units, the tube is listed in `Queue.undispatched`, and the next entry continues.
A tube set is a waiter even while none of its subscriptions waits (`sessions/tube_sets.py`).
"""

from math import ceil
from typing import Any

from raftd.common.limits import MAX_CREDIT, MAX_DELIVERED_BYTES
from raftd.protocol.schema import replies as r
from raftd.protocol.schema.users import Right
from raftd.server.jobs.auth import permissions
from raftd.server.jobs.capacity import headroom
from raftd.server.jobs.containers.timers import Kind, Timer
from raftd.server.jobs.model.job import URGENT_PRI, WAITING_MS, Job, JobState
from raftd.server.jobs.model.job_events import JobEventKind
from raftd.server.jobs.model.session import NO_NODE, AnySession, ConnectionSession, TubeSet, Wait
from raftd.server.jobs.model.tube import Tube, Waiter
from raftd.server.jobs.policies import records, tube_expiry
from raftd.server.jobs.sessions import runs, tube_sets, waits
from raftd.server.jobs.state import Queue
from raftd.server.jobs.tracking import attempts
from raftd.server.jobs.workflows import groups, parents_and_replacements, turns

_US_PER_MS = 1_000
#: `Policy.rate` is in thousandths of a job per second.
_RATE_UNIT_US = 1_000_000_000
_US_PER_S = 1_000_000
#: Reservations by ID take tokens without limit, but a snapshot stores only 64 bits.
_MAX_BUCKET_US = 1 << 62
#: The delay of a commit that the default burst makes up for. It costs 7% of the rate.
_SLACK_US = 80_000
# Looking up an enum member is slow.
_READY, _RESERVED = JobState.READY, JobState.RESERVED
_TTR, _WAIT, _SOON = Kind.TTR, Kind.WAIT, Kind.SOON
_RESERVED_EVENT, _WORK = JobEventKind.RESERVED, Right.WORK


def dispatch(queue: Queue, tube: Tube) -> None:
    """Assign the tube's ready jobs to waiting sessions in FIFO order."""
    while tube.waiters and (tube.ungrouped.count or tube.groups or tube.retries):
        if queue.is_limited(tube) or (job := turns.find_next(queue, tube, queue.now_ms)) is None:
            return
        if queue.work_units >= queue.work_limit and queue.costs.reservation:
            queue.undispatched[tube.name] = tube
            return
        waiter = next(iter(tube.waiters))
        if queue.unreachable and _skip_if_unreachable(queue, tube, waiter):
            continue
        if isinstance(waiter, Wait):
            max_jobs = 1  # several waiters take turns
            if tube.ungrouped.count > 1 and len(tube.waiters) == 1:
                max_jobs = runs.count_acceptable(queue, waiter, queue.costs.reservation)
            deliver_jobs(queue, waiter, job, max_jobs)
            continue
        if isinstance(waiter, TubeSet):
            _offer_to_set(queue, waiter, job)
            continue
        assert isinstance(waiter, ConnectionSession)
        if waiter.is_closed:
            detach(queue, waiter)
            continue
        reply: r.Reply
        # The permission may have been revoked while the session waited.
        if queue.access.is_enabled and not permissions.has_right(queue, waiter, _WORK, tube):
            queue.work_units += queue.costs.reservation
            end_wait(queue, waiter)
            reply = r.NotAuthorized()
        else:
            reply = reserve_and_reply(queue, waiter, job)
        node, number = waiter.key
        queue.replies.append((node, number, reply))


def _offer_to_set(queue: Queue, tube_set: TubeSet, job: Job) -> None:
    """Pass the next job of a tube to the first waiter of that tube, which is a set."""
    tube = job.tube
    if (wait := next(iter(tube_set.waiters), None)) is None:
        tube_sets.mark_changed(tube_set, tube)
    elif not (queue.unreachable and _skip_if_unreachable(queue, tube, wait)):
        tube.waiters.move_to_end(tube_set)
        max_jobs = 1
        if tube.ungrouped.count > 1 and len(tube.waiters) == len(tube_set.waiters) == 1:
            max_jobs = runs.count_acceptable(queue, wait, queue.costs.reservation)
        deliver_jobs(queue, wait, job, max_jobs)


def dispatch_to_set(queue: Queue, tube_set: TubeSet) -> None:
    """Assign the ready jobs of all tubes of a set to its waiters."""
    while (wait := next(iter(tube_set.waiters), None)) is not None:
        if queue.work_units >= queue.work_limit:
            queue.clients.unsettled_sets[tube_set.number] = tube_set
            return
        if queue.unreachable and _skip_if_unreachable(queue, tube_set.tubes[0], wait):
            continue
        if (job := tube_sets.choose_job(queue, tube_set)) is None:
            return
        max_jobs = 1  # several tubes or waiters take turns
        if len(tube_set.ranks) == len(tube_set.waiters) == 1 and not tube_set.changed:
            max_jobs = runs.count_acceptable(queue, wait, queue.costs.reservation)
        deliver_jobs(queue, wait, job, max_jobs)
        tube_sets.examine(queue, tube_set, job.tube)


def _skip_if_unreachable(queue: Queue, tube: Tube, waiter: Waiter) -> bool:
    """Remove a waiter from the tube or its set if its node is unreachable. Return whether it is."""
    node, tube_set = NO_NODE, None
    if isinstance(waiter, Wait):
        (node, _), tube_set = waiter.session.attached_to or (NO_NODE, 0), waiter.tube_set
    elif isinstance(waiter, ConnectionSession) and not waiter.is_closed:
        node = waiter.key[0]
    gateway = queue.unreachable.get(node)
    if gateway is None or not gateway.since_ms:
        return False
    queue.work_units += queue.costs.command
    waiters: dict[Any, None] = (tube_set or tube).waiters
    del waiters[waiter]
    gateway.skipped[tube.name, waiter.id] = None
    return True


def dispatch_to(queue: Queue, wait: Wait) -> None:
    """Assign ready jobs to a wait that has just joined the waiters of its tubes."""
    if wait.tube_set is not None:
        dispatch_to_set(queue, wait.tube_set)
        return
    if not (tubes := [tube for tube in wait.tubes if tube.unblocked or tube.blocked]):
        return
    if queue.rules.takes_turns and (wait.takes_turns or not wait.is_subscription or len(tubes) > 1):
        order: turns.Order = "listed" if wait.is_subscription else "age"
        order = "turns" if wait.takes_turns else order
        while tubes and wait in tubes[0].waiters and queue.work_units < queue.work_limit:
            scan_units, max_jobs = len(tubes) * queue.costs.tube, 1
            if len(tubes) == 1 and tubes[0].ungrouped.count > 1:
                max_jobs = runs.count_acceptable(queue, wait, scan_units + queue.costs.reservation)
            queue.work_units += scan_units
            job = turns.choose_job(queue, tubes, order)
            if job is None:
                return
            if (count := deliver_jobs(queue, wait, job, max_jobs)) > 1:
                queue.work_units += (count - 1) * scan_units
        # At the work limit, the next entries continue with one tube after the other.
        tubes = turns.sort_tubes(queue, tubes, order)
    for tube in tubes:
        dispatch(queue, tube)


def dispatch_remaining(queue: Queue) -> None:
    """Resume dispatching where an earlier entry hit its work limit, and remove unused tube sets."""
    while queue.undispatched and queue.work_units < queue.work_limit:
        _, tube = queue.undispatched.popitem(last=False)
        dispatch(queue, tube)
    while queue.clients.unsettled_sets and queue.work_units < queue.work_limit:
        _, tube_set = queue.clients.unsettled_sets.popitem(last=False)
        if tube_set.subscriptions:
            dispatch_to_set(queue, tube_set)
        else:
            tube_sets.remove(queue, tube_set)


def dispatch_unblocked(queue: Queue) -> None:
    """Dispatch the jobs that their groups have stopped withholding in this entry."""
    unblocked = queue.workflows.unblocked
    for name in sorted(unblocked):
        if (tube := queue.tubes.get(name)) is not None:
            dispatch(queue, tube)
    unblocked.clear()


def reservation_ended(queue: Queue, tube: Tube) -> None:
    """Dispatch any jobs that were blocked by the tube's concurrency limit."""
    if tube.policy is not None and tube.waiters:
        dispatch(queue, tube)


def queued_job_removed(queue: Queue, tube: Tube) -> None:
    """Dispatch the job that a removal has unblocked, at the levels that do so immediately.

    Today, `dispatch_unblocked` does this later, because the same operation may remove that job too.
    """
    if not queue.rules.dispatches_after_removals:
        reservation_ended(queue, tube)


def deliver_jobs(queue: Queue, wait: Wait, job: Job, max_jobs: int) -> int:
    """Reserve a run of up to `max_jobs` jobs, and deliver it to `wait`. Return its length.

    `job` is the next job of its tube, and `wait` is a waiter of that tube or of a set with it. If
    no connection is attached, suspend the session instead.
    """
    session, tube = wait.session, job.tube
    if session.attached_to is None:
        waits.suspend(queue, session)
        return 0
    # The permission may have been revoked while the session waited.
    if not permissions.has_right(queue, session, _WORK, tube):
        queue.work_units += queue.costs.reservation + len(wait.tubes) * queue.costs.tube
        if wait.is_subscription:
            waits.close_wait(queue, wait)
            waits.send_reply(queue, session, wait.request_id, r.NotAuthorized())
        else:
            waits.end_reserve(queue, wait, r.NotAuthorized())
        return 0
    run = runs.find_ready(queue, job, max_jobs) if max_jobs > 1 else (job,)
    jobs, sizes = waits.measure_deliveries(queue, run, MAX_DELIVERED_BYTES - wait.unconfirmed_bytes)
    reserve(queue, session, jobs, wait)
    if wait.takes_turns:
        tube.turn = queue.last_token
    if not wait.is_subscription:
        waits.end_reserve(queue, wait, r.Jobs([waits.describe_job(queue, job)]))
        return 1
    waits.push(queue, wait, jobs, wait.pushed + 1)
    count, unfinished = 0, wait.unfinished
    for job in jobs:
        # Track at most `MAX_CREDIT` jobs, in case the client never finishes them.
        if wait.concurrency and len(unfinished) < MAX_CREDIT:
            unfinished[job.token] = True
        wait.unconfirmed.append((job.id, job.token, sizes[count]))
        wait.unconfirmed_bytes += sizes[count]
        count += 1
    wait.credit -= count
    wait.pushed += count
    if wait.accepts_jobs:
        (wait.tube_set or tube).waiters.move_to_end(wait)
    else:
        queue.work_units += len(wait.tubes) * queue.costs.tube
        waits.remove_from_waiters(wait)
    return count


# -- waiting connection sessions ----------------------------------------------------------------


def end_wait(queue: Queue, session: ConnectionSession) -> None:
    queue.work_units += len(session.watched) * queue.costs.tube
    session.waiting = False
    if not session.is_closed:
        queue.gateways[session.key[0]].waiting -= 1
    for tube in session.watched.values():
        tube.waiters.pop(session, None)  # missing if the session lost its permission
    if session.wait_until_ms:
        _remove_timer(queue, session, (session.wait_until_ms, _WAIT, session.id))
    if session.deadline_soon_ms:
        _remove_timer(queue, session, (session.deadline_soon_ms, _SOON, session.id))
    session.wait_until_ms = session.deadline_soon_ms = 0


def _remove_timer(queue: Queue, session: ConnectionSession, timer: Timer) -> None:
    # The timer of a closed session may have fired already.
    if not session.is_closed or timer in queue.timers:
        queue.timers.remove(timer)


def detach(queue: Queue, session: ConnectionSession) -> None:
    """Remove a closed session from all tubes that it uses and watches."""
    if session.waiting:
        end_wait(queue, session)
    queue.work_units += len(session.watched) * queue.costs.tube
    session.used.using -= 1
    queue.drop_if_unused(session.used)
    tube_expiry.stop_watching(queue, session.watched.values())
    session.watched = {}
    session.used = queue.default
    queue.closed.pop(session.id, None)


# -- reservations -------------------------------------------------------------------------------


def reserve_and_reply(queue: Queue, session: ConnectionSession, job: Job) -> r.Reserved:
    """Reserve `job` for `session`, end its wait, and return the reply."""
    if session.waiting:
        end_wait(queue, session)
    reserve(queue, session, [job])
    return r.Reserved(job.id, job.body, job.token)  # type: ignore[arg-type]  # see `Job`


def reserve(queue: Queue, session: AnySession, jobs: list[Job], wait: Wait | None = None) -> None:
    """Reserve a run of jobs for `session`. `wait` is the wait that receives them, if any."""
    tube, count, token = jobs[0].tube, len(jobs), queue.last_token
    queue.work_units += count * queue.costs.reservation
    if tube.yield_until_ms:
        for job in jobs:
            turns.job_reserved(job)
    if tube.groups is not None:
        [job] = jobs  # see `runs.find_ready`
        job.token = token + 1  # the turn of its group
        groups.job_reserved(queue, job)
    dequeue(queue, jobs)
    key, now_ms, timers = session.key, queue.now_ms, []
    for job in jobs:
        activity = queue.edit_activity(job)
        activity.holder = key
        activity.reserves += 1
        job.token = token = token + 1
        job.deadline_ms = deadline_ms = now_ms + job.ttr_ms
        timers.append((deadline_ms, _TTR, job.id))
    queue.last_token = token
    if count > 1:
        timers.sort()
    queue.timers.add_all(timers)
    tube.reserved += count
    queue.counts.reserved += count
    session.add_reservations(jobs, queue.jobs)
    if queue.access.is_enabled:
        permissions.jobs_reserved(queue, session, jobs)
    policy = tube.policy
    if policy is not None and policy.rate:
        for _ in jobs:
            consume_rate_token(queue, tube)
    can_have_limit = (policy is not None and policy.time_limit_ms) or queue.tracking.details.count
    if can_have_limit and (wait is None or wait.starts_next_job):
        for job in jobs:
            attempts.start_time_limit(queue, job)
    if wait is None and session.name and session.is_connection:
        for job in jobs:
            attempts.get_or_create(queue, job).worker_name = session.name
    if queue.policies.policy_records.count:
        for job in jobs:
            records.job_reserved(queue, job)
    if queue.workflows.journals.count:
        headroom.job_running(queue, jobs[0])  # a longer run means that no job is favored
    queue.on_job_event(_RESERVED_EVENT, jobs, key)


def end_reservations(queue: Queue, jobs: list[Job]) -> None:
    """End the reservations of a run, which have the same holder. The caller sets the next state."""
    tube, count = jobs[0].tube, len(jobs)
    tube.reserved -= count
    if tube.lease is not None:
        tube_expiry.renew(queue, [tube])
    queue.counts.reserved -= count
    if tube.groups is not None:
        for job in jobs:
            groups.reservation_ended(queue, job)
    timers: list[Timer] = []
    for job in jobs:
        timers.append((job.deadline_ms, _TTR, job.id))
    queue.timers.remove_all(timers)
    if queue.tracking.attempts.count:
        for job in jobs:
            attempts.reservation_ended(queue, job)
    if queue.clients.prefetched or queue.tracking.without_room:
        for job in jobs:
            queue.clients.prefetched.discard(job.token)
            queue.tracking.without_room.discard(job.id)
    if holders := queue.access.holders:
        for job in jobs:
            holders.pop(job.id, None)
    if (holder := queue.find_session(job.activity.holder)) is not None:
        holder.remove_reservations(jobs)


def dequeue(queue: Queue, jobs: list[Job]) -> None:
    """Remove a run of ready, delayed or buried jobs from their queue."""
    tube, state = jobs[0].tube, jobs[0].state
    if state is _READY:
        urgent = 0
        for job in jobs:
            job.state = _RESERVED
            if job.pri < URGENT_PRI:
                urgent += 1
        if tube.groups is None and tube.retries is None:
            tube.ungrouped.remove_all(jobs)  # type: ignore[arg-type]  # see `ReadyJob`
        else:
            for job in jobs:
                groups.remove_ready(queue, job)
        queue.counts.ready -= len(jobs)
        if urgent:
            tube.urgent -= urgent
            queue.counts.urgent -= urgent
        return
    for job in jobs:
        job.state = _RESERVED
        if state is JobState.DELAYED:
            due_ms = job.due_ms
            tube.delayed.remove((due_ms, job.id))
            queue.counts.delayed -= 1
            if due_ms < WAITING_MS and type(job) is Job:
                queue.timers.remove((due_ms, Kind.DELAY, job.id))
        else:
            assert state is JobState.BURIED, "a reserved job is not in any queue (I19)"
            tube.buried.remove((job.burial_key, job.id))
            queue.counts.buried -= 1
            records.count_dead_buried(queue, job, -1)
            parents_and_replacements.count_buried(queue, job, -1)


# -- rate limits --------------------------------------------------------------------------------


def consume_rate_token(queue: Queue, tube: Tube) -> None:
    """Consume one of the tube's rate limit tokens for a new reservation.

    The limit is a token bucket that holds `burst` tokens and refills at `rate`. While the bucket is
    empty, reservations are blocked. `tube.bucket_full_us` is the time at which the bucket is full
    again.

    A reservation waits for a commit, and the tokens that overflow meanwhile are lost. The default
    bucket therefore has room for those of `_SLACK_US`. It refills just so much more slowly that no
    period of a second or longer exceeds the rate (I79).
    """
    policy = tube.policy
    assert policy is not None
    exact = policy.exact_rate
    token_us = round(_US_PER_S / exact) if exact else _RATE_UNIT_US // policy.rate
    if policy.has_default_burst:
        token_us = ceil(_stretch(_US_PER_S / policy.rate_per_s))
    full_us = max(tube.bucket_full_us, queue.now_ms * _US_PER_MS) + token_us
    tube.bucket_full_us = min(full_us, _MAX_BUCKET_US)
    if policy.has_default_burst:
        until_ms = -((_SLACK_US - tube.bucket_full_us) // _US_PER_MS)  # rounded up
    else:
        until_ms = (tube.bucket_full_us - (policy.burst - 1) * token_us) // _US_PER_MS
    if until_ms > queue.now_ms:
        clear_rate_limit(queue, tube)  # a timer may be pending, as reserve-job ignores the limit
        tube.limited_until_ms = until_ms
        queue.timers.add((until_ms, Kind.RATE, tube.name))


def _stretch(token_us: float) -> float:
    """Add `_SLACK_US` to the tokens of each second, or to each token that takes longer."""
    return token_us + min(token_us, _US_PER_S) * _SLACK_US / _US_PER_S


def clear_rate_limit(queue: Queue, tube: Tube) -> None:
    if tube.limited_until_ms:
        queue.timers.remove((tube.limited_until_ms, Kind.RATE, tube.name))
        tube.limited_until_ms = 0
