"""The text of a refusal: the user, the missing right, the tube, and the command that would help.

The state machine replies only `NotAuthorized`. The client's node derives the reason afterwards. It
names only the tubes that the client has named itself or may read. It also counts refused puts, for
the list of what needs attention.
"""

from collections.abc import Iterable, Iterator
from itertools import starmap

from raftd.common.reporting import format_command
from raftd.protocol.schema import commands as c
from raftd.protocol.schema import operations as o
from raftd.protocol.schema.users import ALL_TUBES, Right
from raftd.protocol.wire.peer import RefusedPuts
from raftd.server.jobs.auth.grants import Patterns, Tubes
from raftd.server.jobs.auth.permissions import Need, Requirement
from raftd.server.jobs.auth.users import User
from raftd.server.jobs.handlers.operation_table import TRANSITIONS
from raftd.server.jobs.model.job import JobState
from raftd.server.listeners.auth.read_permissions import Permissions
from raftd.server.node.node import Node

OPERATE: Need = (Right.OPERATE, ALL_TUBES)
OBSERVE_ALL: Need = (Right.OBSERVE, ALL_TUBES)

#: A command or an operation, or None if the listener no longer has it.
_Request = c.Command | o.Operation | None

_MAX_TUBES = 5
#: The right that an operation needs on the tubes of its jobs, if it is not `work`.
_JOB_RIGHTS = {o.KickJobs: Right.MANAGE, o.CancelJobs: Right.MANAGE, o.CloseParents: Right.PUT}


def explain(permissions: Permissions, *needs: Need) -> str:
    """Return the reason why a request with these needs was refused."""
    name = permissions.user
    user = permissions.node.machine.access.users.get(name or "")
    if user is None:
        return "not authorized: the login is not valid, or its user no longer exists"
    missing = [
        (right, tube)
        for right, tube in dict.fromkeys(needs)
        if not (
            user.is_allowed_everywhere(right)
            if tube == ALL_TUBES
            else permissions.allows(right, tube)
        )
    ]
    if not missing:
        return (
            f"not authorized: user {name} may not make this request "
            "(`raftd user whoami` shows the permissions)"
        )
    right, first = missing[0]
    tubes = [tube for each, tube in missing if each is right][:_MAX_TUBES]
    place = f" on {describe_tubes(tubes)}"
    if first == ALL_TUBES:
        place = "" if right is Right.OPERATE else " on all tubes"
    return (
        f"not authorized: user {name} lacks the right {right}{place}; "
        f"an operator can run `{find_remedy(user, right, tubes)}`"
    )


def describe_tubes(tubes: list[str]) -> str:
    return f"tube{'s' * (len(tubes) > 1)} {', '.join(tubes)}"


def find_remedy(user: User, right: Right, tubes: list[str]) -> str:
    """Return the command line that gives a user `right` on all `tubes`, or "" if they have it."""
    grants = [grant for grant in user.grants if grant.right is right]
    denials = [
        grant.tubes
        for grant in grants
        if grant.is_denied
        and (ALL_TUBES in tubes or any(map(Patterns([grant.tubes]).matches, tubes)))
    ]
    granted = Patterns([grant.tubes for grant in grants if not grant.is_denied])
    commands = [["revoke", user.name, right, *denials, "--deny"]] if denials else []
    if missing := [tube for tube in tubes if not granted.matches(tube)]:
        commands.append(["grant", user.name, right, *missing])
    return " && ".join(format_command(*command) for command in commands)


def record_refused_puts(permissions: Permissions, command: _Request) -> None:
    """Count the jobs that a refused command or operation would have put, if any."""
    command = command.what if isinstance(command, c.Perform) else command
    if jobs := _count_new_jobs(command):
        tubes = [tube for right, tube in _find_needs(permissions, command) if right is Right.PUT]
        record_refused_jobs(permissions, tubes, jobs)


def record_refused_jobs(permissions: Permissions, tubes: list[str], jobs: int) -> None:
    """Count the jobs of a refused put, if a valid user lacks the right on one of `tubes`."""
    missing = [tube for tube in tubes if not permissions.allows(Right.PUT, tube)]
    if missing and (user := permissions.user) is not None:
        permissions.node.observations.refusals.add(user, missing, jobs, permissions.now_ms)


def find_refused_puts(node: Node) -> Iterator[RefusedPuts]:
    """Yield the recent refusals of the users who still lack the right."""
    now_ms = Permissions(node, None).now_ms
    for name, found in node.observations.refusals.find(now_ms):
        if (user := node.machine.access.users.get(name)) is None:
            continue
        allowed = Tubes(user.grants, Right.PUT)
        if tubes := [tube for tube in found.tubes if tube not in allowed]:
            ages_s = ((now_ms - time_ms) // 1000 for time_ms in (found.first_ms, found.last_ms))
            yield RefusedPuts(name, tubes, found.jobs, *ages_s)


def _count_new_jobs(command: _Request) -> int:
    if isinstance(command, o.Put | c.PutMany):
        return len(command.jobs)
    if isinstance(command, o.DeleteAndPut):
        return sum(len(put.jobs) for put in command.puts)
    if isinstance(command, o.Checkpoint):
        return int(command.child is not None)
    return int(isinstance(command, c.Put | c.PutUnique))


def explain_commands(permissions: Permissions, commands: Iterable[_Request]) -> str:
    """Return the reason why one of these commands or operations was refused."""
    needs: list[Need] = []
    for command in commands:
        if isinstance(command, c.Perform | c.Replay | c.ChangeSchedule):
            command = command.what
        needs += _find_needs(permissions, command)
        if (name := _find_taken_name(permissions, command)) and all(
            starmap(permissions.allows, needs)
        ):
            return (
                f"the schedule name {name!r} is taken by a schedule that user "
                f"{permissions.user} may not manage: all users share these names, so choose another"
            )
    return explain(permissions, *needs)


def _find_taken_name(permissions: Permissions, command: _Request) -> str:
    """Return the name of the schedule that a command would replace without the right, or ""."""
    if not isinstance(command, o.SetSchedule) or command.plan is None:
        return ""
    existing = permissions.node.machine.schedules.by_name.get(command.name)
    is_taken = existing is not None and not permissions.allows(Right.MANAGE, existing.plan.tube)
    return command.name if is_taken else ""


def _find_needs(permissions: Permissions, command: _Request) -> Iterator[Need]:
    _, check = TRANSITIONS.get(type(command), (None, None))
    if isinstance(check, Requirement):
        for right, tube in check.find(command):
            # The node can have added a hidden dead letter tube to a policy.
            is_added = isinstance(command, o.SetPolicies) and right is Right.PUT
            if not is_added or permissions.can_read(tube):
                yield right, tube
    elif isinstance(command, c.Put | c.PutUnique) and command.tube:
        yield Right.PUT, command.tube
    elif isinstance(command, o.Erase):
        yield Right.MANAGE, command.tubes
    elif isinstance(command, o.SetSchedule) and command.plan is not None:
        yield from ((Right.MANAGE, command.plan.tube), (Right.PUT, command.plan.tube))
    for right, id in _find_jobs(command):
        job = permissions.node.machine.jobs.get(id)
        if job is not None and permissions.can_read(job.tube.name):
            is_removal = isinstance(command, o.Delete) and (id, 0) in command.jobs
            is_removal = is_removal and job.state is not JobState.RESERVED
            yield Right.MANAGE if is_removal else right, job.tube.name


def _find_jobs(command: _Request) -> Iterator[tuple[Right, int]]:
    """Yield the ids of the jobs that a command changes, with the right that this needs."""
    if isinstance(command, o.Put):
        yield Right.PUT, command.parent
    elif isinstance(command, o.DeleteAndPut):
        yield Right.WORK, command.job[0]
        yield from ((Right.PUT, put.parent) for put in command.puts)
    elif isinstance(command, o.Checkpoint):
        yield Right.WORK, command.job[0]
    elif isinstance(command, o.Signal):
        yield Right.MANAGE if command.replaces else Right.PUT, command.id
    elif isinstance(command, o.JobsOperation):
        right = _JOB_RIGHTS.get(type(command), Right.WORK)
        yield from ((right, job if isinstance(job, int) else job[0]) for job in command.jobs)
