"""The list of tubes, schedules and nodes that need attention, worst first.

While an overview is open, and for a client's request or a scrape, all tubes are examined in slices.
All users share the resulting ranking. The listed tubes are examined again with each user's
permissions.
"""

import time
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Container, Generator, Iterator, Mapping
from itertools import islice
from math import inf
from operator import attrgetter
from typing import Literal, NamedTuple, cast

from msgspec import Struct, convert
from twisted.internet.defer import DeferredLock
from twisted.internet.task import deferLater

from raftd.common.clock import Clock
from raftd.common.limits import MAX_UNAPPLIED_ENTRIES
from raftd.protocol.schema.tube_purposes import is_internal
from raftd.protocol.wire.client import AttentionFound, ConcernInfo
from raftd.protocol.wire.peer import PeerStatusReply
from raftd.server.jobs.capacity.memory_estimate import estimate_uncounted_bytes
from raftd.server.jobs.containers import timers
from raftd.server.jobs.model.job import Job, JobState
from raftd.server.jobs.model.tube import Tube
from raftd.server.listeners.attention.progress import TubeProgress
from raftd.server.listeners.attention.rules import (
    TOTALS_PERIOD_S,
    Totals,
    TubeExamination,
    check_clients,
    check_node,
    check_overload,
    check_schedule,
    check_totals,
)
from raftd.server.listeners.attention.silent_workers import SilentWorkers
from raftd.server.listeners.attention.symptoms import Harm, Kind, Symptom
from raftd.server.listeners.auth.read_permissions import EVERY_TUBE, Permissions, PermissionsGetter
from raftd.server.listeners.runtime.deferreds import run_in_slices
from raftd.server.node.monitoring.series import SAMPLE_INTERVAL_S
from raftd.server.node.node import Node

#: The maximum length of the list.
MAX_CONCERNS = 20
#: The CPU time in seconds after which a scan yields, and the maximum fraction of time spent on it.
SLICE_S = 0.002
MAX_SCAN_SHARE = 0.05
#: The number of ranks that are filtered for a user before yielding (about 2 ms).
_RANKS_PER_SLICE = 2_000
#: The number of timers that are searched for reservations before yielding (up to 2 ms).
_TIMERS_PER_SLICE = 2_000
#: Seconds to wait for a member's first reply before showing it as disconnected.
FIRST_REPLY_S = 1.0
_POLL_S = 0.02
#: Seconds for which a job must have been ready before its wait needs an explanation.
_MIN_EXPLAINED_WAIT_S = 2
#: For each symptom of the cluster, the symptom of a tube that explains it.
_CAUSES: dict[Kind, Kind] = {"backlog": "growing", "deaths": "dead"}

#: The harm and the negated number of jobs of the worst symptom, and the subject's name.
_Rank = tuple[Harm, float, str]


class Concern(Struct):
    """A tube, a schedule, a node or the cluster, with its symptoms, worst first."""

    subject: Literal["tube", "schedule", "node", "cluster"]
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
        self._totals: deque[Totals] = deque(maxlen=TOTALS_PERIOD_S // SAMPLE_INTERVAL_S + 1)
        self._silent = SilentWorkers()
        #: The ranks of the tubes with symptoms in sorted runs, or None if they are not known.
        self._ranks: list[list[_Rank]] | None = None
        self._is_scanning = False
        #: The time of the next scan for an overview, and the earliest time for a request.
        self._next_scan_s = self._earliest_scan_s = 0.0
        #: The token and id of the oldest reservation in each tube, as of the last scan.
        self._running: dict[str, tuple[int, int]] = {}
        self._reporting = DeferredLock()

    # -- observing ------------------------------------------------------------------------------

    def observe(self) -> None:
        """Note how the state changes. Call this every `SAMPLE_INTERVAL_S`, even without viewers."""
        self._observe_totals()
        self._observe_schedules()
        self._silent.observe(self._node.machine, self._clock.seconds())

    def _observe_totals(self) -> None:
        node, counts = self._node, self._node.machine.counts
        if self._is_replaying or not node.raft.leader:  # the counts may be about to catch up
            self._totals.clear()
        else:
            self._totals.append(Totals(counts.ready + counts.blocked, node.machine.policies.died))

    def _observe_schedules(self) -> None:
        """Note which schedules skip occurrences."""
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
        """Start a scan of all tubes if one is due. Call this while symptoms are on display."""
        overdue_s = self._clock.seconds() - self._next_scan_s
        if self._is_scanning or overdue_s < 0:
            return
        if overdue_s > 2 * SAMPLE_INTERVAL_S:  # no overview was open
            self._ranks = None
        run_in_slices(self._clock, self._scan(on_first_result))

    def _scan(self, on_first_result: Callable[[], None] | None = None) -> Generator[None]:
        self._is_scanning = True
        ranks, spent_s = [], 0.0
        try:
            spent_s = yield from self._find_running()
            names = iter(self._list_tubes())
            is_done = False
            while not is_done:
                yield
                began_s = time.thread_time()
                run, is_done = self._rank_tubes(names, began_s + SLICE_S)
                ranks.append(run)
                spent_s += time.thread_time() - began_s
        finally:
            self._is_scanning = False
            now_s = self._clock.seconds()
            self._earliest_scan_s = now_s + spent_s / MAX_SCAN_SHARE
            self._next_scan_s = max(self._earliest_scan_s, now_s + SAMPLE_INTERVAL_S)
        is_first, self._ranks = self._ranks is None, ranks
        if is_first and on_first_result is not None:
            on_first_result()

    def _list_tubes(self) -> list[str]:
        """Return the tubes, including those that have vanished with a failed or lost job."""
        tubes, observations = self._node.machine.tubes, self._node.observations
        troubled = {*observations.losses.tubes, *(tube for tube, _ in observations.errors.kinds)}
        return [*tubes, *(name for name in troubled if name not in tubes)]

    def _find_running(self) -> Generator[None, None, float]:
        """Find each tube's oldest reservation and the jobs of silent workers, in slices.

        Return the CPU time in seconds. Only the timers list all reservations: an index would slow
        down every job.
        """
        running: dict[str, tuple[int, int]] = {}
        held: defaultdict[str, Counter[int]] = defaultdict(Counter)
        after: tuple[object, ...] = ()
        missing, spent_s = self._node.machine.counts.reserved, 0.0
        while missing > 0:
            yield
            began_s, machine = time.thread_time(), self._node.machine
            found = list(islice(machine.timers.from_item(after), _TIMERS_PER_SLICE))
            for _, kind, id in found:
                if kind is timers.Kind.TTR:
                    job, missing = machine.jobs[cast(int, id)], missing - 1
                    key = job.token, job.id
                    running[job.tube.name] = min(key, running.get(job.tube.name, key))
                    if (session := self._silent.find_overdue(job)) is not None:
                        held[job.tube.name][session] += 1
            spent_s += time.thread_time() - began_s
            if len(found) < _TIMERS_PER_SLICE:
                break
            after = (*found[-1], None)
        self._running, self._silent.held = running, held
        return spent_s

    def _rank_tubes(self, names: Iterator[str], until_s: float) -> tuple[list[_Rank], bool]:
        """Rank tubes until the CPU time `until_s`. Also return whether none is left."""
        now_ms = Permissions(self._node, None).now_ms
        ranks = []
        for name in names:
            if symptoms := self._examine(name, now_ms):
                ranks.append(_rank(Concern("tube", name, symptoms)))
            if time.thread_time() >= until_s:
                return sorted(ranks), False
        return sorted(ranks), True

    def _examine(self, name: str, now_ms: int, with_memory: bool = True) -> list[Symptom]:
        if is_internal(name) or self._is_replaying:
            return []
        machine, observations = self._node.machine, self._node.observations
        tube = machine.tubes.get(name) or Tube(name)
        limit_bytes = machine.space.limit_bytes if with_memory else 0
        free_bytes = limit_bytes - machine.usage.queue_bytes if limit_bytes else None
        running = self._get_running(name)
        found = TubeExamination(
            machine, observations, tube, now_ms, free_bytes, running
        ).find_symptoms()
        if (silent := self._silent.check(machine, tube)) is not None:
            found.append(silent)
        return _sort_by_harm(found)

    @property
    def _is_replaying(self) -> bool:
        """Whether the queue is in a past state, whose symptoms would mislead."""
        log = self._node.raft.log
        return log.commit_index - log.applied_index > MAX_UNAPPLIED_ENTRIES

    def _get_running(self, tube: str) -> Job | None:
        token, id = self._running.get(tube, (0, 0))
        job = self._node.machine.jobs.get(id)
        return job if job and job.state is JobState.RESERVED and job.token == token else None

    # -- describing -----------------------------------------------------------------------------

    async def report(self, get_permissions: PermissionsGetter) -> AttentionFound:
        """Return the concerns that a client may see, after a new scan if CPU time allows it."""
        node, clock = self._node, self._clock
        if self._may_scan:
            await run_in_slices(clock, self._scan())
        statuses = await self._poll_members() if get_permissions().can_read_all else {}
        while self._is_scanning:
            await deferLater(clock, _POLL_S)
        async with self._reporting:  # at most one report in each reactor iteration
            await deferLater(clock, 0)
            names = await run_in_slices(clock, self.select_tubes(get_permissions().readable))
            view = self.describe(get_permissions(), names or [], statuses)
        concerns = convert(view.concerns, list[ConcernInfo], from_attributes=True)
        return AttentionFound(concerns, view.more, has_leader=bool(node.raft.leader))

    def export(self, limit: int) -> Generator[None, None, list[Concern]]:
        """Find the worst `limit` tubes and schedules, the cluster and this node, in slices."""
        if self._may_scan:
            yield from self._scan()
        while self._is_scanning:
            yield
        node, concerns = self._node, []
        permissions = Permissions(node, None)
        for name in (yield from self.select_tubes(EVERY_TUBE, limit)) or ():
            if symptoms := self._examine(name, permissions.now_ms):
                concerns.append(Concern("tube", name, symptoms))
            if len(concerns) % MAX_CONCERNS == MAX_CONCERNS - 1:
                yield
        concerns += islice(self._find_schedules(EVERY_TUBE), limit)
        concerns += self._find_cluster()
        if (get_status := node.statuses.get_local_status) is not None:
            concerns += self._find_nodes(permissions, {node.config.node: get_status()})
        return concerns

    @property
    def _may_scan(self) -> bool:
        return not self._is_scanning and self._clock.seconds() >= self._earliest_scan_s

    async def _poll_members(self) -> dict[int, PeerStatusReply | None]:
        """Return the status of each member, or None if it does not reply. Wait out an election."""
        node, until_s = self._node, self._clock.seconds() + FIRST_REPLY_S
        earlier = dict(node.statuses.received)
        node.request_statuses()
        while True:
            statuses: dict[int, PeerStatusReply | None] = dict.fromkeys(
                node.raft.membership.members
            )
            for member, received in node.statuses.received.items():
                if received is not earlier.get(member):
                    statuses[member] = received.status
            if node.statuses.get_local_status is not None:
                statuses[node.config.node] = node.statuses.get_local_status()
            if (node.raft.leader and all(statuses.values())) or self._clock.seconds() >= until_s:
                return statuses
            await deferLater(self._clock, _POLL_S)

    def find_symptoms(self, tube: str, permissions: Permissions) -> list[Symptom]:
        """Return the symptoms of a tube that the user can read, worst first."""
        return self._examine(tube, permissions.now_ms, permissions.can_read_all)

    def explain_wait(self, name: str, permissions: Permissions) -> str:
        """Return why the ready jobs of a tube wait, even if that is no symptom yet, or ""."""
        machine, running = self._node.machine, self._get_running(name)
        tube = machine.tubes[name]
        progress = TubeProgress(machine, self._node.observations, tube, permissions.now_ms, running)
        is_waiting = progress.backlog and (progress.waited_s or 0) >= _MIN_EXPLAINED_WAIT_S
        return progress.find_reason()[0] if is_waiting else ""

    def select_tubes(
        self, readable: Container[str], limit: int = MAX_CONCERNS + 1
    ) -> Generator[None, None, list[str] | None]:
        """Find the worst readable tubes in slices. Return None until a scan is complete."""
        if self._ranks is None:
            return None
        worst: list[_Rank] = []
        filtered = 0
        for run in self._ranks:
            worst += islice((rank for rank in run if rank[-1] in readable), limit)
            if (filtered := filtered + len(run)) >= _RANKS_PER_SLICE:
                worst, filtered = sorted(worst)[:limit], 0
                yield
        return [rank[-1] for rank in sorted(worst)[:limit]]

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
            *(self._find_nodes(permissions, statuses) if permissions.can_read_all else ()),
            *islice(self._find_schedules(permissions.readable), MAX_CONCERNS + 1),
        ]
        for name in filter(permissions.can_read, names[:MAX_CONCERNS]):
            if symptoms := self.find_symptoms(name, permissions):
                concerns.append(Concern("tube", name, symptoms))
        if permissions.can_read_all:
            concerns += self._find_cluster({item.kind for one in concerns for item in one.symptoms})
        concerns.sort(key=_rank)
        return AttentionView(concerns[:MAX_CONCERNS], max(len(names), len(concerns)) > MAX_CONCERNS)

    def _find_cluster(self, listed: Container[Kind] = ()) -> Iterator[Concern]:
        """Examine the totals. Omit a symptom that one of the `listed` kinds explains."""
        found = check_totals(self._totals[0], self._totals[-1]) if self._totals else ()
        if symptoms := [symptom for symptom in found if _CAUSES[symptom.kind] not in listed]:
            yield Concern("cluster", self._node.config.cluster, symptoms)

    def _find_nodes(
        self, permissions: Permissions, statuses: Mapping[int, PeerStatusReply | None]
    ) -> Iterator[Concern]:
        kept_bytes, overload = estimate_uncounted_bytes(self._node.machine), self._node.overload
        for node, status in statuses.items():
            symptoms = [
                *check_overload(overload, node),
                *check_node(status, kept_bytes, self._node.config.min_free_disk_bytes),
                *(check_clients(status, permissions) if status is not None else ()),
            ]
            if symptoms:
                yield Concern("node", str(node), _sort_by_harm(symptoms))

    def _find_schedules(self, readable: Container[str]) -> Iterator[Concern]:
        if self._is_replaying:
            return
        now_s, wall_s = self._clock.seconds(), self._wall_s()
        for name, schedule in self._node.machine.schedules.by_name.items():
            counts = self._schedules.get(name)
            if counts is None or schedule.is_paused or schedule.plan.tube not in readable:
                continue
            since_s = counts.skipping_since_s
            symptom = check_schedule(
                schedule.skipped - counts.skipped,
                now_s - since_s if since_s is not None else 0,
                wall_s - schedule.next_ms / 1000 if schedule.next_ms else 0,
                self._node.observations.skip_causes.get(name),
            )
            if symptom is not None:
                yield Concern("schedule", name, [symptom])


def _sort_by_harm(symptoms: list[Symptom]) -> list[Symptom]:
    return sorted(symptoms, key=attrgetter("harm"))


def _rank(concern: Concern) -> _Rank:
    """Rank by harm, and then by the number of jobs. A node without that number affects all jobs."""
    worst = concern.symptoms[0]
    jobs = worst.jobs or (inf if concern.subject == "node" else 0)
    return worst.harm, -jobs, concern.name
