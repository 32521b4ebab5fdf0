"""A tube: its queues of jobs, its waiting sessions and its counters."""

from collections import OrderedDict
from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass, field
from operator import attrgetter
from typing import Protocol

from msgspec import Struct

from raftd.protocol.schema.policy import Policy
from raftd.server.jobs.containers.sorted_pages import KeysOfPages, MergedPages, Ordered, SortedPages
from raftd.server.jobs.model.group_data import Place, TubeGroups

#: Jobs as sorted (key, job id) pairs.
JobIndex = SortedPages[tuple[int, int]]
#: A `JobIndex` that is only read.
ReadableIndex = JobIndex | KeysOfPages[tuple[int, int]] | MergedPages[tuple[int, int]]


class ReadyJob(Ordered, Protocol):
    """The fields of a `Job` by which its tube sorts it."""

    pri: int
    id: int


PRI_AND_ID: Callable[[ReadyJob], tuple[int, int]] = attrgetter("pri", "id")


class Waiter(Protocol):
    """A `ConnectionSession`, a `Wait` or a `TubeSet` that waits for a job of a tube."""

    @property
    def id(self) -> tuple[int, int, int]: ...


class SharedWaiter(Waiter, Protocol):
    """A `TubeSet`: one waiter for several `subscriptions`, of which the `waiters` have credit."""

    subscriptions: int

    @property
    def waiters(self) -> Collection[Waiter]: ...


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


class Retries(Struct, gc=False):
    """The ready retries of a tube that belong to no group, as (priority, id) and by place."""

    ready: JobIndex
    line: SortedPages[Place]


@dataclass(slots=True, eq=False, repr=False)
class Tube:
    """A named queue. It exists as long as something refers to it."""

    name: str
    #: The ready jobs that belong to no group, except for the `retries`.
    ungrouped: SortedPages[ReadyJob] = field(default_factory=SortedPages)
    retries: Retries | None = None
    #: Log time until which all retries yield, and the most urgent priority that does.
    yield_until_ms: int = 0
    yield_pri: int = 0
    #: Whether they yield beyond that time, because no other job has overtaken them yet.
    owes_turn: bool = False
    #: The next retry should have at least this priority number, because more urgent ones failed.
    next_retry_pri: int = 0
    #: As in `Group`, for the `retries`.
    retry_turn: int = 0
    retry_pri: int = 0
    #: Log time until which workers prefer other tubes, because successors of its jobs do not fit.
    gives_way_until_ms: int = 0
    #: The name of the last full tube that has rejected the successor of one of its jobs.
    waits_for: str = ""
    #: The token of the last job for a worker whose tubes take turns.
    turn: int = 0
    groups: TubeGroups | None = None
    delayed: JobIndex = field(default_factory=SortedPages)  # (due_ms, id)
    #: (burial_key, id)
    buried: JobIndex = field(default_factory=SortedPages)
    #: In order of arrival.
    waiters: OrderedDict[Waiter, None] = field(default_factory=OrderedDict)
    #: The tube sets that contain the tube. Each counts once in `watching`.
    sets: tuple[SharedWaiter, ...] = ()
    is_declared: bool = False
    lease: Lease | None = None
    declaring: int = 0  # number of client sessions that declared it as temporary
    urgent: int = 0
    reserved: int = 0
    jobs: int = 0
    dead: int = 0  # number of dead jobs
    dead_buried: int = 0  # number of jobs that count both as dead and as buried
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
    #: (jobs, bytes) when the policy was set, since feature level 9. See `fits_allowance`.
    base: tuple[int, int] = (0, 0)
    #: State of the rate limit: log time in microseconds at which the token bucket is full.
    bucket_full_us: int = 0
    #: Log time at which the next token is available, or 0 if the tube is not throttled.
    limited_until_ms: int = 0

    @property
    def ready(self) -> ReadableIndex:
        """The ready jobs, including the blocked ones, as (priority, id)."""
        keys = self.ready_without_group
        return keys if self.groups is None else MergedPages(keys, self.groups.ready)

    @property
    def ready_without_group(self) -> ReadableIndex:
        keys = KeysOfPages(self.ungrouped, PRI_AND_ID)
        return keys if self.retries is None else MergedPages(keys, self.retries.ready)

    @property
    def blocked(self) -> int:
        """Number of ready jobs that their groups withhold."""
        return self.groups.blocked if self.groups is not None else 0

    @property
    def unblocked(self) -> int:
        """Number of ready jobs that are not blocked."""
        count, groups = self.ungrouped.count, self.groups
        if self.retries is not None:
            count += self.retries.ready.count
        return count + (len(groups.ready) - groups.blocked if groups else 0)

    @property
    def counts(self) -> Counts:
        delayed, buried = len(self.delayed), len(self.buried)
        return Counts(self.urgent, self.unblocked, self.reserved, delayed, buried, self.blocked)

    @property
    def waiting(self) -> int:
        """Number of sessions and subscriptions that wait for a job."""
        count = len(self.waiters)
        for each in self.sets:
            count += len(each.waiters) - (each in self.waiters)
        return count

    @property
    def watchers(self) -> int:
        """Number of sessions and subscriptions that watch the tube."""
        count = self.watching
        for each in self.sets:
            count += each.subscriptions - 1
        return count

    def list_waiting(self) -> Iterator[Waiter]:
        """Yield the sessions and subscriptions that wait for a job."""
        yield from (waiter for waiter in self.waiters if waiter not in self.sets)
        for each in self.sets:
            yield from each.waiters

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
