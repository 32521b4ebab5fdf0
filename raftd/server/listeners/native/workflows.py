"""Descriptions of groups and parent jobs, for the client protocol and HTTP."""

from bisect import bisect_right
from collections.abc import Container

from raftd.common.limits import MAX_CHILDREN_SCANNED, MAX_DELIVERED_BYTES, MAX_GROUPS_LISTED
from raftd.protocol.schema.tube_purposes import describe_dropped_set
from raftd.protocol.wire import client as w
from raftd.server.jobs.machine import StateMachine
from raftd.server.jobs.model.group_data import Group
from raftd.server.jobs.model.job import Job, JobState
from raftd.server.jobs.tracking.departures import ResultLoss
from raftd.server.jobs.workflows import groups
from raftd.server.jobs.workflows.tables import Parent
from raftd.server.node.gateway.job_waits import RESULT_LOSSES, find_outcome

#: A cursor from this value on is the id of the last child that was read, plus this value. A lower
#: cursor is the number of children that were read.
_ID_CURSOR = 1 << 32


def find_wait_reason(machine: StateMachine, job: Job) -> w.WaitReason:
    if job.is_waiting and type(job) is Job:
        return "children" if job.id in machine.workflows.parents else "predecessor"
    return "group" if groups.is_blocked(machine, job) else ""


def find_groups(machine: StateMachine, tube: str, limit: int) -> w.GroupsFound:
    """Return up to `limit` of the largest groups. This scans up to `MAX_COMPARED_GROUPS`."""
    table = machine.tubes[tube].groups if tube in machine.tubes else None
    if table is None:
        return w.GroupsFound([], 0)
    largest = table.find_largest(min(max(1, limit), MAX_GROUPS_LISTED))
    return w.GroupsFound([_describe_group(machine, group) for group in largest], len(table.by_name))


def _describe_group(machine: StateMachine, group: Group) -> w.GroupInfo:
    counts = group.jobs, len(group.ready) - group.blocked, group.blocked, group.reserved
    return w.GroupInfo(group.name, *counts, *_find_blocker(machine, group))


def _find_blocker(machine: StateMachine, group: Group) -> tuple[w.BlockReason, int]:
    if group.held_by:
        return "held", group.held_by
    oldest = group.line.min()
    if oldest is None or group.head or group.retry_heads or not group.blocked:
        return "", 0
    if not group.reserved:
        return "retry", oldest[1]
    is_sole_job = group.reserved == 1 and machine.jobs[oldest[1]].state is JobState.RESERVED
    return "reserved", oldest[1] if is_sole_job else 0


def find_child_index(parent: Parent, cursor: int) -> int:
    """Return the index of the first child after a cursor."""
    if cursor < _ID_CURSOR:
        return max(0, cursor)
    return bisect_right(parent.children, cursor - _ID_CURSOR)


def to_child_cursor(job: Job, parent: Parent, index: int) -> int:
    """Return the cursor of the page that starts at `index`.

    At a limit, a parent forgets children as they end, which moves the later ones. If that cannot
    happen, the cursor is the index.
    """
    can_move = (job.is_waiting or parent.pending > 0) and 0 < index < len(parent.children)
    return _ID_CURSOR + parent.children[index - 1] if can_move else index


def find_child_results(
    machine: StateMachine,
    id: int,
    after: int,
    requires_all: bool,
    now_ms: int,
    readable: Container[str],
) -> w.ChildResults:
    """Return the stored results of the next children that ran in a tube in `readable`."""
    job, parent = machine.jobs.get(id), machine.workflows.parents.get(id)
    if job is None or parent is None or job.tube.name not in readable:
        return w.ChildResults(None)
    if parent.lacked:
        what = f"the results of the children of job {id}"
        return w.ChildResults(None, error=describe_dropped_set(what, parent.lacked))
    results: list[w.FinishedInfo] = []
    index, size_bytes = find_child_index(parent, after), 0
    for child in parent.children[index : index + MAX_CHILDREN_SCANNED]:
        index += 1
        if requires_all and (gap := _find_gap(machine, parent, child, now_ms, readable)):
            return w.ChildResults(None, error=_describe_gap(id, gap))
        found = machine.policies.finished.find(child, now_ms)
        if found is not None and found.tube in readable:
            age_ms = max(0, now_ms - found.finished_ms)
            results.append(w.FinishedInfo(child, found.tube, found.attempts, age_ms, found.result))
            size_bytes += len(found.result)
            if size_bytes >= MAX_DELIVERED_BYTES:
                break
    is_done = index >= len(parent.children)
    if requires_all and is_done and parent.forgotten and parent.result_loss:
        return w.ChildResults(None, error=_describe_gap(id, _describe_loss(parent.result_loss)))
    return w.ChildResults(results, to_child_cursor(job, parent, index), is_done)


def _find_gap(
    machine: StateMachine, parent: Parent, child: int, now_ms: int, readable: Container[str]
) -> str:
    """Return why the results of `parent` are incomplete without `child`, or "" if they are not.

    The child's own outcome decides, because a dead child can have been replayed since. If that
    outcome is forgotten or hidden, the child can be any of those that the parent has counted.
    """
    end = find_outcome(machine, child, now_ms, readable)
    if end.outcome == "done":
        return end.result_loss and f"child {child} is done, but {end.result_loss}"
    if end.outcome == "pending":
        is_replayed = child not in machine.workflows.parent_ids
        return f"child {child} was replayed, and has not ended" if is_replayed else ""
    if end.outcome != "unknown":
        return f"child {child} has ended as {end.outcome}"
    if (found := machine.policies.finished.find(child, now_ms)) and found.tube not in readable:
        return f"the user may not read the tube of child {child}"
    if any(outcome != "done" for outcome in parent.outcomes):
        return "a child has ended without success"
    return _describe_loss(parent.result_loss) if parent.result_loss else ""


def _describe_loss(loss: ResultLoss) -> str:
    return f"a child is done, but {RESULT_LOSSES[loss]}"


def _describe_gap(id: int, gap: str) -> str:
    return (
        f"the results of the children of job {id} are incomplete: {gap} "
        "(the option `partial` returns the other results)"
    )
