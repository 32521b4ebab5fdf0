"""Session permission checks (docs/operating/users.md).

Permissions are checked when a command is applied, so a change affects all later commands in the
log, on all nodes. Jobs are invisible to a session that has no permissions on their tube.
"""

from collections.abc import Callable, Iterable, Sequence
from typing import Any

from raftd.protocol.schema import commands as c
from raftd.protocol.schema import operations as o
from raftd.protocol.schema import replies as r
from raftd.protocol.schema.users import ALL_TUBES, Right
from raftd.server.jobs.model.job import Job, JobState
from raftd.server.jobs.model.session import AnySession, ConnectionSession
from raftd.server.jobs.model.tube import Tube
from raftd.server.jobs.state import Queue

Refusal = r.NotAuthorized | r.NotFound
#: Returns an error reply if a command or operation is not permitted, otherwise None.
Check = Callable[[Queue, Any, Any], Refusal | None]
#: A right, and the tube on which it is required.
Need = tuple[Right, str]

_PUT, _WORK, _RESERVED = Right.PUT, Right.WORK, JobState.RESERVED  # avoids slow enum lookups


def has_right(queue: Queue, session: AnySession, right: Right, tube: Tube) -> bool:
    """Return whether the session has `right` on the tube."""
    access = queue.access
    return not access.is_enabled or access.has_right(session.login, right, tube.name, queue.now_ms)


def identity(queue: Queue, session: AnySession) -> str:
    """Return the session's user (`Access.identity`), or "" if the cluster has no users."""
    return queue.access.identity(session.login, queue.now_ms) if queue.access.is_enabled else ""


def log_out(queue: Queue, session: AnySession) -> None:
    """End the login of a session that closes. Its user will own the errors of its jobs."""
    session.owner = identity(queue, session) if queue.rules.has_budgets else ""
    session.login = None


def permitted_tubes(queue: Queue, session: ConnectionSession) -> list[Tube]:
    """Return the watched tubes from which the session may reserve jobs.

    The result is cached until any user is added, modified or removed.
    """
    access = queue.access
    if session.permitted_tubes is None or session.permitted_tubes[0] != access.generation:
        tubes = access.tubes(session.login, Right.WORK, queue.now_ms)
        session.permitted_tubes = (
            access.generation,
            [tube for name, tube in session.watched.items() if name in tubes],
        )
    return session.permitted_tubes[1]


# -- jobs ---------------------------------------------------------------------------------------


def find_job(queue: Queue, session: AnySession, id: int, right: Right) -> Job | Refusal:
    """Return a job, or an error reply if it does not exist or the session lacks `right`."""
    job = queue.jobs.get(id)
    if job is None:
        return r.NotFound()
    if queue.access.is_enabled and not has_right(queue, session, right, job.tube):
        return refuse_job(queue, session, job)
    return job


def find_reserved_job(queue: Queue, session: AnySession, id: int, token: int) -> Job | Refusal:
    """Return the reserved job `id`, or an error reply if the session may not change it.

    The session must hold the reservation, or belong to the same user and supply its `token`.
    """
    job = queue.jobs.get(id)  # as in `find_job`, without the call
    if job is None:
        return r.NotFound()
    if queue.access.is_enabled and not has_right(queue, session, _WORK, job.tube):
        return refuse_job(queue, session, job)
    if job.state is not _RESERVED or token not in (0, job.token):
        return r.NotFound()
    if not token:
        return job if session.holds(job) else r.NotFound()
    if has_reserved(queue, session, job) or session.holds(job):
        return job
    return refuse_job(queue, session, job)


def find_alike(
    queue: Queue, session: AnySession, first: Job, held: Sequence[o.JobAndToken], start: int
) -> list[Job]:
    """Return `first`, which `find_reserved_job` has accepted, and the next jobs that are like it.

    These are the distinct jobs in `held` from the index `start`, for as long as their tokens are
    current, and they have the same tube, holder and user as `first`. `find_reserved_job` must not
    depend on any other property of a job.
    """
    jobs, find, find_user = {first.id: first}, queue.jobs.get, queue.access.holders.get
    tube, holder, user = first.tube, first.activity.holder, find_user(first.id)
    if has_reserved(queue, session, first):
        for index in range(start, len(held)):
            id, token = held[index]
            job = find(id)
            if job is None or job.state is not _RESERVED or job.token != token or id in jobs:
                break
            if job.tube is not tube or job.activity.holder != holder or find_user(id) != user:
                break
            jobs[id] = job
    return list(jobs.values())


def refuse_job(queue: Queue, session: AnySession, job: Job) -> Refusal:
    """Return the reply to a session that may not change `job`.

    A job that the session cannot read is reported as not found.
    """
    can_read = has_right(queue, session, Right.READ, job.tube)
    return r.NotAuthorized() if can_read and queue.rules.owns_reservations else r.NotFound()


def jobs_reserved(queue: Queue, session: AnySession, jobs: Iterable[Job]) -> None:
    """Store the user that reserved `jobs`."""
    if queue.rules.owns_reservations:
        holders, user = queue.access.holders, queue.access.identity(session.login, queue.now_ms)
        for job in jobs:
            holders[job.id] = user


def has_reserved(queue: Queue, session: AnySession, job: Job) -> bool:
    """Return whether `job` was reserved by the session's user or has no recorded owner."""
    holder = queue.access.holders.get(job.id)
    if holder is None or (session.login is not None and session.login.how == "node"):
        return True
    return holder == identity(queue, session)


# -- commands and operations --------------------------------------------------------------------


def _require(queue: Queue, session: AnySession, *required: Need) -> r.NotAuthorized | None:
    access, login = queue.access, session.login
    for right, tube in required:
        if not access.has_right(login, right, tube, queue.now_ms):
            return r.NotAuthorized()
    return None


def require_user(queue: Queue, session: AnySession, command: object) -> None:
    """Require only authentication, for commands that are session-local or do their own checks."""


class Requirement[Command]:
    """A check of the rights that `find` derives from a command alone."""

    __slots__ = ("find",)

    def __init__(self, find: Callable[[Command], Iterable[Need]]) -> None:
        self.find = find

    def __call__(self, queue: Queue, session: AnySession, command: Command) -> Refusal | None:
        return _require(queue, session, *self.find(command))


def require(right: Right) -> Check:
    """Require a permission on every tube that the command names."""

    def find(command: Any) -> list[Need]:
        if hasattr(command, "tubes"):
            return [(right, tube) for tube in command.tubes]
        return [(right, command.tube)]

    return Requirement(find)


def require_put(queue: Queue, session: ConnectionSession, put: c.Put | c.BulkPut) -> Refusal | None:
    tube = (type(put) is c.Put and put.tube) or session.used.name
    is_permitted = queue.access.has_right(session.login, _PUT, tube, queue.now_ms)
    return None if is_permitted else r.NotAuthorized()


@Requirement
def require_successors(step: o.DeleteAndPut) -> Iterable[Need]:
    return dict.fromkeys((Right.PUT, put.tube) for put in step.puts)


@Requirement
def require_child(checkpoint: o.Checkpoint) -> Iterable[Need]:
    return [] if checkpoint.child is None else [(Right.PUT, checkpoint.child.tube)]


def require_use(queue: Queue, session: ConnectionSession, use: c.Use) -> Refusal | None:
    """Require put, read or manage permission on the tube."""
    rights = (Right.PUT, Right.READ, Right.MANAGE)
    is_permitted = any(_require(queue, session, (right, use.tube)) is None for right in rights)
    return None if is_permitted else r.NotAuthorized()


@Requirement
def require_operator(command: c.Operate | c.ChangeAccess | o.EndWorker) -> Iterable[Need]:
    return [(Right.OPERATE, ALL_TUBES)]


@Requirement
def require_policies(operation: o.SetPolicies) -> Iterable[Need]:
    """Require manage permission on the tubes and put permission on their dead letter tubes."""
    policies = [change.policy for change in operation.changes if change.policy is not None]
    return [
        *((Right.MANAGE, change.tube) for change in operation.changes),
        *((Right.PUT, policy.dead_letter) for policy in policies if policy.dead_letter),
    ]


@Requirement
def require_replay(operation: o.Replay) -> Iterable[Need]:
    """Require manage permission on the replayed tube and put permission on an explicit target.

    Returning jobs to their source tubes needs no put permission, because those tubes' own policies
    dead-lettered the jobs.
    """
    target = operation.to if operation.action == "move" else ""
    return [(Right.MANAGE, operation.which.tube), *([(Right.PUT, target)] if target else [])]


def require_erasure(queue: Queue, session: AnySession, erase: o.Erase) -> Refusal | None:
    """Require manage permission on a tube of the pattern. The erasure checks each tube."""
    tubes = queue.access.tubes(session.login, Right.MANAGE, queue.now_ms)
    return None if tubes.overlaps(erase.tubes) else r.NotAuthorized()


def require_schedule(
    queue: Queue, session: AnySession, operation: o.ScheduleOperation
) -> Refusal | None:
    """Require manage and put permissions on the schedule's tube.

    Pausing, resuming and removing require only manage permission. If permission is denied, the
    schedule is reported as not found, unless the operation creates or replaces it. Users can remove
    the records of their own completed schedules.
    """
    existing = queue.schedules.by_name.get(operation.name)
    plan = operation.plan if isinstance(operation, o.SetSchedule) else None
    required: list[tuple[Right, str]] = []
    if existing is not None:
        required.append((Right.MANAGE, existing.plan.tube))
        if isinstance(operation, o.RunSchedule):
            required.append((Right.PUT, existing.plan.tube))
    if plan is not None:
        required += [(Right.MANAGE, plan.tube), (Right.PUT, plan.tube)]
    refused = _require(queue, session, *required)
    if plan is not None:
        return refused
    is_own_record = (
        isinstance(operation, o.SetSchedule)
        and (operation.name, identity(queue, session)) in queue.schedules.completed
    )
    return r.NotFound() if refused or (existing is None and not is_own_record) else None
