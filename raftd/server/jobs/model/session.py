"""The sessions that reserve jobs, their waits, and the gateways that own connections."""

from collections import OrderedDict, deque
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from operator import attrgetter

from raftd.common.limits import MAX_DELIVERED_BYTES
from raftd.protocol.schema.replies import OperationReply
from raftd.protocol.schema.users import Login
from raftd.server.jobs.containers.sorted_pages import SortedPages
from raftd.server.jobs.model.job import Job, SessionKey
from raftd.server.jobs.model.tube import JobIndex, Tube

#: A session with more reservations than this keeps their deadlines sorted. With fewer, a scan is
#: cheaper.
_MAX_UNSORTED_RESERVATIONS = 16
#: Node id in the key of a client session, which belongs to no node.
NO_NODE = 0
_TOKEN_AND_ID = attrgetter("token", "id")


class AnySession:
    """A session that can reserve jobs."""

    __slots__ = (
        "absent_since_ms",
        "delivered_token",
        "is_closed",
        "key",
        "login",
        "name",
        "owner",
        "releases",
        "reserved",
    )

    def __init__(self, key: SessionKey) -> None:
        self.key = key
        self.name = ""  # name of the client, if known
        self.login: Login | None = None  # None: not authenticated
        #: The creator of a client session, or the last user of any closed session
        #: (`Access.identity`).
        self.owner = ""
        self.is_closed = False
        #: Whether closing the session releases its jobs without recording a failed attempt.
        self.releases = False
        #: The highest token that the session's closed connections can have delivered, or None if it
        #: is unknown. Since feature level 10.
        self.delivered_token: int | None = None
        #: The log time since which the client is silent, disconnected or behind an unreachable
        #: node, or 0. Since feature level 12.
        self.absent_since_ms = 0
        #: (token, job id), in reservation order.
        self.reserved: JobIndex = SortedPages()

    @property
    def is_connection(self) -> bool:
        """Whether this is the session of one connection, as that of a beanstalkd client."""
        return self.key[0] != NO_NODE

    def is_undelivered(self, job: Job) -> bool:
        """Return whether it is certain that the client has not received its reserved `job`."""
        return self.delivered_token is not None and job.token > self.delivered_token

    def holds(self, job: Job) -> bool:
        """Return whether this session holds the current reservation of `job`."""
        return (job.token, job.id) in self.reserved

    def add_reservations(self, jobs: Sequence[Job], table: Mapping[int, Job]) -> None:
        """Record the new reservations of a run. `table` is the queue's job table."""
        raise NotImplementedError

    def remove_reservations(self, jobs: Sequence[Job]) -> None:
        """Remove those reservations of a run that this session holds.

        Call this before changing the deadlines of the jobs.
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

    def add_reservations(self, jobs: Sequence[Job], table: Mapping[int, Job]) -> None:
        for job in jobs:
            self.reserved.add((job.token, job.id))
            if self.deadlines is not None:
                self.deadlines.add((job.deadline_ms, job.id))
            elif self.reserved.count > _MAX_UNSORTED_RESERVATIONS:
                self.deadlines = SortedPages()
                for _, id in self.reserved:
                    self.deadlines.add((table[id].deadline_ms, id))

    def remove_reservations(self, jobs: Sequence[Job]) -> None:
        for job in jobs:
            try:
                self.reserved.remove((job.token, job.id))
            except KeyError:
                continue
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
        "is_silent",
        "last_id",
        "late_replies",
        "patience_ms",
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
        self.epoch = 0  # incremented on every attach
        #: The attached connection: its node, and its number within the gateway.
        self.attached_to: SessionKey | None = None
        self.until_ms = 0  # log time at which it expires; 0 while attached
        #: Whether the attached client has stopped sending. It then receives no jobs.
        self.is_silent = False
        #: How long it keeps its jobs without a connection, if that exceeds the session timeout.
        self.patience_ms = 0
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
        self.watching = 0  # number of tubes in all waits, without their tube sets
        self.declared: dict[str, Tube] = {}  # temporary tubes

    @property
    def number(self) -> int:
        return self.key[1]

    def is_undelivered(self, job: Job) -> bool:
        return self.attached_to is None and super().is_undelivered(job)

    def add_reservations(self, jobs: Sequence[Job], table: Mapping[int, Job]) -> None:
        self.reserved.add_all(list(map(_TOKEN_AND_ID, jobs)))

    def remove_reservations(self, jobs: Sequence[Job]) -> None:
        try:
            self.reserved.remove_all(list(map(_TOKEN_AND_ID, jobs)))
        except KeyError:  # no number is reused, so the session holds all the jobs or none
            return
        for wait in self.waits.values():
            if unfinished := wait.unfinished:
                for job in jobs:
                    unfinished.pop(job.token, False)

    def add_declared(self, tube: Tube) -> None:
        """Keep a temporary tube in use until this session ends."""
        tube.declaring += tube.name not in self.declared
        self.declared[tube.name] = tube

    def confirm(self, answered: int, waiting: list[int]) -> None:
        """Discard stored replies with request ids below `answered`, except those in `waiting`."""
        replies = self.replies
        if answered > self.last_id and not waiting:  # the common case: all have arrived
            replies.clear()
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
    #: Empty if the wait has a `tube_set`.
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
    takes_turns: bool = False
    tube_set: TubeSet | None = None

    @property
    def all_tubes(self) -> Collection[Tube]:
        """The tubes of the wait or of its set."""
        return self.tubes if self.tube_set is None else self.tube_set.positions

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
            not (self.is_suspended or self.session.is_silent)
            and self.credit > 0
            and self.unconfirmed_bytes < MAX_DELIVERED_BYTES
        )


#: The sort key of a tube in its set, which ends with its position there. Empty without a job.
Rank = tuple[int, ...]


@dataclass(slots=True, eq=False, repr=False)
class TubeSet:
    """The tubes that several subscriptions share (`sessions/tube_sets.py`)."""

    number: int
    takes_turns: bool
    tubes: list[Tube] = field(default_factory=list)
    positions: dict[Tube, int] = field(default_factory=dict)  # in `tubes`
    subscriptions: int = 0
    #: The subscriptions that accept a job, in order of arrival.
    waiters: OrderedDict[Wait, None] = field(default_factory=OrderedDict)
    #: The tubes among whose waiters the set is not. Their order has no effect.
    changed: OrderedDict[Tube, None] = field(default_factory=OrderedDict)
    #: The tubes that had a job when they were last examined, and their sorted ranks.
    ranks: dict[Tube, Rank] = field(default_factory=dict)
    order: SortedPages[Rank] = field(default_factory=SortedPages)

    @property
    def id(self) -> tuple[int, int, int]:
        """The id among the waiters of a tube. No client session has the number 0."""
        return NO_NODE, 0, self.number

    def matches(self, tubes: list[Tube], takes_turns: bool) -> bool:
        return self.takes_turns == takes_turns and self.tubes == tubes

    def set_rank(self, tube: Tube, rank: Rank) -> bool:
        """Replace the rank of a tube. Return whether it has changed."""
        if (before := self.ranks.get(tube, ())) == rank:
            return False
        if before:
            self.order.remove(self.ranks.pop(tube))
        if rank:
            self.order.add(rank)
            self.ranks[tube] = rank
        return True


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


@dataclass(slots=True, eq=False, repr=False)
class UnreachableGateway:
    """A gateway whose node the leader cannot reach (`sessions/reachability.py`)."""

    #: The log time since which it is unreachable, or 0 while its waiters return to their tubes.
    since_ms: int = 0
    #: The waiters that have been removed from a tube: (tube, id of the waiter), in order.
    skipped: OrderedDict[tuple[str, tuple[int, int, int]], None] = field(
        default_factory=OrderedDict
    )
