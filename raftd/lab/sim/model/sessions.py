"""Reference model of client sessions, used by `queue.py`.

A session is a dict:

| key | value |
|---|---|
| `number`, `token`, `name` | identity |
| `login`, `owner` | the latest credentials, and the user to whom the session belongs |
| `epoch` | number of times a connection has attached |
| `connection` | node and session number of the attached connection, or None |
| `until` | expiry time while disconnected |
| `silent`, `patience` | as last reported by the client's node |
| `delivered`, `absent` | see `failures.py` |
| `last` | id of the last request |
| `answers` | unconfirmed replies by request id |
| `unconfirmed_reserves` | unconfirmed replies to reserves that had to wait |
| `waits` | waiting reserves, and subscriptions |
| `declared` | temporary tubes |
"""

from typing import Any

from raftd.lab.sim.model import (
    capacity,
    dependencies,
    failures,
    groups,
    policies,
    puts,
    schedules,
    tracking,
)
from raftd.lab.sim.model.auth import erasure
from raftd.lab.sim.model.auth import required_rights as rights
from raftd.lab.sim.model.auth import users as access
from raftd.lab.sim.model.steps import checkpoints, headroom
from raftd.lab.sim.model.tubes import tube_expiry, tube_sets

# Tags of operations and their replies (docs/reference/protocol.md).
PUT, RESERVE, SUBSCRIBE, FLOW, CANCEL, DELETE, RELEASE, FAIL, BURY, TOUCH = range(1, 11)
KICK, KICK_JOBS, PAUSE, DECLARE, UNDECLARE, END, SET_POLICIES, REPLAY = range(11, 19)
CLEAR, DEAD_LETTER, CANCEL_JOBS, START_JOBS, REPORT_PROGRESS = range(22, 27)
CLOSE_PARENTS, DELETE_AND_PUT, STORE_RECORD, END_WORKER, CHECKPOINT, SIGNAL = 27, 28, 30, 31, 32, 33
NOT_FOUND, KICKED, ATTACHED, TAKEN_OVER, JOBS, SUBSCRIBED, PUSHED = 10, 13, 21, 22, 23, 24, 25
UNCHANGED_JOBS, TOO_MANY, FLOWING, ENDED, REQUEST_REPLY, DISMISSED = 26, 27, 28, 29, 30, 71
SESSION_REQUEST, ERASE = 22, 34
DAMAGE_ERROR = "the body is damaged on disk, and no connected node has an intact copy"

_MAX_REPLIES = 1_024
_MAX_WAITING = 128
_MAX_SUBSCRIPTIONS = 16
_MAX_CREDIT = 1_000
_MAX_TUBES = 256
_MAX_BYTES = 1 << 20
_ATTEMPTS_LEVEL = _BACKOFF_LEVEL = 7
#: Feature level from which a stored reply is repeated even if the user has lost the right.
_REPEAT_LEVEL = 8
#: Feature level from which a pause keeps its tube.
_PAUSES_LEVEL, _PAUSE_QUOTA_LEVEL = 10, 11
#: Feature level from which the periods of a session begin again after an outage.
_SILENCE_LEVEL = 11
#: From this level on, a delivery has the time of the put, marks the last attempt, and counts the
#: checkpoints.
_LAST_ATTEMPT_LEVEL = 12
_DEFAULT_BACKOFF = {"backoff": [100], "factor": 2_000, "longest": 10_000}

Model = Any  # avoids a circular import
Session = dict[str, Any]
Wait = dict[str, Any]
Job = dict[str, Any]


def attach(
    model: Model, node: int, number: int, token: bytes, login: access.Login, name: str = ""
) -> None:
    """Attach a connection to a session, unless the session belongs to another user."""
    session = next(
        (session for session in model.clients.values() if session["token"] == token), None
    )
    owner = access.identity(model, login)
    if model.users and (not owner or (session is not None and session["owner"] not in ("", owner))):
        model.add_reply((node, number), ["attach"], [access.NOT_AUTHORIZED])
        return
    previous = attached(model, node, number)
    if previous is not None:
        detach(model, previous)
    if session is None:
        model.last_client += 1
        session = {
            "number": model.last_client,
            "key": (0, model.last_client),
            "token": token,
            "epoch": 0,
            "last": 0,
            "patience": 0,
            "delivered": None,
            "answers": {},
            "unconfirmed_reserves": {},
            "waits": [],
            "declared": set(),
        }
        model.clients[model.last_client] = session
    elif session["connection"] is not None:
        session["delivered"] = None
        _send(model, session, [TAKEN_OVER], ["attach"])
        _suspend(model, session)
    elif session["number"] in model.detaching:
        model.detaching.remove(session["number"])
        _suspend(model, session)
    if session["delivered"] is None and model.level >= failures.LEVEL:
        session["delivered"] = model.last_token
    session |= {"name": name, "login": login, "owner": owner, "silent": False, "absent": 0}
    session |= {"connection": (node, number), "until": None, "epoch": session["epoch"] + 1}
    _send(
        model, session, [ATTACHED, session["number"], session["epoch"], session["last"]], ["attach"]
    )


def attached(model: Model, node: int, number: int) -> Session | None:
    found: list[Session] = [
        session for session in model.clients.values() if session["connection"] == (node, number)
    ]
    return found[0] if found else None


def set_liveness(model: Model, session: Session, is_silent: bool, patience_ms: int) -> None:
    model.work_units += watching(session) * model.cost["tube"]
    session |= {"silent": is_silent, "patience": patience_ms}
    session["absent"] = failures.find_absence(model, session) if is_silent else 0
    for wait in list(session["waits"]):
        if is_silent:
            wait["orders"] = {}
        elif wait in session["waits"] and not wait["suspended"]:
            _serve_now(model, session, wait)


def detach(
    model: Model, session: Session, delivered: int | None = None, is_gone: bool = False
) -> None:
    session |= {"silent": False, "patience": 0 if is_gone else session["patience"]}
    tokens: list[Any] = [session["delivered"], delivered]
    session["delivered"] = None if None in tokens else max(tokens)
    session |= {"connection": None, "absent": failures.find_absence(model, session)}
    model.detaching.append(session["number"])


def suspend_detached(model: Model) -> None:
    while model.detaching and model.remaining_units > 0:
        session = model.clients[model.detaching.pop(0)]
        model.spend(model.cost["session_close"])
        _suspend(model, session)
        _wait_for_return(model, session)


def _wait_for_return(model: Model, session: Session) -> None:
    periods = [model.session_timeout_ms]
    periods += [session["patience"]] if model.reserved_by(session["key"]) else []
    session["until"] = model.now_ms + max(periods)


def _begins_again(model: Model, due_ms: int) -> bool:
    return model.level >= _SILENCE_LEVEL and tube_expiry.is_after_outage(model, due_ms)


def session_timed_out(model: Model, session: Session) -> None:
    if _begins_again(model, session["until"]):
        _wait_for_return(model, session)
    else:
        end(model, session)


def ttr_ended(model: Model, job: Job) -> None:
    node, _ = job["holder"] or (None, None)
    if (
        node == 0
        and _begins_again(model, job["deadline"])
        and access.allows(model, job["holder"], "work", job["tube"])
    ):
        job["started"] += 0 if job["fails_at"] else model.now_ms - job["deadline"]
        job |= {"deadline": model.now_ms + job["ttr"], "has attempt": True}
        return
    job["timeouts"] += 1
    model.timeouts += 1
    job_timed_out(model, job, "the time to run expired")


def _suspend(model: Model, session: Session) -> None:
    model.spend(watching(session) * model.cost["tube"])
    for wait in session["waits"]:
        wait |= {"suspended": True, "orders": {}}


def watching(session: Session) -> int:
    return sum(len(wait["tubes"]) for wait in session["waits"])


def end(model: Model, session: Session, releases: bool = False) -> None:
    model.spend((watching(session) + len(session["declared"])) * model.cost["tube"])
    for wait in session["waits"]:
        _keep_prefetched(model, wait)
    number = session["number"]
    waits = session["waits"]
    while waits:
        tube_sets.wait_ended(model, waits.pop(0))
    del model.clients[number]
    if number in model.detaching:
        model.detaching.remove(number)
    closed: Session = {
        "key": (0, number),
        "incarnation": 0,
        "used": "default",
        "watched": [],
        "wait": None,
        "warn": None,
        "held": [],
        "delivered": session["delivered"],
        "absent": session["absent"],
        "name": session["name"] if model.level >= tracking.LEVEL else "",
        "login": session["login"],
    }
    model.close(closed | {"releases": releases})


def apply_request(
    model: Model,
    node: int,
    number: int,
    id: int,
    answered: int,
    waiting: list[int],
    operation: list[Any],
) -> None:
    session = attached(model, node, number)
    if session is None:
        return
    model.work_units += _count_units(model, operation)
    for known, reply in session["answers"].items():
        if known < answered and known in waiting and reply[0] == JOBS:
            session["unconfirmed_reserves"][known] = reply[1]
    session["answers"] = {
        known: reply for known, reply in session["answers"].items() if known >= answered
    }
    session["unconfirmed_reserves"] = {
        known: jobs
        for known, jobs in session["unconfirmed_reserves"].items()
        if known >= answered or known in waiting
    }
    for wait in session["waits"]:
        wait["recent_timeouts"] = 0
    refusal = rights.check_operation(model, session["key"], operation)
    if id <= session["last"]:
        is_stored = id in session["answers"] and operation[0] != RESERVE
        if refusal is None or (is_stored and model.level >= _REPEAT_LEVEL):
            _repeat_reply(model, session, id, operation)
        else:
            _send_reply(model, session, id, refusal)
        return
    session["last"] = id
    model.applied_requests.append((session["token"], id, operation))
    if len(session["answers"]) + len(session["unconfirmed_reserves"]) >= _MAX_REPLIES:
        _send_reply(model, session, id, [TOO_MANY])
        return
    tag, *args = operation
    if tag == END:
        _send_reply(model, session, id, [ENDED])
        (keeps_jobs,) = args
        if keeps_jobs:
            for job in model.reserved_by(session["key"]):
                job["holder"] = None
        end(model, session, releases=True)
        return
    reply = refusal or _OPERATIONS[tag](model, session, id, *args)
    if reply is None:
        return
    session["answers"][id] = (
        [JOBS, [(job[0], job[1]) for job in reply[1]]] if reply[0] == JOBS else reply
    )
    _send_reply(model, session, id, reply)
    if tag in (SUBSCRIBE, FLOW):
        for wait in session["waits"]:
            if wait["request_id"] == (id if tag == SUBSCRIBE else args[0]) and wait["subscription"]:
                _serve_now(model, session, wait)


def perform(model: Model, session: Session, operation: list[Any]) -> Any:
    """Apply an operation submitted outside a client session."""
    model.work_units += _count_units(model, operation)
    tag, *args = operation
    refusal = rights.check_operation(model, session["key"], operation)
    return refusal or _OPERATIONS[tag](model, session, 0, *args)


def _count_units(model: Model, operation: list[Any]) -> int:
    tag, *args = operation
    cost = model.cost
    if tag == PUT:
        copies = len(args[8]) if len(args) > 8 else 0
        return int(len(args[1]) * (1 + copies) * cost["job"] + copies * cost["command"])
    if tag == DELETE_AND_PUT:
        jobs = sum(len(put[2]) for put in args[1])
        return int((1 + len(args[1])) * cost["command"] + jobs * cost["job"])
    if tag == CHECKPOINT and any(args[3:4]):  # it has a child
        return int(cost["command"] + 2 * cost["job"])
    if tag in (STORE_RECORD, CHECKPOINT, SIGNAL):
        return int(cost["job"])
    if tag == RESERVE:
        tubes, count, *_ = args
        return int(
            count * (cost["reservation"] + len(tubes) * cost["tube"]) + len(tubes) * cost["tube"]
        )
    if tag == SUBSCRIBE:
        return 2 * len(args[0]) * int(cost["tube"])
    if tag == SET_POLICIES:
        return len(args[0]) * int(cost["job"])
    if tag == KICK_JOBS:
        return len(args[0]) * int(cost["kick"])
    if tag == ERASE:
        return int(4_000 * cost["tube"] + 200 * (cost["kick"] + cost["eviction"]))
    if tag == KICK:
        return int(cost["kick"])
    return len(args[0]) * int(cost["command"]) if tag in _JOB_OPERATIONS else 0


def _repeat_reply(model: Model, session: Session, id: int, operation: list[Any]) -> None:
    for wait in session["waits"]:
        if wait["request_id"] == id and not wait["subscription"]:
            if wait["suspended"]:
                wait["suspended"] = False
                _join_queues(model, wait)
                _serve_now(model, session, wait)
            return
    reply = session["answers"].get(id)
    if reply is None and id in session["unconfirmed_reserves"]:
        reply = [JOBS, session["unconfirmed_reserves"][id]]
    if reply is None:
        reply = [TOO_MANY]
    elif reply[0] == JOBS and operation[0] == RESERVE and _are_set_aside(model, reply[1]):
        session["answers"].pop(id, None)
        session["unconfirmed_reserves"].pop(id, None)
        reply = _reserve(model, session, id, *operation[1:])
        if reply is None:
            return
        jobs = reply[1] if reply[0] == JOBS else []
        session["unconfirmed_reserves"][id] = [(job[0], job[1]) for job in jobs]
    elif reply[0] == JOBS:
        reply = [JOBS, _find_still_reserved(model, session, reply[1])]
    _send_reply(model, session, id, reply)


def _are_set_aside(model: Model, held: list[tuple[int, int]]) -> bool:
    buried = {(job["id"], job["token"]) for job in model.in_state("buried")}
    return model.level >= capacity.LEVEL and bool(held) and buried.issuperset(held)


def set_aside(model: Model, node: int, number: int, id: int, token: int, request_id: int) -> None:
    """Bury a job that a node has withheld, and refund the credit of its subscription."""
    job = model.jobs.get(id)
    if job and job["token"] == token and job["state"] != "buried" and job["cleanup"] != "children":
        job["buries"] += job["state"] == "reserved"
        job["ended by"] = ""
        failures.keep_error(model, job, DAMAGE_ERROR)
        if not tracking.remove_if_cancelled(model, job):
            model.bury(job)
    if (session := attached(model, node, number)) is None:
        return
    for wait in session["waits"]:
        tokens = [pushed[1] for pushed in wait["unconfirmed"]]
        if wait["request_id"] == request_id and not wait["suspended"] and token in tokens:
            was_served = can_receive_jobs(wait)
            wait["unconfirmed"][tokens.index(token)] = (id, 0, 0)
            wait["credit"] += 1
            if not was_served:
                _serve_now(model, session, wait)
            return


def _send(model: Model, session: Session, reply: list[Any], operation: list[Any]) -> None:
    if session["connection"] is not None:
        model.add_reply(session["connection"], operation, reply)


def _send_reply(model: Model, session: Session, id: int, reply: list[Any]) -> None:
    _send(model, session, [REQUEST_REPLY, id, reply], [SESSION_REQUEST, session["token"], id])


def _describe_job(model: Model, job: dict[str, Any]) -> list[Any]:
    is_last = policies.is_last_attempt(model, job)
    newest_fields = [job["created"], is_last, headroom.count_for_delivery(model, job)]
    return [
        job["id"],
        job["token"],
        job["tube"],
        job["body"],
        job["pri"],
        job["ttr"],
        policies.attempts(job),
        job["reserves"],
        job["headers"],
        tracking.find_time_limit(model, job),
        job["cancelled"] or tracking.needs_cleanup(job),
        job["group"],
        job["parent"],
        dependencies.describe_children(model, job["id"]),
        policies.find_ttl_left(model, job),
        *(newest_fields if model.level >= _LAST_ATTEMPT_LEVEL else [None] * 3),
        job["traits"],
        tracking.needs_cleanup(job),
        headroom.must_pause(model, job),
    ]


def _count_delivery_bytes(job: Job) -> int:
    size = len(job["body"]) + len(job["traits"]) + len(job["group"])
    return size + tracking.count_header_bytes(job["headers"])


def _find_still_reserved(
    model: Model, session: Session, held: list[tuple[int, int]]
) -> list[list[Any]]:
    jobs = [(model.jobs.get(id), token) for id, token in held]
    return [
        _describe_job(model, job)
        for job, token in jobs
        if job is not None
        and job["state"] == "reserved"
        and job["token"] == token
        and access.allows(model, session["key"], "work", job["tube"])
    ]


def _reserve(
    model: Model,
    session: Session,
    id: int,
    tubes: list[str],
    count: int,
    timeout_ms: int | None,
    takes_turns: bool = False,
    worker_name: str = "",
) -> list[Any] | None:
    takes_turns &= model.level >= groups.TURNS_LEVEL
    if worker_name and "watched" in session and model.level >= tracking.NAMES_LEVEL:
        session["name"] = worker_name
    for tube in model.leases.keys() & tubes:
        model.leases[tube]["used"] = model.now_ms
    reserved: list[list[Any]] = []
    size = 0
    while len(reserved) < count and size < _MAX_BYTES and not session.get("silent"):
        if (job := groups.choose(model, tubes, "turns" if takes_turns else "age")) is None:
            break
        model.reserve(session["key"], job)
        if takes_turns:
            model.turns[job["tube"]] = job["token"]
        reserved.append(_describe_job(model, job))
        size += _count_delivery_bytes(job)
    if reserved or timeout_ms == 0:
        return [JOBS, reserved]
    if "watched" in session:  # a connection
        reply: list[Any] | None = [JOBS, []]
        if tubes:
            reply = model.wait_for_job(session, [RESERVE, tubes, count, timeout_ms])
        return reply
    if sum(not wait["subscription"] for wait in session["waits"]) >= _MAX_WAITING:
        return [TOO_MANY]
    until = None if timeout_ms is None else model.now_ms + timeout_ms
    wait = _new_wait(model, session, id, tubes, 1, subscription=False, until=until)
    if wait is None:
        return [TOO_MANY]
    wait["takes_turns"] = takes_turns
    _join_queues(model, wait)
    return None


def _new_wait(
    model: Model,
    session: Session,
    id: int,
    tubes: list[str],
    credit: int,
    subscription: bool,
    until: int | None = None,
) -> Wait | None:
    tubes = list(dict.fromkeys(tubes))
    if watching(session) + len(tubes) > _MAX_TUBES:
        return None
    wait = {
        "request_id": id,
        "client": session["number"],
        "tubes": tubes,
        "credit": credit,
        "subscription": subscription,
        "until": until,
    }
    wait |= {"suspended": False, "set": None, "orders": {}, "pushed": 0, "unconfirmed": []}
    wait |= {"concurrency": 0, "recent_timeouts": 0, "tokens": [], "reports_start": False}
    session["waits"].append(wait)
    return wait


def _join_queues(model: Model, wait: Wait) -> None:
    for tube in wait["tubes"]:
        if tube not in wait["orders"] and not model.clients[wait["client"]]["silent"]:
            wait["orders"][tube] = model.next_order()


def unfinished(model: Model, wait: Wait) -> list[int]:
    """Return the tokens of a subscription's outstanding reservations."""
    reserved = {job["token"] for job in model.in_state("reserved")}
    return [token for token in wait["tokens"] if token in reserved]


def _prefetched(model: Model, wait: Wait) -> list[int]:
    return unfinished(model, wait)[max(0, wait["concurrency"] - wait["recent_timeouts"]) :]


def _keep_prefetched(model: Model, wait: Wait) -> None:
    """Mark the jobs that the client had not started when its subscription ended."""
    model.prefetched |= set(_prefetched(model, wait))


def job_timed_out(model: Model, job: Job, error: str, is_time_limit: bool = False) -> None:
    """End a reservation whose time to run or time limit has expired."""
    is_prefetched = job["token"] in model.prefetched
    for wait in model.client_waits():
        if job["token"] in _prefetched(model, wait):
            is_prefetched = True
        elif job["token"] in unfinished(model, wait):
            wait["recent_timeouts"] += 1
    node, number = job["holder"] or (None, None)
    holder = model.clients.get(number) if node == 0 else model.sessions.get(job["holder"])
    failures.interrupt(model, job, holder or {}, error, is_prefetched, is_time_limit)


def time_limit_expired(model: Model, job: Job) -> None:
    tracking.notify_worker(model, job, "time_limit")
    job_timed_out(model, job, tracking.describe_time_limit(job), is_time_limit=True)


def can_receive_jobs(wait: Wait) -> bool:
    return (
        not wait["suspended"]
        and wait["credit"] > 0
        and sum(size for _, _, size in wait["unconfirmed"]) < _MAX_BYTES
    )


def _subscribe(
    model: Model,
    session: Session,
    id: int,
    tubes: list[str],
    credit: int,
    concurrency: int = 0,
    reports_start: bool = False,
    takes_turns: bool = False,
) -> list[Any]:
    if (
        credit > _MAX_CREDIT
        or sum(wait["subscription"] for wait in session["waits"]) >= _MAX_SUBSCRIPTIONS
    ):
        return [TOO_MANY]
    shared = list(dict.fromkeys(tubes)) if tube_sets.needs_set(model, tubes, takes_turns) else []
    watched = sum(len(wait["set"]["tubes"]) for wait in session["waits"] if wait["set"])
    if watched + len(shared) > tube_sets.MAX_SESSION_TUBES:
        return [TOO_MANY]
    wait = _new_wait(model, session, id, [] if shared else tubes, credit, subscription=True)
    if wait is None:
        return [TOO_MANY]
    if shared:
        wait["set"] = tube_sets.find_or_create(model, shared, takes_turns)
    _set_concurrency(model, wait, concurrency)
    wait["reports_start"] = reports_start and model.level >= tracking.LEVEL
    wait["takes_turns"] = takes_turns and model.level >= groups.TURNS_LEVEL
    return [SUBSCRIBED]


def _set_concurrency(model: Model, wait: Wait, concurrency: int) -> None:
    if concurrency > 0 and model.level >= _ATTEMPTS_LEVEL:
        wait["concurrency"] = min(concurrency, _MAX_CREDIT)


def _flow(
    model: Model,
    session: Session,
    id: int,
    subscription: int,
    received: int,
    credit: int,
    concurrency: int = 0,
) -> list[Any]:
    for wait in session["waits"]:
        if wait["request_id"] == subscription and wait["subscription"]:
            first = wait["pushed"] - len(wait["unconfirmed"]) + 1
            wait["unconfirmed"] = [
                job for number, job in enumerate(wait["unconfirmed"], first) if number > received
            ]
            _set_concurrency(model, wait, concurrency)
            model.work_units += len(wait["tubes"]) * model.cost["tube"]
            if wait["credit"] + credit > _MAX_CREDIT:
                return [TOO_MANY]
            wait["credit"] += credit
            return [FLOWING]
    return [NOT_FOUND]


def _serve_now(model: Model, session: Session, wait: Wait) -> None:
    if wait["suspended"]:
        wait["suspended"] = False
        first = wait["pushed"] - len(wait["unconfirmed"]) + 1
        for number, (id, token, _) in enumerate(wait["unconfirmed"], first):
            for job in _find_still_reserved(model, session, [(id, token)]):
                _send_reply(model, session, wait["request_id"], [PUSHED, number, job])
        for place, (id, token, _) in enumerate(wait["unconfirmed"]):
            if token and not _find_still_reserved(model, session, [(id, token)]):
                wait["unconfirmed"][place] = (id, 0, 0)
                wait["credit"] += 1
    if not can_receive_jobs(wait) or session["silent"]:
        return
    if wait["set"]:
        model.rejoin_set(wait)
    else:
        _join_queues(model, wait)
        _dispatch_to(model, wait)


def _dispatch_to(model: Model, wait: Wait) -> None:
    tubes = [tube for tube in wait["tubes"] if model.in_state("ready", tube)]
    order = "turns" if wait["takes_turns"] else "listed" if wait["subscription"] else "age"
    if model.level >= groups.TURNS_LEVEL and (order != "listed" or len(tubes) > 1):
        while tubes and wait in model.waiters(tubes[0]) and model.remaining_units > 0:
            model.spend(len(tubes) * model.cost["tube"])
            if (job := groups.choose(model, tubes, order)) is None:
                return
            serve(model, job["tube"], wait, job)
        unsorted, tubes = tubes, []
        while job := groups.find_next(model, [one for one in unsorted if one not in tubes], order):
            tubes.append(job["tube"])
    for tube in tubes:
        model.dispatch(tube)


def serve(model: Model, tube: str, wait: Wait, job: dict[str, Any]) -> None:
    """Reserve the job for the waiting session, or suspend the session if it is disconnected."""
    session = model.clients[wait["client"]]
    if session["connection"] is None:
        _suspend(model, session)
        return
    if not access.allows(model, session["key"], "work", tube):
        model.spend(model.cost["reservation"] + len(wait["tubes"]) * model.cost["tube"])
        _refuse_wait(model, session, wait)
        return
    is_busy = 0 < wait["concurrency"] <= len(unfinished(model, wait)) + wait["recent_timeouts"]
    model.reserve(session["key"], job, is_started=not (wait["reports_start"] or is_busy))
    if wait["takes_turns"]:
        model.turns[tube] = job["token"]
    if not wait["subscription"]:
        session["waits"].remove(wait)
        # Drop unused tubes now, before the next timer can unpause one of them.
        model.drop_unused_tubes()
        session["unconfirmed_reserves"][wait["request_id"]] = [(job["id"], job["token"])]
        _send_reply(model, session, wait["request_id"], [JOBS, [_describe_job(model, job)]])
        return
    if wait["concurrency"] and len(unfinished(model, wait)) < _MAX_CREDIT:
        wait["tokens"].append(job["token"])
    wait["credit"] -= 1
    wait["pushed"] += 1
    wait["unconfirmed"].append((job["id"], job["token"], _count_delivery_bytes(job)))
    if can_receive_jobs(wait):
        wait["orders"][tube_sets.LINE if wait["set"] else tube] = model.next_order()
    else:
        model.spend(len(wait["tubes"]) * model.cost["tube"])
        wait["orders"] = {}
    _send_reply(
        model, session, wait["request_id"], [PUSHED, wait["pushed"], _describe_job(model, job)]
    )


def _refuse_wait(model: Model, session: Session, wait: Wait) -> None:
    """End a wait whose user has lost the right to work."""
    _keep_prefetched(model, wait)
    session["waits"].remove(wait)
    tube_sets.wait_ended(model, wait)
    model.drop_unused_tubes()
    if not wait["subscription"]:
        session["unconfirmed_reserves"][wait["request_id"]] = []
    _send_reply(model, session, wait["request_id"], [access.NOT_AUTHORIZED])


def timed_out(model: Model, number: int, id: int) -> None:
    session = model.clients[number]
    (wait,) = (wait for wait in session["waits"] if wait["request_id"] == id)
    model.spend(len(wait["tubes"]) * model.cost["tube"])
    _end_reserve(model, session, wait)


def _end_reserve(model: Model, session: Session, wait: Wait) -> None:
    session["waits"].remove(wait)
    model.drop_unused_tubes()
    session["unconfirmed_reserves"][wait["request_id"]] = []
    if not wait["suspended"]:
        _send_reply(model, session, wait["request_id"], [JOBS, []])


def _cancel(model: Model, session: Session, id: int, which: int) -> list[Any]:
    for wait in session["waits"]:
        if wait["request_id"] == which:
            model.work_units += len(wait["tubes"]) * model.cost["tube"]
            if not wait["subscription"]:
                _end_reserve(model, session, wait)
                return [JOBS, []]
            _keep_prefetched(model, wait)
            session["waits"].remove(wait)
            tube_sets.wait_ended(model, wait)
            return [
                JOBS,
                _find_still_reserved(
                    model, session, [(job, token) for job, token, _ in wait["unconfirmed"]]
                ),
            ]
    return [NOT_FOUND]


def _for_each_job(tag: int, change: Any) -> Any:
    """Return a handler that calls `change` for each job and reports the unchanged jobs."""

    def apply(model: Model, session: Session, id: int, jobs: list[Any], *args: Any) -> list[Any]:
        key, jobs = session["key"], [[job] if isinstance(job, int) else job for job in jobs]
        results = args[4] if tag == DELETE and len(args) > 4 else []
        args = args[:1] + args[2:4] if tag == DELETE else args  # reports do not affect the state
        options = [(result, *args[1:]) for result in results] or [args] * len(jobs)
        if tag == DELETE and (refusal := puts.admit_results(model, key, jobs, *args[:1])):
            return refusal
        named = {job[0]: model.jobs[job[0]] for job in jobs if job[0] in model.jobs}
        removable = {
            id: job["tube"]
            for id, job in named.items()
            if (tag == CANCEL_JOBS and not job["cancelled"])
            or (tag == DELETE and job["state"] != "reserved")
        }
        unmarked = {id for id, job in named.items() if not job["cleanup"]}
        replies = [
            rights.check_job(model, key, tag, *job) or change(model, key, *job, *own)
            for job, own in zip(jobs, options, strict=True)
        ]
        unchanged = [
            job[0]
            for job, reply in zip(jobs, replies, strict=True)
            if reply in ([NOT_FOUND], [access.NOT_AUTHORIZED])
        ]
        for job_id, tube in removable.items():
            job = model.jobs.get(job_id)
            if job is None or job["cancelled"] or (job["cleanup"] and job_id in unmarked):
                tracking.count_removal(model, tube, 1, is_bulk=len(jobs) > 1)
        for job in jobs:
            if len(job) > 1 and job[0] in unchanged:
                rights.expire_if_revoked(model, key, *job)
        if [access.NOT_AUTHORIZED] in replies and len(unchanged) == len(jobs) and tag != TOUCH:
            return [access.NOT_AUTHORIZED]
        return [UNCHANGED_JOBS, unchanged]

    return apply


def _if_reserved(change: Any) -> Any:
    """Return a function that calls `change` with a job if its reservation is valid."""

    def apply(model: Model, key: tuple[int, int], id: int, token: int, *args: Any) -> Any:
        job = model.find_reserved(key, id, token)
        if job is None:
            return [NOT_FOUND]
        job["ended by"] = access.identity(model, access.find_login(model, key))
        return change(model, job, *args)

    return apply


def _fail(
    model: Model,
    job: Job,
    delay_ms: int,
    error: str,
    unless_backoff: bool = False,
    default_backoff: bool = False,
    traceback: str = "",
    lacks_room: bool = False,
    until: list[Any] | None = None,
) -> None:
    can_repeat = policies.policy_field(model, job, "max_attempts") != 1
    if (lacks_room or job["lacks room"]) and can_repeat and model.level >= groups.TURNS_LEVEL:
        failures.postpone(model, job, delay_ms, error)
        return
    if until is not None:
        job["delay"] = delay_ms if checkpoints.suspend(model, job, *until) else 0
        groups.make_retry(model, job)
        _keep_failure(model, job, error, traceback)
        job["releases"] += 1
        policies.requeue(model, job, job["delay"])
        return
    groups.make_retry(model, job)
    has_backoff = policies.policy_field(model, job, "backoff")
    job["delay"] = 0 if unless_backoff and has_backoff else delay_ms
    if default_backoff and not has_backoff and not delay_ms and model.level >= _BACKOFF_LEVEL:
        job["delay"] = policies.delay(_DEFAULT_BACKOFF, job["id"], policies.attempts(job) + 1)
    if not delay_ms and (default_backoff or not unless_backoff):
        job["delay"] = failures.find_default_delay(model, job) or job["delay"]
    _keep_failure(model, job, error, traceback)
    policies.job_failed(model, job, job["delay"])


def _dead_letter(model: Model, job: Job, error: str, traceback: str = "") -> None:
    groups.make_retry(model, job)
    _keep_failure(model, job, error, traceback)
    policies.last_attempt_failed(model, job, "rejected")


def _bury(model: Model, job: Job, pri: int | None, error: str, traceback: str = "") -> None:
    if error:
        _keep_failure(model, job, error, traceback)
    model.run_line_command(9, job["holder"], job["id"], pri, job["token"])


def _cancel_job(model: Model, key: tuple[int, int], id: int) -> Any:
    return tracking.cancel(model, model.jobs[id]) if id in model.jobs else [NOT_FOUND]


def _keep_failure(model: Model, job: Job, error: str, traceback: str = "") -> None:
    tracking.record_failure(model, job, error, traceback)
    failures.keep_error(model, job, error)


def _pause(model: Model, session: Session, id: int, tube: str, pause_ms: int) -> Any:
    can_keep = model.level >= _PAUSES_LEVEL and not model.refuse_tubes(1)
    key, counts = session["key"], model.level >= _PAUSE_QUOTA_LEVEL
    has_quota = not counts or access.can_declare(model, key, tube)
    if pause_ms and can_keep and has_quota and tube in model.tubes():
        if tube not in model.topics and tube not in model.kept_by_pause:
            owner = access.identity(model, access.find_login(model, key))
            model.owners[tube] = owner if counts else ""
        model.kept_by_pause.add(tube)
    return model.run_line_command(13, key, tube, pause_ms)


def _declare(model: Model, session: Session, id: int, tube: str, temporary: bool = False) -> Any:
    if refusal := model.refuse_tubes(tube not in model.topics):
        return refusal
    if tube in model.temporary or (temporary and tube not in model.topics):
        declared = session.get("declared", set())
        if len(declared | {tube}) > _MAX_TUBES:
            return [TOO_MANY]
        if not access.can_declare(model, session["key"], tube):
            return [access.OVER_QUOTA]
        declared.add(tube)
        model.temporary.add(tube)
    return model.run_line_command(15, session["key"], tube)


def _undeclare(model: Model, session: Session, id: int, tube: str) -> Any:
    session.get("declared", set()).discard(tube)
    return model.run_line_command(19, session["key"], tube)


def _end_worker(model: Model, operator: Session, id: int, worker: list[int]) -> list[int]:
    node, incarnation, number = worker
    if (node, incarnation) == (0, 0) and number in model.clients:
        client = model.clients[number]
        if client["connection"] is not None:
            model.add_reply(client["connection"], ["end worker"], [DISMISSED])
            client |= {"connection": None, "delivered": None}
        end(model, client)
        return [ENDED]
    session = model.sessions.get((node, number))
    if session is None or session["incarnation"] != incarnation:
        return [NOT_FOUND]
    if session["wait"]:
        model.end_wait(session)
    model.close(session | {"used": "default", "watched": []})
    model.add_reply(session["key"], ["end worker"], [DISMISSED])
    return [ENDED]


def _make_schedule_operation(tag: int) -> Any:
    return lambda model, session, id, *operation: schedules.apply_operation(
        model, session["key"], [tag, *operation]
    )


#: Per-job handlers. Each takes the model, session key, job ID, token (if any) and options.
_JOB_OPERATIONS: dict[int, Any] = {
    DELETE: lambda model, *args: model.run_line_command(7, *args),
    RELEASE: lambda model, key, id, token, delay_ms, pri, *options: model.run_line_command(
        8, key, id, pri, delay_ms, token, *options
    ),
    FAIL: _if_reserved(_fail),
    DEAD_LETTER: _if_reserved(_dead_letter),
    BURY: _if_reserved(_bury),
    TOUCH: lambda model, *args: model.run_line_command(10, *args),
    KICK_JOBS: lambda model, *args: model.run_line_command(12, *args),
    CANCEL_JOBS: _cancel_job,
    START_JOBS: _if_reserved(tracking.start),
    REPORT_PROGRESS: _if_reserved(tracking.report_progress),
    CLOSE_PARENTS: dependencies.close,
}
_OPERATIONS: dict[int, Any] = {
    PUT: lambda model, session, id, *put: puts.put_many(
        model, session["key"], puts.PutFields(*put)
    ),
    DELETE_AND_PUT: lambda model, session, id, *step: puts.delete_and_put(
        model, session["key"], *step
    ),
    STORE_RECORD: lambda model, session, id, *value: puts.store_result_record(
        model, session["key"], *value
    ),
    CHECKPOINT: lambda model, session, id, *args: checkpoints.store(model, session["key"], *args),
    SIGNAL: lambda model, session, id, *args: checkpoints.signal(model, session["key"], *args),
    RESERVE: _reserve,
    SUBSCRIBE: _subscribe,
    FLOW: _flow,
    CANCEL: _cancel,
    **{tag: _for_each_job(tag, change) for tag, change in _JOB_OPERATIONS.items()},
    KICK: lambda model, session, id, *operation: model.kick(*operation),
    PAUSE: _pause,
    DECLARE: _declare,
    **{
        tag: _make_schedule_operation(tag)
        for tag in (schedules.SET, schedules.PAUSE, schedules.RUN)
    },
    REPLAY: lambda model, session, id, *operation: policies.replay(
        model, session["key"], *operation
    ),
    CLEAR: lambda model, session, id, *operation: policies.clear(model, session["key"], *operation),
    ERASE: lambda model, session, id, *fields: erasure.erase(model, session["key"], *fields),
    SET_POLICIES: lambda model, session, id, changes: model.run_line_command(
        23, session["key"], changes
    ),
    UNDECLARE: _undeclare,
    END_WORKER: _end_worker,
}
