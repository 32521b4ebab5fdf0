"""The order of the ready jobs that have the same priority (docs/reference/rules.md: Order).

A *line* is a group, or the jobs of a tube that have no group. The lines of a tube take turns.
Within a line, jobs go by id, except for *retries*: jobs whose last attempt has failed or was
snoozed. Retries go by the end of that attempt. The first retry keeps the place of its id, so that
it does not wait for a backlog. But when a retry ends unfinished again, the retries of its line
yield to the other jobs for as long as it took, and for at least one reservation, because a worker
can be slow to ask again. Neither kind can thus starve the other (I64).

A tube in which a step was postponed *gives way* for a while, whatever the priorities and the order
of a worker's tubes. Otherwise, the jobs that would make room might never run (I53).
"""

from __future__ import annotations

from collections.abc import Iterable
from math import inf

from raftd.jobs.containers.sorted_pages import SortedPages
from raftd.jobs.model.group_data import Group, Place, TubeGroups
from raftd.jobs.model.job import Job
from raftd.jobs.model.tube import Retries, Tube
from raftd.jobs.state import Queue

#: The limit keeps one hung job from delaying all retries for long.
_MAX_YIELD_MS = 300_000
#: Even after a quick step, the worker needs time to ask for the jobs that make room.
_MIN_GIVE_WAY_MS = 1_000


# -- choosing a job -----------------------------------------------------------------------------


def find_next(queue: Queue, tube: Tube, now_ms: int) -> Job | None:
    """Return the ready job of `tube` whose turn it is at the log time `now_ms`, or None."""
    job: Job | None = tube.ungrouped.min()  # type: ignore[assignment]  # see `ReadyJob`
    if tube.retries is not None:
        retry = _find_job(queue, tube.retries.line.min())
        if not (job and retry and retry.pri < job.pri and now_ms < tube.gives_way_until_ms):
            job = _choose(job, retry, _yields(tube, now_ms))
    if tube.groups is None or (group := select_group(queue, tube.groups, job)) is None:
        return job
    assert group.head is not None, "a group that is not blocked has a next job (I48)"
    job = queue.jobs[group.head[2]]
    if group.rules.is_ordered or not queue.ready_retries:
        return job
    retry = _find_job(queue, next(group.ready.from_item((job.pri, inf)), None))
    return _choose(job, retry, _yields(group, now_ms))


def select_group(queue: Queue, groups: TubeGroups, ungrouped: Job | None) -> Group | None:
    """Return the group whose turn it is, or None for `ungrouped`, the next job without a group."""
    head = groups.heads.min()
    if head is None or (ungrouped and (ungrouped.pri, groups.turn, ungrouped.id) < head):
        return None
    return queue.workflows.members[head[2]].group


def _find_job(queue: Queue, place: Place | None) -> Job | None:
    return queue.jobs[int(place[-1])] if place is not None else None


def _yields(line: Group | Tube, now_ms: int) -> bool:
    return line.owes_turn or now_ms < line.yield_until_ms


def _choose(job: Job | None, retry: Job | None, is_yielding: bool) -> Job | None:
    if job is None or retry is None:
        return job or retry
    return job if is_yielding and job.pri == retry.pri else min(job, retry)


def choose_job(queue: Queue, tubes: Iterable[Tube], takes_turns: bool) -> Job | None:
    """Return the most urgent job in `tubes` that can be reserved, or None.

    Within a priority, this is the oldest job, or with `takes_turns`, the job of the tube that has
    waited longest. Retries that yield come last, and have then let another job go first.
    """
    jobs = []
    for tube in tubes:
        job = find_next(queue, tube, queue.now_ms)
        if job is not None and not queue.is_limited(tube):
            jobs.append(job)
    if len(jobs) < 2:
        return jobs[0] if jobs else None
    best = min(jobs, key=lambda job: _rank(queue, job, takes_turns))
    for job in jobs:
        if job.is_retry:
            _find_line(queue, job).owes_turn = False
    return best


def sort_tubes(queue: Queue, tubes: Iterable[Tube], takes_turns: bool) -> list[Tube]:
    """Return the tubes that have a next job, in the order of `choose_job`."""
    jobs = filter(None, (find_next(queue, tube, queue.now_ms) for tube in tubes))
    return [job.tube for job in sorted(jobs, key=lambda job: _rank(queue, job, takes_turns))]


def _rank(queue: Queue, job: Job, takes_turns: bool) -> tuple[int, ...]:
    is_yielding = job.is_retry and _yields(_find_line(queue, job), queue.now_ms)
    turn = job.tube.turn if takes_turns else 0
    return gives_way(queue, job.tube), job.pri, is_yielding, turn, job.id


def gives_way(queue: Queue, tube: Tube) -> bool:
    """Return whether a worker serves its other tubes first."""
    return queue.now_ms < tube.gives_way_until_ms


def give_way(queue: Queue, tube: Tube, run_ms: int) -> None:
    """Let a tube give way, because a step was postponed after `run_ms`."""
    until_ms = queue.now_ms + min(max(run_ms, _MIN_GIVE_WAY_MS), _MAX_YIELD_MS)
    tube.gives_way_until_ms = max(tube.gives_way_until_ms, until_ms)


# -- retries ------------------------------------------------------------------------------------


def _find_line(queue: Queue, job: Job) -> Group | Tube:
    member = queue.workflows.members.get(job.id) if job.tube.groups is not None else None
    return member.group if member is not None else job.tube


def make_retry(queue: Queue, job: Job, run_ms: int) -> None:
    """Make a retry of a dequeued job, whose attempt has ended after `run_ms`."""
    if job.is_retry:
        line = _find_line(queue, job)
        # The other jobs of the tube cannot use the time in which it gives way.
        until_ms = max(queue.now_ms, job.tube.gives_way_until_ms) + min(run_ms, _MAX_YIELD_MS)
        line.yield_until_ms, line.owes_turn = max(line.yield_until_ms, until_ms), True
    queue.edit_activity(job).retry_since_ms = max(1, queue.now_ms)


def end_retries(job: Job) -> None:
    """Let a dequeued job start afresh, because it is buried or enters another tube."""
    if job.is_retry:
        job.activity.retry_since_ms = 0


def to_place(job: Job) -> Place:
    """Return the key of a ready job in its line. Within a priority, the retries sort last."""
    since_ms = job.activity.retry_since_ms
    return (job.pri, inf, since_ms, job.id) if since_ms else (job.pri, job.id)


def add_ungrouped(queue: Queue, job: Job) -> None:
    """Add a job without a group to the ready jobs of its tube."""
    tube = job.tube
    if not job.activity.retry_since_ms:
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
