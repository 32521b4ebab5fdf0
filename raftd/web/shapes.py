"""Request and reply bodies of `/v1`.

These types validate requests and generate the OpenAPI specification. Durations are in seconds;
timestamps are log time in RFC 3339 format. A job body is a string, or base64 if it is not UTF-8.
"""

from __future__ import annotations

from collections.abc import Container
from datetime import UTC, datetime
from typing import Annotated, Any, Literal, cast

from msgspec import UNSET, Meta, Struct, UnsetType, field
from msgspec.structs import astuple

from raftd.jobs.machine import StateMachine
from raftd.jobs.model import Job, JobEventKind, State, Tube
from raftd.jobs.policy import Death as DeathReason
from raftd.jobs.schedules import Schedule
from raftd.limits import MAX_JOBS_PER_PUT, MAX_KICKED_JOBS, MAX_SEARCH_LENGTH, MAX_UNIQUE_KEY_LENGTH
from raftd.node import job_events
from raftd.server.access import hide_unreadable_dead_letter
from raftd.server.client_reads import describe_job
from raftd.wire.client import ScheduleInfo
from raftd.wire.policy import TubeName, TubePolicy, to_document
from raftd.wire.schedule import Base64, ScheduleName, ScheduleState

#: The maximum time in seconds that a call waits for jobs. Proxies and clients often give up after a
#: minute.
MAX_RESERVE_WAIT_S = 55
#: The maximum number of tubes in a reserve call. Each tube requires a command.
MAX_RESERVE_TUBES = 100

_U32 = 0xFFFF_FFFF

#: An event id: the log index and the event's number within that entry, or "". `stream.py` validates
#: it.
EventId = Annotated[str, Meta(extra_json_schema={"pattern": r"^([0-9]{1,18}\.[0-9]{1,9})?$(?!\n)"})]
JobId = Annotated[int, Meta(ge=1, le=(1 << 63) - 1)]
NonNegative = Annotated[int, Meta(ge=0, le=(1 << 63) - 1)]
PageSize = Annotated[int, Meta(ge=1, le=1_000)]
NodeId = Annotated[int, Meta(ge=1, le=(1 << 31) - 1)]
Token = Annotated[
    int,
    Meta(
        ge=1,
        le=(1 << 63) - 1,
        description=("Reservation token. Tokens increase monotonically across all jobs."),
    ),
]
Priority = Annotated[int, Meta(ge=0, le=_U32, description="0 is the highest priority.")]
Delay = Annotated[float, Meta(ge=0, le=_U32, description="Seconds until the job can be reserved.")]
TimeToRun = Annotated[
    float,
    Meta(
        ge=1,
        le=_U32,
        description="Seconds after which the reservation expires unless the job is touched.",
    ),
]
TimeToLive = Annotated[
    float,
    Meta(
        ge=0.001,
        le=_U32,
        description="Seconds after which the job expires. A shorter `ttl_s` in the tube policy "
        "takes precedence. All jobs in a request must have the same value.",
    ),
]
DEFAULT_PRIORITY, DEFAULT_TTR_MS = 65_536, 60_000
MAX_DELAY_S = _U32

#: The types of path parameters.
PARTS = {"tube": TubeName, "name": ScheduleName, "id": JobId, "node": NodeId, "topic": TubeName}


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


# -- requests ---------------------------------------------------------------------------------


class Unique(Input):
    """A unique key: a tube accepts only one job with this key at a time."""

    key: Annotated[str, Meta(min_length=1, max_length=MAX_UNIQUE_KEY_LENGTH)]
    until: Annotated[
        Literal["deleted", "reserved"],
        Meta(
            description=(
                "When the key is released: when the job is `deleted` or dead, or when "
                "it is first `reserved`."
            )
        ),
    ] = "deleted"
    for_s: (
        Annotated[
            float,
            Meta(
                ge=0.001,
                le=_U32,
                description="Maximum time in seconds that the key blocks other jobs.",
            ),
        ]
        | None
    ) = None


class NewJob(Input):
    """A job to put, with either `body` or `base64`. The default priority and time to run come from
    the tube policy, falling back to 65536 and 60 s."""

    body: str | UnsetType = UNSET
    base64: Base64 | UnsetType = UNSET
    priority: Priority | UnsetType = UNSET
    delay_s: Delay = 0
    run_at: (
        Annotated[
            datetime,
            Meta(tz=True, description="Time at which the job becomes ready, instead of a delay."),
        ]
        | UnsetType
    ) = UNSET
    ttr_s: TimeToRun | UnsetType = UNSET
    ttl_s: TimeToLive | UnsetType = UNSET
    unique: Unique | UnsetType = UNSET


NewJobs = NewJob | Annotated[list[NewJob], Meta(min_length=1, max_length=MAX_JOBS_PER_PUT)]

#: Additional JSON Schema for some types, by name.
MORE_SCHEMA = {"NewJob": {"oneOf": [{"required": ["body"]}, {"required": ["base64"]}]}}


class Reserve(Input):
    """The tubes to reserve jobs from, the maximum number of jobs, and how long to wait for the
    first. The job with the highest priority in any of the tubes comes first."""

    tubes: Annotated[list[TubeName], Meta(min_length=1, max_length=MAX_RESERVE_TUBES)] = field(
        default_factory=lambda: ["default"]
    )
    count: Annotated[
        int,
        Meta(
            ge=1,
            le=1_000,
            description=(
                "Maximum number of jobs. Fewer are returned if no others are ready, or "
                "if they exceed 4 MiB in total."
            ),
        ),
    ] = 1
    timeout_s: Annotated[
        float,
        Meta(
            ge=0,
            le=MAX_RESERVE_WAIT_S,
            description="Maximum time in seconds to wait for the first job.",
        ),
    ] = 0


class Pause(Input):
    seconds: Annotated[float, Meta(ge=0, le=_U32, description="0 resumes the tube.")]


class Kick(Input):
    """A request to kick up to `count` jobs. `state` restricts it to buried or delayed jobs."""

    count: Annotated[int, Meta(ge=1, le=MAX_KICKED_JOBS)] = 1
    state: Literal["buried", "delayed"] | None = None


class Selected(Input):
    """A selection of the dead letters and buried jobs of a tube. `error`: a substring of the last
    error. `origin`: the source tube. `from`, `before`: when the job died or was buried. `up_to`:
    the maximum id."""

    error: Annotated[str, Meta(max_length=MAX_SEARCH_LENGTH)] = ""
    origin: TubeName | None = None
    from_: Annotated[datetime, Meta(tz=True)] | None = field(default=None, name="from")
    before: Annotated[datetime, Meta(tz=True)] | None = None
    up_to: NonNegative = 0


class Replay(Selected):
    """One step of a replay of dead letters and buried jobs with ids greater than `after`.

    `move`: move them to the tube `to`, or each to its source tube. `kick`: kick the buried jobs.
    `delete`: delete them.
    """

    action: Literal["move", "kick", "delete"] = "move"
    to: TubeName | None = None
    after: NonNegative = 0


class Clear(Input):
    """One step in clearing a tube: deletes jobs in `state` with ids greater than `after`."""

    state: Literal["ready", "delayed", "buried"]
    after: NonNegative = 0


class PauseSchedule(Input):
    paused: bool = True


class Transfer(Input):
    node: NodeId


class NewSession(Input):
    is_read_only: Annotated[bool, Meta(description="The session rejects changes.")] = False


class NewMember(Input):
    node: NodeId
    host: Annotated[str, Meta(min_length=1, max_length=253, pattern=r"^[!-~]+$(?!\n)")]
    peer: Annotated[int, Meta(ge=1, le=65_535, description="Port of the peer listener.")]
    client: Annotated[
        int, Meta(ge=0, le=65_535, description="Port of the client listener, 0 for none.")
    ] = 0


# -- replies ----------------------------------------------------------------------------------


class Stored(Struct):
    """The ids of the new jobs, in order. `exists`: nothing was put, because the tube already has a
    job with this unique key; `ids` contains the id of the existing job."""

    ids: list[JobId]
    exists: bool | UnsetType = UNSET


class Result(Struct):
    """The result of a finished job. `attempts`: the number of failed attempts."""

    id: JobId
    tube: str
    attempts: int
    finished: str
    body: str | UnsetType = UNSET
    base64: Base64 | UnsetType = UNSET


class Death(Struct):
    """The reason why a job was declared dead, with the tube, the time and the number of failed
    attempts. `tube` is empty if the caller cannot read it."""

    reason: DeathReason
    tube: str
    at: str
    attempts: int


class Who(Struct):
    node: int
    client: int


class JobView(Struct):
    """A job.

    `left_s`: the remaining delay or time to run. `held_by`: the session that has reserved it;
    `node` is 0 for sessions of the client protocol. `attempts`: the number of failed attempts.
    `error`: the reason for the last failure, if known. `buried_at`: null unless the job was buried
    at feature level 6 or later. `dead_reason`, `source_tube`, `attempts_at_death` and `dead_for_s`
    repeat `death` with the names that the Python clients and the command line use.
    """

    id: JobId
    tube: str
    state: Literal["ready", "delayed", "reserved", "buried"]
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
    body: str | UnsetType = UNSET
    base64: Base64 | UnsetType = UNSET


class Reservation(Struct):
    """A job that is reserved until `deadline`. Pass its token to delete, release, bury or touch
    it."""

    id: JobId
    tube: str
    priority: int
    ttr_s: float
    token: Token
    deadline: str
    body: str | UnsetType = UNSET
    base64: Base64 | UnsetType = UNSET


class Reservations(Struct):
    """The reserved jobs. The list is empty after a timeout."""

    jobs: list[Reservation]


class Touched(Struct):
    deadline: str


class Kicked(Struct):
    kicked: int


class TubeView(Struct):
    """A tube.

    `is_topic`: whether it was declared, so that it persists when empty. `urgent`: ready jobs with a
    priority below 1024. `bytes`: the size of all job bodies. `policy_version`: 0 without a policy.
    `dead`: jobs that a policy has declared dead. `oldest_s`: the age of the oldest ready job.
    `in_per_s`, `out_per_s`: new and removed jobs per second, measured by this node.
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
    bytes: int
    policy_version: int
    dead: int
    oldest_s: float | None
    in_per_s: float
    out_per_s: float


class PolicyList(Struct):
    """Policies, sorted by tube. `more`: more results exist; pass the last tube as `after`."""

    policies: list[TubePolicy]
    more: bool


class DeadCount(Struct):
    """The number of selected jobs, and how many of them are `buried`.

    `before` and `up_to` exclude later jobs from the selection; pass them to a replay. `more`: the
    count is not complete; repeat the call with `before`, `up_to` and `after`, and sum the counts.
    """

    count: int
    buried: int
    before: str
    up_to: int
    after: int
    more: bool


class Replayed(Struct):
    """The result of one step. `skipped`: the number of selected jobs that could not be moved,
    because the target tube is full or the job has no source tube. `more`: the replay is not
    complete; repeat the call with this `after`."""

    done: int
    skipped: int
    after: int
    more: bool


class ScheduleView(ScheduleState[str], frozen=True):
    __doc__ = ScheduleState.__doc__


class ScheduleList(Struct):
    """Schedules, sorted by name. `more`: more results exist; pass the last name as `after`."""

    schedules: list[ScheduleView]
    more: bool


class TubeList(Struct):
    """Tubes. `more`: more results exist; pass this `after`. (In a list sorted by name, it is the
    last name.)"""

    tubes: list[TubeView]
    more: bool
    after: str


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


class History(Struct):
    """The newest 1,000 events of a job on this node. Events before the log entry `known_from` are
    unknown."""

    job: JobId
    known_from: int
    events: list[JobEvent]
    now: JobView | None


class QueueStats(Struct):
    """Statistics for this node and its copy of the queue."""

    urgent: int
    ready: int
    reserved: int
    delayed: int
    buried: int
    total_jobs: int
    job_timeouts: int
    tubes: int
    max_job_size: int
    keys: int
    node: int
    role: str
    term: int
    leader: int
    commit_index: int
    applied_index: int
    uptime_s: int
    version: str
    is_draining: bool


class MemberView(Struct):
    node: int
    state: str
    host: str | None
    peer: int | None
    client: int | None


class Cluster(Struct):
    """The cluster, as known to this node. `leader`: 0 if unknown. `is_settled`: no membership
    change is in progress."""

    cluster: str
    node: int
    role: str
    term: int
    leader: int
    is_settled: bool
    members: list[MemberView]
    removed: list[int]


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
    """A user's quota. 0: no limit."""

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


class UserList(Struct):
    """Users, sorted by name. `more`: more results exist; pass the last name as `after`."""

    users: list[UserView]
    more: bool


class RecordView(Struct):
    """An audit record: the action, its target, the user ("" without authentication), the node that
    received the request, and the log entry. Numbers are consecutive."""

    number: int
    entry: int
    time: str
    user: str
    node: int
    what: str
    to: str


class RecordList(Struct):
    """Records, newest first. `more`: more results exist; pass the last number as `before`."""

    records: list[RecordView]
    more: bool


class SessionView(Struct):
    """The caller's login.

    `user`: null without a login. `sees_all`: can read every tube, or operate the cluster.
    `operates`: can operate the cluster. `is_read_only`: the session rejects changes. `secret`:
    required for changes, in the Raftd-Page header; only the reply to POST contains it.
    """

    cluster: str
    node: int
    has_users: bool
    user: str | None
    sees_all: bool
    operates: bool
    grants: list[GrantView]
    is_read_only: bool
    takes_passwords: bool
    is_browser: bool
    secret: str


class SeriesView(Struct):
    """Measurements from this node, oldest first, with one value every `step_s` seconds, null if
    unknown.

    Rates per second: new jobs (`put`), reservations (`taken`), removed jobs (`gone`), expired
    reservations (`timed_out`). The other series are job counts by state, and commit and fsync
    latencies in seconds.
    """

    step_s: int
    put: list[float | None]
    taken: list[float | None]
    gone: list[float | None]
    timed_out: list[float | None]
    ready: list[float | None]
    reserved: list[float | None]
    delayed: list[float | None]
    buried: list[float | None]
    commit_p50_s: list[float | None]
    commit_p99_s: list[float | None]
    fsync_p99_s: list[float | None]


def body_fields(body: bytes) -> dict[str, Any]:
    try:
        return {"body": body.decode()}
    except UnicodeDecodeError:
        return {"base64": body}


class JobList(Struct):
    """Jobs. `more`: more results exist; pass this `after`."""

    jobs: list[JobView]
    after: str
    more: bool


def job_view(
    machine: StateMachine,
    job: Job,
    now_ms: int,
    readable: Container[str],
    with_body: bool = True,
) -> JobView:
    """Serialize a job. `readable` contains the tubes that the caller can read."""
    info, record = describe_job(machine, job, now_ms, readable), machine.policy_record(job)
    return JobView(
        id=job.id,
        tube=job.tube.name,
        state=cast(Any, info.state),
        priority=job.pri,
        age_s=info.age_ms / 1000,
        delay_s=job.delay_ms / 1000,
        ttr_s=job.ttr_ms / 1000,
        left_s=info.left_ms / 1000 if job.has_deadline else None,
        held_by=Who(*job.holder) if job.state is State.RESERVED else None,
        buried_at=format_time(job.buried_ms) if info.buried_ms is not None else None,
        reserves=job.reserves,
        timeouts=job.timeouts,
        releases=job.releases,
        buries=job.buries,
        kicks=job.kicks,
        attempts=info.failures,
        error=info.error or None,
        death=Death(record.death, info.origin, format_time(record.died_ms), info.attempts)
        if record.death
        else None,
        dead_reason=info.death,
        source_tube=info.origin,
        attempts_at_death=info.attempts,
        dead_for_s=info.dead_ms / 1000,
        buried_for_s=info.buried_ms / 1000 if info.buried_ms is not None else None,
        **(body_fields(job.body) if with_body else {}),
    )


def reservation(job: Job) -> Reservation:
    """Serialize a reserved job."""
    rest = body_fields(job.body)
    return Reservation(
        job.id,
        job.tube.name,
        job.pri,
        job.ttr_ms / 1000,
        job.token,
        format_time(job.deadline_ms),
        **rest,
    )


def schedule_view(schedule: Schedule, body_omitted: bool = False) -> ScheduleView:
    return ScheduleView.from_schedule(ScheduleInfo(*astuple(schedule)), format_time, body_omitted)


def policy_view(tube: Tube, readable: Container[str]) -> TubePolicy:
    """Serialize the policy of `tube`. `readable` contains the tubes that the caller can
    read."""
    assert tube.policy is not None
    policy = to_document(hide_unreadable_dead_letter(tube.policy, readable))
    return TubePolicy(tube.name, tube.version, policy)


def job_event(event: job_events.JobEvent) -> JobEvent:
    return JobEvent(
        event.entry,
        event.number,
        format_time(event.time_ms),
        event.what,
        event.job,
        event.tube,
        Who(*event.who) if event.who is not None else None,
        event.token or None,
        format_time(event.deadline_ms) if event.deadline_ms else None,
    )
