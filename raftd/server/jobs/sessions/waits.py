"""The *waits* of client sessions: blocked reserves and subscriptions.

A wait is among the `waiters` of its tubes only while its client can receive a job. It is
*suspended* while the connection is lost, so that no job is reserved for an absent worker.
"""

from collections.abc import Iterable
from itertools import islice

from raftd.common.limits import MAX_SESSION_SET_TUBES, MAX_SESSION_TUBES
from raftd.protocol.schema import replies as r
from raftd.protocol.schema.operations import Subscribe
from raftd.protocol.schema.users import Right
from raftd.server.jobs.auth import permissions
from raftd.server.jobs.capacity import headroom
from raftd.server.jobs.capacity.sizes import header_bytes
from raftd.server.jobs.containers.timers import Kind
from raftd.server.jobs.model.job import Job, JobState
from raftd.server.jobs.model.session import NO_NODE, ClientSession, Wait
from raftd.server.jobs.policies import records, tube_expiry
from raftd.server.jobs.sessions import tube_sets
from raftd.server.jobs.state import Queue
from raftd.server.jobs.tracking import attempts


def send_reply(queue: Queue, session: ClientSession, id: int, reply: r.OperationReply) -> None:
    """Send the reply to request `id`."""
    queue.send_reply(session, r.RequestReply(id, reply))


def describe_job(queue: Queue, job: Job) -> r.Job:
    tracking, workflows, policy = queue.tracking, queue.workflows, job.tube.policy
    has_details = tracking.details.count
    is_known = queue.rules.describes_attempts
    needs_cleanup = workflows.cleanups.count > 0 and queue.needs_cleanup(job)
    return r.Job(
        job.id,
        job.token,
        job.tube.name,
        job.body,  # type: ignore[arg-type]  # see `Job`
        job.pri,
        job.ttr_ms,
        queue.attempts(job),
        job.activity.reserves,
        tracking.find_details(job.id).headers if has_details else (),
        attempts.find_time_limit_ms(queue, job) if has_details or policy is not None else 0,
        needs_cleanup or job.id in tracking.cancelled,
        workflows.find_group_name(job.id) if job.tube.groups is not None else "",
        workflows.parent_ids.get(job.id) or 0 if workflows.parent_ids.count else 0,
        workflows.describe_children(job.id) if workflows.parents.count else None,
        records.find_ttl_left_ms(queue, job) if queue.policies.policy_records.count else None,
        job.created_ms if is_known else None,
        queue.is_last_attempt(job) if is_known else None,
        _count_checkpoints(queue, job) if queue.rules.has_checkpoints else None,
        tracking.traits.get(job.id) or b"" if tracking.traits.count else b"",
        needs_cleanup,
        workflows.journals.count > 0 and headroom.must_pause(queue, job),
    )


def _count_checkpoints(queue: Queue, job: Job) -> int | None:
    """Return None if the job must not begin its steps, so that those that have begun can finish."""
    journals = queue.workflows.journals
    if not journals.count:
        return 0
    return journals.count_checkpoints(job.id) if headroom.may_begin(queue, job) else None


def measure_deliveries(
    queue: Queue, candidates: Iterable[Job], max_bytes: int
) -> tuple[list[Job], list[int]]:
    """Return the first `candidates`, up to the one with which they reach `max_bytes`.

    Also return the sizes with which they count toward `MAX_DELIVERED_BYTES`.
    """
    jobs, sizes, details, traits = [], [], queue.tracking.details, queue.tracking.traits
    for job in candidates:
        size_bytes = len(job.body)
        if details.count and (row := details.get(job.id)) is not None:
            size_bytes += header_bytes(row.headers)
        if traits.count:
            size_bytes += len(traits.get(job.id) or b"")
        if job.tube.groups is not None:
            size_bytes += len(queue.workflows.find_group_name(job.id))
        jobs.append(job)
        sizes.append(size_bytes)
        if (max_bytes := max_bytes - size_bytes) <= 0:
            break
    return jobs, sizes


def push(queue: Queue, wait: Wait, jobs: Iterable[Job], number: int) -> None:
    """Send reserved jobs to a subscription. `number` is that of the first delivery."""
    if wait.session.attached_to is None:
        return
    node, connection = wait.session.attached_to
    if queue.local_node not in (node, NO_NODE):
        queue.pushing_nodes.append(node)
        return
    for job in jobs:
        reply = r.RequestReply(wait.request_id, r.Pushed(number, describe_job(queue, job)))
        queue.replies.append((node, connection, reply))
        number += 1


def find_reserved_jobs(
    queue: Queue, session: ClientSession, jobs: Iterable[tuple[int, int]]
) -> list[r.Job]:
    """Return the `jobs` that are still reserved and that the session may work on.

    `jobs` contains (id, token) pairs.
    """
    return [
        describe_job(queue, job)
        for id, token in jobs
        if (job := queue.jobs.get(id)) is not None
        and job.state is JobState.RESERVED
        and job.token == token
        and permissions.has_right(queue, session, Right.WORK, job.tube)
    ]


def open_wait(
    queue: Queue,
    session: ClientSession,
    id: int,
    names: list[str],
    credit: int,
    is_subscription: bool,
) -> Wait | None:
    """Create the wait of request `id`. Return None if the session would watch too many tubes."""
    names = list(dict.fromkeys(names))
    if session.watching + len(names) > MAX_SESSION_TUBES:
        return None
    tubes = [queue.tube(name) for name in names]
    wait = Wait(session, id, tubes, credit, is_subscription)
    add_wait(queue, wait)
    return wait


def open_wait_with_set(queue: Queue, session: ClientSession, subscribe: Subscribe) -> Wait | None:
    """Create the wait of a subscription to many tubes. Return None as `open_wait` does."""
    names = list(dict.fromkeys(subscribe.tubes))
    watched = sum(len(wait.tube_set.tubes) for wait in session.waits.values() if wait.tube_set)
    if watched + len(names) > MAX_SESSION_SET_TUBES:
        return None
    wait = Wait(session, session.last_id, [], subscribe.credit, True)
    wait.tube_set = tube_sets.find_or_create(queue, names, subscribe.takes_turns)
    add_wait(queue, wait)
    return wait


def add_wait(queue: Queue, wait: Wait) -> None:
    """Add `wait` to its session, and count its tubes as watched."""
    wait.session.waits[wait.request_id] = wait
    wait.session.watching += len(wait.tubes)
    queue.watch(wait.tubes)
    if wait.tube_set is not None:
        wait.tube_set.subscriptions += 1


def close_wait(queue: Queue, wait: Wait) -> None:
    session = wait.session
    queue.clients.prefetched.update(islice(wait.unfinished, wait.in_progress, None))
    session.recent_timeouts.pop(wait.request_id, None)
    del session.waits[wait.request_id]
    remove_from_waiters(wait)
    if wait.until_ms:
        queue.timers.remove((wait.until_ms, Kind.CLIENT_WAIT, wait.id))
    session.watching -= len(wait.tubes)
    tube_expiry.stop_watching(queue, wait.tubes)
    if wait.tube_set is not None:
        tube_sets.leave(queue, wait.tube_set)


def end_reserve(queue: Queue, wait: Wait, reply: r.Jobs | r.NotAuthorized) -> None:
    """End a waiting reserve with a reply."""
    close_wait(queue, wait)
    jobs = reply.jobs if isinstance(reply, r.Jobs) else []
    wait.session.late_replies[wait.request_id] = [(job.id, job.token) for job in jobs]
    # If the wait is suspended, the client will retry and must not receive two replies.
    if not wait.is_suspended:
        send_reply(queue, wait.session, wait.request_id, reply)


def join_queues(wait: Wait) -> None:
    if not wait.session.is_silent:
        for tube in wait.tubes:
            tube.waiters[wait] = None
        if wait.tube_set is not None:
            wait.tube_set.waiters[wait] = None


def remove_from_waiters(wait: Wait) -> None:
    for tube in wait.tubes:
        tube.waiters.pop(wait, None)
    if wait.tube_set is not None:
        wait.tube_set.waiters.pop(wait, None)


def suspend(queue: Queue, session: ClientSession) -> None:
    """Suspend a disconnected session's pending reserves and subscriptions."""
    queue.work_units += session.watching * queue.costs.tube
    for wait in session.waits.values():
        if not wait.is_suspended:
            wait.is_suspended = True
            remove_from_waiters(wait)


def job_timed_out(queue: Queue, job: Job) -> None:
    """Record that the time to run or time limit of `job` has expired.

    Until its next request, the client is assumed not to have started a prefetched job in place of
    the expired one. A hung client thus loses all its jobs, but only those in progress incur a
    failed attempt.
    """
    if not is_prefetched(queue, job) and (wait := _find_subscription(queue, job)) is not None:
        timeouts = wait.session.recent_timeouts
        timeouts[wait.request_id] = timeouts.get(wait.request_id, 0) + 1


def find_running_since_ms(queue: Queue, job: Job) -> int | None:
    """Return the log time at which the attempt of a reserved job began, or None if it has not.

    Without a time limit, a client does not report when it starts a job, so this is the time of the
    delivery.
    """
    attempt = queue.tracking.attempts.get(job.id)
    has_started = (attempt is not None and attempt.limit_ms) or not is_prefetched(queue, job)
    return attempts.find_started_ms(queue, job) if has_started else None


def is_prefetched(queue: Queue, job: Job) -> bool:
    """Return whether a reserved job waits behind the jobs that its client has in progress."""
    if job.token in queue.clients.prefetched:
        return True
    wait = _find_subscription(queue, job)
    return wait is not None and job.token not in islice(wait.unfinished, wait.in_progress)


def _find_subscription(queue: Queue, job: Job) -> Wait | None:
    """Return the subscription that has delivered a reserved job, if its concurrency is known."""
    node, number = job.activity.holder
    session = queue.clients.sessions.get(number) if node == NO_NODE else None
    waits = session.waits.values() if session is not None else ()
    return next((wait for wait in waits if job.token in wait.unfinished), None)
