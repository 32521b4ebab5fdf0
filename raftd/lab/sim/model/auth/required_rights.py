"""Reference model of the rights that each command and operation requires (docs/operating/users.md).

The functions return the reply that rejects a command, or None.
"""

from typing import Any

from raftd.lab.sim.model.auth import users as access
from raftd.lab.sim.model.auth.users import NOT_AUTHORIZED, NOT_FOUND, Key, Model, Refusal

# Tags of operations (docs/reference/protocol.md).
_PUT, _RESERVE, _SUBSCRIBE, _DELETE, _KICK, _KICK_JOBS = 1, 2, 3, 6, 11, 12
_PAUSE, _DECLARE, _UNDECLARE, _SET_POLICIES, _REPLAY = 13, 14, 15, 17, 18
_SET_SCHEDULE, _PAUSE_SCHEDULE, _RUN_SCHEDULE, _CLEAR, _CANCEL_JOBS = 19, 20, 21, 22, 24
_ERASE = 34
_CLOSE_PARENTS, _DELETE_AND_PUT, _STORE_RECORD, _END_WORKER, _CHECKPOINT = 27, 28, 30, 31, 32
_EXPIRY_LEVEL = 9


def check_operation(model: Model, key: Key, operation: list[Any]) -> Refusal:
    """Check an operation. The rights on individual jobs are checked by `check_job`."""
    if not model.users:
        return None
    tag, *args = operation
    required: list[tuple[str, str]] = []
    if tag == _PUT:
        required = [("put", tube) for tube in [args[0], *(args[8] if len(args) > 8 else [])]]
    elif tag == _DELETE_AND_PUT:
        required = [("put", put[1]) for put in args[1]]
    elif tag == _CHECKPOINT:
        required = [("put", child[1]) for child in args[3:4] if child]
    elif tag == _STORE_RECORD:
        required = [("put", args[0])]
    elif tag in (_RESERVE, _SUBSCRIBE):
        required = [("work", tube) for tube in args[0]]
    elif tag in (_KICK, _PAUSE, _DECLARE, _UNDECLARE, _CLEAR):
        required = [("manage", args[0])]
    elif tag == _ERASE:
        is_allowed = access.overlaps(model, key, "manage", args[0])
        return None if is_allowed and not access.require(model, key) else [NOT_AUTHORIZED]
    elif tag == _END_WORKER:
        required = [("operate", "*")]
    elif tag == _SET_POLICIES:
        required = [("manage", tube) for tube, *_ in args[0]]
        required += [("put", policy[4]) for _, policy, *_ in args[0] if policy and policy[4]]
    elif tag == _REPLAY:
        selection, action, target, *_ = args
        required = [("manage", selection[0])]
        required += [("put", target)] if action == "move" and target else []
    elif tag in (_SET_SCHEDULE, _PAUSE_SCHEDULE, _RUN_SCHEDULE):
        return access.require(model, key) or _check_schedule(model, key, tag, *args)
    return access.require(model, key, *required)


def _check_schedule(model: Model, key: Key, tag: int, name: str, *args: Any) -> Refusal:
    tubes = [model.schedules[name]["plan"][0]] if name in model.schedules else []
    required = [("manage", tube) for tube in tubes]
    if tag == _SET_SCHEDULE and args[0] is not None:
        return access.require(model, key, *required, ("manage", args[0][0]), ("put", args[0][0]))
    caller = access.identity(model, access.find_login(model, key))
    if tag == _SET_SCHEDULE and (name, caller) in model.completed_schedules and not tubes:
        return None
    required += [("put", tube) for tube in tubes if tag == _RUN_SCHEDULE]
    return [NOT_FOUND] if not tubes or access.require(model, key, *required) else None


def check_job(model: Model, key: Key, tag: int, id: int, token: int = 0) -> Refusal:
    """Check an operation on one job."""
    if not model.users:
        return None
    if tag in (_KICK_JOBS, _CANCEL_JOBS):
        return access.require_job(model, key, "manage", id)
    if tag == _CLOSE_PARENTS:
        return access.require_job(model, key, "put", id)
    if tag == _DELETE:
        return access.require_delete(model, key, id, token)
    return access.require_reservation(model, key, id, token)


def expire_if_revoked(model: Model, key: Key, id: int, token: int) -> None:
    """Let a reservation expire whose holder was refused an operation for lack of the right."""
    job = model.find_reserved(key, id, token)
    if not (model.users and model.level >= _EXPIRY_LEVEL and job and job["holder"] == key):
        return
    if not access.allows(model, key, "work", job["tube"]):
        job["deadline"], job["has attempt"] = min(model.now_ms, job["deadline"]), True


def check_command(model: Model, session: dict[str, Any], command: list[Any]) -> Refusal:
    """Check a connection command. `command` is [tag, …], with the tags of `queue.py`."""
    if not model.users:
        return None
    key, used = session["key"], session["used"]
    match command:
        case [16 | 28 | 32, *_]:  # put back, log in, and perform, which checks its operation
            return None
        case _ if access.require(model, key):
            return [NOT_AUTHORIZED]
        case [1, *_, tube]:  # put
            return access.require(model, key, ("put", tube or used))
        case [33, *_]:  # a bulk put
            return access.require(model, key, ("put", used))
        case [2, tube]:  # use
            rights = ("put", "read", "manage")
            is_allowed = any(access.allows(model, key, right, tube) for right in rights)
            return None if is_allowed else [NOT_AUTHORIZED]
        case [3, tube]:  # watch
            return access.require(model, key, ("work", tube))
        case [6, id]:  # reserve a job by its id
            return access.require_job(model, key, "work", id)
        case [7, id, token]:  # delete
            return access.require_delete(model, key, id, token)
        case [8 | 9 | 10, id, *_, token]:  # release, bury, touch
            return access.require_reservation(model, key, id, token)
        case [11, _]:  # kick
            return access.require(model, key, ("manage", used))
        case [12, id]:  # kick a job
            return access.require_job(model, key, "manage", id)
        case [13 | 15 | 19, tube, *_]:  # pause, declare, undeclare
            return access.require(model, key, ("manage", tube))
        case [17 | 24, tube, *_]:  # put several jobs, put a unique job
            return access.require(model, key, ("put", tube))
        case [23, changes]:  # set policies
            return check_operation(model, key, [_SET_POLICIES, changes])
        case [25 | 26, operation]:  # replay, change a schedule
            return check_operation(model, key, operation)
        case [30, *_]:  # change users
            return access.require(model, key, ("operate", "*"))
    return None
