"""Job groups: keeping track of which job of each group a worker may reserve next.

A group is the jobs of a tube with the same group name. The tube's policy can limit how many of them
run at once, or make them run strictly in order. That order is the group's *line*. If the first job
in the line dies or is buried, it can *hold* the group: no other job runs until it returns or is
removed.

Each function for a job event updates the job's group and then calls `_refresh`, which alone decides
which jobs are blocked. Callers skip these functions if the tube has no groups. Only the next job of
each group is indexed for dispatching, so a long group does not slow down the others.

Rules do not limit jobs without a group, so a job that is put into an ordered tube always gets one.
`group_concurrency` needs no such default, because `concurrency` already limits a whole tube.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from itertools import islice

from raftd.protocol.schema.operations import Put
from raftd.server.jobs.capacity.sizes import text_bytes
from raftd.server.jobs.containers.sorted_pages import SortedPages
from raftd.server.jobs.containers.timers import Kind
from raftd.server.jobs.model.group_data import (
    LARGE_GROUP_JOBS,
    Group,
    GroupRules,
    Head,
    Member,
    TubeGroups,
)
from raftd.server.jobs.model.job import Job, JobState
from raftd.server.jobs.model.tube import Tube
from raftd.server.jobs.state import Queue
from raftd.server.jobs.workflows import turns

#: The group of the jobs that are put into an ordered tube without one.
_DEFAULT_NAME = "default"
#: The position of a job that returns to the front of its group, after it died or was removed.
_FRONT = -1
#: A group indexes the retries of at most this many priorities, to bound the work of `_refresh`.
_MAX_RETRY_HEADS = 8
_READY = JobState.READY  # avoids a slow enum lookup


def _groups(tube: Tube) -> TubeGroups:
    assert tube.groups is not None, "the tube of a group has a table of groups (I48)"
    return tube.groups


def _refresh(queue: Queue, tube: Tube, group: Group) -> None:
    """Recompute which job of a group can be reserved next, and how many ready jobs must wait.

    This applies the group's ordering or concurrency limit, and updates the tube's index of next
    jobs and the counts of ready and blocked jobs. No job changes its state. If the group offers a
    different job than before, the tube is marked, so that waiting workers are served at the end of
    the log entry.
    """
    rules, ready = group.rules, group.ready.count
    head: Head | None = None
    retry_heads: tuple[Head, ...] = ()
    available = 0
    if not rules.is_ordered:
        available = min(ready, rules.concurrency - group.reserved) if rules.concurrency else ready
        if available > 0 and (first := group.ready.min()):
            head = (first[0], group.turn, first[1]) if len(first) == 2 else None
            if queue.ready_retries:
                retries = turns.find_retry_heads(queue, group, group.ready)
                retry_heads = tuple(islice(retries, _MAX_RETRY_HEADS))
    elif ready and not group.reserved and not group.held_by and (oldest := group.line.min()):
        job = queue.jobs[oldest[1]]
        if job.state is _READY and job.activity.retry_since_ms > 0:
            retry_heads, available = ((job.pri, group.retry_turn, job.id),), 1
        elif job.state is _READY:
            head, available = (job.pri, group.turn, job.id), 1
    change = (ready - available if head or retry_heads else ready) - group.blocked
    if head == group.head and not change and retry_heads == group.retry_heads:
        return
    groups, counts = tube.groups, queue.counts
    assert groups is not None  # as in `_groups`, without the call
    if head != group.head:
        if group.head is not None:
            groups.heads.remove(group.head)
        if head is not None:
            groups.heads.add(head)
            queue.workflows.unblocked.add(tube.name)
        group.head = head
    if retry_heads != group.retry_heads:
        for old in group.retry_heads:
            groups.retry_heads.remove(old)
        for new in retry_heads:
            groups.retry_heads.add(new)
            queue.workflows.unblocked.add(tube.name)
        group.retry_heads = retry_heads
    if change:
        group.blocked += change
        groups.blocked += change
        counts.blocked += change
        counts.ready -= change


def is_blocked(queue: Queue, job: Job) -> bool:
    """Return whether `job` is ready, but its group's ordering or concurrency limit withholds it.

    Return False for a job that is not ready or has no group.
    """
    member = queue.workflows.members.get(job.id)
    if member is None or job.state is not _READY:
        return False
    group = member.group
    available = group.ready.count - group.blocked
    if not available:
        return True
    if group.rules.is_ordered:
        return group.line.min() != (member.position, job.id)
    return group.blocked > 0 and turns.to_place(job) >= group.ready.at(available)


# -- groups -------------------------------------------------------------------------------------


def add_groups(tube: Tube, turn: int) -> TubeGroups:
    """Create an empty table of job groups, set it as `tube.groups`, and return it.

    Groups are served in rotation, lowest turn number first. The tube's jobs without a group count
    as one more group, and `turn` is their turn number.
    """
    tube.groups = TubeGroups(GroupRules.from_policy(tube.policy), turn)
    return tube.groups


def add_group(
    queue: Queue, groups: TubeGroups, name: str, rules: GroupRules, turn: int, held_by: int = 0
) -> Group:
    group = groups.by_name[name] = Group(name, rules, turn, held_by, SortedPages(), SortedPages())
    queue.workflows.group_count += 1
    queue.workflows.group_name_bytes += text_bytes(name)
    return group


def _drop_if_empty(queue: Queue, tube: Tube, group: Group) -> None:
    if group.jobs or group.held_by:
        return
    groups = _groups(tube)
    del groups.by_name[group.name]
    queue.workflows.group_count -= 1
    queue.workflows.group_name_bytes -= text_bytes(group.name)
    if not groups.by_name:
        set_timer(queue, tube, None)
        tube.groups = None


def _enter_group(queue: Queue, tube: Tube, name: str) -> Group:
    """Return the tube's group `name`, creating it if necessary, and add 1 to its job count."""
    groups = tube.groups or add_groups(tube, queue.last_token)
    group = groups.by_name.get(name)
    if group is None:
        group = add_group(queue, groups, name, groups.rules, queue.last_token)
    group.jobs += 1
    if group.jobs == LARGE_GROUP_JOBS:
        groups.large[name] = group
    return group


def _leave_group(queue: Queue, job: Job, member: Member) -> None:
    _leave_line(queue, job, member)
    tube, group = job.tube, member.group
    if group.jobs == LARGE_GROUP_JOBS:
        del _groups(tube).large[group.name]
    group.jobs -= 1
    if not group.jobs:
        _drop_if_empty(queue, tube, group)


# -- the line and holds -------------------------------------------------------------------------


def _enter_line(queue: Queue, job: Job, member: Member) -> None:
    groups, is_back = _groups(job.tube), member.holds == job.tube.name
    if not is_back:
        groups.last_position += 1
    member.position = _FRONT if is_back else groups.last_position
    member.group.line.add((member.position, job.id))
    if member.holds and (
        is_back or not (queue.rules.holds_after_kicks or queue.policy_record(job).dead_reason)
    ):
        _release_hold(queue, job, member)


def _leave_line(queue: Queue, job: Job, member: Member) -> None:
    if member.position:
        member.group.line.remove((member.position, job.id))
        member.position = 0
        _refresh(queue, job.tube, member.group)


def _release_hold(queue: Queue, job: Job, member: Member) -> None:
    tube = queue.tubes[member.holds]
    group = _groups(tube).by_name[member.group.name]
    member.holds, group.held_by = "", 0
    _refresh(queue, tube, group)
    _drop_if_empty(queue, tube, group)
    if tube is not job.tube:
        queue.drop_if_unused(tube)


# -- job events ---------------------------------------------------------------------------------


def find_default_name(queue: Queue, tube: Tube) -> str:
    """Return the group of a job that is put into `tube` without one, or "" if it gets none."""
    is_ordered = tube.policy is not None and tube.policy.is_ordered
    return _DEFAULT_NAME if is_ordered and queue.rules.has_default_group else ""


def job_put(queue: Queue, job: Job, put: Put | None) -> None:
    """Add a new job to its group, if it has one. Call this before the job is queued.

    A framework retries a running job by putting a new job. That takes the same position, and so
    blocks an ordered group during its delay, like any other retry.

    A child in its parent's tube gets no default group, because it would wait behind its parent.
    """
    parent = queue.jobs.get(put.parent) if put is not None and put.parent else None
    default = "" if parent and parent.tube is job.tube else find_default_name(queue, job.tube)
    if not (name := (put and put.group) or default):
        return
    join(queue, job, name)
    if put is not None and put.is_retry and put.unique is None and queue.rules.retries_keep_place:
        member, failed = (queue.workflows.members.get(id) for id in (job.id, put.running_job))
        is_queued = not (put.open_ms or put.is_buried)
        if member and failed and failed.group is member.group and failed.position and is_queued:
            member.position = failed.position
            member.group.line.add((member.position, job.id))


def join(queue: Queue, job: Job, name: str) -> None:
    """Make `job` a member of the group `name` in its tube, and create the group if necessary.

    Call this before the job is queued: it receives its position in the group only when it becomes
    ready. Nothing changes if the job already has a group, as when it has inherited the place of a
    job that it replaces.
    """
    if job.id not in queue.workflows.members:
        queue.workflows.members[job.id] = Member(_enter_group(queue, job.tube, name))


def rejoin(queue: Queue, job: Job, name: str) -> None:
    """Add a removed job that is being restored to the front of the group `name`.

    Call this before the job is queued. At older feature levels, it joins at the back.
    """
    join(queue, job, name)
    if queue.rules.restores_to_front:
        member = queue.workflows.members[job.id]
        member.position = _FRONT
        member.group.line.add((_FRONT, job.id))


@contextmanager
def keep_place(queue: Queue, job: Job, name: str, is_ready: bool) -> Iterator[None]:
    """Pass the place of `job` in the group `name` to the job that replaces it under the same id.

    Dequeue `job` first, remove it inside the `with` block, and add the new job afterwards. The
    group survives the removal and keeps its turn among the tube's groups, so that frequent
    replacements do not starve it.

    `is_ready` is whether the new job will be ready at once. If so, it inherits the position of
    `job` in the group, or, if `job` is dead or buried and blocks the group, goes to the front. If
    not, it inherits only the membership, and a group that `job` was blocking continues.

    This does nothing if `job` is not in the group `name`, or below feature level 10.
    """
    member = queue.workflows.members.get(job.id)
    if member is None or member.group.name != name or not queue.rules.replacements_keep_place:
        yield
        return
    if not is_ready:
        if member.holds:
            _release_hold(queue, job, member)
        _leave_line(queue, job, member)
    queue.workflows.members.discard(job.id)
    yield
    queue.workflows.members[job.id] = member


def restore(queue: Queue, job: Job, name: str, position: int, holds: str) -> None:
    """Add a job that was loaded from a snapshot to the group `name`.

    The job was first loaded as if it had no group. `position` is its saved place in the group's
    order, or 0 if it has none. `holds` is the tube in which it blocks its group because it is dead
    or buried, or "".
    """
    member = Member(_enter_group(queue, job.tube, name), position, holds)
    queue.workflows.members[job.id] = member
    if position:
        member.group.line.add((position, job.id))
    member.group.reserved += job.state is JobState.RESERVED
    if job.state is _READY:
        turns.remove_ungrouped(queue, job)
        add_ready(queue, job)
    else:
        _refresh(queue, job.tube, member.group)


def add_ready(queue: Queue, job: Job) -> None:
    """Add a job to the indexes of ready jobs of its tube, and of its group if it has one.

    A job without a position in its group's order goes to the back. If it was blocking this group
    while dead or buried, it goes to the front, and the group continues.
    """
    tube, member = job.tube, queue.workflows.members.get(job.id)
    if member is None:
        turns.add_ungrouped(queue, job)
        return
    if not member.position:
        _enter_line(queue, job, member)
    item, is_retry = (job.pri, job.id), job.is_retry
    _groups(tube).ready.add(item)
    member.group.ready.add(turns.to_place(job) if is_retry else item)  # sharing saves memory
    queue.ready_retries += is_retry
    _refresh(queue, tube, member.group)


def remove_ready(queue: Queue, job: Job) -> None:
    """Remove a job from the indexes of ready jobs. It keeps its position in its group's order."""
    tube, member = job.tube, queue.workflows.members.get(job.id)
    if member is None:
        turns.remove_ungrouped(queue, job)
        return
    _groups(tube).ready.remove((job.pri, job.id))
    member.group.ready.remove(turns.to_place(job))
    queue.ready_retries -= job.is_retry
    _refresh(queue, tube, member.group)


def job_reserved(queue: Queue, job: Job) -> None:
    """Count `job` as running in its group, and move that group to the back of the tube's rotation.

    The jobs without a group take turns like one more group. Retries (jobs that were postponed, or
    left unfinished at least twice) have a turn of their own: if `job` is a retry, only that turn
    moves, and the group's other jobs keep theirs.

    Call this before the job is dequeued, because dequeuing a ready job recomputes the group's next
    job.
    """
    member = queue.workflows.members.get(job.id)
    if job.is_retry:
        line = member.group if member is not None else job.tube
        line.retry_turn, line.retry_pri = job.token, job.pri
    else:
        (member.group if member is not None else _groups(job.tube)).turn = job.token
    if member is None:
        return
    member.group.reserved += 1
    if job.state is not _READY:
        if not member.position:
            _enter_line(queue, job, member)
        _refresh(queue, job.tube, member.group)


def reservation_ended(queue: Queue, job: Job) -> None:
    member = queue.workflows.members.get(job.id)
    if member is not None:
        member.group.reserved -= 1
        _refresh(queue, job.tube, member.group)


def job_put_buried(queue: Queue, job: Job) -> None:
    """Add a job that is created in the buried state to the back of its group, if it has a group.

    Call this just before burying it. If no other job is ahead of it, burying it can then block the
    group, as with any other job. Burying removes it from the order again.
    """
    member = queue.workflows.members.get(job.id)
    if member is not None:
        _enter_line(queue, job, member)


def job_stopped(queue: Queue, job: Job) -> None:
    """Remove a job that dies or is buried from the order of its group. It remains a member.

    If it was first in that order and the policy has `holds_on_dead`, it now blocks the group: if
    the group is ordered, none of its other jobs runs until it returns or is removed. This is
    skipped if another dead or buried job already blocks the group, or this job already blocks its
    group in another tube.
    """
    member = queue.workflows.members.get(job.id)
    if member is None:
        return
    group = member.group
    can_hold = group.rules.holds_on_dead and not group.held_by and not member.holds
    if can_hold and group.line.min() == (member.position, job.id):
        group.held_by, member.holds = job.id, job.tube.name
    _leave_line(queue, job, member)


def move(queue: Queue, job: Job, target: Tube) -> None:
    """Transfer a dequeued job's membership to the group of the same name in the tube `target`.

    This does not move the job itself: call it before changing `job.tube`. The job loses its
    position. The new group is created if necessary, and the old one is removed if it is empty and
    no dead job blocks it. Nothing changes if the job has no group.
    """
    member = queue.workflows.members.get(job.id)
    if member is not None:
        _leave_group(queue, job, member)
        member.group = _enter_group(queue, target, member.group.name)


def job_replayed(queue: Queue, job: Job) -> None:
    """Unblock the group that a dead job was blocking, if it is revived in a different tube.

    Call this after the job has moved. If it has returned to the tube of the blocked group, nothing
    changes here: `add_ready` puts it at the front, and unblocks the group. Below feature level 11,
    this does nothing.
    """
    member = queue.workflows.members.get(job.id)
    if queue.rules.holds_after_kicks and member and member.holds not in ("", job.tube.name):
        _release_hold(queue, job, member)


def job_removed(queue: Queue, job: Job) -> None:
    """Remove a dequeued job from its group, and unblock the group if this job was blocking it.

    The job must still be in the job table.
    """
    member = queue.workflows.members.get(job.id)
    if member is not None:
        if member.holds:
            _release_hold(queue, job, member)
        _leave_group(queue, job, member)
        queue.workflows.members.discard(job.id)


# -- changes of the policy ----------------------------------------------------------------------


def policy_changed(queue: Queue, tube: Tube) -> None:
    """Start applying a tube's ordering and concurrency rules to its groups, if they have changed.

    A timer updates one group at a time, which bounds the work per log entry. Until all groups are
    updated, the tube delivers no job (`Tube.is_limited`).
    """
    groups, rules = _groups(tube), GroupRules.from_policy(tube.policy)
    if rules != groups.rules:
        groups.rules, groups.outdated = rules, []
        set_timer(queue, tube, queue.now_ms)


def update_next_group(queue: Queue, tube: Tube) -> None:
    """Apply the tube's changed policy to one more of its groups, and set the timer for the next.

    If the policy no longer lets a dead or buried job block the group, unblock it. After the last
    group, the tube delivers jobs again.
    """
    groups = _groups(tube)
    if not groups.outdated:  # the first call after the change
        groups.outdated = list(groups.by_name)
        queue.work_units += len(groups.outdated) * queue.costs.tube
    group = groups.by_name.get(groups.outdated.pop())
    # With the current time, other due timers fire first.
    set_timer(queue, tube, queue.now_ms if groups.outdated else None)
    if group is None:
        return
    group.rules = groups.rules
    _refresh(queue, tube, group)
    if group.held_by and not group.rules.holds_on_dead:
        _release_hold(queue, queue.jobs[group.held_by], queue.workflows.members[group.held_by])


def set_timer(queue: Queue, tube: Tube, due_ms: int | None) -> None:
    """Set the timer that applies a changed policy to the tube's next group. None cancels it.

    `due_ms` is a log time. The tube delivers no job while the timer is set. If a timer was set
    before, the tube is therefore marked, so that its waiting workers are checked again at the end
    of the log entry.
    """
    groups = _groups(tube)
    if groups.timer_ms is not None:
        queue.timers.remove((groups.timer_ms, Kind.GROUP_RULES, tube.name))
        queue.workflows.unblocked.add(tube.name)
    groups.timer_ms = due_ms
    if due_ms is not None:
        queue.timers.add((due_ms, Kind.GROUP_RULES, tube.name))
