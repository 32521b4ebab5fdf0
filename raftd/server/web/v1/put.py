"""Putting jobs (`POST /v1/tubes/{tube}/jobs`)."""

from collections.abc import Iterable, Iterator, Sequence
from datetime import datetime
from hashlib import sha256
from time import time
from typing import Annotated, Any, Literal

import msgspec
from msgspec import UNSET, Meta, Struct, UnsetType, field

from raftd.common.errors import UNDECODABLE
from raftd.common.limits import MAX_HTTP_BODY_BYTES, MAX_JOBS_PER_PUT, MAX_KEY_LENGTH
from raftd.protocol.schema import operations
from raftd.protocol.schema import replies as r
from raftd.protocol.schema.users import Right
from raftd.protocol.wire.fingerprints import compute_fingerprint
from raftd.protocol.wire.job_sizes import find_oversize
from raftd.protocol.wire.policy_document import Seconds
from raftd.protocol.wire.schedule_document import (
    Base64,
    JobHeaders,
    JsonBody,
    TimeLimit,
    encode_body,
)
from raftd.protocol.wire.tube_names import TubeName
from raftd.protocol.wire.validation import describe_missing_retention, find_problem
from raftd.server.jobs.machine import StateMachine
from raftd.server.jobs.placement import apply_defaults
from raftd.server.web.http.problems import RETRY_SOON, Rejected
from raftd.server.web.http.routing import BadRequest, Links, RoutedRequest, convert, refuse, route
from raftd.server.web.http.site import HttpRequest
from raftd.server.web.v1 import types as s
from raftd.server.web.v1.base import OPERATION_PROBLEMS, QueueApi

Key = Annotated[str, Meta(min_length=1, max_length=MAX_KEY_LENGTH, pattern=r"^[!-~]+$(?!\n)")]
_OpenTime = Annotated[
    Seconds,
    Meta(
        description="Makes the job a parent, which is removed unless it is closed within this many "
        "seconds.",
    ),
]
#: The problems of every route that creates jobs from a request.
JOB_PROBLEMS = ("bad-job", "no-waiting-parent", "job-too-large", "tube-full", *OPERATION_PROBLEMS)
_ENCODING = "Content-Encoding"
_OLD_FINGERPRINT_BYTES = 16
_FIRST_JOB_ID = {"id": "$response.body#/ids/0"}
_PUT_LINKS: Links = {
    **{
        name: {"parameters": _FIRST_JOB_ID}
        for name in ("show_job", "delete", "kick_job", "cancel", "outcome", "history", "close")
    },
    "reserve": {"requestBody": {"tubes": ["$request.path.tube"]}},
}


class Unique(s.Input):
    """A unique key: a tube accepts only one job with this key at a time."""

    key: s.UniqueKey
    until: Annotated[
        Literal["deleted", "reserved", "forgotten"],
        Meta(
            description=(
                "Whether to release the key when the job is `deleted` or dead, when it is first "
                "`reserved`, or when it is `forgotten`: the tube's `retain_s` after its end."
            )
        ),
    ] = "deleted"
    for_s: (
        Annotated[
            Seconds, Meta(description="Maximum time in seconds that the key blocks other jobs.")
        ]
        | None
    ) = None
    replace: Annotated[
        bool,
        Meta(
            description="Whether to replace the job that has the key. If that job is reserved, "
            "the new job waits until it has ended."
        ),
    ] = False
    max_delay_s: (
        Annotated[
            Seconds,
            Meta(description="With `replace`, the maximum delay in seconds since the first put."),
        ]
        | None
    ) = None


class JobFields(s.Input):
    """The fields that new jobs and successors share."""

    body: str | UnsetType = UNSET
    base64: Base64 | UnsetType = UNSET
    json: JsonBody = UNSET
    headers: JobHeaders = field(default_factory=dict)
    priority: s.Priority | UnsetType = UNSET
    delay_s: s.Delay = 0
    run_at: (
        Annotated[
            datetime,
            Meta(tz=True, description="Time at which the job becomes ready, instead of a delay."),
        ]
        | UnsetType
    ) = UNSET
    ttr_s: s.TimeToRun | UnsetType = UNSET
    ttl_s: s.TimeToLive | UnsetType = UNSET
    time_limit_s: TimeLimit | UnsetType = UNSET
    group: s.GroupName = ""
    parent: s.JobId | None = None


class NewJob(JobFields):
    """A job to put, with one of `body`, `base64` and `json`. The default priority and time to run
    come from the tube policy, falling back to 65536 and 60 s. `parent` makes the job a child of
    that job. All jobs in a request must have the same `headers`, `time_limit_s`, `group` and
    `parent`."""

    unique: Unique | UnsetType = UNSET
    open_s: _OpenTime | UnsetType = UNSET


NewJobs = NewJob | Annotated[list[NewJob], Meta(min_length=1, max_length=MAX_JOBS_PER_PUT)]


class _Options(Struct, kw_only=True):
    """The request headers that set the options of jobs."""

    priority: s.Priority | UnsetType = field(default=UNSET, name="Raftd-Priority")
    delay_s: s.Delay = field(default=0, name="Raftd-Delay")
    ttr_s: s.TimeToRun | UnsetType = field(default=UNSET, name="Raftd-TTR")
    ttl_s: s.TimeToLive | UnsetType = field(default=UNSET, name="Raftd-TTL")
    time_limit_s: TimeLimit | UnsetType = field(default=UNSET, name="Raftd-Time-Limit")
    headers: Annotated[str, Meta(description="The job's headers as a JSON object.")] = field(
        default="{}", name="Raftd-Headers"
    )
    group: Annotated[str, Meta(description="The job's group in UTF-8.")] = field(
        default="", name="Raftd-Group"
    )
    parent: s.JobId | UnsetType = field(default=UNSET, name="Raftd-Parent")
    open_s: _OpenTime | UnsetType = field(default=UNSET, name="Raftd-Open")


class _Targets(s.Input):
    copy_to: list[TubeName] = field(default_factory=list)
    only_existing: bool = False


_OPTION_HEADERS = [item.encode_name for item in msgspec.structs.fields(_Options)]
_OPTION_KEYS = frozenset(name.lower().encode() for name in _OPTION_HEADERS)
_DEFAULT_JOB = NewJob()


class PutApi(QueueApi):
    @route(
        "POST",
        "/v1/tubes/{tube}/jobs",
        reply_type=s.Stored,
        status=201,
        also=(200,),
        body=NewJobs,
        raw=_Options,
        key=Key,
        problems=("no-such-tube", "key-reused", "draining", *JOB_PROBLEMS),
        links=_PUT_LINKS,
    )
    async def _put(
        self, request: RoutedRequest, tube: str, targets: _Targets, body: NewJobs | bytes
    ) -> s.Stored | None:
        """Put one or more jobs atomically, and copy them to any tubes listed in `copy_to`."""
        given = _read_jobs(request.call, body)
        put = self._parse_put(request.call, tube, targets, given)
        fingerprints = _list_fingerprints(put, given)
        if isinstance(body, bytes):
            put = _add_encoding(put, request.call.header(_ENCODING))
        reply = await self._submit_put(request, put, fingerprints)
        match reply:
            case r.Inserted():
                return s.Stored([reply.id])
            case r.InsertedMany():
                ids = list(range(reply.first, reply.first + reply.count))
                if not reply.is_repeat:
                    return s.Stored(ids)
                if put.unique is not None:  # return the existing job's id
                    request.call.reply_json(200, s.Stored(ids, exists=True))
                else:
                    request.call.reply_json(201, s.Stored(ids), {"Idempotency-Replayed": "true"})
                return None
            case r.NotFound():
                tubes = self._node.machine.tubes
                has_tube = not put.only_existing or any(name in tubes for name in put.tubes)
                raise Rejected("no-waiting-parent" if put.parent and has_tube else "no-such-tube")
            case r.KeyReused() if put.unique and put.unique.replaces and not put.key:
                raise Rejected("key-reused", "A job with `until: forgotten` cannot be replaced.")
            case r.KeyReused():
                raise Rejected("key-reused")
        raise explain_no_room(reply)

    async def _submit_put(
        self, request: RoutedRequest, put: operations.Put, fingerprints: Iterable[bytes]
    ) -> object:
        """Return the reply to a put. If its key has another fingerprint, try the next one."""
        reply: object = None
        for fingerprint in fingerprints:
            put = msgspec.structs.replace(put, fingerprint=fingerprint) if put.key else put
            if self._context.draining:
                reply = await self._find_repeated(request, put)
            else:
                reply = await self._perform(request, put)
            if not isinstance(reply, r.KeyReused):
                break
        return reply

    async def _find_repeated(self, request: RoutedRequest, put: operations.Put) -> object:
        """Return the reply to an earlier request with the same idempotency key.

        While this node is draining, it still replies to repeated requests. Raises Rejected for new
        requests.
        """

        def query(machine: StateMachine, now_ms: int) -> object:
            if not all(request.permissions.allows(Right.PUT, tube) for tube in put.tubes):
                raise refuse(request.permissions, *((Right.PUT, tube) for tube in put.tubes))
            key = machine.access.scope_key(request.call.login, put.key, now_ms)
            return machine.keys.reply(key, put.fingerprint, now_ms)

        reply = await self._read(request, query) if put.key else None
        if reply is None:
            raise Rejected("draining")
        return reply

    def _parse_put(
        self, call: HttpRequest, tube: str, targets: _Targets, given: list[NewJob]
    ) -> operations.Put:
        """Return the operation for a request, without its fingerprint. Raises BadRequest."""
        raw_key = call.header("Idempotency-Key")
        key = convert(raw_key, Key, "Idempotency-Key") if raw_key is not None else ""
        put = msgspec.structs.replace(
            to_put(self._node.machine, tube, given),
            key=key,
            is_key_chosen=bool(key),
            unique=to_unique(given[0].unique),
            copy_to=tuple(targets.copy_to),
            only_existing=targets.only_existing,
            open_ms=s.ms(given[0].open_s or 0),
        )
        if len(given) > 1:
            _check_list(given)
        check_sizes(put.jobs, self._node.max_job_size)
        needs_check = put.copy_to or put.headers or put.unique or put.group
        if needs_check and (problem := find_problem(put)):
            raise BadRequest(problem, "bad-job")
        return put


def explain_no_room(reply: object) -> Rejected:
    """Return the error for new jobs that are too large, or that their tube does not accept."""
    if isinstance(reply, r.TubeFull):
        return Rejected("tube-full", headers=RETRY_SOON)
    if isinstance(reply, r.NotRetained):
        return BadRequest(describe_missing_retention(reply.tube), "bad-job")
    return Rejected("job-too-large")


def to_put(machine: StateMachine, tube: str, given: Sequence[JobFields]) -> operations.Put:
    """Return a put of the jobs, with the options of the first. Raises BadRequest."""
    first = given[0]
    return operations.Put(
        tube,
        [_new_job(machine, tube, job) for job in given],
        ttl_ms=s.ms(first.ttl_s or 0),
        headers=tuple(first.headers.items()),
        time_limit_ms=s.ms(first.time_limit_s or 0),
        group=first.group,
        parent=first.parent or 0,
    )


def _read_jobs(call: HttpRequest, body: NewJobs | bytes) -> list[NewJob]:
    """Return the jobs in the body, with the options in the request headers. Raises BadRequest."""
    options = _read_options(call)
    if isinstance(body, bytes):
        return [NewJob(base64=body, **options)]
    jobs = body if isinstance(body, list) else [body]
    return [_add_options(job, options) for job in jobs] if options else jobs


def _read_options(call: HttpRequest) -> dict[str, Any]:
    """Return the fields of `NewJob` that the request headers specify. Raises BadRequest."""
    if not call.has_any_header(_OPTION_KEYS):
        return {}
    headers = {name: value for name in _OPTION_HEADERS if (value := call.header(name)) is not None}
    options = msgspec.structs.asdict(convert(headers, _Options, "request headers"))
    try:
        # The values of request headers have been decoded as Latin-1.
        options["headers"] = msgspec.json.decode(
            options["headers"].encode("latin-1"), type=JobHeaders
        )
    except UNDECODABLE:
        raise BadRequest("Raftd-Headers: must be a JSON object of strings", "bad-job") from None
    try:
        options["group"] = options["group"].encode("latin-1").decode()
    except UnicodeError:
        raise BadRequest("Raftd-Group: must be UTF-8", "bad-job") from None
    return options


def _add_options(job: NewJob, options: dict[str, Any]) -> NewJob:
    """Return the job with the options for the fields that have their default value.

    A contradiction is not an error, because versions up to 0.5 accept it and follow the body.
    """
    added = {
        name: value
        for name, value in options.items()
        if getattr(job, name) == getattr(_DEFAULT_JOB, name)
    }
    added["headers"] = options["headers"] | job.headers
    if job.run_at is not UNSET:
        added.pop("delay_s", None)
    return msgspec.structs.replace(job, **added)


def _new_job(machine: StateMachine, tube: str, job: JobFields) -> operations.NewJob:
    """Return the job with the tube's defaults applied. Raises BadRequest."""
    new = _to_job_without_policy(job)
    return apply_defaults(machine, tube, new, job.priority is UNSET, job.ttr_s is UNSET)


def _to_job_without_policy(job: JobFields) -> operations.NewJob:
    return operations.NewJob(
        s.DEFAULT_PRIORITY if job.priority is UNSET else job.priority,
        _delay_ms(job),
        s.DEFAULT_TTR_MS if job.ttr_s is UNSET else s.ms(job.ttr_s),
        _body(job),
    )


def _check_list(jobs: list[NewJob]) -> None:
    """Raise BadRequest if the jobs cannot be combined in one operation."""
    for name in ("unique", "open_s"):
        if any(getattr(job, name) for job in jobs):
            raise BadRequest(f"A job with `{name}` must be the only one in its request.", "bad-job")
    for name in ("ttl_s", "headers", "time_limit_s", "group", "parent"):
        if any(getattr(job, name) != getattr(jobs[0], name) for job in jobs):
            raise BadRequest(f"All jobs in a request must have the same `{name}`.", "bad-job")


def check_sizes(jobs: list[operations.NewJob], max_job_size: int) -> None:
    """Raise BadRequest if a job, or all of them together, are too large."""
    sizes, max_total = [len(job.body) for job in jobs], max(MAX_HTTP_BODY_BYTES, max_job_size)
    if (oversize := find_oversize(sizes, max_job_size, max_total)) is None:
        return
    if (index := oversize.job_index) is not None:
        detail = f"Job {index} is {sizes[index]} bytes; the maximum is {max_job_size}."
        raise BadRequest(detail, "job-too-large")
    raise BadRequest(f"The jobs exceed {max_total} bytes in total.", "too-large")


def _body(job: JobFields) -> bytes:
    try:
        body = encode_body(job.body, job.base64, job.json)
    except ValueError as error:
        raise BadRequest(str(error)) from None
    if body is None:
        raise BadRequest("body: a job requires `body`, `base64` or `json`")
    return body


def _add_encoding(put: operations.Put, encoding: str | None) -> operations.Put:
    """Return the put with the encoding of its raw body as a header, if it can have another.

    The encoding is not a part of the fingerprint.
    """
    if not encoding or encoding.lower() == "identity":
        return put
    extended = msgspec.structs.replace(put, headers=(*put.headers, (_ENCODING, encoding)))
    return put if find_problem(extended) else extended


def _list_fingerprints(put: operations.Put, given: list[NewJob]) -> Iterator[bytes]:
    """Yield the fingerprint to store, and then the other one that a repeated put can have."""
    if not put.key:
        yield b""
    else:
        yield _fingerprint(put, given)
        yield _old_fingerprint(put, given)


def _fingerprint(put: operations.Put, given: list[NewJob]) -> bytes:
    """Return the fingerprint that the put would have in the client protocol."""
    return compute_fingerprint(
        msgspec.structs.replace(put, jobs=list(map(_to_job_without_policy, given))),
        [None if job.run_at is UNSET else job.run_at.timestamp() for job in given],
    )


def _old_fingerprint(put: operations.Put, given: list[NewJob]) -> bytes:
    """Return the fingerprint of a key that the HTTP API has stored below feature level 11."""
    jobs = list(put.jobs)
    for index, job in enumerate(given):
        if job.run_at is not UNSET:
            # Hash the absolute time, because the delay shrinks between retries.
            jobs[index] = msgspec.structs.replace(jobs[index], delay_ms=job.run_at.timestamp())
    options: list[object] = [put.ttl_ms, put.copy_to] if put.ttl_ms or put.copy_to else []
    if put.headers or put.time_limit_ms:
        options += [sorted(put.headers), put.time_limit_ms]
    replacing = put.unique if put.unique is not None and put.unique.replaces else None
    if put.group or put.parent or put.open_ms or replacing:
        options += [put.group, put.parent, put.open_ms, replacing]
    digest = sha256(msgspec.msgpack.encode((put.tube, jobs, *options))).digest()
    return digest[:_OLD_FINGERPRINT_BYTES]


def _delay_ms(job: JobFields) -> int:
    if job.run_at is UNSET:
        return s.ms(job.delay_s)
    if job.delay_s:
        raise BadRequest("A job can have `delay_s` or `run_at`, not both.", "bad-job")
    return s.ms(min(max(0.0, job.run_at.timestamp() - time()), s.MAX_U32))


def to_unique(unique: Unique | UnsetType) -> operations.Unique | None:
    if unique is UNSET:
        return None
    return operations.Unique(
        unique.key,
        unique.until == "reserved",
        s.ms(unique.for_s or 0),
        unique.replace,
        s.ms(unique.max_delay_s or 0),
        unique.until == "forgotten",
    )
