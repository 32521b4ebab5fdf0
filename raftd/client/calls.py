"""Request builders and reply parsers shared by all clients. Times are in seconds."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from datetime import UTC, datetime
from functools import wraps
from hashlib import blake2b
from time import time
from typing import Any, Generic, Literal, NamedTuple, NoReturn, TypeVar, cast

import msgspec

from raftd.client import arguments
from raftd.client.arguments import Body as Body
from raftd.client.arguments import milliseconds, text, whole_number, whole_number_or_none
from raftd.client.errors import (
    Conflict,
    KeyReused,
    NotFound,
    Refused,
    StaleToken,
    TooLarge,
    TubeFull,
)
from raftd.client.reservations import Reservation
from raftd.errors import RaftdError
from raftd.jobs import operations
from raftd.jobs import replies as r
from raftd.jobs.operations import Action as Action
from raftd.jobs.operations import Selection as Selection
from raftd.jobs.policy import MAX_DEAD_LETTER_CHAIN, PolicyChange
from raftd.limits import (
    MAX_CREDIT,
    MAX_DELIVERED_BYTES,
    MAX_ERROR_LENGTH,
    MAX_JOBS_PER_RESERVE,
    MAX_POLICIES,
    MAX_SCHEDULES,
)
from raftd.wire import client as w
from raftd.wire.checks import find_problem
from raftd.wire.policy import Backoff as Backoff
from raftd.wire.policy import PolicyDocument as PolicyDocument
from raftd.wire.policy import TubePolicy as TubePolicy
from raftd.wire.policy import parse_document, to_document, to_policy
from raftd.wire.schedule import ScheduleDocument as ScheduleDocument
from raftd.wire.schedule import parse_document as parse_schedule
from raftd.wire.schedule import to_document as plan_to_document
from raftd.wire.schedule import to_plan

#: Error message used when no node confirms `detach`.
DETACH_UNCONFIRMED = "no node has confirmed the detach; the jobs may have been released"
PRIORITY = 65_536
TTR_S = 60.0
#: Maximum number of jobs per `reserve_many` call. It sends several requests, because a single large
#: command would delay other clients.
RESERVED_JOBS = 1_000
_FINGERPRINT_BYTES = 16

Policies = Mapping[str, PolicyDocument | Mapping[str, object] | None]
T = TypeVar("T")
Method = TypeVar("Method", bound=Callable[..., object])


def accepts_job(method: Method) -> Method:
    """Accept `job` as a legacy alias for a method's `id` parameter."""

    @wraps(method)
    def call(*arguments: object, job: int | None = None, **named: object) -> object:
        return method(*arguments, **named if job is None else {**named, "id": job})

    return cast(Method, call)


def accepts_which(method: Method) -> Method:
    """Accept `which` as a legacy alias for a method's `selection` parameter."""

    @wraps(method)
    def call(
        *arguments: object, which: operations.Selection | None = None, **named: object
    ) -> object:
        return method(*arguments, **named if which is None else {**named, "selection": which})

    return cast(Method, call)


class Call(msgspec.Struct, Generic[T], frozen=True):
    """A request to the cluster.

    `operation` is an operation, or a function that creates a read request from a request id.
    `parse` converts the reply to the result of the call, or raises an exception. `wait_s` is the
    maximum time in seconds that the cluster waits for a job, or None for no limit. `reservation` is
    the reserved job that the operation changes, if any.
    """

    operation: operations.Operation | Callable[[int], w.Request]
    parse: Callable[[Any], T]
    wait_s: float | None = 0.0
    reservation: Reservation | None = None


class Stats(msgspec.Struct, frozen=True):
    """Statistics of a tube.

    `bytes` is the total size of the job bodies, `pause_left` the remaining pause time in
    seconds, and `policy_version` the version of the policy, or 0 if the tube has no policy.
    """

    tube: str
    ready: int
    reserved: int
    delayed: int
    buried: int
    waiting: int
    watching: int
    total_jobs: int
    deletes: int
    pause_left: float
    bytes: int
    policy_version: int


class _Body:
    """Base class of objects with a `body`."""

    __slots__ = ()
    body: bytes

    @property
    def text(self) -> str:
        """The body decoded as UTF-8. Raises UnicodeDecodeError."""
        return self.body.decode()

    @property
    def json(self) -> Any:
        """The decoded JSON value of the body. Raises msgspec.DecodeError."""
        return msgspec.json.decode(self.body)


class JobResult(_Body, msgspec.Struct, frozen=True):
    """The result of a finished job, in `body`.

    The job was finished `age` seconds ago, after `attempts` failed attempts.
    """

    id: int
    tube: str
    attempts: int
    age: float
    body: bytes


#: Former name.
Finished = JobResult


class JobInfo(_Body, msgspec.Struct, frozen=True):
    """A job and its state. Times are in seconds.

    `left` is the remaining delay or time to run, `attempts` the number of failed attempts, and
    `error` the most recent error.

    If a policy has declared the job dead, `death` is the reason: `attempts`, `expired` or
    `overflow`. `origin` is the tube in which it died, `death_attempts` the number of failed
    attempts at that time, and `dead_for` the time since then. For other jobs `death` is "".

    `buried_for` is the time since the job was buried. It is None for other jobs, and for jobs that
    were buried before feature level 6.
    """

    id: int
    tube: str
    state: str
    priority: int
    age: float
    delay: float
    ttr: float
    left: float
    token: int
    reserves: int
    timeouts: int
    releases: int
    buries: int
    kicks: int
    attempts: int
    error: str
    body: bytes
    death: str
    origin: str
    death_attempts: int
    dead_for: float
    buried_for: float | None

    @property
    def remaining(self) -> float:
        """The remaining delay or time to run (`left`)."""
        return self.left

    @property
    def dead_reason(self) -> str:
        """The reason the job was declared dead (`death`)."""
        return self.death

    @property
    def source_tube(self) -> str:
        """The tube in which the job died (`origin`)."""
        return self.origin

    @property
    def attempts_at_death(self) -> int:
        """The number of failed attempts when the job died (`death_attempts`)."""
        return self.death_attempts


def _check(operation: operations.Operation) -> operations.Operation:
    """Return the operation. Raises Refused if it is invalid."""
    text = find_problem(operation)
    if text:
        raise Refused(text)
    return operation


def _unexpected(reply: object) -> NoReturn:
    if isinstance(reply, RaftdError):
        raise reply
    if isinstance(reply, r.TooMany):
        raise Refused(
            "the session has too many waiting reserves, subscriptions, watched tubes or "
            "unconfirmed replies"
        )
    raise Refused(f"unexpected reply from the node: {type(reply).__name__}")


class UniquePutResult(NamedTuple):
    """The id of the job with the unique key, and whether this put created it."""

    id: int
    is_new: bool


#: Former name.
OnlyOne = UniquePutResult


Until = Literal["deleted", "reserved"]


def put_unique(
    tube: str,
    body: Body,
    delay: float,
    ttr: float | None,
    priority: int | None,
    key: str | None,
    unique: str,
    until: Until,
    unique_for: float | None,
    run_at: datetime | None,
) -> Call[UniquePutResult]:
    """Put a job, unless the tube has a job with the key `unique`."""
    if until not in ("deleted", "reserved"):
        raise Refused(f"invalid until {until!r}: must be deleted or reserved")
    if unique_for == 0:
        raise Refused("unique_for must be greater than 0")
    only = operations.Unique(
        text("unique", unique), until == "reserved", milliseconds("unique_for", unique_for or 0)
    )
    call = put(tube, [arguments.body("body", body)], delay, ttr, priority, key, only, run_at)
    return Call(
        call.operation,
        lambda reply: UniquePutResult(
            call.parse(reply)[0], not (isinstance(reply, r.InsertedMany) and reply.is_repeat)
        ),
    )


def _delay_until(run_at: datetime | None, delay: float) -> float:
    """Return the delay in seconds until `run_at`, or `delay` if it is None.

    Raises Refused if both are given, or if `run_at` has no time zone.
    """
    if run_at is None:
        return delay
    if not isinstance(run_at, datetime) or run_at.tzinfo is None:
        raise Refused("run_at must be a datetime with a time zone")
    if delay:
        raise Refused("delay and run_at cannot be combined")
    return max(0.0, run_at.timestamp() - time())


def put(
    tube: str,
    bodies: Iterable[Body],
    delay: float,
    ttr: float | None,
    priority: int | None,
    key: str | None,
    unique: operations.Unique | None = None,
    run_at: datetime | None = None,
) -> Call[list[int]]:
    """Put jobs and return their ids."""
    tube, key = text("tube", tube), None if key is None else text("key", key)
    pri = PRIORITY if priority is None else whole_number("priority", priority)
    ttr_ms = milliseconds("ttr", TTR_S if ttr is None else ttr)
    delay_ms = milliseconds("delay", _delay_until(run_at, delay))
    jobs = [operations.NewJob(pri, delay_ms, ttr_ms, body) for body in arguments.bodies(bodies)]
    fingerprint = _fingerprint(tube, jobs, run_at) if key else b""

    def parse(reply: object) -> list[int]:
        match reply:
            case r.InsertedMany(first=first, count=count):
                return list(range(first, first + count))
            case r.JobTooBig():
                raise TooLarge("a job exceeds the cluster's size limit (max_job_size)")
            case r.OutOfMemory():
                raise TubeFull("the cluster rejects new jobs: it is low on memory or disk space")
            case r.TubeFull():
                raise TubeFull(f"tube {tube!r} is full according to its policy; no job was put")
            case r.KeyReused():
                raise KeyReused(f"key {key!r} was already used for other jobs")
        _unexpected(reply)

    return Call(
        _check(
            operations.Put(
                tube, jobs, key or "", fingerprint, unique, priority is None, ttr is None
            )
        ),
        parse,
    )


def _fingerprint(tube: str, jobs: list[operations.NewJob], run_at: datetime | None) -> bytes:
    """Return a digest that is the same for each retry of a put."""
    if run_at is not None:  # the delay shrinks between retries
        jobs = [msgspec.structs.replace(job, delay_ms=run_at.timestamp()) for job in jobs]
    return blake2b(msgspec.msgpack.encode([tube, jobs]), digest_size=_FINGERPRINT_BYTES).digest()


def put_one(
    tube: str,
    body: Body,
    delay: float,
    ttr: float | None,
    priority: int | None,
    key: str | None,
    run_at: datetime | None,
) -> Call[int]:
    """Put one job and return its id."""
    call = put(tube, [arguments.body("body", body)], delay, ttr, priority, key, run_at=run_at)
    return Call(call.operation, lambda reply: call.parse(reply)[0])


def reserve(tubes: Sequence[str], count: int, timeout: float | None) -> Call[list[r.Job]]:
    """Return the first step of a reserve. Its result is empty if the timeout expires."""
    if not 1 <= count <= RESERVED_JOBS:
        raise Refused(f"count {count}: must be from 1 to {RESERVED_JOBS:,}")

    def parse(reply: object) -> list[r.Job]:
        return reply.jobs if isinstance(reply, r.Jobs) else _unexpected(reply)

    timeout_ms = None if timeout is None else milliseconds("timeout", timeout)
    step = min(count, MAX_JOBS_PER_RESERVE)
    return Call(_check(operations.Reserve(list(tubes), step, timeout_ms)), parse, timeout)


def reserve_more(
    tubes: Sequence[str], count: int, jobs: Sequence[r.Job]
) -> Call[list[r.Job]] | None:
    """Return the next step in reserving `count` jobs, or None when done.

    `jobs` holds the jobs reserved so far. If a step returned fewer jobs than requested, it was
    the last one: no other job is ready, or the bodies have reached the size limit.
    """
    is_last = len(jobs) == count or len(jobs) % MAX_JOBS_PER_RESERVE > 0 or not jobs
    if is_last or sum(len(job.body) for job in jobs) >= MAX_DELIVERED_BYTES:
        return None
    return reserve(tubes, count - len(jobs), 0)


def check_subscription(tubes: list[str], prefetch: int, concurrency: int = 1) -> None:
    """Raise Refused if the subscription arguments are invalid."""
    for name, number in (("prefetch", prefetch), ("concurrency", concurrency)):
        if number < 1:
            raise Refused(f"{name} {number}: must be from 1 to {MAX_CREDIT}")
    _check(operations.Subscribe(tubes, prefetch, concurrency))


def change_reserved(
    operation: operations.Operation, reservation: Reservation | None = None
) -> Call[None]:
    """Change reserved jobs. The core checks the state of `reservation` first."""

    def parse(reply: object) -> None:
        if not isinstance(reply, r.Missed):
            _unexpected(reply)

    return Call(_check(operation), parse, reservation=reservation)


def delete(job: int, token: int) -> Call[None]:
    """Delete the job reserved with `token`, or an unreserved job if `token` is 0.

    Raises NotFound, or StaleToken if a token is given.
    """
    job, token = whole_number("id", job), whole_number("token", token)
    error = NotFound(f"job {job} does not exist or is reserved by another client")
    return _change_job(
        operations.Delete([(job, token)]), _stale_token_error(job, token) if token else error
    )


def release(job: int, token: int, delay: float, priority: int | None) -> Call[None]:
    """Release the job that was reserved with `token`. Raises StaleToken."""
    job, token = whole_number("id", job), whole_number("token", token)
    delay_ms, priority = milliseconds("delay", delay), whole_number_or_none("priority", priority)
    return _change_job(
        operations.Release([(job, token)], delay_ms, priority), _stale_token_error(job, token)
    )


def bury(job: int, token: int, priority: int | None, error: str) -> Call[None]:
    """Bury the job that was reserved with `token`. Raises StaleToken."""
    job, token = whole_number("id", job), whole_number("token", token)
    priority = whole_number_or_none("priority", priority)
    return _change_job(
        operations.Bury([(job, token)], priority, _error(error)), _stale_token_error(job, token)
    )


def _stale_token_error(job: int, token: int) -> StaleToken:
    return StaleToken(
        f"job {job} is not reserved with token {token}; another worker may have reserved it"
    )


def kick_job(job: int) -> Call[None]:
    """Make a buried or delayed job ready. Raises NotFound."""
    job = whole_number("id", job)
    error = NotFound(f"job {job} is not buried or delayed, or does not exist")
    return _change_job(operations.KickJobs([job]), error)


def _change_job(operation: operations.Operation, error: NotFound) -> Call[None]:
    def parse(reply: object) -> None:
        if not isinstance(reply, r.Missed):
            _unexpected(reply)
        if reply.jobs:
            raise error

    return Call(_check(operation), parse)


def kick(tube: str, count: int) -> Call[int]:
    """Make up to `count` buried or delayed jobs ready, and return the count."""
    tube = text("tube", tube)

    def parse(reply: object) -> int:
        return reply.count or 0 if isinstance(reply, r.Kicked) else _unexpected(reply)

    return Call(_check(operations.Kick(tube, whole_number("count", count))), parse)


def pause(tube: str, seconds: float) -> Call[None]:
    """Pause a tube. Raises NotFound."""
    tube = text("tube", tube)

    def parse(reply: object) -> None:
        if isinstance(reply, r.NotFound):
            raise NotFound(f"tube {tube!r} does not exist")
        if not isinstance(reply, r.Paused):
            _unexpected(reply)

    return Call(_check(operations.Pause(tube, milliseconds("seconds", seconds))), parse)


def peek(job: int) -> Call[JobInfo | None]:
    job = whole_number("id", job)
    _check(operations.KickJobs([job]))
    return Call(lambda id: w.JobRequest(id, job), _parse_job)


def peek_next(tube: str, state: str) -> Call[JobInfo | None]:
    if state not in ("ready", "delayed", "buried"):
        raise Refused(f"invalid state {state!r}: must be ready, delayed or buried")
    tube = text("tube", tube)
    _check(operations.Declare(tube))
    return Call(lambda id: w.NextRequest(id, tube, state), _parse_job)


def _parse_job(reply: object) -> JobInfo | None:
    if not isinstance(reply, w.JobFound):
        _unexpected(reply)
    job = reply.job
    if job is None:
        return None
    fields = msgspec.structs.asdict(job).items()
    return JobInfo(
        *(
            value / 1000 if name.endswith("_ms") and value is not None else value
            for name, value in fields
        )
    )


def result(job: int) -> Call[JobResult | None]:
    """Return the result of a finished job, or None if it was not retained."""
    job = whole_number("id", job)
    _check(operations.KickJobs([job]))

    def parse(reply: object) -> JobResult | None:
        if not isinstance(reply, w.ResultFound):
            _unexpected(reply)
        found = reply.job
        return (
            JobResult(found.id, found.tube, found.attempts, found.finished_ms / 1000, found.result)
            if found is not None
            else None
        )

    return Call(lambda id: w.ResultRequest(id, job), parse)


def stats(tube: str) -> Call[Stats | None]:
    tube = text("tube", tube)
    _check(operations.Declare(tube))

    def parse(reply: object) -> Stats | None:
        tubes = _parse_tubes(reply).tubes
        return _stats(tubes[0]) if tubes else None

    return Call(lambda id: w.TubeRequest(id, tube), parse)


def tubes(after: str) -> Call[tuple[list[Stats], bool]]:
    """Return a page of tubes after the name `after`, and whether there are more."""

    def parse(reply: object) -> tuple[list[Stats], bool]:
        found = _parse_tubes(reply)
        return [_stats(tube) for tube in found.tubes], found.has_more

    return Call(lambda id: w.TubesRequest(id, after), parse)


def _parse_tubes(reply: object) -> w.TubesFound:
    return reply if isinstance(reply, w.TubesFound) else _unexpected(reply)


def _stats(tube: w.TubeInfo) -> Stats:
    counts = (
        tube.ready,
        tube.reserved,
        tube.delayed,
        tube.buried,
        tube.waiting,
        tube.watching,
        tube.total_jobs,
        tube.deletes,
    )
    return Stats(tube.name, *counts, tube.pause_left_ms / 1000, tube.bytes, tube.policy_version)


def set_policies(policies: Policies, versions: Mapping[str, int]) -> Call[int]:
    """Set the policies of several tubes atomically and return the new version.

    None removes a policy. `versions` contains the expected versions of current policies, or 0 for
    tubes that must not have a policy. Raises Conflict.
    """
    changes = []
    versions = arguments.mapping("versions", versions)
    for name, policy in arguments.mapping("policies", policies).items():
        tube = text("tube", name)
        try:
            document = (
                policy
                if policy is None or isinstance(policy, PolicyDocument)
                else parse_document(policy)
            )
            new = to_policy(document) if document is not None else None
        except ValueError as error:
            raise Refused(f"invalid policy for tube {tube!r}: {error}") from None
        changes.append(PolicyChange(tube, new, whole_number_or_none("version", versions.get(tube))))

    def parse(reply: object) -> int:
        match reply:
            case r.PoliciesSet(version=version):
                return version
            case r.PolicyRefused(why="conflict", tube=tube, version=version):
                has = f"it now has version {version}" if version else "it no longer exists"
                raise Conflict(
                    f"the policy of tube {tube!r} was changed by another client: {has}; "
                    "check it and try again"
                )
            case r.PolicyRefused(why="circle", tube=tube):
                raise Refused(
                    f"dead_letter of tube {tube!r}: dead letters would form a cycle or pass "
                    f"through more than {MAX_DEAD_LETTER_CHAIN} tubes"
                )
            case r.PolicyRefused():
                raise Refused(f"the number of policies must be at most {MAX_POLICIES:,}")
        _unexpected(reply)

    return Call(_check(operations.SetPolicies(changes)), parse)


class ScheduleInfo(msgspec.Struct, frozen=True):
    """A schedule and its state.

    `next` and `last` are the times of the next and previous occurrences, or None. `last_job` is the
    id of the job that the previous occurrence created. `put` and `skipped` count occurrences. An
    occurrence is skipped, for example, if it was missed, if the previous job was unfinished, or if
    the tube was full. `body_omitted` indicates that `schedule.body` is empty because listings omit
    bodies.
    """

    name: str
    version: int
    schedule: ScheduleDocument
    is_paused: bool
    next: datetime | None
    last: datetime | None
    last_job: int
    put: int
    skipped: int
    body_omitted: bool = False


def set_schedule(
    name: str, schedule: ScheduleDocument | Mapping[str, object] | None, version: int | None
) -> Call[int]:
    """Create, replace or remove a schedule, and return the new version. Raises Conflict."""
    name, version = text("name", name), whole_number_or_none("version", version)
    try:
        document = (
            schedule
            if schedule is None or isinstance(schedule, ScheduleDocument)
            else parse_schedule(schedule)
        )
        plan = to_plan(document) if document is not None else None
    except ValueError as error:
        raise Refused(f"invalid schedule {name!r}: {error}") from None

    def parse(reply: object) -> int:
        match reply:
            case r.ScheduleSet(version=version):
                return version
            case r.ScheduleRefused(why="conflict", version=version):
                has = f"it now has version {version}" if version else "it no longer exists"
                raise Conflict(
                    f"schedule {name!r} was changed by another client: {has}; "
                    "check it and try again"
                )
            case r.ScheduleRefused():
                raise Refused(f"the number of schedules must be at most {MAX_SCHEDULES:,}")
            case r.JobTooBig():
                raise TooLarge("the job exceeds the cluster's size limit (max_job_size)")
        _unexpected(reply)

    return Call(_check(operations.SetSchedule(name, plan, version)), parse)


def pause_schedule(name: str, is_paused: bool) -> Call[None]:
    name = text("name", name)

    def parse(reply: object) -> None:
        if isinstance(reply, r.NotFound):
            raise NotFound(f"schedule {name!r} does not exist")
        if not isinstance(reply, r.Paused):
            _unexpected(reply)

    return Call(_check(operations.PauseSchedule(name, is_paused)), parse)


def run_schedule(name: str) -> Call[int]:
    """Put a schedule's job now and return its id. Raises NotFound or TubeFull."""
    name = text("name", name)

    def parse(reply: object) -> int:
        match reply:
            case r.InsertedMany(first=id):
                return id
            case r.NotFound():
                raise NotFound(f"schedule {name!r} does not exist")
            case r.TubeFull():
                raise TubeFull(
                    f"no job was put: the tube of schedule {name!r} is full, or the cluster is low "
                    "on disk space"
                )
        _unexpected(reply)

    return Call(_check(operations.RunSchedule(name)), parse)


def schedules(name: str, after: str) -> Call[tuple[list[ScheduleInfo], bool]]:
    """Return a page of schedules after the name `after`, and whether there are more.

    If `name` is not empty, return only this schedule.
    """
    name = text("name", name)
    if name:
        _check(operations.RunSchedule(name))

    def parse(reply: object) -> tuple[list[ScheduleInfo], bool]:
        if not isinstance(reply, w.SchedulesFound):
            _unexpected(reply)
        return [_schedule(found, not name) for found in reply.schedules], reply.has_more

    return Call(lambda id: w.SchedulesRequest(id, name, after), parse)


def _schedule(found: w.ScheduleInfo, body_omitted: bool) -> ScheduleInfo:
    return ScheduleInfo(
        found.name,
        found.version,
        plan_to_document(found.plan),
        found.is_paused,
        datetime.fromtimestamp(found.next_ms / 1000, UTC) if found.next_ms else None,
        datetime.fromtimestamp(found.last_ms / 1000, UTC) if found.last_ms else None,
        found.last_job,
        found.put,
        found.skipped,
        body_omitted,
    )


class Step(NamedTuple):
    """Result of one replay step: the number of jobs processed and skipped.

    `after` is the position of the next step, or None after the last step.
    """

    done: int
    skipped: int
    after: int | None


class CountStep(NamedTuple):
    """Result of one counting step: the number of dead letters and buried jobs found.

    `selection` is the selection to pass to the next step and to `replay`. `after` is the position
    of the next step, or None after the last step.
    """

    found: int
    selection: operations.Selection
    after: int | None


def count_dead(
    selection: operations.Selection, older: float, newer: float | None, after: int
) -> Call[CountStep]:
    """Count jobs that have been dead or buried for `older` to `newer` seconds.

    The selection in the result excludes jobs that die or are buried later.
    """
    _check(operations.Replay(selection, "move"))
    older_ms, newer_ms = milliseconds("older", older), milliseconds("newer", newer or 0)
    if newer is not None and not newer_ms:
        raise Refused("newer must be greater than 0")

    def parse(reply: object) -> CountStep:
        if not isinstance(reply, w.Counted):
            _unexpected(reply)
        return CountStep(reply.count, reply.which, None if reply.is_done else reply.after)

    return Call(lambda id: w.CountRequest(id, selection, older_ms, newer_ms, after), parse)


def replay(
    selection: operations.Selection, action: operations.Action, to: str, after: int
) -> Call[Step]:
    if not isinstance(selection, operations.Selection):
        raise Refused(
            "selection: must be the selection that count_dead returned, not "
            f"{type(selection).__name__}"
        )
    to = text("to", to)
    if action not in ("move", "kick", "delete"):
        raise Refused(f"invalid action {action!r}: must be move, kick or delete")

    def parse(reply: object) -> Step:
        if not isinstance(reply, r.Replayed):
            _unexpected(reply)
        return Step(reply.done, reply.skipped, None if reply.is_done else reply.after)

    return Call(_check(operations.Replay(selection, action, to, after)), parse)


def clear(tube: str, state: operations.QueuedState, after: int) -> Call[Step]:
    """Delete one batch of a tube's jobs in the given state."""
    if state not in ("ready", "delayed", "buried"):
        raise Refused(f"invalid state {state!r}: must be ready, delayed or buried")

    def parse(reply: object) -> Step:
        if not isinstance(reply, r.Replayed):
            _unexpected(reply)
        return Step(reply.done, reply.skipped, None if reply.is_done else reply.after)

    return Call(_check(operations.Clear(text("tube", tube), state, after=after)), parse)


def policies(after: str) -> Call[tuple[list[TubePolicy], bool]]:
    """Return a page of policies after the tube `after`, and whether there are more."""

    def parse(reply: object) -> tuple[list[TubePolicy], bool]:
        if not isinstance(reply, w.PoliciesFound):
            _unexpected(reply)
        return [
            TubePolicy(tube, version, to_document(policy))
            for tube, version, policy in reply.policies
        ], reply.has_more

    return Call(lambda id: w.PoliciesRequest(id, after=after), parse)


def policy(tube: str) -> Call[TubePolicy | None]:
    """Return the policy of a tube, or None."""
    tube = text("tube", tube)
    _check(operations.Declare(tube))

    def parse(reply: object) -> TubePolicy | None:
        if not isinstance(reply, w.PoliciesFound):
            _unexpected(reply)
        for name, version, policy in reply.policies:
            return TubePolicy(name, version, to_document(policy))
        return None

    return Call(lambda id: w.PoliciesRequest(id, tube), parse)


class JobView(_Body):
    """A reserved job. Times are in seconds.

    `token` is greater than the token of any earlier reservation, so that other systems can use it
    as a fencing token. `attempts` is the number of earlier failed attempts.
    """

    def __init__(self, job: r.Job) -> None:
        self.id = job.id
        self.token = job.token
        self.tube = job.tube
        self.body = job.body
        self.priority = job.pri
        self.ttr = job.ttr_ms / 1000
        self.attempts = job.failures

    def __repr__(self) -> str:
        return f"<job {self.id} of {self.tube!r}, {len(self.body)} bytes>"


def deleted(reservation: Reservation, result: Body = b"") -> Call[None]:
    return change_reserved(
        operations.Delete([reservation.key], arguments.body("result", result)), reservation
    )


def released(reservation: Reservation, delay: float, priority: int | None) -> Call[None]:
    delay_ms, priority = milliseconds("delay", delay), whole_number_or_none("priority", priority)
    return change_reserved(operations.Release([reservation.key], delay_ms, priority), reservation)


def failed(
    reservation: Reservation, error: BaseException | str, delay: float, unless_backoff: bool
) -> Call[None]:
    return change_reserved(
        operations.Fail(
            [reservation.key], milliseconds("delay", delay), _error(error), unless_backoff
        ),
        reservation,
    )


def buried(
    reservation: Reservation, priority: int | None, error: BaseException | str
) -> Call[None]:
    priority = whole_number_or_none("priority", priority)
    return change_reserved(operations.Bury([reservation.key], priority, _error(error)), reservation)


def _error(error: BaseException | str) -> str:
    return text_of(error)[:MAX_ERROR_LENGTH]


def text_of(error: BaseException | str) -> str:
    """Return an error's message, escaping characters that cannot be encoded."""
    try:
        text = (
            error
            if isinstance(error, str)
            else f"{type(error).__name__}: {error}".removesuffix(": ")
        )
    except Exception:  # the exception's __str__ can fail
        text = type(error).__name__
    return text.encode(errors="backslashreplace").decode()


def touched(reservation: Reservation) -> Call[None]:
    return change_reserved(operations.Touch([reservation.key]), reservation)
