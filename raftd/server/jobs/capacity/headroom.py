"""The rule that lets workflows finish at the memory limit (docs/reference/limits.md: Workflows).

A job with steps grows until it ends. If all of them shared the allowance for running tasks, they
could fill it before any has finished. As memory fills, jobs are therefore postponed in this order:

    4/16 ┬─ the first favored job can store up to here
    3/16 ┼─ only favored jobs can store checkpoints, and each has less room than the one before it
    2/16 ┼─ children pause between their steps
    1/16 ┼─ other jobs pause between their steps
       0 ┴─ THE LIMIT: no job begins its steps, except the children of jobs with steps

A few jobs that are delivered meanwhile become *favored*, in the order of their arrival. The first
stays favored until it ends, and has room that no other workflow can use, so one job can always
finish. The others give up their places when they cannot run. While a favored job waits, one of its
children at a time takes its place.
"""

from collections.abc import Iterator

from raftd.server.jobs.capacity import depths
from raftd.server.jobs.capacity.allowances import JOURNAL_SHARE, WORK_SHARE, share_of
from raftd.server.jobs.model.job import Job, JobState
from raftd.server.jobs.state import Queue

_MAX_FAVORED = 4
#: The time without a delivery after which a favored job, except the first, gives up its place.
_IDLE_MS = 10_000
_MIN_DELAY_MS, _DELAY_PER_JOB_MS = 1_000, 10
#: The most ancestors of a job that share its place.
_MAX_ANCESTORS = 100
#: The levels at which jobs and children pause, in sixteenths beyond the limit.
_PAUSE_SHARE, _CHILD_PAUSE_SHARE = 1, 2


def is_tight(queue: Queue) -> bool:
    """Return whether the queue exceeds its limit, and journals have a part in that."""
    return queue.space.limit_bytes < queue.usage.stored_bytes and _has_many_journals(queue)


def may_begin(queue: Queue, job: Job) -> bool:
    return not is_tight(queue) or _has_begun(queue, job)


def must_pause(queue: Queue, job: Job) -> bool:
    """Return whether a job must be postponed before its next step or child."""
    if not queue.rules.favors_workflows or not is_tight(queue):
        return False
    limit_bytes = queue.space.limit_bytes
    if (depth := find_depth(queue, job.id)) == depths.MAX_DEPTH:
        return False
    if depth:  # the rest of its room is for the step that it has started
        room_bytes = share_of(limit_bytes, WORK_SHARE)
        room_bytes += depths.find_extension_bytes(room_bytes, depth // 2)
    else:
        is_child = queue.workflows.find_spawner(job.id) is not None
        room_bytes = share_of(limit_bytes, _CHILD_PAUSE_SHARE if is_child else _PAUSE_SHARE)
    return queue.usage.stored_bytes > queue.space.memory_base_bytes + room_bytes


def find_depth(queue: Queue, id: int) -> int:
    """Return the stage of a pipeline whose room a favored job has, or 0 for another job."""
    for rank, holder in enumerate(_list_favored(queue)):
        if id in _list_lineage(queue, holder):
            return depths.MAX_DEPTH >> rank
    return 0


def find_max_delay_ms(queue: Queue, job: Job) -> int:
    """Return the longest backoff of a workflow that is postponed, or 0 for another job.

    The waiting jobs together ask often enough that no place stays empty for long.
    """
    # A job that could not begin its steps is postponed even if there is room by now.
    is_workflow = _has_begun(queue, job) or _has_many_journals(queue)
    if not queue.rules.favors_workflows or not is_workflow:
        return 0
    parent = queue.workflows.find_spawner(job.id)
    is_awaited = parent is not None and find_depth(queue, parent)
    count = queue.workflows.parents[parent].pending if parent and is_awaited else job.tube.jobs
    return max(_MIN_DELAY_MS, count * _DELAY_PER_JOB_MS)


def job_running(queue: Queue, job: Job) -> None:
    """Favor a job that is delivered or stores a checkpoint, if it needs and can have a place."""
    favored = queue.workflows.favored
    if not queue.rules.favors_workflows or not is_tight(queue):
        for id in list(favored) if favored.count else ():
            del favored[id]
        return
    if not _has_begun(queue, job):
        return
    lineage = list(_list_lineage(queue, job.id))
    for rank, id in enumerate(_list_favored(queue)):
        holder, (number, active_ms) = queue.jobs[id], favored[id]
        if job.id in _list_lineage(queue, id):
            favored[id] = number, queue.now_ms
            return
        if holder.state is JobState.RESERVED:
            continue
        if id in lineage:
            del favored[id]
            favored[job.id] = number, queue.now_ms
            return
        is_stopped = holder.state is JobState.BURIED or queue.policy_record(holder).dead_reason
        wakes_ms = holder.due_ms if holder.state is JobState.DELAYED else queue.now_ms
        parent = queue.workflows.parents.get(id)
        until_ms = queue.now_ms if parent is not None and parent.pending else wakes_ms
        if is_stopped or (rank and until_ms - active_ms > _IDLE_MS):
            del favored[id]
    if favored.count < _MAX_FAVORED:
        number = 1 + max((number for number, _ in favored.values()), default=0)
        favored[job.id] = number, queue.now_ms


def _has_many_journals(queue: Queue) -> bool:
    limit_bytes, size_bytes = queue.space.limit_bytes, queue.workflows.journals.size_bytes
    return limit_bytes > 0 and size_bytes > share_of(limit_bytes, JOURNAL_SHARE)


def _has_begun(queue: Queue, job: Job) -> bool:
    if job.id in queue.workflows.journals:
        return True
    return queue.rules.favors_workflows and queue.workflows.find_spawner(job.id) is not None


def _list_favored(queue: Queue) -> list[int]:
    favored = queue.workflows.favored
    return sorted(favored, key=favored.__getitem__) if favored.count else []


def _list_lineage(queue: Queue, id: int | None) -> Iterator[int]:
    """Yield the id of a job, and those of its ancestors with steps."""
    for _ in range(_MAX_ANCESTORS):
        if id is None:
            return
        yield id
        id = queue.workflows.find_spawner(id)
