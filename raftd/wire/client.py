"""Client protocol messages.

A client sends a hello, then requests with ids that it chooses. Each reply contains the id of its
request, and the log index at which the node applied the request.
"""

from __future__ import annotations

from functools import cache
from typing import Annotated, Literal, TypeVar

import msgspec

from raftd.errors import UNDECODABLE, FrameError, HelloRefused, UnknownUser
from raftd.raft.admin_results import AdminOutcome
from raftd.raft.messages import Configuration
from raftd.schema.figures import Figures
from raftd.schema.levels import Since
from raftd.schema.operations import Headers, Operation, Plan, Selection
from raftd.schema.policy import Policy
from raftd.schema.replies import (
    AccessChanged,
    AccessRefused,
    Children,
    JobOutcome,
    OperationReply,
    TakenOver,
)
from raftd.schema.search import Search
from raftd.schema.users import Change, Grant, Quota
from raftd.wire.frames import decode_body, frame
from raftd.wire.legacy import LegacyRequest
from raftd.wire.tolerant import drop_unknown_fields

_MAGIC = b"raftd-client"
VERSION = 1
#: The feature level assumed if a hello omits it.
_UNSTATED_LEVEL = 6
_Hello = TypeVar("_Hello", "NodeHello", "AttachedHello")


class _Message(msgspec.Struct, frozen=True, array_like=True):
    """Base class of messages and their parts. Unknown fields are ignored."""


class ClientHello(_Message, frozen=True):
    """Hello from a client without a session or credentials.

    If `cluster` is empty, the client accepts any cluster name.
    """

    cluster: str = ""


class SessionHello(_Message, frozen=True):
    """Hello from a client with a session or credentials.

    `session_token` consists of 16 random bytes. The session is resumed, or created if it does
    not exist. If the token is empty, the connection has no session. `name` describes
    the client, and `level` is the newest feature level that it supports.

    The credentials are a `user_token`, or `user` and `password` (only with TLS). If they are empty,
    the client certificate identifies the user.

    `silence_ms` is how long the client may neither send nor read before the node disconnects it.
    0 selects the node's default.
    """

    cluster: str
    session_token: bytes
    name: str = ""
    user_token: str = ""
    user: str = ""
    password: str = ""
    level: int = _UNSTATED_LEVEL
    silence_ms: int = 0


class AttachedHello(_Message, frozen=True):
    """Reply to a `SessionHello` after the connection was attached to the session.

    `session` is the session number, which changes if the session ended and was recreated. `epoch`
    counts the session's connections. Requests up to `last_id` have been applied. The node closes a
    connection that sends no data for `silence_ms`. `level` is the newest feature level that the
    node supports. Sizes are in bytes, times in milliseconds.
    """

    cluster: str
    node: int
    max_job_size: int
    session: int
    epoch: int
    last_id: int
    session_timeout_ms: int
    silence_ms: int
    level: int = _UNSTATED_LEVEL


class NodeHello(_Message, frozen=True):
    cluster: str
    node: int
    max_job_size: int


class _Request(_Message, frozen=True, tag=True):
    id: int


class StatusRequest(_Request, frozen=True, tag=7):
    """Request the node's status. The node replies immediately, even without a quorum."""


class SnapshotsRequest(_Request, frozen=True, tag=35):
    """Request the node's snapshot failures. The node replies immediately.

    Nodes that do not support this request reply with `Failed`.
    """


class TransferRequest(_Request, frozen=True, tag=8):
    """Transfer leadership to `node`."""

    node: int


class MembersRequest(_Request, frozen=True, tag=9):
    """Request the membership as recorded in the node's log. The node replies immediately."""


class AddMemberRequest(_Request, frozen=True, tag=10):
    """Add `node` as a learner. It becomes a voter automatically when it has caught up.

    `peer` and `client` are its listener ports. `client` is 0 if it has no client listener.
    """

    node: int
    host: str
    peer: int
    client: int = 0


class PromoteMemberRequest(_Request, frozen=True, tag=11):
    node: int


class RemoveMemberRequest(_Request, frozen=True, tag=12):
    """Remove `node` permanently: its id is never reused."""

    node: int


class BackupRequest(_Request, frozen=True, tag=13):
    """Create a snapshot that includes all acknowledged changes. The reply is a `BackupReply`."""


class ChunkRequest(_Request, frozen=True, tag=14):
    """Request the next bytes of a backup, starting at `offset`.

    The reply is a `Chunk` of up to 256 KiB.
    """

    index: int
    offset: int


class BackupJobRequest(_Request, frozen=True, tag=42):
    """Request a job whose body is damaged in a backup. The reply is a `JobFound`.

    Unlike `JobRequest`, this needs the same permission as the backup.
    """

    since = 9

    job: int


class ScrubRequest(_Request, frozen=True, tag=41):
    """Request the progress of the node's check of its body files. The reply is a `ScrubStatus`.

    With `should_start`, the node first starts a pass at full speed, unless one is running.
    """

    since = 9

    should_start: bool = False


class OperationRequest(_Request, frozen=True, tag=20, gc=False):
    """An operation in the session. Request ids increase within a session.

    The client has received the replies to all requests before `answered`, except the requests in
    `waiting`. Unknown fields come from newer clients and are ignored.
    """

    answered: int
    waiting: list[int]
    what: Operation


class PingRequest(_Request, frozen=True, tag=21):
    """Keep the session active. Clients with a session must send data every few seconds."""


class JobRequest(_Request, frozen=True, tag=22):
    """Request a job's state and body. The reply is a `JobFound`."""

    job: int


class NextRequest(_Request, frozen=True, tag=23):
    """Request the next ready, delayed or buried job in the tube. The reply is a `JobFound`."""

    tube: str
    state: str = "ready"


class TubesRequest(_Request, frozen=True, tag=24):
    """Request up to `limit` tubes after `after`, sorted by name. The reply is a `TubesFound`."""

    after: str = ""
    limit: int = 1_000


class TubeRequest(_Request, frozen=True, tag=25):
    """Request the state of a tube.

    The reply is a `TubesFound`, which is empty if the tube does not exist.
    """

    tube: str


class HistoryRequest(_Request, frozen=True, tag=26):
    """Request the node's stored events for a job. The reply is a `History`."""

    job: int


class PoliciesRequest(_Request, frozen=True, tag=27):
    """Request the policy of `tube`, or up to `limit` policies after `after`, sorted by tube.

    The reply is a `PoliciesFound`.
    """

    tube: str = ""
    after: str = ""
    limit: int = 1_000


class ResultRequest(_Request, frozen=True, tag=28):
    """Request the result of a finished job, if its tube retains results.

    The reply is a `ResultFound`.
    """

    job: int


class CountRequest(_Request, frozen=True, tag=29):
    """Count dead letters and buried jobs in the next batch of jobs with ids above `after`.

    The reply is a `Counted`. In the first request, the selection's `up_to` is 0. The node then
    limits the selection to existing jobs that have been dead or buried for at least `older_ms` and
    at most `newer_ms` (0: no limit).
    """

    which: Selection
    older_ms: int = 0
    newer_ms: int = 0
    after: int = 0


class SchedulesRequest(_Request, frozen=True, tag=30):
    """Request the schedule `name`, or up to `limit` schedules after `after`, sorted by name.

    The reply is a `SchedulesFound`. It contains the job body only if `name` is given.
    """

    name: str = ""
    after: str = ""
    limit: int = 100


class UsersRequest(_Request, frozen=True, tag=31):
    """Request the user `name`, or up to `limit` users after `after`, sorted by name.

    The reply is a `UsersFound`.
    """

    name: str = ""
    after: str = ""
    limit: int = 100


class WaitRequest(_Request, frozen=True, tag=36):
    """Wait up to `timeout_ms` (at most a minute) for a job to end. The reply is a `Waited`."""

    since = 8

    job: int
    timeout_ms: int = 0


class FindRequest(_Request, frozen=True, tag=37):
    """Search the next batch of jobs with ids above `after`. The reply is a `JobsFound`.

    The reply has at most `limit` jobs, whose bodies are cut off after `body_bytes` (None:
    complete).
    """

    since = 8

    search: Search
    after: int = 0
    limit: int = 100
    body_bytes: int | None = None


class UniqueRequest(_Request, frozen=True, tag=38):
    """Request the job that has a unique key in a tube. The reply is a `JobFound`."""

    since = 8

    tube: str
    key: str


class GroupsRequest(_Request, frozen=True, tag=39):
    """Request up to `limit` of a tube's largest groups. The reply is a `GroupsFound`."""

    since = 8

    tube: str
    limit: int = 20


class ChildResultsRequest(_Request, frozen=True, tag=40):
    """Request the retained results of a parent's next children, after the first `after`.

    The reply is a `ChildResults`.
    """

    since = 8

    job: int
    after: int = 0


class FiguresRequest(_Request, frozen=True, tag=43):
    """Request the node's recent figures for up to 100 tubes. The reply is a `FiguresFound`."""

    since = 9

    tubes: list[str]


class ErrorsRequest(_Request, frozen=True, tag=44):
    """Request the kinds of errors that the node has seen in a tube. The reply is `ErrorsFound`."""

    since = 9

    tube: str


class AuditRequest(_Request, frozen=True, tag=32):
    """Request up to `limit` audit records before number `before` (0: the newest).

    The reply is an `AuditFound`.
    """

    before: int = 0
    limit: int = 100


class ChangeAccessRequest(_Request, frozen=True, tag=34):
    """Apply user and permission changes atomically.

    With `force`, they are applied even if no operator can log in afterwards. The reply is an
    `AccessChanged` or an `AccessRefused`.
    """

    changes: list[Change]
    force: bool = False


class WhoAmIRequest(_Request, frozen=True, tag=33):
    """Request the user that this client is authenticated as.

    The reply is a `UsersFound`, which is empty if authentication is disabled.
    """


Read = (
    SchedulesRequest
    | CountRequest
    | ResultRequest
    | JobRequest
    | BackupJobRequest
    | UniqueRequest
    | GroupsRequest
    | FiguresRequest
    | ErrorsRequest
    | ChildResultsRequest
    | NextRequest
    | TubesRequest
    | TubeRequest
    | HistoryRequest
    | PoliciesRequest
    | UsersRequest
    | AuditRequest
    | WhoAmIRequest
)

Request = (
    OperationRequest
    | PingRequest
    | Read
    | WaitRequest
    | FindRequest
    | StatusRequest
    | SnapshotsRequest
    | TransferRequest
    | MembersRequest
    | AddMemberRequest
    | PromoteMemberRequest
    | RemoveMemberRequest
    | BackupRequest
    | ChunkRequest
    | ScrubRequest
    | ChangeAccessRequest
)


class Status(_Message, frozen=True, tag=40):
    """A node's status and its view of the cluster. Sizes are in bytes, times in milliseconds.

    `leader` is 0 if it is unknown. `match` is reported only by a leader: the match index of each
    other member. `snapshot_index` is 0 if there is no snapshot. `gateways` lists (node,
    incarnation, whether it is open, clients). `jobs` counts ready, reserved, delayed and buried
    jobs.

    `longest_pause_ms` is the longest event loop stall since startup, excluding snapshot forks.
    `longest_work_ms` is the most CPU time spent in one stall. Both are 0 if `twistd --reactor`
    selects another reactor.

    `clock_ahead_ms` is the difference between this node's wall clock and the leader's, or None if
    it is unknown. `is_insecure` means that the node accepts unencrypted connections in addition to
    TLS, accepts connections from other machines without TLS, or uses TLS but has no users and does
    not require client certificates. Nodes at feature level 1 do not report `clock_ahead_ms` and
    `is_insecure`.
    """

    node: int
    role: str
    term: int
    leader: int
    commit_index: int
    applied_index: int
    nodes: int
    cluster_id: bytes
    cluster: str
    pid: int
    version: str
    feature_level: int
    last_index: int
    match: dict[int, int]
    log_bytes: int
    log_first_index: int
    snapshot_index: int
    snapshot_bytes: int
    free_bytes: int
    is_low_on_disk: bool
    space_is_scarce: bool
    is_draining: bool
    gateways: list[tuple[int, int, bool, int]]
    jobs: tuple[int, int, int, int]
    longest_pause_ms: float
    longest_work_ms: float
    clock_ahead_ms: int | None = None
    is_insecure: bool = False


class SnapshotFailures(_Message, frozen=True, tag=59):
    """Number of snapshots that this process failed to write, peer problems, and memory use.

    `failing_ms` is the time since the first failure after the last success, or 0. A node with no
    known leader lists its peer connection errors, such as refused connections, in `peer_problems`.

    `memory_bytes` is the estimated size of the queue and `max_memory_bytes` the node's limit; older
    nodes report neither. `is_memory_low` means that puts are rejected for lack of memory.
    `longest_fork_pause_ms` is the longest event loop stall that included the fork for a snapshot.
    `blocked_jobs` counts the jobs that their groups withhold, which `Status.jobs` omits.

    `kept_bytes` is the part of `memory_bytes` that can be evicted. This node applies the memory
    limit of `limit_node`, `limit_bytes`. `is_allowance_used_up` means that even the requests of
    running tasks are rejected. `is_disk_full` means that the node stores no entries.
    """

    count: int
    failing_ms: int
    peer_problems: dict[int, str] = {}
    memory_bytes: Annotated[int | None, Since(8)] = None
    max_memory_bytes: Annotated[int | None, Since(8)] = None
    is_memory_low: Annotated[bool, Since(8)] = False
    longest_fork_pause_ms: Annotated[float, Since(8)] = 0.0
    blocked_jobs: Annotated[int, Since(8)] = 0
    kept_bytes: Annotated[int, Since(9)] = 0
    limit_node: Annotated[int, Since(9)] = 0
    limit_bytes: Annotated[int, Since(9)] = 0
    is_allowance_used_up: Annotated[bool, Since(9)] = False
    is_disk_full: Annotated[bool, Since(9)] = False


class Members(_Message, frozen=True, tag=43):
    """The cluster membership as known to a node, and the timeouts a joining node should use.

    `leader` is 0 if it is unknown. `is_settled` is false while a change is in progress.
    """

    cluster: str
    leader: int
    is_settled: bool
    configuration: Configuration
    election_timeout_ms: int
    heartbeat_ms: int


class BackupReply(_Message, frozen=True, tag=44):
    """A backup of the state at log entry `index`.

    It expires after a minute without a `ChunkRequest`.
    """

    index: int
    size_bytes: int


class Chunk(_Message, frozen=True, tag=45):
    data: bytes


class ScrubStatus(_Message, frozen=True, tag=66):
    """The node's current or last pass over its body files, and the repair that follows it.

    `unrepaired_files` are the `damaged_files` that still hold jobs. `lost_jobs` counts the jobs
    without an intact copy on a connected member, and `lost_ids` lists up to 10,000 of them.
    """

    since = 9

    is_running: bool
    read_bytes: int
    total_bytes: int
    damaged_files: int
    repaired_jobs: int
    unrepaired_files: int
    lost_jobs: int
    lost_ids: list[int]


class Failed(_Message, frozen=True, tag=41):
    """The request failed. `text` is the error message.

    With `AdminOutcome.UNKNOWN`, the request may have been applied.
    """

    outcome: AdminOutcome
    text: str


def is_authorization_failure(failed: Failed) -> bool:
    """Return whether authentication failed or the user lacks the permission."""
    return failed.outcome is AdminOutcome.NOT_AUTHORIZED


def is_drain_rejection(failed: Failed) -> bool:
    """Return whether a put was rejected because the node is draining."""
    return failed.outcome is AdminOutcome.DRAINING


class Done(_Message, frozen=True, tag=42):
    """The request succeeded and has no other result."""


WaitReason = Literal["", "group", "children", "predecessor"]
BlockReason = Literal["", "reserved", "retry", "held"]


class FailedAttemptInfo(_Message, frozen=True):
    """A failed attempt, `ago_ms` before now. `worker` is "" if the client has no name."""

    since = 8

    ago_ms: int
    worker: str
    error: str


class JobInfo(_Message, frozen=True):
    """State of a job. Times are in milliseconds.

    `left_ms` is the remaining delay or time to run. `failures` is the number of failed attempts,
    and `error` is the most recent error, or "".

    For a dead job, `death` is the reason (`raftd.schema.policy.DeadReason`; "" for other jobs),
    `origin` the tube in which it died, `attempts` the number of failed attempts at that time, and
    `dead_ms` the time since then. `buried_ms` is the time since it was buried, or None if it is not
    buried or was buried before feature level 6.

    `size_bytes` is the size of the whole body. For a reserved job, `worker` is the name of its
    client, and `running_ms` the duration of the attempt (None while it is prefetched). `traceback`
    belongs to the last of `failed_attempts`.

    `waits_for` is "group" for a ready job that is blocked, and "children" or "predecessor" for a
    delayed job that waits for other jobs. `parent` is 0 unless the job is a child that has not
    ended, and `children` is None unless it is a parent.

    With `is_damaged`, no connected node has an intact copy of the body, and `body` is empty.
    """

    id: int
    tube: str
    state: str
    pri: int
    age_ms: int
    delay_ms: int
    ttr_ms: int
    left_ms: int
    token: int
    reserves: int
    timeouts: int
    releases: int
    buries: int
    kicks: int
    failures: int
    error: str
    body: bytes
    death: str = ""
    origin: str = ""
    attempts: int = 0
    dead_ms: int = 0
    buried_ms: int | None = None
    size_bytes: int = 0
    headers: Headers = ()
    time_limit_ms: int = 0
    worker: str = ""
    running_ms: int | None = None
    is_cancelled: bool = False
    progress: float | None = None
    progress_text: str = ""
    traceback: str = ""
    failed_attempts: tuple[FailedAttemptInfo, ...] = ()
    unique: str = ""
    group: str = ""
    parent: int = 0
    children: Children | None = None
    waits_for: WaitReason = ""
    is_damaged: Annotated[bool, Since(9)] = False


class FinishedInfo(_Message, frozen=True):
    """A finished job. Times are in milliseconds."""

    id: int
    tube: str
    attempts: int
    finished_ms: int
    result: bytes


class JobFound(_Message, frozen=True, tag=46):
    """A job, or None if it does not exist.

    `is_evicted` means that a framework's value with the requested unique key was evicted before it
    expired.
    """

    job: JobInfo | None
    is_evicted: Annotated[bool, Since(9)] = False


class JobsFound(_Message, frozen=True, tag=61):
    """Matching jobs in id order. Unless `is_done`, repeat the request with this `after`."""

    since = 8

    jobs: list[JobInfo]
    after: int
    is_done: bool


class Waited(_Message, frozen=True, tag=62):
    """The outcome of a job: "pending" after a timeout, and "unknown" if there is no such job.

    `result` is None unless the job is done and its tube retains results. `attempts` is the number
    of failed attempts, if it is known. `error` is the last error of a dead job that still exists.
    For a done job, it says that the result was retained, and has since expired or been evicted.
    """

    since = 8

    outcome: JobOutcome | Literal["pending", "unknown"]
    tube: str = ""
    attempts: int = 0
    result: bytes | None = None
    error: str = ""


class ChildResults(_Message, frozen=True, tag=63):
    """Results of children, or None if there is no such parent. Unless `is_done`, repeat the request
    with this `after`."""

    since = 8

    results: list[FinishedInfo] | None
    after: int = 0
    is_done: bool = True


class GroupInfo(_Message, frozen=True):
    """State of a group. `jobs` counts its jobs in all states, and `ready` excludes `blocked`.

    A group is stopped by its `reserved` jobs, by a job that waits for a `retry`, or by a dead or
    buried job for which it is `held`. `blocker` is the id of that job, or 0 if there are several.
    """

    since = 8

    name: str
    jobs: int
    ready: int
    blocked: int
    reserved: int
    blocked_by: BlockReason
    blocker: int


class GroupsFound(_Message, frozen=True, tag=64):
    """The largest of a tube's `total` groups, in descending order of size."""

    since = 8

    groups: list[GroupInfo]
    total: int


class TubeInfo(_Message, frozen=True):
    """State of a tube. Times are in milliseconds.

    `bytes` is the total size of the job bodies. `policy_version` is 0 without a policy. `ready`
    excludes the `blocked` jobs, which their groups withhold.
    """

    name: str
    ready: int
    reserved: int
    delayed: int
    buried: int
    urgent: int
    waiting: int
    watching: int
    total_jobs: int
    deletes: int
    pause_left_ms: int
    is_declared: bool
    bytes: int = 0
    policy_version: int = 0
    blocked: int = 0
    groups: int = 0


class TubesFound(_Message, frozen=True, tag=47):
    """A page of tubes. If `has_more`, the next page starts after the last tube."""

    tubes: list[TubeInfo]
    has_more: bool


class FiguresFound(_Message, frozen=True, tag=67):
    """The figures of the last four to five minutes, for the tubes that the client can read."""

    since = 9

    tubes: dict[str, Figures]


class ErrorInfo(_Message, frozen=True):
    """The failed attempts with one kind of error. `first_ms` and `last_ms` are log time.

    `recent` counts the last five minutes, and `tasks` counts by task name. `job`, `error` and
    `traceback` belong to the last failure.
    """

    since = 9

    id: str
    title: str
    place: str
    count: int
    recent: int
    first_ms: int
    last_ms: int
    tasks: dict[str, int]
    job: int
    error: str
    traceback: str


class ErrorsFound(_Message, frozen=True, tag=68):
    """Kinds of errors, sorted by `recent`, and then by `last_ms`."""

    since = 9

    errors: list[ErrorInfo]


class JobEvent(_Message, frozen=True):
    """A job event.

    `entry` is the index of the log entry, and `time_ms` the log time. `token` is the last
    reservation token, or 0.
    """

    entry: int
    time_ms: int
    what: str
    tube: str
    token: int


class History(_Message, frozen=True, tag=48):
    """A job's events, oldest first. Events before log entry `known_from` may be missing."""

    known_from: int
    events: list[JobEvent]


class PoliciesFound(_Message, frozen=True, tag=49):
    """A page of policies: (tube, version, policy).

    If `has_more`, the next page starts after the last tube.
    """

    policies: list[tuple[str, int, Policy]]
    has_more: bool


class ResultFound(_Message, frozen=True, tag=50):
    """A finished job, or None if no result is stored.

    `finished_ms` is the time since the job finished, and `attempts` the number of earlier failed
    attempts.
    """

    job: FinishedInfo | None


class Counted(_Message, frozen=True, tag=51):
    """Number of selected jobs.

    If `is_done` is false, more jobs must be scanned: repeat the request with this selection
    (`which`) and `after`.
    """

    count: int
    which: Selection
    after: int
    is_done: bool


class ScheduleInfo(_Message, frozen=True):
    """State of a schedule.

    `next_ms` and `last_ms` are the times of the next and the last occurrence in milliseconds since
    the Unix epoch, or 0 if there is none or it is not known yet. `last_job` is the id of the last
    job. `put` and `skipped` count occurrences.
    """

    name: str
    version: int
    plan: Plan
    is_paused: bool
    next_ms: int
    last_ms: int
    last_job: int
    put: int
    skipped: int


class SchedulesFound(_Message, frozen=True, tag=52):
    """A page of schedules. If `has_more`, the next page starts after the last schedule."""

    schedules: list[ScheduleInfo]
    has_more: bool


class TokenInfo(_Message, frozen=True):
    """An API token. Times are in milliseconds; `left_ms` is None if it does not expire."""

    name: str
    age_ms: int
    left_ms: int | None


class UserInfo(_Message, frozen=True):
    """A user, without credentials."""

    name: str
    has_password: bool
    grants: list[Grant]
    tokens: list[TokenInfo]
    quota: Quota


class UsersFound(_Message, frozen=True, tag=57):
    """A page of users. If `has_more`, the next page starts after the last user."""

    users: list[UserInfo]
    has_more: bool


class AuditRecord(_Message, frozen=True):
    """An audit record: `user` performed the action `what` on the target `to` through `node`.

    `number` increases by one with each record. `index` is the index of the log entry, and `ago_ms`
    the log time elapsed since that entry.
    """

    number: int
    index: int
    ago_ms: int
    user: str
    node: int
    what: str
    to: str


class AuditFound(_Message, frozen=True, tag=58):
    """A page of audit records, newest first.

    If `has_more`, the next page continues with older records.
    """

    records: list[AuditRecord]
    has_more: bool


NodeReply = (
    AccessChanged
    | AccessRefused
    | UsersFound
    | AuditFound
    | SchedulesFound
    | Counted
    | ResultFound
    | PoliciesFound
    | Status
    | SnapshotFailures
    | Failed
    | Done
    | Members
    | BackupReply
    | Chunk
    | ScrubStatus
    | JobFound
    | JobsFound
    | Waited
    | ChildResults
    | GroupsFound
    | FiguresFound
    | ErrorsFound
    | TubesFound
    | History
)


class Answer(_Message, frozen=True):
    """A reply. `index` is the log index at which the request was applied.

    For a `Status`, it is the last log index that the node has applied.
    """

    id: int
    index: int
    reply: OperationReply | TakenOver | NodeReply


class Unknown(msgspec.Struct, frozen=True):
    """A request that the node does not support. `text` is the reason."""

    id: int
    text: str


_encoder = msgspec.msgpack.Encoder()
_request_decoder: msgspec.msgpack.Decoder[Request | LegacyRequest] = msgspec.msgpack.Decoder(
    Request | LegacyRequest
)
_answer_decoder = msgspec.msgpack.Decoder(Answer)


def encode_hello(hello: ClientHello | SessionHello | NodeHello | AttachedHello) -> bytes:
    return frame(_MAGIC + bytes([VERSION]) + _encoder.encode(hello))


def decode_client_hello(body: bytes) -> ClientHello | SessionHello:
    """Decode a client's hello. Raises FrameError."""
    data = _remove_magic(body)
    is_short = len(decode_body(data, list)) <= len(ClientHello.__struct_fields__)
    return decode_body(data, ClientHello) if is_short else decode_body(data, SessionHello)


def _decode_hello_reply(kind: type[_Hello], body: bytes) -> _Hello:
    """Decode the reply to a hello.

    Raises HelloRefused if the node refuses the client, UnknownUser if authentication failed, and
    FrameError if the reply is invalid.
    """
    if body.startswith(_MAGIC):
        return decode_body(_remove_magic(body), kind)
    reply = decode_response(body).reply
    if not isinstance(reply, Failed):
        raise FrameError(f"invalid reply to the hello message: {type(reply).__name__}")
    raise UnknownUser(reply.text) if is_authorization_failure(reply) else HelloRefused(reply.text)


def decode_attached_hello(body: bytes) -> AttachedHello:
    return _decode_hello_reply(AttachedHello, body)


def decode_node_hello(body: bytes) -> NodeHello:
    return _decode_hello_reply(NodeHello, body)


def encode_request(request: Request | LegacyRequest) -> bytes:
    return frame(_encoder.encode(request))


def decode_request(body: bytes) -> Request | LegacyRequest | Unknown:
    """Decode a request. Raises FrameError if the request id cannot be read."""
    try:
        return _request_decoder.decode(body)
    except UNDECODABLE as error:
        return _decode_unknown(body, error)


def _decode_unknown(body: bytes, error: Exception) -> Unknown:
    """Return an `Unknown` for a request that cannot be decoded. Raises FrameError."""
    match decode_body(body, list):
        case [int(OperationRequest.__struct_config__.tag), int(id), _, _, [operation, *_], *_]:
            subject = f"operation {operation!r:.20}"
        case [int(tag), int(id), *_]:
            subject = f"request {tag}"
        case _:
            raise FrameError(f"invalid frame: {error}") from None
    return Unknown(id, f"unsupported {subject} or invalid fields: {error!s:.200}")


def encode_response(answer: Answer) -> bytes:
    return frame(_encoder.encode(answer))


def decode_response(body: bytes) -> Answer:
    """Decode a reply, ignoring unknown fields at any depth. Raises FrameError."""
    try:
        return _answer_decoder.decode(body)
    except UNDECODABLE:
        known = drop_unknown_fields(decode_body(body, list), _answer_type())
        return decode_body(_encoder.encode(known), Answer)


@cache
def _answer_type() -> msgspec.inspect.Type:
    return msgspec.inspect.type_info(Answer)


def _remove_magic(body: bytes) -> bytes:
    if not body.startswith(_MAGIC) or len(body) <= len(_MAGIC):
        raise FrameError("invalid client handshake")
    version = body[len(_MAGIC)]
    if version != VERSION:
        raise FrameError(f"unsupported client protocol version {version} (expected {VERSION})")
    return body[len(_MAGIC) + 1 :]
