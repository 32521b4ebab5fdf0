"""The list of tubes, schedules and nodes that need attention, worst first.

While an overview is open, all tubes are examined in slices, and all users share the resulting
ranking. The listed tubes are examined again for each summary, with the user's permissions.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Container, Generator, Iterator, Mapping
from itertools import islice
from typing import Literal, NamedTuple, get_args

from msgspec import Struct

from raftd.common.clock import Clock
from raftd.jobs.capacity.memory_estimate import estimate_uncounted_bytes
from raftd.jobs.model.tube import Tube
from raftd.node.monitoring.series import SAMPLE_INTERVAL_S
from raftd.node.node import Node
from raftd.schema.tube_purposes import find_purpose
from raftd.server.auth.read_permissions import Permissions
from raftd.server.runtime.slices import run_in_slices
from raftd.web.dashboard.attention_rules import (
    Kind,
    Level,
    Symptom,
    TubeExamination,
    check_node,
    check_overload,
    check_schedule,
)
from raftd.wire.peer import PeerStatusReply

#: The maximum length of the list.
MAX_CONCERNS = 20
#: The CPU time in seconds after which a scan yields, and the maximum fraction of time spent on it.
SLICE_S = 0.002
MAX_SCAN_SHARE = 0.05
#: The number of ranks that are filtered for a user before yielding (about 2 ms).
_RANKS_PER_SLICE = 2_000

_LEVELS, _KINDS = get_args(Level), get_args(Kind)
#: The level, the kind and the negated number of jobs of the worst symptom, and the subject's name.
_Rank = tuple[int, int, int, str]


class Concern(Struct):
    """A tube, schedule or node with its symptoms, worst first."""

    subject: Literal["tube", "schedule", "node"]
    name: str
    symptoms: list[Symptom]


class AttentionView(Struct):
    """The worst concerns. `more`: there are others."""

    concerns: list[Concern]
    more: bool


class _ScheduleCounts(NamedTuple):
    """A schedule's counters when it last put a job, and the time of its first skip since then."""

    version: int
    put: int
    skipped: int
    skipping_since_s: float | None = None


class Attention:
    """Finds the concerns on this node. `wall_s` returns the wall time in seconds."""

    def __init__(self, node: Node, clock: Clock, wall_s: Callable[[], float] = time.time) -> None:
        self._node = node
        self._clock = clock
        self._wall_s = wall_s
        self._schedules: dict[str, _ScheduleCounts] = {}
        #: The ranks of the tubes with symptoms in sorted runs, or None if they are not known.
        self._ranks: list[list[_Rank]] | None = None
        self._is_scanning = False
        self._next_scan_s = 0.0

    # -- observing ------------------------------------------------------------------------------

    def observe_schedules(self) -> None:
        """Note which schedules skip occurrences. Call this periodically, even without viewers."""
        before, self._schedules = self._schedules, {}
        for name, schedule in self._node.machine.schedules.by_name.items():
            counts = before.get(name)
            if (
                counts is None
                or schedule.is_paused
                or counts[:2] != (schedule.version, schedule.put)
            ):
                counts = _ScheduleCounts(schedule.version, schedule.put, schedule.skipped)
            elif schedule.skipped > counts.skipped and counts.skipping_since_s is None:
                counts = counts._replace(skipping_since_s=self._clock.seconds())
            self._schedules[name] = counts

    def refresh(self, on_first_result: Callable[[], None]) -> None:
        """Start a scan of all tubes if one is due. Call this while an overview is open."""
        overdue_s = self._clock.seconds() - self._next_scan_s
        if self._is_scanning or overdue_s < 0:
            return
        if overdue_s > 2 * SAMPLE_INTERVAL_S:  # no overview was open
            self._ranks = None
        self._is_scanning = True
        run_in_slices(self._clock, self._scan(on_first_result))

    def _scan(self, on_first_result: Callable[[], None]) -> Generator[None, None, None]:
        names, ranks, spent_s = iter(list(self._node.machine.tubes)), [], 0.0
        try:
            is_done = False
            while not is_done:
                yield
                began_s = time.thread_time()
                run, is_done = self._rank_tubes(names, began_s + SLICE_S)
                ranks.append(run)
                spent_s += time.thread_time() - began_s
        finally:
            self._is_scanning = False
            pause_s = max(SAMPLE_INTERVAL_S, spent_s / MAX_SCAN_SHARE)
            self._next_scan_s = self._clock.seconds() + pause_s
        is_first, self._ranks = self._ranks is None, ranks
        if is_first:
            on_first_result()

    def _rank_tubes(self, names: Iterator[str], until_s: float) -> tuple[list[_Rank], bool]:
        """Rank tubes until the CPU time `until_s`. Also return whether none is left."""
        tubes, now_ms = self._node.machine.tubes, Permissions(self._node, None).now_ms
        ranks = []
        for name in names:
            if (tube := tubes.get(name)) and (symptoms := self._examine(tube, now_ms)):
                ranks.append(_rank(name, symptoms))
            if time.thread_time() >= until_s:
                return sorted(ranks), False
        return sorted(ranks), True

    def _examine(self, tube: Tube, now_ms: int, with_memory: bool = True) -> list[Symptom]:
        if find_purpose(tube.name) != "jobs":
            return []
        machine, history = self._node.machine, self._node.history
        limit_bytes = machine.space.limit_bytes if with_memory else 0
        free_bytes = limit_bytes - machine.usage.queue_bytes if limit_bytes else None
        found = TubeExamination(machine, history, tube, now_ms, free_bytes).find_symptoms()
        return sorted(found, key=lambda symptom: _LEVELS.index(symptom.level))

    # -- describing -----------------------------------------------------------------------------

    def find_symptoms(self, tube: Tube, permissions: Permissions) -> list[Symptom]:
        """Return the symptoms of a tube that the user can read, worst first."""
        return self._examine(tube, permissions.now_ms, permissions.can_read_all)

    def select_tubes(self, readable: Container[str]) -> Generator[None, None, list[str] | None]:
        """Find the worst readable tubes in slices. Return None until a scan is complete."""
        if self._ranks is None:
            return None
        worst: list[_Rank] = []
        filtered = 0
        for run in self._ranks:
            worst += islice((rank for rank in run if rank[-1] in readable), MAX_CONCERNS + 1)
            if (filtered := filtered + len(run)) >= _RANKS_PER_SLICE:
                worst, filtered = sorted(worst)[: MAX_CONCERNS + 1], 0
                yield
        return [rank[-1] for rank in sorted(worst)[: MAX_CONCERNS + 1]]

    def describe(
        self,
        permissions: Permissions,
        names: list[str],
        statuses: Mapping[int, PeerStatusReply | None],
    ) -> AttentionView:
        """Return the concerns that the user may see.

        `names` is from `select_tubes`. `statuses` has None for each member that does not reply.
        """
        concerns = [
            *(self._find_nodes(statuses) if permissions.can_read_all else ()),
            *islice(self._find_schedules(permissions), MAX_CONCERNS + 1),
        ]
        tubes = self._node.machine.tubes
        for name in filter(permissions.can_read, names[:MAX_CONCERNS]):
            if (tube := tubes.get(name)) and (symptoms := self.find_symptoms(tube, permissions)):
                concerns.append(Concern("tube", name, symptoms))
        concerns.sort(key=lambda concern: _rank(concern.name, concern.symptoms))
        return AttentionView(concerns[:MAX_CONCERNS], max(len(names), len(concerns)) > MAX_CONCERNS)

    def _find_nodes(self, statuses: Mapping[int, PeerStatusReply | None]) -> Iterator[Concern]:
        kept_bytes, overload = estimate_uncounted_bytes(self._node.machine), self._node.overload
        for node, status in statuses.items():
            symptoms = [
                *check_overload(overload, node),
                *check_node(status, kept_bytes, self._node.config.min_free_disk_bytes),
            ]
            if symptoms:
                yield Concern("node", str(node), symptoms)

    def _find_schedules(self, permissions: Permissions) -> Iterator[Concern]:
        now_s, wall_s, readable = self._clock.seconds(), self._wall_s(), permissions.readable
        for name, schedule in self._node.machine.schedules.by_name.items():
            counts = self._schedules.get(name)
            if counts is None or schedule.is_paused or schedule.plan.tube not in readable:
                continue
            since_s = counts.skipping_since_s
            symptom = check_schedule(
                schedule.skipped - counts.skipped,
                now_s - since_s if since_s is not None else 0,
                wall_s - schedule.next_ms / 1000 if schedule.next_ms else 0,
            )
            if symptom is not None:
                yield Concern("schedule", name, [symptom])


def _rank(name: str, symptoms: list[Symptom]) -> _Rank:
    worst = symptoms[0]
    return _LEVELS.index(worst.level), _KINDS.index(worst.kind), -worst.jobs, name
