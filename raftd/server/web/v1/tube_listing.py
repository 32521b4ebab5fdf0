"""Sorted and filtered lists of tubes.

Tubes are sorted at most once a second, across several reactor iterations, and all users share the
result. Values other than the sort key are computed only for the tubes on the requested page.
Additional users therefore cost little, even with ten thousand tubes.
"""

import math
import time
from bisect import bisect_right
from collections.abc import Callable, Container, Generator, Iterable, Iterator
from heapq import merge, nsmallest
from itertools import islice
from typing import Annotated, Any, Literal, NamedTuple

import msgspec

from raftd.common.clock import Clock
from raftd.common.limits import MIN_ENDLESS_PAUSE_MS
from raftd.protocol.schema.figures import Figures
from raftd.protocol.schema.tube_purposes import Purpose, find_purpose
from raftd.server.jobs.machine import StateMachine
from raftd.server.jobs.model.job import Job
from raftd.server.jobs.model.tube import Tube
from raftd.server.jobs.workflows.groups import is_blocked
from raftd.server.listeners.runtime.deferreds import run_at_once
from raftd.server.node.monitoring.observations import Observations
from raftd.server.web.http.routing import BadRequest
from raftd.server.web.v1 import types as s

#: The maximum age of a sorted list in seconds. Lists are kept longer if sorting would otherwise
#: take more than 1 % of the time.
SORT_CACHE_S = 1.0
_MAX_SORT_SHARE = 0.01
#: The maximum number of priorities to search for the oldest ready job of a tube.
MAX_PRIORITIES_SCANNED = 32
#: The number of tubes that are sorted in one reactor iteration (about 2 ms).
TUBES_PER_SORT_RUN = 2_000
#: The same for the values in `_FIGURE_VALUES`, which may have to be computed.
_FIGURES_PER_SORT_RUN = 200

Sort = Literal[
    "name",
    "ready",
    "blocked",
    "reserved",
    "delayed",
    "buried",
    "dead",
    "waiting",
    "bytes",
    "in",
    "out",
    "oldest",
    "busy",
    "failed",
    "wait",
    "run",
]
Having = Literal["ready", "blocked", "reserved", "delayed", "buried", "dead", "waiting", "paused"]

_Cursor = Annotated[str, msgspec.Meta(max_length=250)]


class TubePage(s.Input):
    """Sorting, filtering and pagination options for a list of tubes. `sort`: the order is
    descending, except for `name`. `busy` is the number of recent new jobs and attempts, `failed`
    the share of failed attempts, and `wait` and `run` are 95th percentiles. `contains`: a substring
    of the name. `having`: only tubes that have a job in this state, have a waiting client, or are
    paused. `purpose`: only tubes with `jobs`, or those in which the framework brokers store
    `results` or `bindings`."""

    sort: Sort = "name"
    contains: Annotated[str, msgspec.Meta(max_length=200)] = ""
    having: Having | None = None
    purpose: Purpose | None = None
    after: _Cursor = ""
    limit: s.PageSize = 100


class Rows(NamedTuple):
    tubes: list[Tube]
    #: The cursor for the next page, or "" if this is the last page.
    after: str

    @property
    def more(self) -> bool:
        return bool(self.after)


_SortKey = tuple[float, str]
_SortedRun = list[_SortKey]
_Order = list[_SortedRun]

TUBE_VALUES: dict[str, Callable[[Tube], float]] = {
    "ready": lambda tube: tube.unblocked,
    "blocked": lambda tube: tube.blocked,
    "reserved": lambda tube: tube.reserved,
    "delayed": lambda tube: len(tube.delayed),
    "buried": lambda tube: len(tube.buried),
    "dead": lambda tube: tube.dead,
    "waiting": lambda tube: tube.waiting,
    "bytes": lambda tube: tube.bytes,
}
#: The values by which tubes are sorted that come from their recent figures, or None without data.
_FIGURE_VALUES: dict[str, Callable[[Figures], float | None]] = {
    "busy": lambda figures: figures.added + figures.completed + figures.failed,
    "failed": lambda figures: figures.failed_share,
    "wait": lambda figures: figures.wait_p95_s,
    "run": lambda figures: figures.run_p95_s,
}


class TubeTable:
    """A cache of sorted tube lists. `observations` has the node's recent measurements."""

    def __init__(self, clock: Clock, observations: Observations) -> None:
        self.observations = observations
        self._clock = clock
        self._orders: dict[str, tuple[float, _Order]] = {}  # each with its expiry time
        self._waiting: dict[str, list[Callable[[], None]]] = {}  # callbacks for sorts in progress

    def refresh(self, machine: StateMachine, sort: str, on_sorted: Callable[[], None]) -> None:
        """Call `on_sorted` once the sorted list is current. A stale list is rebuilt over several
        reactor iterations."""
        valid_until_s, _ = self._orders.get(sort, (0.0, []))
        if time.monotonic() < valid_until_s:
            on_sorted()
        elif sort in self._waiting:
            self._waiting[sort].append(on_sorted)
        else:
            self._waiting[sort] = [on_sorted]
            self._sort_next(sort, self._sorted_runs(machine, sort), [], 0.0)

    def _sort_next(
        self, sort: str, runs: Iterator[_SortedRun], order: _Order, spent_s: float
    ) -> None:
        """Sort the next batch of tubes. After the last batch, cache the order and run callbacks."""
        began_s = time.monotonic()
        run = next(runs, None)
        spent_s += time.monotonic() - began_s
        if run is not None:
            order.append(run)
        if run is not None and len(run) == _count_tubes_per_run(sort):
            self._clock.callLater(0, self._sort_next, sort, runs, order, spent_s)
            return
        self._orders[sort] = (
            time.monotonic() + max(SORT_CACHE_S, spent_s / _MAX_SORT_SHARE),
            order,
        )
        for on_sorted in self._waiting.pop(sort):
            on_sorted()

    def _sorted_runs(self, machine: StateMachine, sort: str) -> Iterator[_SortedRun]:
        tubes = iter(list(machine.tubes.values()))
        while run := sorted(
            (-self._value(machine, tube, sort), tube.name)
            for tube in islice(tubes, _count_tubes_per_run(sort))
        ):
            yield run

    def page(self, machine: StateMachine, query: TubePage, readable: Container[str] | None) -> Rows:
        """Return one page of tubes. The cached order is used unless sorting by name.

        `readable` contains the tubes that the user can read, or is None for all tubes.
        """
        if query.sort != "name":
            return run_at_once(self.recent_page(machine, query, readable))
        matching = (
            name
            for name in machine.tubes
            if name > query.after and _matches(machine, query, readable, name)
        )
        return _rows(machine, query, [(0, name) for name in nsmallest(query.limit + 1, matching)])

    def recent_page(
        self, machine: StateMachine, query: TubePage, readable: Container[str] | None
    ) -> Generator[None, None, Rows]:
        """Like `page`, but in slices and always in the cached order, which may omit new tubes."""
        cached = self._orders.get(query.sort)
        order = cached[1] if cached else list(self._sorted_runs(machine, query.sort))
        position = parse_cursor(query)
        remaining: list[Iterable[_SortKey]] = [
            islice(run, bisect_right(run, position), None) for run in order
        ]
        # Filter before merging, because few tubes may match.
        is_narrow = query.contains or query.having or query.purpose not in (None, "jobs")
        if is_narrow or readable is not None:
            for index, rest in enumerate(remaining):
                if index:
                    yield
                matching = (pair for pair in rest if _matches(machine, query, readable, pair[1]))
                remaining[index] = list(islice(matching, query.limit + 1))
        # This also skips removed tubes, which the cached order may contain.
        found = (pair for pair in merge(*remaining) if _matches(machine, query, readable, pair[1]))
        return _rows(machine, query, list(islice(found, query.limit + 1)))

    def _value(self, machine: StateMachine, tube: Tube, sort: str) -> float:
        match sort:
            case "name":
                return 0.0
            case "in" | "out":
                return self.observations.rates(tube.name)[sort == "out"]
            case "oldest":
                job = find_oldest_ready(machine, tube)
                return machine.now_ms - job.created_ms if job is not None else -1.0
        if sort in _FIGURE_VALUES:
            value = _FIGURE_VALUES[sort](self.observations.recent(tube.name))
            return -1.0 if value is None else value
        return TUBE_VALUES[sort](tube)

    def view(self, machine: StateMachine, tube: Tube, now_ms: int) -> s.TubeView:
        oldest = find_oldest_ready(machine, tube)
        age_s = max(0, now_ms - oldest.created_ms) / 1000 if oldest is not None else None
        pause_left_ms = max(0, tube.pause_until_ms - now_ms)
        return s.TubeView(
            tube.name,
            tube.is_declared,
            tube.urgent,
            tube.unblocked,
            tube.reserved,
            len(tube.delayed),
            len(tube.buried),
            tube.total_jobs,
            tube.cmd_delete,
            tube.using,
            tube.watchers,
            tube.waiting,
            pause_left_ms / 1000,
            pause_left_ms > MIN_ENDLESS_PAUSE_MS,
            tube.bytes,
            tube.version,
            tube.dead,
            age_s,
            *self.observations.rates(tube.name),
            tube.blocked,
            count_groups(tube),
            self.observations.recent(tube.name),
            tube.dead_buried,
        )


def _count_tubes_per_run(sort: str) -> int:
    return _FIGURES_PER_SORT_RUN if sort in _FIGURE_VALUES else TUBES_PER_SORT_RUN


def count_groups(tube: Tube) -> int:
    return len(tube.groups.by_name) if tube.groups is not None else 0


def find_oldest_ready(machine: StateMachine, tube: Tube) -> Job | None:
    """Return the oldest ready job of the tube that is not blocked.

    Jobs with the same priority are sorted by age, so only the first job of each priority is
    examined. If that job is blocked, the first job without a group and the job of the group that
    has waited longest for its turn stand in for it, so an older job can be missed.
    """
    indexes: list[Any] = [tube.ready]
    if tube.groups is not None and tube.blocked:
        indexes += [tube.ready_without_group, tube.groups.heads, tube.groups.retry_heads]
    oldest: Job | None = None
    for index in indexes:
        first = index.min()
        for _ in range(MAX_PRIORITIES_SCANNED):
            if first is None:
                break
            job = machine.jobs[first[-1]]
            is_older = oldest is None or job.created_ms < oldest.created_ms
            if is_older and not (tube.groups and is_blocked(machine, job)):
                oldest = job
            first = next(index.from_item((first[0] + 1, 0)), None)
    return oldest


def _matches(
    machine: StateMachine, query: TubePage, readable: Container[str] | None, name: str
) -> bool:
    if query.contains not in name or (readable is not None and name not in readable):
        return False
    if query.purpose is not None and query.purpose != find_purpose(name):
        return False
    tube = machine.tubes.get(name)
    return tube is not None and (query.having is None or _has(tube, query.having, machine.now_ms))


def _has(tube: Tube, having: str, now_ms: int) -> bool:
    return tube.pause_until_ms > now_ms if having == "paused" else TUBE_VALUES[having](tube) > 0


def parse_cursor(query: TubePage) -> _SortKey:
    """Return the sort key of the last tube on the previous page. Raises BadRequest."""
    if not query.after:
        return -math.inf, ""
    if query.sort == "name":
        return 0.0, query.after
    value, _, name = query.after.partition("/")
    try:
        position = float(value)
    except ValueError:
        position = math.nan
    if not math.isfinite(position):
        raise BadRequest(
            f"after: invalid cursor {query.after!r} for sort order {query.sort}",
            "bad-place",
        )
    return position, name


def _rows(machine: StateMachine, query: TubePage, keys: list[_SortKey]) -> Rows:
    """Return the page for these sort keys. A key beyond the limit indicates another page."""
    after = ""
    if len(keys) > query.limit:
        value, name = keys[query.limit - 1]
        after = name if query.sort == "name" else f"{value!r}/{name}"
    return Rows([machine.tubes[name] for _, name in keys[: query.limit]], after)
