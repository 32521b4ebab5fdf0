"""Types that the requests and replies of several `/v1` endpoints share.

These types validate requests and generate the OpenAPI specification. Durations are in seconds;
timestamps are log time in RFC 3339 format. A job body is a string, or base64 if it is not UTF-8.
"""

from codecs import getincrementaldecoder
from collections.abc import Container
from datetime import UTC, datetime
from typing import Annotated, Any, Literal, cast

from msgspec import UNSET, Meta, Struct, UnsetType
from msgspec.structs import asdict, replace

from raftd.common.limits import (
    ERROR_KIND_LENGTH,
    MAX_GROUP_LENGTH,
    MAX_STEP_NAME_LENGTH,
    MAX_UNIQUE_KEY_LENGTH,
    MAX_USER_NAME_LENGTH,
    MIN_ENDLESS_PAUSE_MS,
)
from raftd.protocol.schema.checkpoint_names import NAMED, UNNAMED
from raftd.protocol.schema.figures import Figures
from raftd.protocol.schema.policy import DeadReason
from raftd.protocol.schema.replies import JobOutcome
from raftd.protocol.schema.worker_ids import WORKER_ID_PATTERN
from raftd.protocol.wire.client import JobInfo, WaitReason
from raftd.protocol.wire.policy_document import Seconds
from raftd.protocol.wire.schedule_document import Base64, ScheduleName
from raftd.protocol.wire.tube_names import MAX_TUBE_NAME_BYTES, TUBE_PATTERN, TubeName
from raftd.server.jobs.machine import StateMachine
from raftd.server.jobs.model.job import Job, JobState
from raftd.server.jobs.model.job_events import JobEventKind
from raftd.server.listeners.native.reads import describe_job
from raftd.server.node.monitoring import job_events

MAX_U32 = 0xFFFF_FFFF
_Utf8Decoder = getincrementaldecoder("utf-8")

#: An event id: the log index and the event's number within that entry, or "". `web/events.py`
#: validates it.
EventId = Annotated[str, Meta(extra_json_schema={"pattern": r"^([0-9]{1,18}\.[0-9]{1,9})?$(?!\n)"})]
JobId = Annotated[int, Meta(ge=1, le=(1 << 63) - 1)]
NonNegative = Annotated[int, Meta(ge=0, le=(1 << 63) - 1)]
PageSize = Annotated[int, Meta(ge=1, le=1_000)]
NodeId = Annotated[int, Meta(ge=1, le=(1 << 31) - 1)]
WorkerId = Annotated[str, Meta(pattern=rf"^{WORKER_ID_PATTERN}$(?!\n)")]
Token = Annotated[
    int,
    Meta(
        ge=1,
        le=(1 << 63) - 1,
        description=("Reservation token. Tokens increase monotonically across all jobs."),
    ),
]
Priority = Annotated[int, Meta(ge=0, le=MAX_U32, description="0 is the highest priority.")]
Delay = Annotated[
    float, Meta(ge=0, le=MAX_U32, description="Seconds until the job can be reserved.")
]
TimeToRun = Annotated[
    float,
    Meta(
        ge=1,
        le=MAX_U32,
        description="Seconds after which the reservation expires unless the job is touched.",
    ),
]
TimeToLive = Annotated[
    Seconds,
    Meta(
        description="Seconds after which the job expires. A shorter `ttl_s` in the tube policy "
        "takes precedence. All jobs in a request must have the same value.",
    ),
]
GroupName = Annotated[
    str, Meta(max_length=MAX_GROUP_LENGTH, description="The name of a group, or empty for none.")
]
_NUMBERS = "(#[1-9][0-9]{0,8})?(/[1-9][0-9]{0,8})?"
_NAMED, _UNNAMED = ("|".join(each[:-1] for each in prefixes) for prefixes in (NAMED, UNNAMED))
CheckpointName = Annotated[
    str,
    Meta(
        pattern=rf"^(({_NAMED}){_NUMBERS}:[\s\S]{{1,{MAX_STEP_NAME_LENGTH}}}"
        rf"|({_UNNAMED}){_NUMBERS}:)$(?!\n)"
    ),
]
ErrorKindId = Annotated[str, Meta(min_length=ERROR_KIND_LENGTH, max_length=ERROR_KIND_LENGTH)]
UniqueKey = Annotated[str, Meta(min_length=1, max_length=MAX_UNIQUE_KEY_LENGTH)]
#: Proxies and clients often give up after a minute.
MAX_LONG_POLL_S = 55
LongPollTimeout = Annotated[
    float, Meta(ge=0, le=MAX_LONG_POLL_S, description="Maximum time in seconds to wait.")
]
DEFAULT_PRIORITY, DEFAULT_TTR_MS = 65_536, 60_000

_UserName = Annotated[str, Meta(min_length=1, max_length=MAX_USER_NAME_LENGTH)]

TubePattern = Annotated[
    str,
    Meta(
        pattern=TUBE_PATTERN,
        max_length=MAX_TUBE_NAME_BYTES,
        description="A tube name, which can contain one * as a wildcard.",
    ),
]
#: The types of path parameters.
PARTS = {
    "tube": TubeName,
    "name": ScheduleName,
    "id": JobId,
    "node": NodeId,
    "topic": TubeName,
    "worker": WorkerId,
    "user": _UserName,
    "token": _UserName,
}


def ms(seconds: float) -> int:
    return round(seconds * 1000)


def format_time(time_ms: int) -> str:
    return (
        datetime.fromtimestamp(time_ms / 1000, UTC)
        .isoformat(timespec="milliseconds")
        .replace("+00:00", "Z")
    )


class Input(Struct, forbid_unknown_fields=True):
    """A request body or query string. Unknown fields are rejected."""


class Stored(Struct):
    """The ids of the new jobs, in order. `exists`: no job was created, because the tube has a
    job with this unique key; `ids` contains the id of the existing job, which `replace` has
    changed."""

    ids: list[JobId]
    exists: bool | UnsetType = UNSET


class Death(Struct):
    """The reason why a job was declared dead, with the tube, the time and the number of failed
    attempts. `tube` is empty if the caller cannot read it."""

    reason: DeadReason
    tube: str
    at: str
    attempts: int


class Who(Struct, omit_defaults=True):
    """A client. `name`: the name that it has chosen, in the events of a job, if that is known."""

    node: int
    client: int
    name: str = ""


class FailedAttempt(Struct):
    """A failed attempt. `worker`: the name of the client, or empty."""

    at: str
    worker: str
    error: str


class Children(Struct):
    """The number of children of a parent job: in total, not yet ended (`pending`), and by outcome.

    `buried` of the pending children are buried. `is_open`: the parent has not been closed.
    """

    is_open: bool
    total: int
    pending: int
    buried: int
    done: int
    dead: int
    cancelled: int
    expired: int
    removed: int


class JobView(Struct):
    """A job.

    `left_s`: the remaining delay or time to run. `held_by`: the session that has reserved the job;
    `node` is 0 for sessions of the client protocol. `attempts`: the number of failed attempts.
    `error`: the reason for the last failure, if known. `buried_at`: null unless the job was buried
    and the time was recorded. `dead_reason`, `source_tube`, `attempts_at_death` and `dead_for_s`
    duplicate the fields of `death` under the names that the Python clients and the command line
    use.

    `size_bytes`: the size of the whole body. `worker`: the name of the client that has reserved the
    job, or empty. `running_for_s`: the duration of the current attempt; null while the job is only
    prefetched. `cancelled`: whether the job is being stopped or is cleaning up. `progress`: from
    0 to 1, as reported in the current attempt. `failed_attempts`: the most recent failures, oldest
    first. `traceback` belongs to the last failure.

    `unique`, `group`: the unique key and the group, or empty. `parent`: null unless the job is a
    child that is dead or has not ended. `children`: null unless it is a parent. `waits_for`:
    `group` for a ready job that is blocked, `children` or `predecessor` for a delayed job that
    waits for other jobs, or empty. `is_damaged`: present if the body is left out because no
    connected node has an intact copy.

    The state `finished` is returned only on request, for a job in the history of its tube. Such a
    job, like a dead job, has an `outcome` and `finished_at`. `started_at`: the start of the running
    attempt, or of the attempt that has completed the job. `is_body_cut`: present if the history has
    only the start of the body. `result` or `result_base64`: the result of a done job, in a lookup.

    `checkpoints`: the number of values that the job's steps have stored. `awaits`: the checkpoint
    that a suspended job waits for, or empty. `left_s` is null if that wait has no timeout.
    `other_awaits`: the further waits of a race.
    """

    id: JobId
    tube: str
    state: Literal["ready", "delayed", "reserved", "buried", "finished"]
    priority: int
    age_s: float
    delay_s: float
    ttr_s: float
    left_s: float | None
    held_by: Who | None
    buried_at: str | None
    reserves: int
    timeouts: int
    releases: int
    buries: int
    kicks: int
    attempts: int
    error: str | None
    death: Death | None
    dead_reason: str
    source_tube: str
    attempts_at_death: int
    dead_for_s: float
    buried_for_s: float | None
    size_bytes: int
    headers: dict[str, str]
    time_limit_s: float | None
    worker: str
    running_for_s: float | None
    cancelled: bool
    progress: float | None
    progress_text: str
    traceback: str
    failed_attempts: list[FailedAttempt]
    unique: str
    group: str
    parent: JobId | None
    children: Children | None
    waits_for: WaitReason
    outcome: JobOutcome | None
    created_at: str
    started_at: str | None
    finished_at: str | None
    checkpoints: int
    awaits: str
    other_awaits: list[str]
    body: str | UnsetType = UNSET
    base64: Base64 | UnsetType = UNSET
    is_damaged: bool | UnsetType = UNSET
    is_body_cut: bool | UnsetType = UNSET
    result: str | UnsetType = UNSET
    result_base64: Base64 | UnsetType = UNSET


class TubeView(Struct):
    """A tube.

    `is_topic`: whether it was declared, so that it persists when empty. `ready`: jobs that a worker
    could get. `blocked`: jobs that wait for another job of their group. `urgent`: ready and blocked
    jobs with a priority below 1024. `bytes`: the size of all job bodies. `policy_version`: 0
    without a policy. `dead`: jobs that a policy has declared dead. `dead_buried`: the dead jobs
    that `buried` counts too. `oldest_s`: the age of the oldest ready job.
    `in_per_s`, `out_per_s`: new and removed jobs per second, measured by this node.
    `is_pause_endless`: whether the tube is paused until it is resumed. `recent`: the activity in
    the last four to five minutes.
    """

    name: str
    is_topic: bool
    urgent: int
    ready: int
    reserved: int
    delayed: int
    buried: int
    total_jobs: int
    deletes: int
    using: int
    watching: int
    waiting: int
    pause_left_s: float
    is_pause_endless: bool
    bytes: int
    policy_version: int
    dead: int
    oldest_s: float | None
    in_per_s: float
    out_per_s: float
    blocked: int
    groups: int
    recent: Figures
    dead_buried: int


class JobEvent(Struct):
    """A job event. `entry`: the log entry. `number`: the number of the event within that entry.
    `by`: the session, or null for a timer. `until`: the end of the delay or time to run."""

    entry: int
    number: int
    time: str
    what: JobEventKind
    job: JobId
    tube: str
    by: Who | None
    token: int | None
    until: str | None


class GrantView(Struct):
    """A grant. `tubes`: a tube name, or a pattern with one `*`. `is_denied`: the grant denies
    the right and takes precedence over others."""

    right: str
    tubes: str
    is_denied: bool


class TokenView(Struct):
    """A token. `left_s`: the time until it expires, or null."""

    name: str
    age_s: float
    left_s: float | None


class QuotaView(Struct):
    """A user's quota. A value of 0 means no limit."""

    jobs_per_s: int
    bytes_per_s: int
    connections: int
    tubes: int


class UserView(Struct):
    name: str
    has_password: bool
    grants: list[GrantView]
    tokens: list[TokenView]
    quota: QuotaView


def body_fields(body: bytes, is_cut_off: bool = False) -> dict[str, Any]:
    """Return the field for a body. If it is cut off, an incomplete last character is dropped."""
    try:
        return {"body": _Utf8Decoder().decode(body) if is_cut_off else body.decode()}
    except UnicodeDecodeError:
        return {"base64": body}


def with_body(view: JobView, info: JobInfo, max_bytes: int | None = None) -> JobView:
    """Return the view with the body that the node has loaded into `info`, or with its start."""
    if info.is_damaged:
        return replace(view, is_damaged=True, error=info.error)
    body = info.body[:max_bytes]
    return replace(view, **body_fields(body, is_cut_off=len(body) < view.size_bytes))


def children_view(machine: StateMachine, id: int) -> Children | None:
    children = machine.workflows.describe_children(id)
    return Children(**asdict(children)) if children is not None else None


def job_view(machine: StateMachine, job: Job, now_ms: int, readable: Container[str]) -> JobView:
    """Serialize a job without its body. `readable` contains the tubes that the caller can read."""
    info, record = describe_job(machine, job, now_ms, readable), machine.policy_record(job)
    is_endless = info.awaits and info.left_ms >= MIN_ENDLESS_PAUSE_MS
    return replace(
        _to_view(info, now_ms),
        left_s=info.left_ms / 1000 if job.has_deadline and not is_endless else None,
        held_by=Who(*job.activity.holder) if job.state is JobState.RESERVED else None,
        buried_at=format_time(job.buried_ms) if info.buried_ms is not None else None,
        death=Death(record.dead_reason, info.origin, format_time(record.died_ms), info.attempts)
        if record.dead_reason
        else None,
        children=children_view(machine, job.id),
    )


def finished_job_view(info: JobInfo, now_ms: int) -> JobView:
    """Serialize a job from the history of its tube, without its body."""
    view = _to_view(info, now_ms)
    if info.is_body_cut:
        view.is_body_cut = True
    if info.result is not None:
        fields = body_fields(info.result)
        view.result, view.result_base64 = fields.get("body", UNSET), fields.get("base64", UNSET)
    return view


def _to_view(info: JobInfo, now_ms: int) -> JobView:
    """Return the fields that existing and finished jobs share."""
    return JobView(
        id=info.id,
        tube=info.tube,
        state=cast(Any, info.state),
        priority=info.pri,
        age_s=info.age_ms / 1000,
        delay_s=info.delay_ms / 1000,
        ttr_s=info.ttr_ms / 1000,
        left_s=None,
        held_by=None,
        buried_at=None,
        reserves=info.reserves,
        timeouts=info.timeouts,
        releases=info.releases,
        buries=info.buries,
        kicks=info.kicks,
        attempts=info.failures,
        error=info.error or None,
        death=None,
        dead_reason=info.death,
        source_tube=info.origin,
        attempts_at_death=info.attempts,
        dead_for_s=info.dead_ms / 1000,
        buried_for_s=info.buried_ms / 1000 if info.buried_ms is not None else None,
        size_bytes=info.size_bytes,
        headers=dict(info.headers),
        time_limit_s=info.time_limit_ms / 1000 or None,
        worker=info.worker,
        running_for_s=info.running_ms / 1000 if info.running_ms is not None else None,
        cancelled=info.is_cancelled,
        progress=info.progress,
        progress_text=info.progress_text,
        traceback=info.traceback,
        failed_attempts=[
            FailedAttempt(format_time(now_ms - failure.ago_ms), failure.worker, failure.error)
            for failure in info.failed_attempts
        ],
        unique=info.unique,
        group=info.group,
        parent=info.parent or None,
        children=None,
        waits_for=info.waits_for,
        outcome=info.outcome or None,
        created_at=format_time(info.created_ms),
        started_at=format_time(info.started_ms) if info.started_ms else None,
        finished_at=format_time(info.finished_ms) if info.finished_ms else None,
        checkpoints=info.checkpoints,
        awaits=info.awaits,
        other_awaits=list(info.other_awaits),
    )


def job_event(event: job_events.JobEvent, name: str = "") -> JobEvent:
    return JobEvent(
        event.entry,
        event.number,
        format_time(event.time_ms),
        event.kind,
        event.job,
        event.tube,
        Who(*event.session, name) if event.session is not None else None,
        event.token or None,
        format_time(event.until_ms) if event.until_ms else None,
    )
