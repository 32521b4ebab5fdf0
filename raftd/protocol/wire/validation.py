"""Validation of operations and of changes to users: names, ranges and counts.

The functions return a description of the first problem, or "" if the value is valid.
"""

import re
from collections.abc import Callable, Collection
from functools import cache, partial
from itertools import compress
from operator import is_not
from typing import Any, Literal, get_args, get_origin, get_type_hints

import msgspec

from raftd.common.limits import (
    DECLARATION_DIGEST_LENGTH,
    DIGEST_BYTES,
    ERROR_KIND_LENGTH,
    FREE_TRAITS_BYTES,
    MAX_AWAITED_CHILDREN,
    MAX_COPIED_BYTES,
    MAX_CREDIT,
    MAX_ERROR_LENGTH,
    MAX_FIND_LENGTH,
    MAX_GROUP_LENGTH,
    MAX_HEADER_NAME_LENGTH,
    MAX_HEADERS,
    MAX_HEADERS_LENGTH,
    MAX_JOBS_PER_OPERATION,
    MAX_JOBS_PER_PUT,
    MAX_JOBS_PER_RESERVE,
    MAX_JOURNAL_BYTES,
    MAX_KEY_LENGTH,
    MAX_KICKED_JOBS,
    MAX_LINK_KEYS,
    MAX_OTHER_WAITS,
    MAX_PROGRESS_LENGTH,
    MAX_PUT_BYTES,
    MAX_READ_SIGNALS_BYTES,
    MAX_REPLAY_JOBS,
    MAX_SCHEDULE_NAME_LENGTH,
    MAX_SEARCH_LENGTH,
    MAX_SET_NAME_LENGTH,
    MAX_STEP_NAME_LENGTH,
    MAX_SUBSCRIBED_TUBES,
    MAX_TASK_NAME_LENGTH,
    MAX_TRACEBACK_LENGTH,
    MAX_TRAITS_BYTES,
    MAX_TUBES_PER_REQUEST,
    MAX_UNIQUE_KEY_LENGTH,
    MAX_USER_NAME_LENGTH,
    SALT_BYTES,
    SMALL_RESULT_BYTES,
    UNTRUSTED_TEXT_CHARACTERS,
)
from raftd.protocol.schema import checkpoint_names, operations, users
from raftd.protocol.schema.policy import PolicyChange, TaskDeclaration
from raftd.protocol.schema.tube_purposes import RESULT_TUBE_PREFIX
from raftd.protocol.schema.worker_ids import WorkerId
from raftd.protocol.wire.client import FindRequest
from raftd.protocol.wire.policy_document import PolicyDocument, find_policy_problem
from raftd.protocol.wire.schedule_document import SCHEDULE_NAME, is_schedule_name
from raftd.protocol.wire.tube_names import TUBE_NAME, is_tube_name

#: Maximum number of changes to users in one command.
MAX_CHANGES_PER_OPERATION = 100
#: Maximum length of a tube pattern in characters.
MAX_PATTERN_LENGTH = 200
#: Maximum number of policies that one command sets atomically.
MAX_POLICIES_PER_OPERATION = 1_000

_SPLIT_PUT = "split the jobs into several puts"
_U32 = 0xFFFF_FFFF
_MAX_MS = _U32 * 1000
_MAX_ID = (1 << 63) - 1
_FINGERPRINT_BYTES = 64
_MAX_CRON_CHARACTERS = 200
_MIN_EVERY_MS = 100
#: More signals than the checkpoints of a job can hold.
_MAX_SIGNALS = MAX_JOURNAL_BYTES >> 8
_WRITTEN_BY_CLUSTER = checkpoint_names.DEATH[:-1], checkpoint_names.KICK[:-1]

_USER = re.compile(rf"[A-Za-z0-9][A-Za-z0-9._-]{{0,{MAX_USER_NAME_LENGTH - 1}}}")
_USER_NAME = (
    f"1 to {MAX_USER_NAME_LENGTH} characters from A-Z a-z 0-9 . _ - "
    "(starting with a letter or digit)"
)
INVALID_USER = f"user: must be {_USER_NAME}"
INVALID_PATTERN = "tubes: must be a tube name, which can contain one * as a wildcard"
INVALID_TUBE = f"tube: must be {TUBE_NAME}"

#: The structs that operations contain.
_Part = (
    operations.NewJob
    | operations.Unique
    | operations.Selection
    | operations.Plan
    | PolicyChange
    | TaskDeclaration
    | operations.AttemptReport
    | operations.Wakeup
)
#: Validates a field, given its name and value.
_Check = Callable[[str, Any], str]


def find_problem(value: operations.Operation | _Part) -> str:
    """Return the validation error for an operation or nested struct, or "" if it is valid."""
    defaults, checks = _find_checks(type(value))
    fields = msgspec.structs.astuple(value)
    # Most fields have their defaults, and `compress` skips them faster than a loop would.
    for index, name, check in compress(checks, map(is_not, fields, defaults, strict=False)):
        if check and fields[index] is not None and (problem := check(name, fields[index])):
            return problem
    check_all = _COMBINED_CHECKS.get(type(value))
    return check_all(value) if check_all else ""


def describe_missing_retention(tube: str) -> str:
    """Return the error for the reply `NotRetained`."""
    return (
        f"until: forgotten keeps the key for retain_s after the job's end, but tube {tube!r} has "
        "no retain_s above 0; set it in the task's options or in the tube's policy"
    )


def _check_unique(unique: operations.Unique) -> str:
    if unique.max_delay_ms and not unique.replaces:
        return "max_delay: requires replace"
    if unique.is_lasting and (unique.until_reserved or unique.replaces or unique.for_ms > 0):
        return "until: forgotten cannot be combined with replace or unique_for"
    return ""


def _check_checkpoint(checkpoint: operations.Checkpoint) -> str:
    is_reserved = not checkpoint.is_imported and checkpoint.name.startswith(_WRITTEN_BY_CLUSTER)
    return "name: only the cluster writes death: and kick:" if is_reserved else ""


def _check_results(delete: operations.Delete) -> str:
    if not delete.results:
        return ""
    sizes = list(map(len, delete.results))
    if len(sizes) != len(delete.jobs) or delete.result or delete.unsent:
        return "results: must have one item for each job, and exclude result and unsent"
    if not min(sizes) or max(sizes) > SMALL_RESULT_BYTES or sum(sizes) > MAX_PUT_BYTES:
        return (
            f"results: each must be 1 to {SMALL_RESULT_BYTES:,} bytes, with a total of at most "
            f"{MAX_PUT_BYTES:,}"
        )
    return ""


def _check_erase(erase: operations.Erase) -> str:
    if not (erase.headers or erase.ids):
        return "headers: an erasure needs headers or ids"
    return _check_header_values("an erasure", erase.headers)


def _check_header_values(action: str, headers: operations.Headers) -> str:
    """Reject an empty value, which usually comes from a variable that is not set."""
    is_complete = all(value for _, value in headers)
    return "" if is_complete else f"headers: {action} needs the value of each header"


def _check_pattern(name: str, pattern: str) -> str:
    if "*" not in pattern:
        return _check_tube(name, pattern)
    return "" if is_pattern(pattern) else f"{name}: {INVALID_PATTERN.partition(' ')[2]}"


def _check_signal(signal: operations.Signal) -> str:
    if signal.replaces and (signal.repeats or signal.key):
        return "replace: cannot be combined with repeats or key"
    is_missing = (signal.replaces or signal.repeats) and not signal.body
    return "json: repeats and replace require a value" if is_missing else ""


def _check_put(put: operations.Put) -> str:
    if put.unique is not None and len(put.jobs) != 1:
        return "unique: requires a single job"
    if put.unique is not None and (put.parent or put.open_ms):
        return "unique: cannot be used for a parent or a child"
    if put.unique and put.unique.is_lasting and put.tube.startswith(RESULT_TUBE_PREFIX):
        return "until: forgotten cannot be used in a tube of results"
    if put.open_ms and (len(put.jobs) != 1 or put.copy_to):
        return "a parent must be a single job"
    if put.is_buried and (put.unique or put.parent or put.open_ms or _has_delay(put)):
        return "a buried job cannot have a delay, a unique key, a parent or children"
    if put.link_keys is not None and (len(put.jobs) != 1 or put.copy_to):
        return "link_keys: require a single job"
    if put.traits and (problem := _check_traits(put)):
        return problem
    if not put.copy_to:
        return ""
    if put.unique is not None:
        return "unique: requires a single tube"
    if len(set(put.tubes)) < len(put.tubes):
        return "copy_to: must not contain the same tube twice"
    if len(put.copy_to) * operations.total_body_bytes(put.jobs) > MAX_COPIED_BYTES:
        return f"copy_to: the total size of the copies must be at most {MAX_COPIED_BYTES:,} bytes"
    remedy = f"copies count too, so {_SPLIT_PUT}"
    return _check_count("jobs", len(put.jobs) * len(put.tubes), MAX_JOBS_PER_PUT, remedy)


#: The checks of the rules that involve several fields.
_COMBINED_CHECKS: dict[type, Callable[[Any], str]] = {
    operations.Unique: _check_unique,
    operations.Checkpoint: _check_checkpoint,
    operations.Delete: _check_results,
    operations.Erase: _check_erase,
    operations.Signal: _check_signal,
    operations.Put: _check_put,
}


def _check_traits(put: operations.Put) -> str:
    if len(put.traits) != len(put.jobs):
        return "traits: must have one item for each job"
    for job, traits in zip(put.jobs, put.traits, strict=True):
        if len(traits) > (limit := min(MAX_TRAITS_BYTES, 2 * len(job.body) + FREE_TRAITS_BYTES)):
            return f"traits: must be at most {limit:,} bytes; pass fewer models or times to one job"
    return ""


def _has_delay(put: operations.Put) -> bool:
    return any(job.delay_ms for job in put.jobs)


def _check_successors(name: str, puts: list[operations.Put]) -> str:
    for put in puts:
        if put.key or put.copy_to or put.only_existing or put.open_ms:
            return f"{name}: a successor cannot have an idempotency key, copies or children"
        if put.unique and (put.unique.replaces or put.tube.startswith(RESULT_TUBE_PREFIX)):
            return f"{name}: a successor cannot replace a job, or be a result"
        if put.link_keys is not None:
            return f"{name}: a successor cannot have link keys"
    keys = [(put.tube, put.unique.key) for put in puts if put.unique]
    if len(set(keys)) < len(keys):
        return f"{name}: two successors in a tube cannot have the same unique key"
    count = sum(len(put.jobs) for put in puts)
    problems = map(find_problem, puts)
    return _check_count(name, count, MAX_JOBS_PER_PUT) or next(filter(None, problems), "")


def _check_child(name: str, put: operations.Put) -> str:
    if put.key or put.unique or put.parent or put.open_ms or put.is_buried:
        return f"{name}: a child cannot have a key, another parent or children, or be buried"
    return _check_count(name, len(put.jobs), 1) or _check_successors(name, [put])


def _check_step_name(name: str, step: str) -> str:
    is_valid = 1 <= len(step) <= MAX_STEP_NAME_LENGTH
    return "" if is_valid else f"{name}: must be 1 to {MAX_STEP_NAME_LENGTH} characters long"


def _check_checkpoint_name(name: str, checkpoint: str) -> str:
    prefix, step, _, _ = checkpoint_names.parse(checkpoint)
    if prefix in checkpoint_names.UNNAMED and not step:
        return ""
    if prefix not in checkpoint_names.NAMED:
        return f"{name}: must start with one of {' '.join(checkpoint_names.NAMED)}"
    return _check_step_name(name, step)


def _check_read_signals(name: str, counts: operations.ReadSignals) -> str:
    if operations.measure_read_signals(counts) > MAX_READ_SIGNALS_BYTES:
        return f"{name}: must have at most {MAX_READ_SIGNALS_BYTES:,} bytes"
    problems = (_check_step_name(name, k) or _check_range(name, n, _U32) for k, n in counts.items())
    return next(filter(None, problems), "")


def _check_reports(name: str, reports: dict[int, operations.AttemptReport]) -> str:
    if len(reports) > 1 and any(report.error or report.traceback for report in reports.values()):
        return f"{name}: an error requires a single report"
    problems = map(find_problem, reports.values())
    return _check_count(name, len(reports), MAX_JOBS_PER_OPERATION) or next(
        filter(None, problems), ""
    )


@cache
def _find_checks(
    kind: type[msgspec.Struct],
) -> tuple[list[object], list[tuple[int, str, _Check | None]]]:
    """Return the fields' defaults, and the index, name and check of each field.

    Raises KeyError if a check is missing.
    """
    fields, hints = msgspec.structs.fields(kind), get_type_hints(kind)

    def find_check(name: str) -> _Check | None:
        # The decoder validates booleans and literals. Bodies and results have configurable limits,
        # and those of a put's traits and of a list of results depend on other fields.
        is_decoded = hints[name] in (bool, bool | None) or get_origin(hints[name]) is Literal
        if is_decoded or name in ("body", "result", "results", "traits"):
            return _SPECIAL_CHECKS.get((kind, name))
        return _SPECIAL_CHECKS.get((kind, name)) or _CHECKS[name]

    checks = [(index, field.name, find_check(field.name)) for index, field in enumerate(fields)]
    return [field.default for field in fields], checks


def _check_range(name: str, number: int, maximum: int, minimum: int = 0) -> str:
    return (
        "" if minimum <= number <= maximum else f"{name}: must be between {minimum} and {maximum}"
    )


def _check_count(name: str, count: int, maximum: int, remedy: str = "") -> str:
    """Check the length of a list. `remedy` applies if the list is too long."""
    if 1 <= count <= maximum:
        return ""
    problem = f"{name}: count must be between 1 and {maximum}"
    return f"{problem}, not {count}; {remedy}" if count and remedy else problem


def _up_to(maximum: int, minimum: int = 0) -> _Check:
    return lambda name, number: _check_range(name, number, maximum, minimum)


def _max_length(maximum: int, unit: str = "characters") -> _Check:
    return lambda name, value: (
        "" if len(value) <= maximum else f"{name}: must be at most {maximum:,} {unit}"
    )


def _unless_empty(check: _Check) -> _Check:
    return lambda name, value: check(name, value) if value else ""


def _list_of(check: _Check, max_items: int, remedy: str = "") -> _Check:
    def check_list(name: str, items: list[Any]) -> str:
        if problem := _check_count(name, len(items), max_items, remedy):
            return problem
        for item in items:
            if problem := check(name, item):
                return problem
        return ""

    return check_list


def _subset_of(choices: Collection[str]) -> _Check:
    return lambda name, items: (
        "" if len({*items} & {*choices}) == len(items) else f"{name}: must be distinct field names"
    )


def _check_part(name: str, part: _Part) -> str:
    return find_problem(part)


def _check_new_job(name: str, job: operations.NewJob) -> str:
    # Use a fast path, because a put can contain a thousand jobs.
    if 0 <= job.pri <= _U32 and 0 <= job.delay_ms <= _MAX_MS and 0 <= job.ttr_ms <= _MAX_MS:
        return ""
    return find_problem(job)


def _check_job_id(name: str, job: int | operations.JobAndToken) -> str:
    id, token = job if isinstance(job, tuple) else (job, 0)
    is_valid = 0 <= id <= _MAX_ID and 0 <= token <= _MAX_ID
    return "" if is_valid else f"{name}: ids and tokens must be between 0 and 2^63 - 1"


def _check_worker_id(name: str, id: WorkerId) -> str:
    return _check_range(name, min(id), _MAX_ID) or _check_range(name, max(id), _MAX_ID)


def _check_tube(name: str, tube: str) -> str:
    return "" if is_tube_name(tube) else INVALID_TUBE


def _check_result_tube(name: str, tube: str) -> str:
    if not tube.startswith(RESULT_TUBE_PREFIX):
        return f"{name}: must start with {RESULT_TUBE_PREFIX}"
    return _check_tube(name, tube)


def _check_link_keys(name: str, link_keys: operations.LinkKeys) -> str:
    if link_keys.owner:
        return "owner: must be empty"
    check_keys = _list_of(_check_unique_key, MAX_LINK_KEYS)
    return _check_result_tube("tube", link_keys.tube) or check_keys(name, link_keys.all_keys)


def _check_schedule_name(name: str, schedule: str) -> str:
    if is_schedule_name(schedule):
        return ""
    return f"{name}: must be 1 to {MAX_SCHEDULE_NAME_LENGTH} characters from {SCHEDULE_NAME}"


def _check_unique_key(name: str, key: str) -> str:
    is_valid = 1 <= len(key) <= MAX_UNIQUE_KEY_LENGTH
    return "" if is_valid else f"unique: must be 1 to {MAX_UNIQUE_KEY_LENGTH} characters long"


def _check_headers(name: str, headers: operations.Headers) -> str:
    if len(headers) > MAX_HEADERS:
        return f"{name}: must have at most {MAX_HEADERS} items"
    length = 0
    for key, value in headers:
        if not 1 <= len(key) <= MAX_HEADER_NAME_LENGTH:
            return f"{name}: each name must be 1 to {MAX_HEADER_NAME_LENGTH} characters long"
        length += len(key) + len(value)
    if len(dict(headers)) < len(headers):
        return f"{name}: must not contain the same name twice"
    if length > MAX_HEADERS_LENGTH:
        return f"{name}: must have at most {MAX_HEADERS_LENGTH:,} characters in total"
    return ""


def find_search_problem(request: FindRequest) -> str:
    """Return the validation error for a search, or "" if it is valid."""
    search = request.search
    if search.outcome and (search.state or search.origin or search.parent or search.error_kind):
        return "outcome: cannot be combined with state, origin, parent or error_kind"
    return (
        _check_pattern("tube", search.tube)
        or _CHECKS["origin"]("origin", search.origin)
        or _max_length(MAX_FIND_LENGTH)("body", search.body)
        or _max_length(MAX_FIND_LENGTH)("error", search.error)
        or _max_length(ERROR_KIND_LENGTH)("error_kind", search.error_kind)
        or _check_headers("headers", search.headers)
        or _check_header_values("a search", search.headers)
        or _CHECKS["group"]("group", search.group)
        or _check_range("after", request.after, _MAX_ID)
        or _check_range("body_bytes", request.body_bytes or 0, _U32)
    )


def _check_policy_changes(name: str, changes: list[PolicyChange]) -> str:
    problem = _list_of(_check_part, MAX_POLICIES_PER_OPERATION)(name, changes)
    if not problem and len({change.tube for change in changes}) < len(changes):
        return f"{name}: must not contain the same tube twice"
    return problem


#: Checks by field name. A new operation needs an entry only for fields with new names.
_CHECKS: dict[str, _Check] = {
    "tube": _check_tube,
    "tubes": _list_of(_check_tube, MAX_TUBES_PER_REQUEST),
    "jobs": _list_of(_check_job_id, MAX_JOBS_PER_OPERATION),
    "copy_to": _unless_empty(_list_of(_check_tube, MAX_TUBES_PER_REQUEST)),
    "pri": _up_to(_U32),
    "key": _max_length(MAX_KEY_LENGTH),
    "fingerprint": _max_length(_FINGERPRINT_BYTES, "bytes"),
    "error": _max_length(MAX_ERROR_LENGTH),
    "traceback": _max_length(MAX_TRACEBACK_LENGTH),
    "headers": _check_headers,
    "group": _max_length(MAX_GROUP_LENGTH),
    "puts": _check_successors,
    "seen": _up_to(_U32),
    "until": _check_part,
    "others": _unless_empty(_list_of(_check_checkpoint_name, MAX_OTHER_WAITS)),
    "child_ids": _unless_empty(_list_of(_check_job_id, MAX_AWAITED_CHILDREN)),
    "child": _check_child,
    "reports": _check_reports,
    "read_signals": _check_read_signals,
    "link_keys": _check_link_keys,
    "set_name": _max_length(MAX_SET_NAME_LENGTH),
    "task": _max_length(MAX_TASK_NAME_LENGTH),
    "attempts": _up_to(_U32),
    "fraction": _up_to(1),
    "text": _max_length(MAX_PROGRESS_LENGTH),
    "ids": _unless_empty(_list_of(_check_job_id, MAX_REPLAY_JOBS)),
    "name": _check_schedule_name,
    "worker": _check_worker_id,
    "worker_name": _max_length(UNTRUSTED_TEXT_CHARACTERS),
    "every_ms": _unless_empty(_up_to(_MAX_MS, _MIN_EVERY_MS)),
    "changes": _check_policy_changes,
    "policy": lambda name, policy: find_policy_problem(policy),
    "options": _subset_of(PolicyDocument.__struct_fields__),
    "declared": _subset_of(get_args(operations.ScheduleOption)),
    **dict.fromkeys(("digest", "previous_digest"), _max_length(DECLARATION_DIGEST_LENGTH)),
    **dict.fromkeys(("to", "origin"), _unless_empty(_check_tube)),
    **dict.fromkeys(("cron", "zone"), _max_length(_MAX_CRON_CHARACTERS)),
    **dict.fromkeys(("credit", "concurrency"), _up_to(MAX_CREDIT)),
    **dict.fromkeys(("job", "unique", "which", "plan", "report", "declaration"), _check_part),
    **dict.fromkeys(
        ("delay_ms", "ttr_ms", "ttl_ms", "timeout_ms", "pause_ms", "for_ms", "time_limit_ms"),
        _up_to(_MAX_MS),
    ),
    **dict.fromkeys(("open_ms", "max_delay_ms", "run_ms", "stop_ms"), _up_to(_MAX_MS)),
    "running_job": _up_to(_MAX_ID),
    **dict.fromkeys(("parent", "at_ms", "from_ms", "before_ms", "version"), _up_to(_MAX_ID)),
    **dict.fromkeys(("id", "retry", "replaces_id"), _up_to(_MAX_ID)),
    **dict.fromkeys(("ask", "subscription", "received", "after", "up_to"), _up_to(_MAX_ID)),
}
#: Checks for fields whose meaning depends on the struct.
_SPECIAL_CHECKS: dict[tuple[type, str], _Check] = {
    (operations.Put, "jobs"): _list_of(_check_new_job, MAX_JOBS_PER_PUT, _SPLIT_PUT),
    (operations.StoreResultRecord, "tube"): _check_result_tube,
    (operations.StoreResultRecord, "key"): _check_unique_key,
    (operations.DeleteAndPut, "job"): _check_job_id,
    (operations.Checkpoint, "job"): _check_job_id,
    (operations.Checkpoint, "name"): _check_checkpoint_name,
    (operations.Checkpoint, "traits"): _max_length(MAX_TRAITS_BYTES, "bytes"),
    (operations.Wakeup, "name"): _check_checkpoint_name,
    (operations.Signal, "name"): _check_step_name,
    (operations.Signal, "traits"): _max_length(MAX_TRAITS_BYTES, "bytes"),
    (operations.Signal, "replaces"): _up_to(_MAX_SIGNALS),
    (operations.Reserve, "count"): partial(_check_count, maximum=MAX_JOBS_PER_RESERVE),
    (operations.Subscribe, "tubes"): _list_of(_check_tube, MAX_SUBSCRIBED_TUBES),
    (operations.Kick, "count"): partial(_check_count, maximum=MAX_KICKED_JOBS),
    (operations.Selection, "error"): _max_length(MAX_SEARCH_LENGTH),
    (operations.Erase, "tubes"): _check_pattern,
    (operations.Unique, "key"): _check_unique_key,
}


def find_access_problem(changes: list[users.Change]) -> str:
    """Return the validation error for the changes, or "" if they are valid."""
    return _check_count("changes", len(changes), MAX_CHANGES_PER_OPERATION) or next(
        filter(None, map(_check_change, changes)), ""
    )


def _check_change(change: users.Change) -> str:
    if not is_user_name(change.user):
        return INVALID_USER
    match change:
        case users.AddGrant(grant=grant) | users.RemoveGrant(grant=grant):
            if grant.right is users.Right.OPERATE and grant.tubes != users.ALL_TUBES:
                return "operate: applies to the whole cluster and requires the pattern *"
            if not is_pattern(grant.tubes):
                return INVALID_PATTERN
        case users.AddToken() | users.RemoveToken() if not is_user_name(change.token):
            return f"token: must be {_USER_NAME}"
        case users.AddToken():
            if len(change.digest) != DIGEST_BYTES:
                return f"digest: must be {DIGEST_BYTES} bytes long"
            return _check_range("lifetime_ms", change.lifetime_ms, _MAX_ID >> 1)
        case users.SetPassword(password=users.Password(salt, digest)):
            if len(salt) != SALT_BYTES or len(digest) != DIGEST_BYTES:
                return (
                    f"password: requires a {SALT_BYTES}-byte salt and a {DIGEST_BYTES}-byte digest"
                )
        case users.SetQuota(quota=quota):
            for name, limit in msgspec.structs.asdict(quota).items():
                if problem := _check_range(name, limit, _MAX_MS if name == "bytes_per_s" else _U32):
                    return problem
    return ""


def is_user_name(name: str) -> bool:
    """Return whether `name` is a valid name for a user or an API token."""
    return name.isascii() and _USER.fullmatch(name) is not None


def is_pattern(pattern: str) -> bool:
    """Return whether `pattern` is a tube name, optionally with one `*` as a wildcard."""
    return 0 < len(pattern) <= MAX_PATTERN_LENGTH and is_tube_name(pattern.replace("*", "x", 1))
