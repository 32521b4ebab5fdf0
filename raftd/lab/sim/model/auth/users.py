"""Reference model of users, permissions and quotas, used by `queue.py`.

A user is a dict:

| key | value |
|---|---|
| `since` | index of the entry that added the user |
| `password` | digest of the password, or None |
| `grants` | (right, pattern, is denied) for each grant |
| `tokens` | digest and expiry time (0: never) by name |
| `quota` | jobs per second, bytes per second, connections and tubes |
| `refilled` | log times in microseconds at which the job and byte quotas are replenished |

A login is [method, user, proof]. Functions that check a permission return the reply that rejects
the command, or None.
"""

from copy import deepcopy
from fnmatch import fnmatchcase
from typing import Any

# Reply tags (`raftd/protocol/schema/replies.py`).
NOT_FOUND, LOGGED_IN, NOT_AUTHORIZED, OVER_QUOTA = 10, 37, 38, 39
_ACCESS_REFUSED, _ACCESS_CHANGED = 53, 56
# Tags of changes (`raftd/protocol/schema/users.py`).
_ADD_USER, _REMOVE_USER, _SET_PASSWORD, _ADD_GRANT, _REMOVE_GRANT = range(1, 6)
_ADD_TOKEN, _REMOVE_TOKEN, _SET_QUOTA = range(6, 9)

_BURST_US = 5_000_000
_OWNER_LEVEL = 7
#: Feature level from which only created jobs are charged.
_CHARGE_LEVEL = 8

Model = Any  # avoids a circular import
Key = tuple[int, int]
Login = list[Any] | None
User = dict[str, Any]
Refusal = list[Any] | None


# -- logins -------------------------------------------------------------------------------------


def find_user(model: Model, login: Login) -> str:
    """Return the name of the user, or "" if the login is not valid."""
    if login is None:
        return ""
    method, claimed, proof = login
    if method == "node":
        return str(claimed)
    for name, user in model.users.items():
        if method == "token":
            is_valid = claimed in ("", name) and any(
                digest == proof and not 0 < expires <= model.now_ms
                for digest, expires in user["tokens"].values()
            )
        else:
            is_valid = claimed == name and (method != "password" or user["password"] == proof)
        if is_valid:
            return str(name)
    return ""


def identity(model: Model, login: Login) -> str:
    """Return an identifier that distinguishes users who had the same name, or ""."""
    name = find_user(model, login) if model.users else ""
    return f"{name} {model.users[name]['since']}" if name in model.users else name


def find_login(model: Model, key: Key) -> Login:
    """Return the login of a connection or of a client session."""
    session = model.sessions.get(key) if key[0] else model.clients.get(key[1])
    return session["login"] if session is not None else None


def log_in(model: Model, key: Key, session: dict[str, Any], login: list[Any]) -> list[Any]:
    name = find_user(model, login)
    session["login"] = login if name or not model.users else None
    return [LOGGED_IN, name] if session["login"] else [NOT_AUTHORIZED]


# -- rights -------------------------------------------------------------------------------------


def _is_granted(user: User, right: str, tube: str) -> bool:
    denials = [
        is_denied
        for granted, pattern, is_denied in user["grants"]
        if granted == right and fnmatchcase(tube, pattern)
    ]
    return bool(denials) and not any(denials)


def is_operator(user: User) -> bool:
    return _is_granted(user, "operate", "*")


def allows(model: Model, key: Key, right: str, tube: str) -> bool:
    """Return whether the session has the right on the tube."""
    if not model.users:
        return True
    name = find_user(model, find_login(model, key))
    # A valid login that belongs to no user belongs to a node, which has all rights.
    return _is_granted(model.users[name], right, tube) if name in model.users else bool(name)


def overlaps(model: Model, key: Key, right: str, pattern: str, is_denial: bool = False) -> bool:
    """Return whether a grant includes any tube of a name, or of a pattern that ends with `*`."""
    if (user := model.users.get(find_user(model, find_login(model, key)))) is None:
        return not is_denial
    starts = ("*", pattern[:-1]) if "*" in pattern else ()
    return any(
        (granted, is_denied) == (right, is_denial)
        and (fnmatchcase(pattern, tubes) or tubes.startswith(starts))
        for granted, tubes, is_denied in user["grants"]
    )


def require(model: Model, key: Key, *required: tuple[str, str]) -> Refusal:
    """Require a valid login, and each (right, tube)."""
    is_allowed = not model.users or (
        find_user(model, find_login(model, key))
        and all(allows(model, key, right, tube) for right, tube in required)
    )
    return None if is_allowed else [NOT_AUTHORIZED]


def require_job(model: Model, key: Key, right: str, id: int) -> Refusal:
    """Require a right on the tube of a job, if the job exists."""
    job = model.jobs.get(id)
    if job is None or allows(model, key, right, job["tube"]):
        return None
    return _refuse_job(model, key, job)


def require_reservation(model: Model, key: Key, id: int, token: int) -> Refusal:
    """Require the right to work on a job. Only the user who has reserved it can use its token."""
    job, login = model.jobs.get(id), find_login(model, key)
    if (
        job is not None
        and (job["state"], job["token"]) == ("reserved", token)
        and job["holder"] != key
        and job["user"] not in ("", identity(model, login))
        and (login is None or login[0] != "node")
    ):
        return _refuse_job(model, key, job)
    return require_job(model, key, "work", id)


def require_delete(model: Model, key: Key, id: int, token: int) -> Refusal:
    """Require `work` to delete a reserved job, and `manage` to delete any other job."""
    job = model.jobs.get(id)
    if job is None or token:
        return require_reservation(model, key, id, token)
    can_work, can_manage = (allows(model, key, right, job["tube"]) for right in ("work", "manage"))
    is_reserved = job["state"] == "reserved"
    if can_work if is_reserved else can_manage:
        return None
    if can_manage or (can_work and job["last holder"] == key):
        return [NOT_FOUND]
    return _refuse_job(model, key, job)


def _refuse_job(model: Model, key: Key, job: dict[str, Any]) -> list[Any]:
    is_visible = allows(model, key, "read", job["tube"]) and model.level >= _OWNER_LEVEL
    return [NOT_AUTHORIZED if is_visible else NOT_FOUND]


def job_reserved(model: Model, key: Key, job: dict[str, Any]) -> None:
    job["last holder"] = key
    job["user"] = identity(model, find_login(model, key)) if model.level >= _OWNER_LEVEL else ""


def scope_key(model: Model, key: Key, name: str) -> str:
    """Return the stored form of an idempotency key, which belongs to one user."""
    return f"{identity(model, find_login(model, key))}\n{name}" if model.users and name else name


# -- quotas -------------------------------------------------------------------------------------


def find_session_user(model: Model, key: Key) -> User | None:
    user: User | None = model.users.get(find_user(model, find_login(model, key)))
    return user


def _refilled_after(model: Model, user: User, jobs: int, size: int) -> list[int]:
    if not any(user["quota"][:2]):
        return list(user["refilled"])
    return [
        max(refilled, model.now_ms * 1_000) + (amount * 1_000_000 // rate if rate else 0)
        for refilled, amount, rate in zip(
            user["refilled"], (jobs, size), user["quota"][:2], strict=True
        )
    ]


def may_work(user: User | None) -> bool:
    return user is None or any(
        right == "work" and not denied for right, _, denied in user["grants"]
    )


def admit_put(model: Model, user: User | None, jobs: int, size: int) -> bool:
    """Return whether a put is within the burst allowance, or the allowance is unused."""
    now_us = model.now_ms * 1_000
    if user is None:
        return True
    after = _refilled_after(model, user, jobs, size)
    for old, new in list(zip(user["refilled"], after, strict=True))[not jobs :]:
        if old > now_us and new > now_us + _BURST_US:
            return False
    if model.level < _CHARGE_LEVEL:
        user["refilled"] = after
    return True


def jobs_created(model: Model, user: User | None, jobs: int, size: int) -> None:
    if user is not None and model.level >= _CHARGE_LEVEL:
        user["refilled"] = _refilled_after(model, user, jobs, size)


def can_declare(model: Model, key: Key, tube: str) -> bool:
    """Return whether the quota of the session's user allows declaring or keeping the tube."""
    user, owner = find_session_user(model, key), identity(model, find_login(model, key))
    is_counted = tube in model.kept_by_pause and model.owners[tube] == owner
    if user is None or tube in model.topics or is_counted:
        return True
    kept = {*model.topics, *model.kept_by_pause}
    return not 0 < user["quota"][3] <= sum(model.owners[name] == owner for name in kept)


# -- changes ------------------------------------------------------------------------------------


def change(
    model: Model,
    key: Key,
    session: dict[str, Any],
    changes: list[Any],
    methods: list[str] | None = None,
) -> list[Any]:
    """Apply all changes or none. The limits on the numbers of users and grants are not modelled."""
    users = deepcopy(model.users)
    digests = {digest for user in users.values() for digest, _ in user["tokens"].values()}
    for tag, name, *args in changes:
        if tag == _ADD_TOKEN:
            if args[1] in digests:
                return [_ACCESS_REFUSED, "token-exists", name]
            digests.add(args[1])
        if problem := _apply_change(model, users, tag, name, args):
            return [_ACCESS_REFUSED, problem, name]
    operators = {name: user for name, user in users.items() if is_operator(user)}
    affected = _find_affected_operators(model, changes) if model.users else list(operators)
    if methods and affected and not _can_log_in(operators, methods, session["login"]):
        return [_ACCESS_REFUSED, "no-operator", affected[0]]
    if not operators:
        return [_ACCESS_REFUSED, "no-operator", ""]
    model.users = users
    return [_ACCESS_CHANGED]


def _apply_change(model: Model, users: dict[str, User], tag: int, name: str, args: Any) -> str:
    """Change `users`. Return the reason if the change is invalid, otherwise ""."""
    if tag == _ADD_USER:
        if name in users:
            return "user-exists"
        users[name] = {"since": model.index, "password": None, "grants": [], "tokens": {}}
        users[name] |= {"quota": [0, 0, 0, 0], "refilled": [0, 0]}
        return ""
    if name not in users:
        return "no-user"
    user = users[name]
    if tag == _REMOVE_USER:
        del users[name]
    elif tag == _SET_PASSWORD:
        user["password"] = args[0] and args[0][1]
    elif tag == _SET_QUOTA:
        user |= {"quota": args[0], "refilled": [0, 0]}
    elif tag == _ADD_GRANT and args[0] not in user["grants"]:
        user["grants"].append(args[0])
    elif tag == _REMOVE_GRANT:
        if args[0] not in user["grants"]:
            return "no-grant"
        user["grants"].remove(args[0])
    elif tag == _ADD_TOKEN:
        token, digest, lifetime_ms = args
        if token in user["tokens"]:
            return "token-exists"
        user["tokens"][token] = (digest, lifetime_ms and model.now_ms + lifetime_ms)
    elif tag == _REMOVE_TOKEN and user["tokens"].pop(args[0], None) is None:
        return "no-token"
    return ""


def _find_affected_operators(model: Model, changes: list[Any]) -> list[str]:
    """Return the operators from whom the changes take a credential or the right to operate."""
    removals = (
        [_REMOVE_USER],
        [_SET_PASSWORD, None],
        [_REMOVE_GRANT, ["operate", "*", False]],
        [_ADD_GRANT, ["operate", "*", True]],
    )
    return [
        name
        for tag, name, *args in changes
        if (tag == _REMOVE_TOKEN or [tag, *args] in removals)
        and name in model.users
        and is_operator(model.users[name])
    ]


def _can_log_in(operators: dict[str, User], methods: list[str], login: Login) -> bool:
    usable = set()
    for user in operators.values():
        if user["password"] is not None:
            usable.add("password")
        if any(not expires for _, expires in user["tokens"].values()):
            usable.add("token")
    if login is not None and (login[0] == "node" or login[1] in operators):
        usable |= {login[0]} & {"node", "certificate"}
    return not usable.isdisjoint(methods)
