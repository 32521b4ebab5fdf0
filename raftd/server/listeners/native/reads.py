"""The read requests of the client protocol. The HTTP API shares the public functions.

A read does not pass through the log. It runs on this node once the node has applied all
acknowledged changes, so it must check the client's permissions itself. `READS` lists the handlers.
"""

from collections.abc import Callable, Container, Iterable
from heapq import merge, nsmallest
from itertools import islice
from typing import Any, NamedTuple

import msgspec
from msgspec.structs import replace

from raftd.common.limits import (
    MAX_CHECKPOINTS_LISTED,
    MAX_CHILDREN_SCANNED,
    MAX_CLOCK_SKEW_MS,
    MAX_COUNTED_JOBS,
    MAX_TUBES_PER_REQUEST,
)
from raftd.protocol.schema.operations import Selection
from raftd.protocol.schema.replies import NotAuthorized
from raftd.protocol.schema.users import ALL_TUBES, FULL_RIGHTS, Grant, Quota, Right
from raftd.protocol.wire import client as w
from raftd.protocol.wire.validation import find_problem
from raftd.server.jobs.auth.permissions import Need
from raftd.server.jobs.auth.users import User
from raftd.server.jobs.capacity.framework_results import was_evicted
from raftd.server.jobs.containers.schedule_table import without_body
from raftd.server.jobs.handlers import replay
from raftd.server.jobs.handlers.schedules import with_defaults
from raftd.server.jobs.machine import StateMachine
from raftd.server.jobs.model.group_data import MAX_COMPARED_GROUPS
from raftd.server.jobs.model.job import Job, JobState, ResultRecord
from raftd.server.jobs.model.tube import Tube
from raftd.server.jobs.policies.records import find_own_ttl_left_ms
from raftd.server.jobs.policies.unique_keys import read_unique_job
from raftd.server.jobs.queries import Query
from raftd.server.jobs.sessions.waits import find_running_since_ms
from raftd.server.jobs.tracking import attempts
from raftd.server.jobs.tracking.search import select_tubes
from raftd.server.jobs.workflows import parents_and_replacements
from raftd.server.jobs.workflows.turns import find_next
from raftd.server.listeners.attention.progress import TubeProgress
from raftd.server.listeners.auth.read_permissions import (
    Permissions,
    PermissionsGetter,
    estimate_scan_units,
    hide_unreadable_dead_letter,
    read_declaration,
)
from raftd.server.listeners.auth.refusals import OPERATE
from raftd.server.listeners.native import workers
from raftd.server.listeners.native.checkpoints import find_checkpoints, find_step_values
from raftd.server.listeners.native.finished_jobs import find_finished, find_former_holder
from raftd.server.listeners.native.workflows import (
    find_child_results,
    find_groups,
    find_wait_reason,
)
from raftd.server.node.gateway.job_waits import find_outcome
from raftd.server.node.gateway.ordered_channel import scan_nothing
from raftd.server.node.state import NodeState

#: The maximum number of tubes, schedules or events in a reply.
MAX_TUBES_LISTED = 1_000
MAX_SCHEDULES_LISTED = 100
MAX_EVENTS_LISTED = 1_000
#: The maximum number of kinds of errors in a reply. Each has up to 6 kB.
MAX_ERRORS_LISTED = 100
#: The maximum number of users or audit records in a reply.
MAX_USERS_LISTED = 100
MAX_RECORDS_LISTED = 1_000


class _View(NamedTuple):
    """The context of a read: the state, the log time, the client's permissions, and the node."""

    machine: StateMachine
    now_ms: int
    permissions: Permissions
    node: NodeState


class _Read(NamedTuple):
    """The handler of a read request. `count_scanned` returns its cost in work units."""

    find: Callable[[_View, Any], object]
    count_scanned: Callable[[StateMachine], int] = scan_nothing


def make_query(read: w.Read, node: NodeState, get_permissions: PermissionsGetter) -> Query:
    """Return the query for a read request, restricted by the client's permissions."""
    find, tube, right = READS[type(read)].find, _find_required_tube(read), _find_right(read)

    def query(machine: StateMachine, now_ms: int, *_: int) -> object:
        permissions = get_permissions()
        if tube and not permissions.allows(right, tube):
            return NotAuthorized()
        return find(_View(machine, now_ms, permissions, node), read)

    return query


def _find_required_tube(read: w.Read) -> str:
    """Return the tube for which the request needs read permission, or ""."""
    if isinstance(read, w.ErrorsRequest) and "*" in read.tube:
        return ""
    return read.which.tube if isinstance(read, w.CountRequest) else getattr(read, "tube", "")


def _find_right(read: w.Read) -> Right:
    return Right.OBSERVE if type(read) is w.TubeRequest else Right.READ


def find_need(read: w.Read | w.FindRequest) -> Need:
    """Return the right that a refused read has lacked."""
    if isinstance(read, w.FindRequest):
        return Right.READ, read.search.tube
    tube = _find_required_tube(read)
    return (_find_right(read), tube) if tube else OPERATE


def select_page(names: Iterable[str], after: str, limit: int) -> tuple[list[str], bool]:
    """Return up to `limit` names after `after`, sorted, and whether there are more."""
    found = nsmallest(limit + 1, (name for name in names if name > after))
    return found[:limit], len(found) > limit


def _limit(limit: int, maximum: int) -> int:
    return min(max(1, limit), maximum)


def _find_job(view: _View, read: w.JobRequest) -> w.JobFound:
    if read.includes_history:
        return _find_in_whole_life(view, read.job)
    return _to_job_reply(view, view.machine.jobs.get(read.job))


def _find_in_whole_life(view: _View, id: int) -> w.JobFound:
    if (job := view.machine.jobs.get(id)) is not None:
        return _to_job_reply(view, job)
    return w.JobFound(find_finished(view.machine, id, view.now_ms, view.permissions.readable))


def _find_backup_job(view: _View, read: w.BackupJobRequest) -> w.JobFound | NotAuthorized:
    machine = view.machine
    if machine.access.is_enabled and not view.permissions.is_operator:
        return NotAuthorized()
    job = machine.jobs.get(read.job)
    return w.JobFound(None if job is None else describe_job(machine, job, view.now_ms, ()))


def _find_next(view: _View, read: w.NextRequest) -> w.JobFound:
    tube = view.machine.tubes.get(read.tube)
    job = find_first(view.machine, tube, read.state, view.now_ms) if tube is not None else None
    return _to_job_reply(view, job)


def find_first(machine: StateMachine, tube: Tube, state: str, now_ms: int) -> Job | None:
    """Return the job that is next to leave the state `ready`, `delayed` or `buried`, or None."""
    if state == "ready":
        return find_next(machine, tube, now_ms)
    queues = {"delayed": tube.delayed, "buried": tube.buried}
    first = queues[state].min() if state in queues else None
    return machine.jobs[first[1]] if first is not None else None


def _find_unique(view: _View, read: w.UniqueRequest) -> w.JobFound:
    job = read_unique_job(view.machine, read.tube, read.key, view.now_ms)
    if job is None and read.includes_history:
        id = find_former_holder(view.machine, read.tube, read.key, view.now_ms)
        return _find_in_whole_life(view, id)
    if job is None and view.permissions.can_read(read.tube):
        return w.JobFound(None, was_evicted(view.machine, read.tube, read.key))
    return _to_job_reply(view, job)


def _find_child_results(view: _View, read: w.ChildResultsRequest) -> w.ChildResults:
    selection, readable = (read.job, read.after, read.requires_all), view.permissions.readable
    return find_child_results(view.machine, *selection, view.now_ms, readable)


def _find_checkpoints(view: _View, read: w.CheckpointsRequest) -> w.CheckpointsFound:
    return find_checkpoints(view.machine, read, view.now_ms, view.permissions.readable)


def _find_step_values(view: _View, read: w.StepValuesRequest) -> w.StepValuesFound:
    return find_step_values(view.machine, read, view.now_ms, view.permissions.readable)


def _to_job_reply(view: _View, job: Job | None) -> w.JobFound:
    if job is None or not view.permissions.can_read(job.tube.name):
        return w.JobFound(None)
    return w.JobFound(describe_job(view.machine, job, view.now_ms, view.permissions.readable))


def describe_job(
    machine: StateMachine, job: Job, now_ms: int, readable: Container[str]
) -> w.JobInfo:
    """Return the state of a job. Its source tube is hidden unless it is in `readable`."""
    record, details = machine.policy_record(job), machine.tracking.find_details(job.id)
    attempt, is_reserved = machine.tracking.attempts.get(job.id), job.state is JobState.RESERVED
    started_ms = find_running_since_ms(machine, job) if is_reserved else None
    buried_ms = job.buried_ms if job.state is JobState.BURIED else 0
    unique = (
        lasting.key if (lasting := machine.policies.lasting.by_id.get(job.id)) else record.unique
    )
    return w.JobInfo(
        id=job.id,
        tube=job.tube.name,
        state=job.state.name.lower(),
        pri=job.pri,
        age_ms=max(0, now_ms - job.created_ms),
        delay_ms=job.activity.delay_ms,
        ttr_ms=job.ttr_ms,
        left_ms=job.time_left_ms(now_ms),
        token=job.token,
        reserves=job.activity.reserves,
        timeouts=job.activity.timeouts,
        releases=job.activity.releases,
        buries=job.activity.buries,
        kicks=job.activity.kicks,
        failures=machine.attempts(job),
        error=machine.clients.errors.get(job.id) or "",
        body=job.body,  # type: ignore[arg-type]  # see `Job`
        death=record.dead_reason,
        origin=record.origin if record.origin in readable else "",
        attempts=record.attempts,
        dead_ms=max(0, now_ms - record.died_ms) if record.dead_reason else 0,
        buried_ms=max(0, now_ms - buried_ms) if buried_ms else None,
        size_bytes=len(job.body),
        headers=details.headers,
        time_limit_ms=attempts.find_time_limit_ms(machine, job),
        worker=attempts.find_worker(machine, job) if is_reserved else "",
        running_ms=max(0, now_ms - started_ms) if started_ms is not None else None,
        is_cancelled=job.id in machine.tracking.cancelled or job.id in machine.workflows.cleanups,
        progress=attempt.progress if attempt is not None else None,
        progress_text=attempt.progress_text if attempt is not None else "",
        traceback=details.traceback,
        failed_attempts=tuple(
            w.FailedAttemptInfo(max(0, now_ms - time_ms), worker, error)
            for time_ms, worker, error in details.failures
        ),
        unique=job.key.decode() if type(job) is ResultRecord else unique,
        group=machine.workflows.find_group_name(job.id),
        parent=parents_and_replacements.find_parent_id(machine, job),
        children=machine.workflows.describe_children(job.id),
        waits_for=find_wait_reason(machine, job),
        outcome="dead" if record.dead_reason else "",
        created_ms=job.created_ms,
        started_ms=started_ms or 0,
        finished_ms=record.died_ms,
        checkpoints=machine.workflows.journals.count_checkpoints(job.id),
        awaits=(awaits := machine.workflows.journals.find_awaited(job)),
        other_awaits=machine.workflows.list_awaited(job.id)[1:] if awaits else (),
        traits=machine.tracking.traits.get(job.id) or b"",
        ttl_ms=find_own_ttl_left_ms(machine, job, now_ms),
    )


def _find_tube(view: _View, read: w.TubeRequest) -> w.TubesFound:
    tube = view.machine.tubes.get(read.tube)
    return w.TubesFound(
        [_describe_tube(tube, view.now_ms)] if tube is not None else [], has_more=False
    )


def _find_tubes(view: _View, read: w.TubesRequest) -> w.TubesFound:
    machine, observable = view.machine, view.permissions.observable
    limit = _limit(read.limit, MAX_TUBES_LISTED)
    later = machine.tube_names.from_item(read.after)
    names = list(islice((n for n in later if n != read.after and n in observable), limit + 1))
    found = [_describe_tube(machine.tubes[name], view.now_ms) for name in names[:limit]]
    return w.TubesFound(found, len(names) > limit)


def _describe_tube(tube: Tube, now_ms: int) -> w.TubeInfo:
    return w.TubeInfo(
        tube.name,
        tube.unblocked,
        tube.reserved,
        len(tube.delayed),
        len(tube.buried),
        tube.urgent,
        tube.waiting,
        tube.watchers,
        tube.total_jobs,
        tube.cmd_delete,
        max(0, tube.pause_until_ms - now_ms),
        tube.is_declared,
        tube.bytes,
        tube.version,
        tube.blocked,
        len(tube.groups.by_name) if tube.groups is not None else 0,
        tube.dead,
        tube.dead_buried,
    )


def _find_figures(view: _View, read: w.FiguresRequest) -> w.FiguresFound:
    machine, observations = view.machine, view.node.observations
    observable = view.permissions.observable
    names = [name for name in read.tubes[:MAX_TUBES_PER_REQUEST] if name in observable]
    waited_ms = {}
    for tube in filter(None, map(machine.tubes.get, names)):
        if (
            waited_s := TubeProgress(machine, observations, tube, view.now_ms).waited_s
        ) is not None:
            waited_ms[tube.name] = round(waited_s * 1000)
    return w.FiguresFound({name: observations.recent(name) for name in names}, waited_ms)


def _find_errors(view: _View, read: w.ErrorsRequest) -> w.ErrorsFound:
    """Return the errors in wall time. After a boot with a wrong clock, log time stays ahead."""
    ahead_ms = view.now_ms - view.permissions.node.wall_clock.wall_ms
    if abs(ahead_ms) <= MAX_CLOCK_SKEW_MS:  # keep the times stable between requests
        ahead_ms = 0
    kinds = describe_errors(view.node, read.tube, view.permissions.readable, view.now_ms)
    return w.ErrorsFound(
        [
            replace(kind, first_ms=kind.first_ms - ahead_ms, last_ms=kind.last_ms - ahead_ms)
            for kind in kinds
        ]
    )


def describe_errors(
    node: NodeState, pattern: str, readable: Container[str], now_ms: int
) -> list[w.ErrorInfo]:
    """Return the kinds of errors that the node has seen in the tubes of a pattern, in log time."""
    kinds = node.observations.errors.find_in_all(select_tubes(pattern, readable), now_ms)
    return [
        w.ErrorInfo(
            kind.id,
            kind.title,
            kind.place,
            kind.count,
            kind.count_recent(now_ms),
            kind.first_ms,
            kind.last_ms,
            dict(kind.tasks),
            kind.job,
            *kind.read_texts(),
            kind.deleted,
            kind.tube,
        )
        for kind in kinds[:MAX_ERRORS_LISTED]
    ]


def _count(view: _View, read: w.CountRequest) -> w.Counted:
    selection = read.which
    is_hidden = selection.origin != "" and not view.permissions.can_read(selection.origin)
    if is_hidden or find_problem(selection):
        return w.Counted(0, selection, read.after, is_done=True)
    selection = bound_selection(view.machine, view.now_ms, selection, read.older_ms, read.newer_ms)
    found = replay.count(view.machine, selection, read.after, MAX_COUNTED_JOBS)
    return w.Counted(found.done, selection, found.after, found.is_done)


def bound_selection(
    machine: StateMachine, now_ms: int, selection: Selection, older_ms: int, newer_ms: int
) -> Selection:
    """Limit the selection to jobs that exist now and are already dead or buried.

    The cutoff is no later than the last applied entry's timestamp, because the next entry's
    timestamp may be earlier than `now_ms`.
    """
    if selection.up_to:
        return selection
    from_ms = max(1, now_ms - newer_ms) if newer_ms else 0
    before_ms = min(now_ms - max(0, older_ms), machine.now_ms)
    up_to = max(1, machine.last_id)
    return replace(selection, from_ms=from_ms, before_ms=max(1, before_ms), up_to=up_to)


def _find_schedules(view: _View, read: w.SchedulesRequest) -> w.SchedulesFound:
    known, readable = view.machine.schedules.by_name, view.permissions.readable
    if read.name:
        named = known.get(read.name)
        found, more = [named] if named and named.plan.tube in readable else [], False
    else:
        visible = (name for name, schedule in known.items() if schedule.plan.tube in readable)
        names, more = select_page(visible, read.after, _limit(read.limit, MAX_SCHEDULES_LISTED))
        found = [without_body(known[name]) for name in names]
    found = [with_defaults(view.machine, schedule) for schedule in found]
    return w.SchedulesFound(
        [w.ScheduleInfo(*msgspec.structs.astuple(schedule)) for schedule in found], more
    )


def _find_workers(view: _View, read: w.WorkersRequest) -> w.WorkersFound:
    return workers.find_workers(view.machine, view.now_ms, view.permissions, read.after, read.limit)


def _find_result(view: _View, read: w.ResultRequest) -> w.ResultFound:
    found = view.machine.policies.finished.find(read.job, view.now_ms)
    if found is None or not view.permissions.can_read(found.tube):
        end = find_outcome(view.machine, read.job, view.now_ms, view.permissions.readable)
        return w.ResultFound(None, end.result_loss)
    age_ms = max(0, view.now_ms - found.finished_ms)
    return w.ResultFound(w.FinishedInfo(read.job, found.tube, found.attempts, age_ms, found.result))


def _find_policies(view: _View, read: w.PoliciesRequest) -> w.PoliciesFound:
    known, readable = view.machine.policies.tubes, view.permissions.readable
    if read.tube:
        names, more = [read.tube] if read.tube in known else [], False
    else:
        tubes = (name for name in known if name in readable)
        names, more = select_page(tubes, read.after, _limit(read.limit, MAX_TUBES_LISTED))
    found = [
        (name, known[name].version, hide_unreadable_dead_letter(policy, readable))
        for name in names
        if (policy := known[name].policy) is not None
    ]
    declared = ((name, read_declaration(view.machine, name, readable)) for name in names)
    return w.PoliciesFound(found, more, tuple((name, each) for name, each in declared if each))


def users(machine: StateMachine, now_ms: int, name: str, after: str, limit: int) -> w.UsersFound:
    """Return the user `name`, or a page of all users."""
    known = machine.access.users
    if name:
        names, more = [name] if name in known else [], False
    else:
        names, more = select_page(known, after, _limit(limit, MAX_USERS_LISTED))
    return w.UsersFound([_describe_user(known[user_name], now_ms) for user_name in names], more)


def _describe_user(user: User, now_ms: int) -> w.UserInfo:
    tokens = [
        w.TokenInfo(
            name,
            max(0, now_ms - token.created_ms),
            max(0, token.expires_ms - now_ms) if token.expires_ms else None,
        )
        for name, token in user.tokens.items()
    ]
    return w.UserInfo(user.name, user.password is not None, list(user.grants), tokens, user.quota)


def _find_own_user(view: _View, read: w.WhoAmIRequest) -> w.UsersFound:
    login, name = view.permissions.login, view.permissions.user
    if not view.machine.access.is_enabled or login is None or name is None:
        return w.UsersFound([], has_more=False)
    if login.how == "node":
        grants = [Grant(right, ALL_TUBES) for right in FULL_RIGHTS]
        return w.UsersFound([w.UserInfo(name, False, grants, [], Quota())], has_more=False)
    return users(view.machine, view.now_ms, name, "", 1)


def count_audit_records(machine: StateMachine) -> int:
    """Return the number of records in the audit log. Each request scans all of them."""
    return len(machine.access.records) + len(machine.access.tube_audit_records)


def audit(machine: StateMachine, now_ms: int, before: int, max_records: int) -> w.AuditFound:
    """Return up to `max_records` records before number `before`, newest first. If `before` is 0,
    start from the newest record."""
    logs = (reversed(machine.access.records), reversed(machine.access.tube_audit_records))
    merged = merge(*logs, key=lambda record: record.number, reverse=True)
    newest = (record for record in merged if not before or record.number < before)
    found = list(islice(newest, max_records + 1))
    entries = [
        w.AuditRecord(
            record.number,
            record.index,
            max(0, now_ms - record.time_ms),
            record.user,
            record.node,
            record.what,
            record.to,
            record.jobs,
        )
        for record in found[:max_records]
    ]
    return w.AuditFound(entries, len(found) > max_records)


def _find_job_events(view: _View, read: w.JobEventsRequest) -> w.JobEvents:
    readable = view.permissions.readable
    newest = [
        event
        for event in islice(view.node.job_events.find_job_events(read.job), MAX_EVENTS_LISTED)
        if event.tube in readable
    ]
    entries = [
        w.JobEvent(event.entry, event.time_ms, event.kind.value, event.tube, event.token)
        for event in reversed(newest)
    ]
    return w.JobEvents(view.node.job_events.first_complete_entry, entries)


#: The handlers by read request type.
READS: dict[type, _Read] = {
    w.JobRequest: _Read(_find_job),
    w.BackupJobRequest: _Read(_find_backup_job),
    w.NextRequest: _Read(_find_next),
    w.UniqueRequest: _Read(_find_unique),
    w.GroupsRequest: _Read(
        lambda view, read: find_groups(view.machine, read.tube, read.limit),
        lambda machine: min(machine.workflows.group_count, MAX_COMPARED_GROUPS),
    ),
    w.ChildResultsRequest: _Read(_find_child_results, lambda machine: 10 * MAX_CHILDREN_SCANNED),
    w.CheckpointsRequest: _Read(_find_checkpoints, lambda machine: MAX_CHECKPOINTS_LISTED),
    w.StepValuesRequest: _Read(_find_step_values, lambda machine: MAX_CHECKPOINTS_LISTED),
    w.FiguresRequest: _Read(_find_figures, lambda machine: MAX_COUNTED_JOBS),
    w.ErrorsRequest: _Read(_find_errors, lambda machine: MAX_EVENTS_LISTED),
    w.TubeRequest: _Read(_find_tube),
    w.TubesRequest: _Read(
        _find_tubes, lambda machine: estimate_scan_units(machine, len(machine.tubes))
    ),
    w.JobEventsRequest: _Read(
        _find_job_events, lambda machine: estimate_scan_units(machine, MAX_EVENTS_LISTED)
    ),
    w.CountRequest: _Read(_count, lambda machine: min(len(machine.jobs), MAX_COUNTED_JOBS)),
    w.SchedulesRequest: _Read(
        _find_schedules,
        lambda machine: estimate_scan_units(machine, len(machine.schedules.by_name)),
    ),
    w.WorkersRequest: _Read(_find_workers, workers.count_scanned),
    w.ResultRequest: _Read(_find_result),
    w.PoliciesRequest: _Read(
        _find_policies, lambda machine: estimate_scan_units(machine, len(machine.policies.tubes))
    ),
    w.UsersRequest: _Read(
        lambda view, read: users(view.machine, view.now_ms, read.name, read.after, read.limit),
        lambda machine: len(machine.access.users),
    ),
    w.WhoAmIRequest: _Read(_find_own_user),
    w.AuditRequest: _Read(
        lambda view, read: audit(
            view.machine, view.now_ms, read.before, _limit(read.limit, MAX_RECORDS_LISTED)
        ),
        count_audit_records,
    ),
}
