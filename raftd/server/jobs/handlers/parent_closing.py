"""The end of a parent job's wait for its children (docs/applications/workflows.md).

A parent is *open* while a client adds children, so that it cannot run between two of them. The
client then closes it. Its timer makes it ready, expires it, or cancels its children one at a time.

A job that ends sets a timer for its parent, which fires at the end of the same entry. Jobs end in
the middle of other transitions, such as an eviction, where dispatching another job is unsafe.
"""

from raftd.protocol.schema import replies as r
from raftd.protocol.schema.users import Right
from raftd.server.jobs import placement
from raftd.server.jobs.auth import permissions
from raftd.server.jobs.auth.permissions import Refusal
from raftd.server.jobs.handlers import idle_periods
from raftd.server.jobs.model.job import Job
from raftd.server.jobs.model.session import AnySession
from raftd.server.jobs.state import Queue
from raftd.server.jobs.tracking.departures import DONE_ENDINGS, Departure
from raftd.server.jobs.workflows import parents_and_replacements, suspensions


def find_parent(queue: Queue, session: AnySession, id: int) -> Job | Refusal:
    """Return a parent job, or an error reply if the session may not put jobs into its tube."""
    job = permissions.find_job(queue, session, id, Right.PUT)
    return r.NotFound() if isinstance(job, Job) and id not in queue.workflows.parents else job


def is_abandoned(queue: Queue, id: int) -> bool:
    """Return whether a parent has expired or been deleted, so that no job waits for new children.

    Its children continue, and must be able to put their successors and siblings. This also applies
    if the parent's outcome is no longer known, and to a job with steps that has ended before them.
    """
    if not queue.rules.children_outlive_parents or id > queue.last_id:
        return False
    if id in queue.jobs:
        return False
    if (parent := queue.workflows.parents.get(id)) is not None:
        return parent.timer_ms is None  # a cancelled parent has a timer
    ending = queue.tracking.endings.find_replicated(id)
    return ending is None or ending[1] in ("expired", "removed")


def close(queue: Queue, session: AnySession, id: int) -> r.Touched | Refusal:
    """Let a parent become ready when its children have ended. Repeating this has no effect."""
    job = find_parent(queue, session, id)
    if not isinstance(job, Job):
        return r.Touched() if _has_run(queue, session, id) else job
    parent = queue.workflows.parents[id]
    if parent.is_open:
        parent.is_open = False
        parents_and_replacements.set_timer(queue, id, None if parent.pending else queue.now_ms)
    return r.Touched()


def _has_run(queue: Queue, session: AnySession, id: int) -> bool:
    """Return whether a job has run and left a tube into which the session may put jobs."""
    tube, ending = queue.tracking.endings.find_replicated(id) or ("", "")
    return (
        queue.rules.closes_ended_parents
        and id not in queue.jobs
        and (ending in DONE_ENDINGS or ending == "dead")
        and queue.access.allows(session.login, Right.PUT, tube, queue.now_ms)
    )


def timer_fired(queue: Queue, id: int, due_ms: int) -> None:
    job, parent = queue.jobs.get(id), queue.workflows.parents[id]
    if job is not None and parent.is_open and idle_periods.is_interrupted(queue, due_ms):
        parents_and_replacements.restart_period(queue, id, parent.find_period_ms(job.created_ms))
        return
    parents_and_replacements.set_timer(queue, id, None)
    if job is None or queue.workflows.cleanups.get(id):
        _cancel_next_child(queue, id)
    elif parent.is_open:
        queue.policies.expired += 1
        placement.discard_queued(queue, job, Departure.PARENT_EXPIRED)
    elif not job.is_waiting:  # it has put its children while it ran
        suspensions.wake(queue, job)
    elif not parent.pending:  # a child can have been added since the timer was set
        parents_and_replacements.end_wait(queue, job)


def _cancel_next_child(queue: Queue, id: int) -> None:
    parent = queue.workflows.parents[id]
    child = parent.children[parent.cancelled_up_to]
    parent.cancelled_up_to += 1
    if parent.cancelled_up_to < len(parent.children):
        parents_and_replacements.set_timer(queue, id, queue.now_ms)  # other due timers fire first
    elif id in queue.jobs:  # its cleanup can begin
        parent.cancelled_up_to, queue.workflows.cleanups[id] = 0, False
        parents_and_replacements.end_wait(queue, queue.jobs[id])
    else:
        parents_and_replacements.drop_parent(queue, id)
    if child in queue.workflows.parent_ids:
        queue.work_units += queue.costs.eviction
        placement.cancel(queue, queue.jobs[child])
