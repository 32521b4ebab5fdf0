"""Jobs that wait for other jobs: parents, and replacements of unique jobs.

A parent waits until its children have ended. A replacement has the unique key of a reserved job,
and waits until that job has ended. A waiting job is a delayed job without a timer
(`Job.is_waiting`), so clients need no new job state (I49). Its time to live starts when the wait
ends.

A parent is *open* until its client has finished adding children, and closes it. It has one timer,
which removes it if it stays open for too long. Later, the timer makes the parent ready, or cancels
the next child of a cancelled parent (`handlers/parent_closing.py`).

If a replacement did not wait, two jobs with the same unique key could run at the same time.
"""

from array import array
from bisect import bisect_left

from raftd.protocol.schema.replies import JobOutcome
from raftd.server.jobs.containers.timers import Kind
from raftd.server.jobs.model.job import WAITING_MS, Job
from raftd.server.jobs.policies import records, unique_keys
from raftd.server.jobs.state import Queue
from raftd.server.jobs.workflows.tables import Parent


def open_parent(queue: Queue, job: Job, open_ms: int) -> None:
    """Make `job` a parent, which waits for the child jobs that its client adds.

    The client must close the parent when it has added all children. This sets a timer that removes
    the job if it is still open after `open_ms`.
    """
    queue.workflows.parents[job.id] = Parent(True, array("q"), {})
    set_timer(queue, job.id, queue.now_ms + open_ms)


def restart_period(queue: Queue, id: int, period_ms: int) -> None:
    """Give a client `period_ms` from now to finish adding children to the parent job `id`.

    The period is stored for later restarts. If the parent is not closed in time, it is removed.
    """
    queue.workflows.parents[id].period_ms = period_ms
    set_timer(queue, id, queue.now_ms + period_ms)


def add_child(queue: Queue, job: Job, parent_id: int) -> None:
    """Make `job` a child of the job `parent_id`, unless that job has expired or been deleted."""
    workflows = queue.workflows
    parent = workflows.parents.get(parent_id)
    if parent is None:
        return
    parent.children.append(job.id)
    workflows.child_count += 1
    workflows.parent_ids[job.id] = parent_id


def forget_child(queue: Queue, job: Job) -> None:
    """Remove the id of `job` from its parent's list of children, to free memory.

    The job stays a child: the parent still counts it, and waits for it to end. Nothing changes if
    `job` has no parent in the queue, or has already ended. The removal takes time in proportion to
    the number of later children, so callers use it only when space is short.
    """
    if id := find_result_reader(queue, job):  # the admission can have evicted the parent
        parent = queue.workflows.parents[id]
        del parent.children[index := bisect_left(parent.children, job.id)]
        parent.cancelled_up_to -= index < parent.cancelled_up_to
        parent.forgotten += 1
        queue.workflows.child_count -= 1


def restore_child(queue: Queue, job: Job, parent_id: int) -> None:
    """Make the parent `parent_id` wait again for `job`, a finished child that is back in the queue.

    The parent counts one child fewer as done. Nothing changes unless the parent is still waiting,
    still lists this child, and has counted at least one child as done.
    """
    parent, parent_job = queue.workflows.parents.get(parent_id), queue.jobs.get(parent_id)
    if parent is None or parent_job is None or not parent_job.is_waiting:
        return
    index = bisect_left(parent.children, job.id)
    if job.id in parent.children[index : index + 1] and parent.outcomes.get("done"):
        parent.outcomes["done"] -= 1
        queue.workflows.parent_ids[job.id] = parent_id


def find_parent_id(queue: Queue, job: Job) -> int:
    """Return the id of the parent of `job`, or 0. A child that is dead still has its parent."""
    workflows = queue.workflows
    former_id = workflows.former_parent_ids.get(job.id)
    if former_id is not None and queue.policy_record(job).dead_reason:
        return former_id
    return workflows.parent_ids.get(job.id) or 0


def find_result_reader(queue: Queue, job: Job) -> int:
    """Return the id of the parent job that will read the result of `job`.

    Return 0 if `job` has no parent, has already ended, or its parent has left the queue.
    """
    id = queue.workflows.parent_ids.get(job.id)
    return id if id and id in queue.jobs and id in queue.workflows.parents else 0


def set_timer(queue: Queue, id: int, due_ms: int | None) -> None:
    """Set the only timer of the parent job `id` to the log time `due_ms`, or remove it if None.

    This replaces any earlier timer. Its effect depends on the parent's state when it fires: a
    parent that still accepts children is removed, a closed parent whose children have all ended
    stops waiting, and a cancelled parent has its next child cancelled.
    """
    parent = queue.workflows.parents[id]
    if parent.timer_ms is not None:
        queue.timers.remove((parent.timer_ms, Kind.PARENT, id))
    parent.timer_ms = due_ms
    if due_ms is not None:
        queue.timers.add((due_ms, Kind.PARENT, id))


def drop_parent(queue: Queue, id: int) -> None:
    set_timer(queue, id, None)
    queue.workflows.child_count -= len(queue.workflows.parents.pop(id).children)


def count_buried(queue: Queue, job: Job, change: int) -> None:
    """Record that `job` has been buried (`change` is 1), or is no longer buried (-1).

    Its parent's count of buried children changes, unless `job` has no parent or has already ended.
    If `job` is itself a parent, its children's results are marked for a later check: while it is
    buried, they do not count toward the memory limit, and can be evicted when jobs need the space.
    """
    queue.result_sets.parent_changed(job.id)
    parent = queue.workflows.parents.get(queue.workflows.parent_ids.get(job.id) or 0)
    if parent is not None:
        parent.buried += change


def is_superseded(queue: Queue, job: Job) -> bool:
    """Return whether a newer job with the same unique key is waiting to replace `job`.

    If so, the newer job runs instead of another attempt of `job`. At older feature levels, return
    False. A replacement also waits for a cleanup.
    """
    if job.id in queue.workflows.cleanups:
        return False
    replacement = queue.jobs.get(queue.workflows.replacements.get(job.id, 0))
    return queue.rules.supersedes_retries and replacement is not None and replacement.is_waiting


def is_outdated(queue: Queue, job: Job, tube: str) -> bool:
    """Return whether the dead `job` must not be revived in `tube`, because a newer job replaces it.

    Return False unless `job` is dead, and a replacement with the same unique key was put while it
    ran. In that case, return True if either holds:

    - The replacement is still in `tube`, or is a dead letter from `tube`, which the same kick or
      replay can bring back.
    - Any other job in `tube` now has the unique key of `job`.
    """
    id = queue.workflows.replacements.get(job.id)
    if id is None or not queue.policy_record(job).dead_reason:
        return False
    newer = queue.jobs.get(id)
    if newer is not None and tube == (queue.policy_record(newer).origin or newer.tube.name):
        return True
    return unique_keys.is_key_taken(queue, job, tube)


def job_ended(queue: Queue, job: Job, outcome: JobOutcome) -> None:
    """Update the jobs that wait for `job`, which has died or is being removed.

    A job that waits to replace it stops waiting. Its parent counts the `outcome`. If the parent is
    closed and has no other pending child, or awaits this one, a timer is set that makes it ready.
    The parent counts each child once, even if it first dies and is removed later.

    A dead job can be revived, so it remembers its parent (from feature level 9) and its replacement
    (from level 11).
    """
    workflows = queue.workflows
    queue.result_sets.parent_changed(job.id)
    replacement = queue.jobs.get(workflows.replacements.get(job.id, 0))
    can_return = outcome == "dead" and queue.rules.remembers_replacements
    if not can_return:
        workflows.replacements.pop(job.id, 0)
    if replacement is not None and replacement.is_waiting:
        if can_return:
            unique_keys.copy_key(queue, replacement, job)
        end_wait(queue, replacement)
    if workflows.favored.count:
        workflows.return_place(job.id, queue.now_ms)
    parent_id = workflows.parent_ids.get(job.id)
    if parent_id is None:
        if workflows.races.count and (former_id := workflows.former_parent_ids.get(job.id)):
            _wake_if_awaited(queue, former_id, job)
        return
    workflows.parent_ids.discard(job.id)
    if outcome == "dead" and queue.rules.children_outlive_parents:
        workflows.former_parent_ids[job.id] = parent_id
    parent = workflows.parents.get(parent_id)
    if parent is not None:
        parent.outcomes[outcome] = parent.outcomes.get(outcome, 0) + 1
        if parent.timer_ms is None and not parent.pending:
            set_timer(queue, parent_id, queue.now_ms)
        elif workflows.races.count:
            _wake_if_awaited(queue, parent_id, job)


def _wake_if_awaited(queue: Queue, parent_id: int, child: Job) -> None:
    parent, race = queue.workflows.parents.get(parent_id), queue.workflows.races.get(parent_id)
    if parent is not None and parent.timer_ms is None and race and child.id in race.child_ids:
        set_timer(queue, parent_id, queue.now_ms)


def job_removed(queue: Queue, job: Job, outcome: JobOutcome) -> None:
    """Update the jobs that depend on `job`, which is being removed with `outcome`.

    Its parent counts it as ended, and a job that waits to replace it stops waiting (`job_ended`).

    If `job` is itself a parent, the results that were kept for it will become ordinary results,
    which can be evicted one by one. If `outcome` is "cancelled", a timer then cancels its
    unfinished children. With any other outcome, they stay in the queue. A job with steps then keeps
    its row in `parents`, without a timer, so that they can put siblings until the last has ended.
    """
    job_ended(queue, job, "removed" if outcome == "dead" else outcome)  # it cannot be revived
    parent = queue.workflows.parents.get(job.id)
    if parent is None:
        return
    queue.policies.finished.parent_removed(job.id)
    is_cancelling = queue.workflows.cleanups.get(job.id)  # the children of a cleanup continue
    if (outcome == "cancelled" if is_cancelling is None else is_cancelling) and parent.pending:
        set_timer(queue, job.id, queue.now_ms)
    elif parent.pending and job.id in queue.workflows.journals:
        set_timer(queue, job.id, None)
    else:
        drop_parent(queue, job.id)


def end_wait(queue: Queue, job: Job) -> None:
    """End a job's wait for its children, or for the job that it replaces.

    The job stays delayed here. A timer makes it ready at once, or when the delay with which it was
    put has passed, if that is later. Its time to live starts now.
    """
    job.tube.delayed.remove((job.due_ms, job.id))
    job.due_ms = max(queue.now_ms, job.due_ms - WAITING_MS)
    job.tube.delayed.add((job.due_ms, job.id))
    queue.timers.add((job.due_ms, Kind.DELAY, job.id))
    records.start_ttl(queue, job)
