"""The order of the ready jobs (docs/reference/rules.md: Order).

A *line* is a group, or the jobs of a tube that have no group. Within a priority, the lines of a
tube take turns, and the jobs of a line go by id. A job keeps this place after one unfinished
attempt. Only from the second on is it a *retry* in the sense of this module.

Retries go first within their priority, by the end of their last attempt. But when a retry ends
unfinished again, the tube's retries *yield* to all other jobs, of any priority, group and tube, for
as long as the attempt took. They also owe one turn to a job that they would have preceded, because
more urgent jobs or a slow worker can use up that time. Neither kind can starve the other (I64).

A tube in which a step was postponed *gives way* to a worker's other tubes with all its jobs.
Otherwise, the jobs that would make room might never run (I53).
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from math import inf
from typing import Literal

from raftd.jobs.containers.sorted_pages import SortedPages
from raftd.jobs.model.group_data import Group, Head, Place, TubeGroups
from raftd.jobs.model.job import UNFINISHED_ONCE, Job
from raftd.jobs.model.tube import Retries, Tube
from raftd.jobs.state import Queue

#: The order of a worker's tubes: by priority and then by age or in turn, or as they are listed.
Order = Literal["age", "turns", "listed"]

#: The limit keeps one hung job from delaying all retries for long.
_MAX_YIELD_MS = 300_000
#: Even after a quick step, the worker needs time to ask for the jobs that make room.
_MIN_GIVE_WAY_MS = 1_000


# -- choosing a job -----------------------------------------------------------------------------


def find_next(queue: Queue, tube: Tube, now_ms: int) -> Job | None:
    """Return the ready job of `tube` whose turn it is at the log time `now_ms`, or None."""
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
    """Return the next job that is not a retry. `ungrouped` is the first that has no group."""
    head = groups.heads.min()
    if ungrouped is None:
        return head
    own = (ungrouped.pri, groups.turn, ungrouped.id)
    return head if head and head < own else own


def _find_retry(queue: Queue, tube: Tube, min_pri: int) -> Head | None:
    """Return the next retry whose priority number is at least `min_pri`."""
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
    """Yield the first retry of each priority from `min_pri` on.

    A retry does not use up the turn of its line's retries with other priorities.
    """
    while place := next(ready.from_item((inf, min_pri)), None):
        job = queue.jobs[place[-1]]
        yield job.pri, line.retry_turn if job.pri == line.retry_pri else job.token, job.id
        min_pri = job.pri + 1


def _yields(tube: Tube, pri: int, now_ms: int) -> bool:
    """Return whether the tube's retries of the priority `pri` yield."""
    return pri >= tube.yield_pri and (tube.owes_turn or now_ms < tube.yield_until_ms)


def _is_yielding(queue: Queue, job: Job) -> bool:
    return job.is_retry and _yields(job.tube, job.pri, queue.now_ms)


def choose_job(queue: Queue, tubes: Iterable[Tube], order: Order) -> Job | None:
    """Return the job in `tubes` that a worker must reserve next, or None."""
    jobs = []
    for tube in tubes:
        job = find_next(queue, tube, queue.now_ms)
        if job is not None and not queue.is_limited(tube):
            jobs.append(job)
    if len(jobs) < 2:
        return jobs[0] if jobs else None
    best = min(jobs, key=lambda job: _rank(queue, job, order))
    # If a retry could take the turn that is owed, two failing tubes would starve a third.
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
    """Return the tubes that have a next job, in the order of `choose_job`."""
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
    """Let a tube give way, because a step was postponed after `run_ms`."""
    until_ms = queue.now_ms + min(max(run_ms, _MIN_GIVE_WAY_MS), _MAX_YIELD_MS)
    tube.gives_way_until_ms = max(tube.gives_way_until_ms, until_ms)


# -- retries ------------------------------------------------------------------------------------


def make_retry(queue: Queue, job: Job, run_ms: int, is_postponed: bool) -> None:
    """Record that the attempt of a dequeued job has ended unfinished after `run_ms`."""
    tube, activity = job.tube, queue.edit_activity(job)
    if job.is_retry:
        if not _yields(tube, job.pri, queue.now_ms):
            tube.yield_pri = job.pri
        # The other jobs of the tube cannot use the time in which it gives way.
        until_ms = max(queue.now_ms, tube.gives_way_until_ms) + min(run_ms, _MAX_YIELD_MS)
        tube.yield_until_ms, tube.owes_turn = max(tube.yield_until_ms, until_ms), True
        tube.next_retry_pri = max(tube.next_retry_pri, job.pri + 1)
    is_retry = activity.retry_since_ms or is_postponed
    activity.retry_since_ms = max(1, queue.now_ms) if is_retry else UNFINISHED_ONCE


def job_reserved(job: Job) -> None:
    """Count the turn that `job` takes in a tube whose retries have yielded."""
    tube = job.tube
    if job.pri >= tube.yield_pri:
        tube.owes_turn = False
        if job.is_retry:
            tube.next_retry_pri = 0


def end_retries(job: Job) -> None:
    """Let a dequeued job start afresh, because it is buried or enters another tube."""
    if job.activity.retry_since_ms:
        job.activity.retry_since_ms = 0


def to_place(job: Job) -> Place:
    """Return the key of a ready job in its line. The retries sort last."""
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
