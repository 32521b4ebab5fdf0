"""The order in which workers receive ready jobs (docs/reference/rules.md: Order).

Within a priority, the groups of a tube take turns, and the jobs without a group count as one more
group. Within a group, jobs go in order of id. A job keeps this place after one unfinished attempt.
After the second, or after a postponement, it is a *retry* in this module.

Retries go first within their priority, in the order in which their last attempts ended. But when a
retry fails again, the tube's retries of that priority and of less urgent ones *yield*: other jobs,
of any priority, group and tube, go first for as long as that attempt took, up to five minutes. More
urgent jobs or a slow worker can use up this time, so the retries also wait until one job has
overtaken them (`Tube.owes_turn`). Neither retries nor other jobs can therefore starve (I64).

If a job is postponed because its successors do not fit, its whole tube *gives way*: for a while,
workers prefer their other tubes. Otherwise, the jobs that would make room might never run (I53).
"""

from collections.abc import Iterable, Iterator
from math import inf
from typing import Literal

from raftd.server.jobs.containers.sorted_pages import SortedPages
from raftd.server.jobs.model.group_data import Group, Head, Place, TubeGroups
from raftd.server.jobs.model.job import UNFINISHED_ONCE, Job
from raftd.server.jobs.model.tube import Retries, Tube
from raftd.server.jobs.state import Queue

#: The order of a worker's tubes: by priority and then by age or in turn, or as they are listed.
Order = Literal["age", "turns", "listed"]

#: Maximum time for which retries yield, so that one hung job cannot delay them for long.
_MAX_YIELD_MS = 300_000
#: Minimum time for which a tube gives way. A worker needs time to ask for the jobs that make room.
_MIN_GIVE_WAY_MS = 1_000


# -- choosing a job -----------------------------------------------------------------------------


def find_next(queue: Queue, tube: Tube, now_ms: int) -> Job | None:
    """Return the ready job that `tube` would deliver next at the log time `now_ms`, or None.

    This changes nothing. It respects priorities, the rotation and limits of job groups, and that
    jobs which keep failing let others go first for a while. It ignores whether the tube itself is
    paused, or at its rate or concurrency limit.
    """
    job: Job | None = tube.ungrouped.min()  # type: ignore[assignment]  # see `ReadyJob`
    if tube.groups is None and tube.retries is None:
        return job
    head = (job.pri, 0, job.id) if job else None
    if tube.groups is not None:
        head = select_head(tube.groups, job)
    if queue.ready_retries and (retry := _find_retry(queue, tube, 0)):
        # An urgent retry that keeps failing must not starve the less urgent retries either.
        if tube.yield_pri <= retry[0] < tube.next_retry_pri:
            later = _find_retry(queue, tube, tube.next_retry_pri)
            retry = later if later and (head is None or later[0] <= head[0]) else retry
        if head is None or (retry[:2] <= head[:2] and not _yields(tube, retry[0], now_ms)):
            head = retry
    return queue.jobs[head[2]] if head else None


def select_head(groups: TubeGroups, ungrouped: Job | None) -> Head | None:
    """Return (priority, turn, id) of a tube's next ready job that is not a retry, or None.

    A retry is a job that was postponed, or left unfinished at least twice. The candidates are the
    next job of each group that is not blocked, and `ungrouped`, the first job without a group. The
    smallest tuple wins. The turn is lowest for the group that has waited longest to be served.
    """
    head = groups.heads.min()
    if ungrouped is None:
        return head
    own = (ungrouped.pri, groups.turn, ungrouped.id)
    return head if head and head < own else own


def _find_retry(queue: Queue, tube: Tube, min_pri: int) -> Head | None:
    """Return (priority, turn, id) of the tube's first ready retry, in any group or none, or None.

    A retry is a job that was postponed, or left unfinished at least twice. Retries that their group
    blocks are skipped, and so are those with a priority number below `min_pri` (more urgent ones).
    The smallest tuple wins. The turn is the place of the job's group in the tube's rotation, or 0
    if the tube has no groups.
    """
    own = (
        next(find_retry_heads(queue, tube, tube.retries.line, min_pri), None)
        if tube.retries
        else None
    )
    if tube.groups is None:
        return own and (own[0], 0, own[2])
    head = next(tube.groups.retry_heads.from_item((min_pri,)), None)
    return min(filter(None, (own, head)), default=None)


def find_retry_heads(
    queue: Queue, line: Group | Tube, ready: SortedPages[Place], min_pri: int = 0
) -> Iterator[Head]:
    """Yield (priority, turn, id) of the first ready retry of each priority, most urgent first.

    A retry is a job that was postponed, or left unfinished at least twice. Priority numbers below
    `min_pri` are skipped. `line` is a job group, or a tube for its jobs without a group, and
    `ready` has the sort keys of its ready jobs.

    Among groups, the lowest turn goes first. It is the number of a reservation, and these numbers
    increase: that of the last retry served from `line` if it had the same priority, and otherwise
    that of the job's own last reservation.
    """
    while place := next(ready.from_item((inf, min_pri)), None):
        job = queue.jobs[place[-1]]
        yield job.pri, line.retry_turn if job.pri == line.retry_pri else job.token, job.id
        min_pri = job.pri + 1


def _yields(tube: Tube, pri: int, now_ms: int) -> bool:
    """Return whether the tube's retries of priority `pri` must currently let other jobs go first.

    A retry is a job that was postponed, or left unfinished at least twice. When one fails again,
    the retries of its priority and of less urgent ones step back. That ends only when both hold: as
    much time has passed as the failed attempt took (at most five minutes), and another job has
    overtaken them.
    """
    return pri >= tube.yield_pri and (tube.owes_turn or now_ms < tube.yield_until_ms)


def _is_yielding(queue: Queue, job: Job) -> bool:
    return job.is_retry and _yields(job.tube, job.pri, queue.now_ms)


def choose_job(queue: Queue, tubes: Iterable[Tube], order: Order) -> Job | None:
    """Return the job that a worker of `tubes` should reserve next, or None. Do not reserve it.

    Tubes that are paused or at a rate or concurrency limit are skipped. `order` chooses among the
    others: "listed" takes the first with a job. "age" and "turns" take the most urgent job, with
    ties going to the oldest job or to the tubes in rotation, respectively. With any order, a tube
    goes last for a while if its next job is a retry and its retries keep failing, or if one of its
    jobs was postponed because the jobs that it puts did not fit.

    This has a side effect, so call it only to deliver the job. Retries that keep failing wait until
    one job has overtaken them, and this records in the other tubes that the chosen job has done so.
    """
    jobs = []
    for tube in tubes:
        job = find_next(queue, tube, queue.now_ms)
        if job is not None and not queue.is_limited(tube):
            jobs.append(job)
    if len(jobs) < 2:
        return jobs[0] if jobs else None
    best = min(jobs, key=lambda job: _rank(queue, job, order))
    # A retry does not count as overtaking, or two tubes of failing jobs could starve a third.
    if not best.is_retry or _is_yielding(queue, best):
        best_index = jobs.index(best)
        for index, job in enumerate(jobs):
            tube, is_yielding = job.tube, _is_yielding(queue, job)
            # Another job may have to wait for long, and must not hold back an urgent retry.
            if is_yielding or order != "turns" or job.pri != best.pri:
                if best_index > index if order == "listed" else best.pri >= tube.yield_pri:
                    tube.owes_turn = False
                if job.is_retry and not is_yielding:
                    tube.next_retry_pri = 0
    return best


def sort_tubes(queue: Queue, tubes: Iterable[Tube], order: Order) -> list[Tube]:
    """Return the tubes that have a job to deliver, in the order in which a worker serves them.

    With the `order` "listed", that is the given order. With "age" and "turns", the most urgent job
    goes first, and ties go to the oldest job or to the tubes in rotation, respectively. With any
    order, a tube comes last for a while if its next job is a retry and its retries keep failing, or
    if one of its jobs was postponed for lack of space. Tubes that are paused or at a rate or
    concurrency limit are included.
    """
    jobs = filter(None, (find_next(queue, tube, queue.now_ms) for tube in tubes))
    return [job.tube for job in sorted(jobs, key=lambda job: _rank(queue, job, order))]


def _rank(queue: Queue, job: Job, order: Order) -> tuple[int, ...]:
    tube = job.tube
    gives_way = queue.now_ms < tube.gives_way_until_ms
    until_ms = tube.yield_until_ms if _is_yielding(queue, job) else 0
    if order == "listed":
        return gives_way, until_ms
    return gives_way, until_ms, job.pri, tube.turn if order == "turns" else 0, job.id


def give_way(queue: Queue, tube: Tube, run_ms: int) -> None:
    """Make workers prefer their other tubes to `tube` for a while, regardless of priorities.

    Call this when a job of `tube` is postponed because the jobs that it puts in order to finish do
    not fit. The jobs of other tubes can then run and free space. A worker without other jobs is
    still served from `tube`. This lasts for `run_ms`, the duration of the postponed attempt, but at
    least a second and at most five minutes. It never shortens such a period that is already
    running.
    """
    until_ms = queue.now_ms + min(max(run_ms, _MIN_GIVE_WAY_MS), _MAX_YIELD_MS)
    tube.gives_way_until_ms = max(tube.gives_way_until_ms, until_ms)


# -- retries ------------------------------------------------------------------------------------


def make_retry(queue: Queue, job: Job, run_ms: int, is_postponed: bool) -> None:
    """Record that an attempt of `job` has ended unfinished after `run_ms`, for the order of jobs.

    This does not requeue the job. Call it while the job is dequeued.

    - After the first such attempt, the job keeps its place among the ready jobs.
    - After the second, it becomes a *retry*: it goes first within its priority, in the order in
      which the last attempts ended. It does so after the first if it `is_postponed` because the
      jobs that it puts did not fit.
    - If it already was a retry, the tube's retries of this and less urgent priorities let other
      jobs go first, until `run_ms` (at most five minutes) has passed and one job has overtaken
      them.
    """
    tube, activity = job.tube, queue.edit_activity(job)
    if job.is_retry:
        if not _yields(tube, job.pri, queue.now_ms):
            tube.yield_pri = job.pri
        # Start after the tube has stopped giving way, because its other jobs wait until then too.
        until_ms = max(queue.now_ms, tube.gives_way_until_ms) + min(run_ms, _MAX_YIELD_MS)
        tube.yield_until_ms, tube.owes_turn = max(tube.yield_until_ms, until_ms), True
        tube.next_retry_pri = max(tube.next_retry_pri, job.pri + 1)
    is_retry = activity.retry_since_ms or is_postponed
    activity.retry_since_ms = max(1, queue.now_ms) if is_retry else UNFINISHED_ONCE


def job_reserved(job: Job) -> None:
    """Record in the tube of `job` that its failing retries have been overtaken by this reservation.

    When a retry fails again, the tube's retries wait for some time, and also until one other job
    has been reserved. This fulfills the second condition only (it clears `tube.owes_turn`). If
    `job` is itself a retry, this also ends the preference for less urgent retries over the one that
    failed.

    Nothing changes if `job` is more urgent than the waiting retries: it would have gone first
    anyway.
    """
    tube = job.tube
    if job.pri >= tube.yield_pri:
        tube.owes_turn = False
        if job.is_retry:
            tube.next_retry_pri = 0


def end_retries(job: Job) -> None:
    """Reset a dequeued job's status as a retry, so that it sorts by priority and id again.

    This affects only the order of ready jobs. The job's count of attempts does not change, and it
    can still be retried. Call this when the job is buried or moves to another tube.
    """
    if job.activity.retry_since_ms:
        job.activity.retry_since_ms = 0


def to_place(job: Job) -> Place:
    """Return the sort key of a ready job within its group or tube.

    Ordinary jobs sort by priority and id. Retries (jobs that were postponed, or left unfinished at
    least twice) sort after them, by priority and by the end of their last attempt. This only keeps
    the two kinds apart in an index: `find_next` decides which is delivered first.
    """
    since_ms = job.activity.retry_since_ms
    return (inf, job.pri, since_ms, job.id) if since_ms > 0 else (job.pri, job.id)


def add_ungrouped(queue: Queue, job: Job) -> None:
    """Add a job without a group to the ready jobs of its tube."""
    tube = job.tube
    if not job.is_retry:
        tube.ungrouped.add(job)
        return
    tube.retries = tube.retries or Retries(SortedPages(), SortedPages())
    tube.retries.ready.add((job.pri, job.id))
    tube.retries.line.add(to_place(job))
    queue.ready_retries += 1


def remove_ungrouped(queue: Queue, job: Job) -> None:
    """Remove a job without a group from the ready jobs of its tube."""
    tube = job.tube
    if tube.retries is None or not job.is_retry:
        tube.ungrouped.remove(job)
        return
    tube.retries.ready.remove((job.pri, job.id))
    tube.retries.line.remove(to_place(job))
    queue.ready_retries -= 1
    if not tube.retries.ready:
        tube.retries = None
