"""Data structures of the queue: jobs, tubes, sessions and gateways.

The operations that change a job's state are listed in `handlers/transitions.py`.

                     put with delay            put
                          │                     │
                          ▼    delay expires    ▼      reserve          delete
       ┌──────────────▶ delayed ───────────▶ ready ───────────▶ reserved ──────▶ removed
       │                  │ kick ───────────▶ ▲ ▲  ▲               │ │ │
       │                  │                   │ │  └ ttr expires, ─┘ │ │
       │                  └ delete ▶ removed  │ │    release, close  │ │
       └───────────────── release with delay ─┼─┼────────────────────┘ │
                                       kick   │ └ delete ▶ removed     │
                                     buried ──┘◀──────── bury ─────────┘

Queues are `SortedPages` of jobs or plain tuples. Jobs are not tracked by the garbage collector,
so they must not stay in a reference cycle (`server/runtime/garbage_collector.py`).
"""

from __future__ import annotations

from collections import OrderedDict, deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import IntEnum, StrEnum
from functools import lru_cache
from operator import attrgetter
from typing import Literal, Protocol

from msgspec import Struct

from raftd.jobs.containers.sorted_pages import KeysOfPages, MergedPages, SortedPages
from raftd.jobs.workflows.tables import TubeGroups
from raftd.limits import MAX_DELIVERED_BYTES
from raftd.schema.policy import DeadReason, Policy
from raftd.schema.replies import OperationReply
from raftd.schema.users import Login

URGENT_PRI = 1024
#: A session with more reservations than this keeps their deadlines sorted. With fewer, a scan is
#: cheaper.
_MAX_UNSORTED_RESERVATIONS = 16


#: Jobs as sorted (key, job id) pairs.
JobIndex = SortedPages[tuple[int, int]]
#: A `JobIndex` that is only read.
ReadableIndex = JobIndex | KeysOfPages[tuple[int, int]] | MergedPages[tuple[int, int]]
#: (node id, session number)
SessionKey = tuple[int, int]
#: For each job of a run, the session that has put it, or None for a schedule.
RunSessions = Sequence[SessionKey | None]
#: Node id in the key of a client session, which belongs to no node.
NO_NODE = 0


class JobState(IntEnum):
    READY = 0
    DELAYED = 1
    RESERVED = 2
    BURIED = 3


#: Upper bound on the number of jobs buried in one millisecond of log time. Entries appended
#: together share a timestamp, but this many bury commands would take up megabytes.
BURIALS_PER_MS = 100_000
#: Added to the deadline of a delayed job while it waits for other jobs.
WAITING_MS = 1 << 60


class StoredBody(Struct, array_like=True, gc=False, forbid_unknown_fields=True):
    """The location and checksum of a body in one of this node's body files."""

    since = 8

    file: int
    offset: int
    size_bytes: int
    crc: int

    def __len__(self) -> int:
        return self.size_bytes


class Activity(Struct, gc=False):
    """The fields of a job that are 0 until it is delayed or reserved.

    `delay_ms` is the last delay, and `holder` is the session of the last reservation.
    """

    delay_ms: int = 0
    holder: SessionKey = (0, 0)
    reserves: int = 0
    timeouts: int = 0
    releases: int = 0
    buries: int = 0
    kicks: int = 0


#: Shared by all jobs without activity, and never modified (`Queue.edit_activity`).
NO_ACTIVITY = Activity()


class Job(Struct, gc=False, order=True):
    """A job. Jobs sort by priority and id.

    `deadline_ms` is the log time at which the delay or the time to run expires. For a buried job it
    is the job's position in burial order. Since feature level 6 this position also encodes the
    burial time: each millisecond of log time has `BURIALS_PER_MS` positions. `token` identifies the
    last reservation. Replies contain `body` as it is, and the client's node replaces a `StoredBody`
    with its content.

    An additional field would cost 16 bytes for each job of a backlog.
    """

    pri: int
    id: int
    tube: Tube
    ttr_ms: int
    body: bytes | StoredBody
    created_ms: int
    activity: Activity
    state: JobState = JobState.READY
    deadline_ms: int = 0
    token: int = 0

    @property
    def started_attempts(self) -> int:
        """Number of reservations not ended by a release or bury, including the current one."""
        activity = self.activity
        return activity.reserves - activity.releases - activity.buries

    @property
    def failures(self) -> int:
        """Number of failed attempts."""
        return self.started_attempts - (self.state is JobState.RESERVED)

    @property
    def burial_position(self) -> int:
        """The job's position in burial order, or 0 if the position has no timestamp."""
        return (
            self.deadline_ms if self.deadline_ms >= max(1, self.created_ms) * BURIALS_PER_MS else 0
        )

    @property
    def buried_ms(self) -> int:
        """Log time at which the job was buried, or 0 if that was before feature level 6."""
        return self.burial_position // BURIALS_PER_MS

    @property
    def is_waiting(self) -> bool:
        """Whether the job is delayed until other jobs have ended (`workflows/dependencies.py`)."""
        return self.deadline_ms >= WAITING_MS and self.state is JobState.DELAYED

    def time_left_ms(self, now_ms: int) -> int:
        """Return the remaining delay or time to run, or 0."""
        return max(0, self.deadline_ms % WAITING_MS - now_ms) if self.has_deadline else 0

    @property
    def has_deadline(self) -> bool:
        """Whether a delay or a time to run is in progress."""
        return self.state is JobState.DELAYED or self.state is JobState.RESERVED


class Value(Job, gc=False):
    """A value that a framework has stored (`capacity/values.py`). It expires at `deadline_ms`.

    `key` is its unique key in UTF-8. `owner` is the user who stored it, or None if it is pinned.
    """

    key: bytes = b""
    owner: str | None = None

    @property
    def is_waiting(self) -> bool:
        """Always true, so that a value can be neither kicked nor reserved."""
        return True


PRI_AND_ID: Callable[[Job], tuple[int, int]] = attrgetter("pri", "id")

#: Replaces a number with an equal, recently used object. Each decoded number otherwise takes 32
#: bytes.
share_number: Callable[[int], int] = lru_cache(256)(int)


class PolicyRecord(Struct, gc=False):
    """Per-job state needed only for a tube policy or a unique key.

    `ignored_attempts` is the number of failed attempts that no longer count. `expires_ms` is the
    expiry time, or 0. `has_expired` means that the time to live expired while the job was reserved
    or buried.

    For a dead job, the record holds the reason (`dead_reason`, "" for other jobs), the time, the
    number of failed attempts, and the tube in which the job died (`origin`).

    `unique` is the job's unique key. The tube rejects other jobs with this key until
    `unique_until_ms` (0 for no limit) or, if `until_reserved` is set, until the first reservation.
    A dead job gives up its key and reclaims it when replayed.
    """

    ignored_attempts: int = 0
    expires_ms: int = 0
    has_expired: bool = False
    dead_reason: DeadReason | Literal[""] = ""
    died_ms: int = 0
    attempts: int = 0
    origin: str = ""
    unique: str = ""
    unique_until_ms: int = 0
    until_reserved: bool = False


#: Placeholder for jobs without a record. Must not be modified.
NO_POLICY_RECORD = PolicyRecord()


class JobEventKind(StrEnum):
    """Type of a job event."""

    PUT = "put"
    RESERVED = "reserved"
    DELETED = "deleted"
    RELEASED = "released"
    BURIED = "buried"
    KICKED = "kicked"
    TOUCHED = "touched"
    TIMED_OUT = "timed-out"  # time to run expired
    DELAY_EXPIRED = "delay-over"
    REQUEUED = "given-back"  # the worker's session ended
    FAILED = "failed"  # reported by the worker
    DEAD = "dead"  # dead-lettered, or buried as a dead job
    EXPIRED = "expired"  # removed when its time to live or its tube expired
    MOVED = "moved"  # a dead letter or buried job was moved to another tube
    DROPPED = "dropped"  # removed from a full tube
    CANCELLED = "cancelled"  # removed because it was cancelled
    REPLACED = "replaced"  # by a put with the same unique key
    SUPERSEDED = "superseded"  # removed after an attempt, because its replacement was waiting
    RESTORED = "put-back"  # restored: the reply to the delete could not be sent


class JobListener(Protocol):
    """Called with each event, the job after the event, and the session that caused it (None for
    timers).

    For a run of new jobs with consecutive ids, `job` is the first, and `run` has their sessions.
    """

    def __call__(
        self, kind: JobEventKind, job: Job, session: SessionKey | None, run: RunSessions = (), /
    ) -> None: ...


@dataclass(slots=True)
class Counts:
    """Number of jobs in each state, in the order of beanstalkd's statistics.

    A job that its group withholds counts as `blocked` instead of `ready`.
    """

    urgent: int = 0
    ready: int = 0
    reserved: int = 0
    delayed: int = 0
    buried: int = 0
    blocked: int = 0


class Lease(Struct, array_like=True, gc=False, forbid_unknown_fields=True):
    """State of a tube that is removed when it has been unused for `duration_ms`.

    `used_ms` is the log time at which the tube was last used. `timer_ms` is the time at which its
    timer fires, or 0 if no timer is set. An unused tube always has a timer.
    """

    duration_ms: int
    is_temporary: bool
    used_ms: int = 0
    timer_ms: int = 0


@dataclass(slots=True, eq=False, repr=False)
class Tube:
    """A named queue. It exists as long as something refers to it."""

    name: str
    #: The ready jobs that belong to no group.
    ungrouped: SortedPages[Job] = field(default_factory=SortedPages)
    groups: TubeGroups | None = None
    delayed: JobIndex = field(default_factory=SortedPages)  # (deadline_ms, id)
    #: (position in burial order, id)
    buried: JobIndex = field(default_factory=SortedPages)
    #: In order of arrival.
    waiters: OrderedDict[ConnectionSession | Wait, None] = field(default_factory=OrderedDict)
    is_declared: bool = False
    lease: Lease | None = None
    declaring: int = 0  # number of client sessions that declared it as temporary
    urgent: int = 0
    reserved: int = 0
    jobs: int = 0
    dead: int = 0  # number of dead jobs
    bytes: int = 0  # total size of the job bodies
    using: int = 0
    watching: int = 0
    pause_ms: int = 0
    pause_until_ms: int = 0
    total_jobs: int = 0
    cmd_delete: int = 0
    cmd_pause_tube: int = 0
    policy: Policy | None = None
    version: int = 0  # policy version
    #: State of the rate limit: log time in microseconds at which the token bucket is full.
    bucket_full_us: int = 0
    #: Log time at which the next token is available, or 0 if the tube is not throttled.
    limited_until_ms: int = 0

    @property
    def ready(self) -> ReadableIndex:
        """The ready jobs, including the blocked ones, as (priority, id)."""
        keys = KeysOfPages(self.ungrouped, PRI_AND_ID)
        return keys if self.groups is None else MergedPages(keys, self.groups.ready)

    def find_next(self) -> tuple[int, int] | None:
        """Return the (priority, id) of the ready job whose turn it is, or None."""
        job = self.ungrouped.min()
        first = (job.pri, job.id) if job is not None else None
        return first if self.groups is None else self.groups.select_next(first)

    @property
    def blocked(self) -> int:
        """Number of ready jobs that their groups withhold."""
        return self.groups.blocked if self.groups is not None else 0

    @property
    def unblocked(self) -> int:
        """Number of ready jobs that are not blocked."""
        groups = self.groups
        return len(self.ungrouped) + (len(groups.ready) - groups.blocked if groups else 0)

    @property
    def counts(self) -> Counts:
        delayed, buried = len(self.delayed), len(self.buried)
        return Counts(self.urgent, self.unblocked, self.reserved, delayed, buried, self.blocked)

    @property
    def is_limited(self) -> bool:
        """Whether the policy blocks reservations: by a limit, or until its groups are updated."""
        policy = self.policy
        return (
            self.limited_until_ms != 0
            or (policy is not None and 0 < policy.concurrency <= self.reserved)
            or (self.groups is not None and self.groups.timer_ms is not None)
        )

    @property
    def is_temporary(self) -> bool:
        return self.lease is not None and self.lease.is_temporary

    @property
    def is_in_use(self) -> bool:
        """Whether a worker or a declaring session keeps the tube from expiring."""
        return bool(self.watching or self.reserved or self.declaring)

    @property
    def is_referenced(self) -> bool:
        """Whether the tube must be kept. A declaration or policy keeps even an empty tube."""
        return bool(
            self.using
            or self.watching
            or self.jobs
            or self.is_declared
            or self.declaring
            or self.policy is not None
            or self.groups is not None
        )


class AnySession:
    """A session that can reserve jobs."""

    __slots__ = ("is_closed", "key", "login", "name", "releases", "reserved")

    def __init__(self, key: SessionKey) -> None:
        self.key = key
        self.name = ""  # name of the client, if known
        self.login: Login | None = None  # None: not authenticated
        self.is_closed = False
        #: Whether closing the session releases its jobs without recording a failed attempt.
        self.releases = False
        #: (token, job id), in reservation order.
        self.reserved: JobIndex = SortedPages()

    def holds(self, job: Job) -> bool:
        """Return whether this session holds the current reservation of `job`."""
        return (job.token, job.id) in self.reserved

    def add_reservation(self, job: Job, jobs: Mapping[int, Job]) -> None:
        """Record a new reservation of `job`. `jobs` is the queue's job table."""
        self.reserved.add((job.token, job.id))

    def remove_reservation(self, job: Job) -> None:
        """Remove the reservation of `job`, if this session holds it.

        Call this before changing the job's deadline.
        """
        raise NotImplementedError

    def job_touched(self, job: Job, before_ms: int) -> None:
        """Update the deadline index, if any, after a touch. `before_ms` is the old deadline."""

    def detach_reservations(self) -> None:
        """Forget all reservations. The jobs stay reserved, and their tokens remain valid."""
        self.reserved = SortedPages()


class ConnectionSession(AnySession):
    """The session for one connection to any node in the cluster.

    `key` is (node, session number within that node's gateway).
    """

    __slots__ = (
        "deadline_soon_ms",
        "deadlines",
        "incarnation",
        "permitted_tubes",
        "used",
        "wait_until_ms",
        "waiting",
        "watched",
    )

    def __init__(self, key: SessionKey, incarnation: int, used: Tube) -> None:
        super().__init__(key)
        self.incarnation = incarnation  # a restarted gateway can reuse session numbers
        #: Cached result of `permissions.permitted_tubes`, as (`Access.generation`, tubes). Not part
        #: of the replicated state.
        self.permitted_tubes: tuple[int, list[Tube]] | None = None
        self.used = used
        self.watched: dict[str, Tube] = {used.name: used}
        #: Sorted (deadline_ms, job id) index, kept only for sessions with many reservations.
        self.deadlines: JobIndex | None = None
        self.waiting = False
        self.wait_until_ms = 0  # 0: no limit
        self.deadline_soon_ms = 0  # 0: no reservations

    @property
    def id(self) -> tuple[int, int, int]:
        return (*self.key, self.incarnation)

    def add_reservation(self, job: Job, jobs: Mapping[int, Job]) -> None:
        self.reserved.add((job.token, job.id))
        if self.deadlines is not None:
            self.deadlines.add((job.deadline_ms, job.id))
        elif len(self.reserved) > _MAX_UNSORTED_RESERVATIONS:
            self.deadlines = SortedPages()
            for _, id in self.reserved:
                self.deadlines.add((jobs[id].deadline_ms, id))

    def remove_reservation(self, job: Job) -> None:
        try:
            self.reserved.remove((job.token, job.id))
        except KeyError:
            return
        if self.deadlines is not None:
            self.deadlines.remove((job.deadline_ms, job.id))
            if not self.reserved:
                self.deadlines = None

    def job_touched(self, job: Job, before_ms: int) -> None:
        if self.deadlines is not None and self.holds(job):
            self.deadlines.remove((before_ms, job.id))
            self.deadlines.add((job.deadline_ms, job.id))

    def detach_reservations(self) -> None:
        super().detach_reservations()
        self.deadlines = None

    def first_deadline_ms(self, jobs: Mapping[int, Job]) -> int | None:
        """Return the earliest reservation deadline, or None if no job is reserved."""
        if self.deadlines is not None:
            first = self.deadlines.min()
            return first[0] if first is not None else None
        return min((jobs[id].deadline_ms for _, id in self.reserved), default=None)


class ClientSession(AnySession):
    """A client session, which is identified by a token and outlives its connections.

    One connection at a time is attached to it. `key` is (NO_NODE, number).
    """

    __slots__ = (
        "attached_to",
        "declared",
        "epoch",
        "last_id",
        "late_replies",
        "owner",
        "recent_timeouts",
        "replies",
        "token",
        "until_ms",
        "waits",
        "watching",
    )

    def __init__(self, number: int, token: bytes) -> None:
        super().__init__((NO_NODE, number))
        self.token = token
        self.owner = ""  # user that created it (`Access.identity`)
        self.epoch = 0  # incremented on every attach
        #: The attached connection: its node, and its number within the gateway.
        self.attached_to: SessionKey | None = None
        self.until_ms = 0  # log time at which it expires; 0 while attached
        self.last_id = 0  # last applied request
        #: Replies by request id. Jobs in a reply are stored as (id, token) only.
        self.replies: OrderedDict[int, OperationReply | list[tuple[int, int]]] = OrderedDict()
        #: Replies to reserves that blocked.
        self.late_replies: dict[int, list[tuple[int, int]]] = {}
        self.waits: dict[int, Wait] = {}  # by request id
        #: For each subscription, the number of in-progress jobs that have timed out since the
        #: client's last request. Until its next request, the client is assumed not to have started
        #: other jobs in their place.
        self.recent_timeouts: dict[int, int] = {}
        self.watching = 0  # number of tubes in all waits
        self.declared: dict[str, Tube] = {}  # temporary tubes

    @property
    def number(self) -> int:
        return self.key[1]

    def remove_reservation(self, job: Job) -> None:
        try:
            self.reserved.remove((job.token, job.id))
        except KeyError:
            return
        for wait in self.waits.values():
            if wait.unfinished.pop(job.token, False):
                return

    def add_declared(self, tube: Tube) -> None:
        """Keep a temporary tube in use until this session ends."""
        tube.declaring += tube.name not in self.declared
        self.declared[tube.name] = tube

    def confirm(self, answered: int, waiting: list[int]) -> None:
        """Discard stored replies with request ids below `answered`, except those in `waiting`."""
        replies = self.replies
        while replies and next(iter(replies)) < answered:
            id, kept = replies.popitem(last=False)
            if id in waiting and isinstance(kept, list):
                # The client lists this reserve as waiting, although it never blocked.
                self.late_replies[id] = kept
        if self.late_replies:
            for id in [id for id in self.late_replies if id < answered and id not in waiting]:
                del self.late_replies[id]

    @property
    def unconfirmed(self) -> int:
        """Number of stored replies."""
        return len(self.replies) + len(self.late_replies)


@dataclass(slots=True, eq=False, repr=False)
class Wait:
    """A client session's blocked reserve or subscription."""

    session: ClientSession
    request_id: int
    tubes: list[Tube]
    credit: int
    is_subscription: bool
    until_ms: int = 0  # deadline of a reserve request, or 0 if it has none
    #: Whether the connection was lost and the client has not resumed this wait.
    is_suspended: bool = False
    pushed: int = 0  # number of delivered jobs
    #: Unconfirmed deliveries: (job id, token, size in bytes).
    unconfirmed: deque[tuple[int, int, int]] = field(default_factory=deque)
    unconfirmed_bytes: int = 0
    #: Number of jobs the application processes concurrently. If 0 (unknown), all jobs count as
    #: in progress.
    concurrency: int = 0
    #: Tokens of delivered jobs that are still reserved, in order of delivery, if `concurrency`
    #: is known. The dict serves as an ordered set.
    unfinished: dict[int, bool] = field(default_factory=dict)
    #: Whether the client reports when it starts a job with a time limit.
    reports_start: bool = False

    @property
    def id(self) -> tuple[int, int, int]:
        """The id used in timers."""
        return (*self.session.key, self.request_id)

    @property
    def in_progress(self) -> int:
        """Number of jobs at the front of `unfinished` that are in progress."""
        return max(0, self.concurrency - self.session.recent_timeouts.get(self.request_id, 0))

    @property
    def starts_next_job(self) -> bool:
        """Whether the time limit of the next job starts when it is delivered."""
        is_prefetched = self.concurrency > 0 and len(self.unfinished) >= self.in_progress
        return not (self.reports_start or is_prefetched)

    @property
    def accepts_jobs(self) -> bool:
        """Whether jobs can be delivered."""
        return (
            not self.is_suspended
            and self.credit > 0
            and self.unconfirmed_bytes < MAX_DELIVERED_BYTES
        )


@dataclass(slots=True, eq=False, repr=False)
class GatewayState:
    """A node's gateway. It is kept after closing so that late duplicate batches are rejected."""

    node: int
    incarnation: int
    is_open: bool = True
    seq: int = 0
    waiting: int = 0  # number of waiting sessions
    sessions: dict[int, ConnectionSession] = field(default_factory=dict)
    #: Client sessions by the number of the attached connection.
    attached: dict[int, ClientSession] = field(default_factory=dict)

    @property
    def clients(self) -> int:
        """Number of connected clients that have sent a command."""
        return len(self.sessions) + len(self.attached)
