"""The table of all operations and their permissions.

Client sessions send operations. Connections send commands, which use their session's current tube
and watch list. Most commands are translated to operations.
"""

from collections.abc import Callable
from typing import Any

import msgspec

from raftd.protocol.schema import commands as c
from raftd.protocol.schema import operations as o
from raftd.protocol.schema import replies as r
from raftd.protocol.schema.users import Right
from raftd.server.jobs.auth import audit
from raftd.server.jobs.auth.permissions import (
    Check,
    Refusal,
    require,
    require_child,
    require_erasure,
    require_operator,
    require_policies,
    require_put,
    require_replay,
    require_schedule,
    require_successors,
    require_use,
    require_user,
)
from raftd.server.jobs.handlers import (
    bulk_puts,
    checkpoints,
    puts,
    replay,
    result_records,
    schedules,
    successors,
    time_to_run,
)
from raftd.server.jobs.handlers import job_operations as jobs
from raftd.server.jobs.handlers import tube_operations as tubes
from raftd.server.jobs.levels import old_requests
from raftd.server.jobs.model.job import JobState
from raftd.server.jobs.model.session import AnySession, ClientSession, ConnectionSession
from raftd.server.jobs.sessions import clients, connections, subscriptions, workers
from raftd.server.jobs.state import Queue
from raftd.server.jobs.tracking import erasure

#: Applies a command or operation. The reply is None if the session waits for a job.
Transition = Callable[[Queue, Any, Any], r.Reply | None]
_REFUSALS = (r.NotFound, r.NotAuthorized)


def _operate(queue: Queue, session: ConnectionSession, command: c.Operate) -> r.MayOperate:
    audit.record(queue, session, command.what, command.to, log=queue.access.records)
    return r.MayOperate()


def _change_access(
    queue: Queue, session: ConnectionSession, command: c.ChangeAccess
) -> r.AccessChanged | r.AccessRefused:
    user = audit.find_user(queue, session)  # the change can remove the user
    reply = queue.access.change(
        command.changes, queue.now_ms, queue.applied_index, command.methods, session.login
    )
    if type(reply) is r.AccessChanged:
        for action, target in audit.describe_changes(command.changes):
            audit.record(queue, session, action, target, user, queue.access.records)
    return reply


def _end(queue: Queue, session: ClientSession, end: o.End) -> None:
    queue.send_reply(session, r.RequestReply(session.last_id, r.Ended()))
    session.releases = True
    if end.keeps_jobs:
        session.detach_reservations()
    clients.end_session(queue, session)


def _for_each_job(change: Callable[..., r.Reply]) -> Transition:
    """Return a transition that calls `change` for each job in an operation."""

    def apply(queue: Queue, session: AnySession, operation: o.JobsOperation) -> r.OperationReply:
        _, *options = msgspec.structs.astuple(operation)
        refusals: list[tuple[int, r.Reply]] = []
        for job in operation.jobs:
            held = (job,) if isinstance(job, int) else job
            if type(reply := change(queue, session, *held, *options)) in _REFUSALS:
                refusals.append((held[0], reply))
                if not isinstance(job, int):
                    time_to_run.expire_if_revoked(queue, session, *job)
        return _report_refusals(operation, refusals) if refusals else r.UnchangedJobs([])

    return apply


def _delete_each(queue: Queue, session: AnySession, delete: o.Delete) -> r.OperationReply:
    """Complete the session's reserved jobs in runs, and delete other jobs one at a time."""
    refusals: list[tuple[int, r.Reply]] = []
    index = jobs.complete_runs(queue, session, delete, 0)
    while index < len(delete.jobs):
        id, token = delete.jobs[index]
        if type(reply := jobs.delete(queue, session, id, token)) in _REFUSALS:
            refusals.append((id, reply))
            time_to_run.expire_if_revoked(queue, session, id, token)
        index = jobs.complete_runs(queue, session, delete, index + 1)
    return _report_refusals(delete, refusals) if refusals else r.UnchangedJobs([])


def _report_refusals(
    operation: o.JobsOperation, refusals: list[tuple[int, r.Reply]]
) -> r.OperationReply:
    """Return the reply to an operation, given the id and refusal of each job that is unchanged.

    The reply lists these jobs, without reasons. Except for a touch, it is `NotAuthorized` if no job
    was changed and permission was denied for at least one.
    """
    is_denied = any(type(reply) is r.NotAuthorized for _, reply in refusals)
    if is_denied and len(refusals) == len(operation.jobs) and type(operation) is not o.Touch:
        return r.NotAuthorized()
    return r.UnchangedJobs([id for id, _ in refusals])


_cancel_each = _for_each_job(jobs.cancel)


def _delete(queue: Queue, session: AnySession, delete: o.Delete) -> r.Reply | None:
    needs_space = delete.result and not queue.rules.has_budgets
    rejection = old_requests.admit_results(queue, session, delete) if needs_space else None
    for _, token in delete.jobs:  # this loop is the only cost of the audit log for a worker
        if not token and queue.rules.audits_removals:
            return _delete_queued(queue, session, delete)
    return rejection or _delete_each(queue, session, delete)


def _delete_queued(queue: Queue, session: AnySession, delete: o.Delete) -> r.Reply | None:
    """Apply a delete that can remove jobs without their reservations."""
    named = (queue.jobs.get(id) for id, _ in delete.jobs)
    queued = (job for job in named if job is not None and job.state is not JobState.RESERVED)
    with audit.record_removals(queue, session, "delete-jobs", queued, len(delete.jobs) > 1):
        return _delete_each(queue, session, delete)


def _cancel(queue: Queue, session: AnySession, cancel: o.CancelJobs) -> r.Reply | None:
    if not queue.rules.audits_removals:
        return _cancel_each(queue, session, cancel)
    named = (job for id in cancel.jobs if (job := queue.jobs.get(id)) is not None)
    with audit.record_removals(queue, session, "cancel-jobs", named, len(cancel.jobs) > 1):
        return _cancel_each(queue, session, cancel)


#: Translations from connection commands to operations.
TRANSLATIONS: dict[type, Callable[[ConnectionSession, Any], o.Operation]] = {
    c.Kick: lambda session, kick: o.Kick(session.used.name, kick.count),
    c.Declare: lambda session, declare: o.Declare(declare.tube),
    c.Undeclare: lambda session, undeclare: o.Undeclare(undeclare.tube),
    c.SetPolicies: lambda session, command: o.SetPolicies(command.changes),
    c.PutUnique: lambda session, put: o.Put(
        put.tube, [put.job], put.key, put.fingerprint, put.unique
    ),
    c.Perform: lambda session, command: command.what,
    c.Replay: lambda session, command: command.what,
    c.ChangeSchedule: lambda session, command: command.what,
}

#: The transition and permission check for each operation and untranslated command. If the check is
#: None, authentication is not required either.
TRANSITIONS: dict[type, tuple[Transition, Check | None]] = {
    o.Put: (puts.put_jobs, require(Right.PUT)),
    o.DeleteAndPut: (successors.delete_and_put, require_successors),
    o.StoreResultRecord: (result_records.store_result_record, require(Right.PUT)),
    o.Checkpoint: (checkpoints.checkpoint, require_child),
    o.Signal: (checkpoints.signal, require_user),
    o.Reserve: (subscriptions.reserve, require(Right.WORK)),
    o.Subscribe: (subscriptions.subscribe, require(Right.WORK)),
    o.Flow: (subscriptions.flow, require_user),
    o.StopReserving: (subscriptions.stop_reserving, require_user),
    **{kind: (_for_each_job(change), require_user) for kind, change in jobs.JOB_HANDLERS.items()},
    o.Delete: (_delete, require_user),
    o.CancelJobs: (_cancel, require_user),
    o.ReportAttempt: (jobs.report_attempt, require(Right.WORK)),
    o.Kick: (jobs.kick, require(Right.MANAGE)),
    o.Pause: (tubes.pause, require(Right.MANAGE)),
    o.Declare: (tubes.declare, require(Right.MANAGE)),
    o.Undeclare: (tubes.undeclare, require(Right.MANAGE)),
    o.SetPolicies: (tubes.set_policies, require_policies),
    o.Replay: (replay.replay, require_replay),
    o.Clear: (replay.clear, require(Right.MANAGE)),
    o.Erase: (erasure.erase, require_erasure),
    o.SetSchedule: (schedules.set_schedule, require_schedule),
    o.PauseSchedule: (schedules.pause, require_schedule),
    o.RunSchedule: (schedules.run, require_schedule),
    o.End: (_end, require_user),
    o.EndWorker: (workers.end_worker, require_operator),
    # Connection commands. Single-job commands are frequent and have their own reply types.
    c.Put: (puts.put_job, require_put),
    c.BulkPut: (bulk_puts.put_bulk, require_put),
    c.PutMany: (puts.put_jobs, require(Right.PUT)),
    c.PutBack: (puts.put_back, None),  # sent by the node if the reply to a delete could not be sent
    c.Delete: (lambda q, s, x: jobs.delete(q, s, x.id, x.token), require_user),
    c.Release: (
        lambda q, s, x: jobs.release(q, s, x.id, x.token, x.delay_ms, x.pri),
        require_user,
    ),
    c.Bury: (lambda q, s, x: jobs.bury(q, s, x.id, x.token, x.pri), require_user),
    c.Touch: (lambda q, s, x: time_to_run.touch(q, s, x.id, x.token), require_user),
    c.KickJob: (lambda q, s, x: jobs.kick_job(q, s, x.id), require_user),
    c.PauseTube: (tubes.pause, require(Right.MANAGE)),
    c.Use: (connections.use, require_use),
    c.Watch: (connections.watch, require(Right.WORK)),
    c.Ignore: (connections.ignore, require_user),
    c.Reserve: (connections.reserve, require_user),  # checked for each watched tube
    c.ReserveJob: (connections.reserve_job, require_user),
    c.LogIn: (connections.log_in, None),
    c.Operate: (_operate, require_operator),
    c.ChangeAccess: (_change_access, require_operator),
}

#: Operations for which the gateway budgets the worst case. Their transitions charge the real cost.
_ESTIMATED = frozenset({o.Flow, o.StopReserving, o.End, o.EndWorker, o.Replay, o.Clear})


def charge_operation(queue: Queue, operation: o.Operation) -> None:
    """Charge an operation's budgeted cost, unless its transition charges the actual cost."""
    if type(operation) not in _ESTIMATED:
        queue.charge_to_batch(queue.costs.operation_cost(operation))


def check_permission(queue: Queue, session: AnySession, command: object) -> Refusal | None:
    """Return an error reply if a command or operation is not permitted, otherwise None."""
    _, check = TRANSITIONS[type(command)]
    if check is None or not queue.access.is_enabled:
        return None
    if not queue.access.is_valid_login(session.login, queue.now_ms):
        return r.NotAuthorized()
    return check(queue, session, command) if check is not require_user else None


def apply_command(queue: Queue, session: ConnectionSession, command: c.Command) -> r.Reply | None:
    """Apply a connection command. The reply is None if the session waits for a job."""
    operation: c.Command | o.Operation = command
    row = TRANSITIONS.get(type(command))
    if row is None:
        operation = TRANSLATIONS[type(command)](session, command)
        if type(command) is c.Perform:
            charge_operation(queue, operation)
        row = TRANSITIONS[type(operation)]
    return check_permission(queue, session, operation) or row[0](queue, session, operation)
