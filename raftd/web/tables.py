"""Sorted and filtered lists of tubes.

Tubes are sorted at most once a second, across several reactor iterations, and all users share the
result. The other values are only computed for the tubes on the requested page. Additional users
therefore cost little, even with ten thousand tubes.
"""

from __future__ import annotations

import math
import time
from bisect import bisect_right
from collections.abc import Callable, Container, Iterable, Iterator
from heapq import merge, nsmallest
from itertools import islice
from typing import Annotated, Any, Literal, NamedTuple

import msgspec

from raftd.jobs.machine import StateMachine
from raftd.jobs.model import Job, Tube
from raftd.node.series import History
from raftd.web import shapes as s
from raftd.web.routes import BadRequest

#: The maximum age of a sorted list in seconds. Lists are kept longer if sorting would otherwise
#: take more than 1 % of the time.
SORT_CACHE_S = 1.0
_ORDER_SHARE = 0.01
#: The maximum number of priorities to search for the oldest ready job of a tube.
MAX_PRIORITIES_SCANNED = 32
#: The number of tubes that are sorted in one reactor iteration (about 2 ms).
TUBES_PER_SORT_RUN = 2_000

Sort = Literal[
    "name",
    "ready",
    "reserved",
    "delayed",
    "buried",
    "dead",
    "waiting",
    "bytes",
    "in",
    "out",
    "oldest",
]
Having = Literal["ready", "reserved", "delayed", "buried", "dead", "waiting", "paused"]

_Cursor = Annotated[str, msgspec.Meta(max_length=250)]


class TubePage(msgspec.Struct, forbid_unknown_fields=True):
    """A page of a list. `sort`: the order is descending, except for `name`. `contains`: a substring
    of the name. `having`: only tubes that have a job in this state, have a waiting client, or are
    paused."""

    sort: Sort = "name"
    contains: Annotated[str, msgspec.Meta(max_length=200)] = ""
    having: Having | None = None
    after: _Cursor = ""
    limit: Annotated[int, msgspec.Meta(ge=1, le=1_000)] = 100


class Rows(NamedTuple):
    tubes: list[Tube]
    after: str
    more: bool


_Pair = tuple[float, str]
_SortedRun = list[_Pair]  # sorted
_Order = list[_SortedRun]

TUBE_VALUES: dict[str, Callable[[Tube], float]] = {
    "ready": lambda tube: len(tube.ready),
    "reserved": lambda tube: tube.reserved,
    "delayed": lambda tube: len(tube.delayed),
    "buried": lambda tube: len(tube.buried),
    "dead": lambda tube: tube.dead,
    "waiting": lambda tube: len(tube.waiters),
    "bytes": lambda tube: tube.bytes,
}


class TubeTable:
    """A cache of sorted tube lists. `history` contains the node's recent measurements."""

    def __init__(self, clock: Any, history: History) -> None:
        self.history = history
        self._clock = clock
        self._orders: dict[str, tuple[float, _Order]] = {}  # each with its expiry time
        self._waiting: dict[str, list[Callable[[], None]]] = {}  # callbacks for sorts in progress

    def refresh(self, machine: StateMachine, sort: str, then: Callable[[], None]) -> None:
        """Call `then` once the sorted tube list is current. A stale list is rebuilt over several
        reactor iterations."""
        valid_until_s, _ = self._orders.get(sort, (0.0, []))
        if time.monotonic() < valid_until_s:
            then()
        elif sort in self._waiting:
            self._waiting[sort].append(then)
        else:
            self._waiting[sort] = [then]
            self._sort_next(sort, self._sorted_runs(machine, sort), [], 0.0)

    def _sort_next(
        self, sort: str, runs: Iterator[_SortedRun], order: _Order, spent_s: float
    ) -> None:
        """Sort the next run of tubes, one run per reactor iteration."""
        began_s = time.monotonic()
        run = next(runs, None)
        spent_s += time.monotonic() - began_s
        if run is not None:
            order.append(run)
        if run is not None and len(run) == TUBES_PER_SORT_RUN:
            self._clock.callLater(0, self._sort_next, sort, runs, order, spent_s)
            return
        self._orders[sort] = (time.monotonic() + max(SORT_CACHE_S, spent_s / _ORDER_SHARE), order)
        for then in self._waiting.pop(sort):
            then()

    def _sorted_runs(self, machine: StateMachine, sort: str) -> Iterator[_SortedRun]:
        tubes = iter(list(machine.tubes.values()))
        while run := sorted(
            (-self._value(machine, tube, sort), tube.name)
            for tube in islice(tubes, TUBES_PER_SORT_RUN)
        ):
            yield run

    def page(
        self, machine: StateMachine, page_query: TubePage, readable: Container[str] | None
    ) -> Rows:
        """Return one page of tubes. The cached order is used unless sorting by name.

        `readable` contains the tubes that the user can read, or is None for all tubes.
        """
        if page_query.sort != "name":
            return self.recent_page(machine, page_query, readable)
        matching = (
            name
            for name in machine.tubes
            if name > page_query.after and _matches(machine, page_query, readable, name)
        )
        names = nsmallest(page_query.limit + 1, matching)
        return _rows(
            machine,
            names,
            page_query.limit,
            names[page_query.limit - 1] if len(names) > page_query.limit else "",
        )

    def recent_page(
        self, machine: StateMachine, page_query: TubePage, readable: Container[str] | None
    ) -> Rows:
        """Like `page`, but always use the cached order, which may omit new tubes."""
        _, order = self._orders.get(page_query.sort) or (
            0.0,
            list(self._sorted_runs(machine, page_query.sort)),
        )
        position = _parse_cursor(page_query) if page_query.after else None
        remaining: list[Iterable[_Pair]] = [
            islice(run, bisect_right(run, position) if position is not None else 0, None)
            for run in order
        ]
        # Filter before merging, because few tubes may match.
        if page_query.contains or page_query.having is not None or readable is not None:
            remaining = [
                [pair for pair in rest if _matches(machine, page_query, readable, pair[1])]
                for rest in remaining
            ]
        # The cached order may contain removed tubes.
        existing = (pair for pair in merge(*remaining) if pair[1] in machine.tubes)
        found = list(islice(existing, page_query.limit + 1))
        after = ""
        if len(found) > page_query.limit:
            value, name = found[page_query.limit - 1]
            after = name if page_query.sort == "name" else f"{value!r}/{name}"
        return _rows(machine, [name for _, name in found], page_query.limit, after)

    def _value(self, machine: StateMachine, tube: Tube, sort: str) -> float:
        match sort:
            case "name":
                return 0.0
            case "in" | "out":
                return self.history.rates(tube.name)[sort == "out"]
            case "oldest":
                job = find_oldest_ready(machine, tube)
                return machine.now_ms - job.created_ms if job is not None else -1.0
        return TUBE_VALUES[sort](tube)

    def view(self, machine: StateMachine, tube: Tube, now_ms: int) -> s.TubeView:
        """Serialize a tube."""
        oldest = find_oldest_ready(machine, tube)
        age_s = max(0, now_ms - oldest.created_ms) / 1000 if oldest is not None else None
        return s.tube_view(tube, now_ms, age_s, *self.history.rates(tube.name))


def find_oldest_ready(machine: StateMachine, tube: Tube) -> Job | None:
    """Return the oldest ready job of the tube. Jobs with the same priority are sorted by age, so
    only the first job of each priority is examined."""
    oldest: Job | None = None
    first = tube.ready.min()
    for _ in range(MAX_PRIORITIES_SCANNED):
        if first is None:
            break
        job = machine.jobs[first[1]]
        if oldest is None or job.created_ms < oldest.created_ms:
            oldest = job
        first = next(tube.ready.from_item((first[0] + 1, 0)), None)
    return oldest


def _matches(
    machine: StateMachine, page_query: TubePage, readable: Container[str] | None, name: str
) -> bool:
    if page_query.contains not in name or (readable is not None and name not in readable):
        return False
    tube = machine.tubes.get(name)
    return tube is not None and (
        page_query.having is None or _has(tube, page_query.having, machine.now_ms)
    )


def _has(tube: Tube, having: str, now_ms: int) -> bool:
    return tube.pause_until_ms > now_ms if having == "paused" else TUBE_VALUES[having](tube) > 0


def check_cursor(page_query: TubePage) -> None:
    """Validate the page cursor. Raises BadRequest."""
    if page_query.after:
        _parse_cursor(page_query)


def _parse_cursor(page_query: TubePage) -> tuple[float, str]:
    """Return the sort key of the last tube on the previous page. Raises BadRequest."""
    if page_query.sort == "name":
        return 0.0, page_query.after
    value, _, name = page_query.after.partition("/")
    try:
        position = float(value)
    except ValueError:
        position = math.nan
    if not math.isfinite(position):
        raise BadRequest(
            f"after: invalid cursor {page_query.after!r} for sort order {page_query.sort}",
            "bad-place",
        )
    return position, name


def _rows(machine: StateMachine, names: list[str], limit: int, after: str) -> Rows:
    return Rows([machine.tubes[name] for name in names[:limit]], after, len(names) > limit)
