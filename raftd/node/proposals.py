"""Proposals that the leader initiates itself.

They change the cluster settings, close inactive gateways, report low disk space, raise the feature
level, record data directory ids, put scheduled jobs, and fire due timers.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from raftd.errors import Overloaded
from raftd.jobs.commands import (
    SCHEDULES_LEVEL,
    CloseGateway,
    Directory,
    DiskSpace,
    Features,
    Settings,
    Tick,
    encode_payload,
)
from raftd.jobs.machine import StateMachine
from raftd.jobs.schedules import Schedule
from raftd.limits import MAX_SCHEDULES, TICK_MS
from raftd.node import occurrences
from raftd.node.admission import Admission
from raftd.node.config import NodeConfig
from raftd.node.levels import FeatureLevels
from raftd.node.wall_clock import MachineClocks
from raftd.raft.core import Raft
from raftd.raft.messages import Configuration, EntryKind
from raftd.storage.store import Clock

#: Minimum time in milliseconds between an entry and a following empty batch, which the leader
#: appends to fire timers when there is no other traffic. A thousand timers a second then cost only
#: a hundred entries.
TIMER_ENTRY_GAP_MS = 10

#: Delay in milliseconds after which an occurrence counts as missed, because the cluster or its
#: leader was unavailable. It is also the maximum schedule delay when the clock is set
#: back, so that a small correction does not put an occurrence twice.
MISSED_AFTER_MS = 60_000

#: Maximum number of schedules that one poll evaluates. A sparse cron expression takes 1 ms.
TICKS_PER_POLL = 10

#: Milliseconds before retrying a schedule that this node cannot evaluate.
TICK_RETRY_MS = 60_000


class LeaderProposals:
    """The proposals a node initiates while it is the leader.

    `wake` schedules a loop iteration. `on_gateway_timeout` is called with the node and incarnation
    of a gateway that the leader closes. `admission` provides the data directories of peers.
    """

    def __init__(
        self,
        config: NodeConfig,
        raft: Raft,
        clocks: MachineClocks,
        clock: Clock,
        wake: Callable[[], None],
        on_gateway_timeout: Callable[[int, int], None],
        admission: Admission,
        levels: FeatureLevels,
    ) -> None:
        self._config = config
        self._raft = raft
        self._clocks = clocks
        self._clock = clock
        self._wake = wake
        self._on_gateway_timeout = on_gateway_timeout
        self._admission = admission
        self._levels = levels
        #: The newest configuration whose members all have a known data directory.
        self._configuration_with_directories: Configuration | None = None
        #: Tick at which each gateway (node, incarnation) was last active.
        self._last_active_tick: dict[tuple[int, int], int] = {}
        #: Tick at which this leader first applied an entry from its own term.
        self._leader_since_tick: int | None = None
        #: Proposals that are made only once per term.
        self._proposed: set[object] = set()
        #: Log index of each schedule's last tick.
        self._tick_entries: dict[str, int] = {}
        #: Monotonic time at which to retry each schedule that could not be evaluated.
        self._not_before_ms: dict[str, int] = {}
        #: Schedules whose next occurrence was determined by another clock, or before a clock jump.
        self._unchecked: list[str] = []
        #: Number of clock jumps that `_unchecked` takes into account.
        self._checked_jumps = -1
        self._timer_call: Any = None
        self._timer_call_at_ms = 0

    def tick(self) -> None:
        """Record when each node was last active."""
        for peer, progress in self._raft.progress.items():
            if progress.last_active_tick is not None:
                self._last_active_tick[peer, progress.incarnation] = progress.last_active_tick

    def leader_changed(self, machine: StateMachine) -> None:
        """Discard state from the previous term."""
        self._proposed.clear()
        self._tick_entries.clear()
        self._checked_jumps = -1
        self._leader_since_tick = None
        if self._raft.is_leader and not machine.settings_index:
            # In a new cluster, propose the settings before the first put, which would otherwise use
            # the defaults.
            self._propose_once(self._config.settings)

    def stop(self) -> None:
        if self._timer_call is not None:
            self._timer_call.cancel()
            self._timer_call = None

    def poll(self, machine: StateMachine) -> None:
        """Propose all entries that are due. Call this several times per second.

        `machine` is the applied state.
        """
        raft = self._raft
        if not self._can_propose(machine):
            return
        if machine.settings != self._config.settings or not machine.settings_index:
            self._propose_once(self._config.settings)
        self._propose_gateway_closes(machine)
        self._check_disk_space(machine)
        self._propose_level(machine)
        if machine.schedules.due:
            self._propose_ticks(machine)
        if (
            machine.level >= 2
            and raft.membership.latest is not self._configuration_with_directories
        ):
            self._propose_directories(machine)

    def _can_propose(self, machine: StateMachine) -> bool:
        """Return whether this node is the leader and has applied an entry from its term."""
        return self._raft.is_leader and machine.applied_index >= self._raft.first_index_in_term

    def _propose_directories(self, machine: StateMachine) -> None:
        """Replicate the data directory ids of all members (R28).

        Each member can then refuse a node whose disk was wiped, even if the two have never been
        connected.
        """
        if machine.directories.keys() >= self._raft.membership.members:
            self._configuration_with_directories = self._raft.membership.latest
        for node, directory_id in self._admission.directories.items():
            if node in self._raft.membership.members and node not in machine.directories:
                self._propose_once(Directory(node, directory_id))

    def _propose_ticks(self, machine: StateMachine) -> None:
        """Propose the occurrences of schedules that are due by this node's wall clock.

        Each call evaluates up to `TICKS_PER_POLL` schedules.
        """
        schedules, now_ms, budget = machine.schedules, self._clocks.wall_ms, TICKS_PER_POLL
        for next_ms, name in schedules.due:
            if next_ms > now_ms or not budget:
                break
            if (
                self._has_unapplied_tick(name, machine)
                or self._not_before_ms.get(name, 0) > self._raft.now_ms
            ):
                continue
            budget -= 1
            if not self._propose_tick(schedules.by_name[name], _next_tick, now_ms):
                break
        if machine.level >= SCHEDULES_LEVEL:
            self._follow_clock(machine, budget)
        for table in (self._tick_entries, self._not_before_ms):
            if len(table) > 2 * MAX_SCHEDULES:
                table.clear()

    def _follow_clock(self, machine: StateMachine, budget: int) -> None:
        """Check up to `budget` schedules whose next occurrence was determined by another clock."""
        if self._checked_jumps != self._clocks.jumps:
            self._checked_jumps = self._clocks.jumps
            self._unchecked = list(machine.schedules.by_name)
        while self._unchecked and budget:
            name = self._unchecked[-1]
            schedule = machine.schedules.by_name.get(name)
            if self._has_unapplied_tick(name, machine):
                # The next occurrence is about to change.
                break
            if schedule is not None and schedule.next_ms > self._clocks.wall_ms:
                budget -= 1
                if not self._propose_tick(schedule, _correct_next_tick, self._clocks.wall_ms):
                    break
            self._unchecked.pop()

    def _has_unapplied_tick(self, name: str, machine: StateMachine) -> bool:
        """Return whether the log contains an unapplied tick for the schedule."""
        return self._tick_entries.get(name, 0) > machine.applied_index

    def _propose_tick(
        self, schedule: Schedule, make_tick: Callable[[Schedule, int], Tick | None], now_ms: int
    ) -> bool:
        """Propose the tick that `make_tick` returns, if any.

        Return False if the leader is overloaded.
        """
        try:
            tick = make_tick(schedule, now_ms)
        except (KeyError, OSError, ValueError, OverflowError):
            # Another node may know this time zone.
            self._not_before_ms[schedule.name] = self._raft.now_ms + TICK_RETRY_MS
            return True
        if tick is None:
            return True
        try:
            self._raft.propose([(EntryKind.BATCH, encode_payload(tick))])
        except Overloaded:
            return False
        self._tick_entries[schedule.name] = self._raft.log.last_index
        return True

    def _propose_gateway_closes(self, machine: StateMachine) -> None:
        """Close the gateways of nodes that were inactive for the session timeout.

        Inactivity is measured in ticks, so time during which this process is suspended does not
        count.
        """
        tick = self._raft.tick_count
        if self._leader_since_tick is None:
            self._leader_since_tick = tick
        for gateway in machine.gateways.values():
            if gateway.node == self._config.node or not gateway.is_open:
                continue
            key = (gateway.node, gateway.incarnation)
            # A gateway counts as active when this leader first sees it: either its node has just
            # opened it, or the leader is new.
            silent_ticks = tick - max(
                self._leader_since_tick, self._last_active_tick.setdefault(key, tick)
            )
            if silent_ticks * TICK_MS >= machine.settings.session_timeout_ms and self._propose_once(
                CloseGateway(*key)
            ):
                self._on_gateway_timeout(*key)

    def _check_disk_space(self, machine: StateMachine) -> None:
        """Propose rejecting puts when disk space is low, or accepting them again.

        This requires an entry, because it affects the replies to commands.
        """
        # The last change has been applied, so another can be proposed.
        self._proposed.discard(DiskSpace(machine.space_is_scarce))
        has_space = self._raft.leadership.has_space
        if has_space is not None and has_space == machine.space_is_scarce:
            self._propose_once(DiskSpace(not has_space))

    def _propose_level(self, machine: StateMachine) -> None:
        """Raise the cluster's feature level to the highest level that all members support.

        All members must have connected. The level never decreases.
        """
        members = self._raft.membership.members
        level = min([self._config.level, *map(self._levels.find, members)])
        if level > machine.level:
            self._propose_once(Features(level))

    def _propose_once(
        self, payload: Settings | CloseGateway | DiskSpace | Features | Directory
    ) -> bool:
        if payload in self._proposed:
            return False
        try:
            self._raft.propose([(EntryKind.BATCH, encode_payload(payload))])
        except Overloaded:
            return False
        self._proposed.add(payload)
        return True

    def propose_timer_entry(self, machine: StateMachine, now_ms: int) -> bool:
        """Append an empty batch if timers are due and no pending entry will fire them.

        Return whether an entry was appended. Call this whenever timers may have changed.
        """
        if not self._can_propose(machine):
            return False
        due_ms = machine.next_due_ms()
        if due_ms is None:
            return False
        log = self._raft.log
        clock_ms = self._raft.clock_ms() or 0
        if log.last_index > machine.applied_index and log.last_time_ms >= due_ms:
            return False
        wait_ms = max(due_ms - clock_ms, log.last_time_ms + TIMER_ENTRY_GAP_MS - clock_ms)
        if wait_ms > 0:
            self._wake_in(wait_ms, now_ms)
            return False
        try:
            self._raft.propose([(EntryKind.BATCH, b"")])
        except Overloaded:
            self._wake_in(TIMER_ENTRY_GAP_MS, now_ms)
            return False
        return True

    def _wake_in(self, wait_ms: int, now_ms: int) -> None:
        """Schedule an iteration in `wait_ms`, unless an earlier one is scheduled."""
        at_ms = now_ms + wait_ms
        if self._timer_call is not None:
            if self._timer_call_at_ms <= at_ms:
                return
            self._timer_call.cancel()
        self._timer_call_at_ms = at_ms
        self._timer_call = self._clock.callLater(wait_ms / 1000, self._timer_due)

    def _timer_due(self) -> None:
        self._timer_call = None
        self._wake()


def _next_tick(schedule: Schedule, now_ms: int) -> Tick:
    """Return the tick for the occurrence that is due, or the first tick of a new schedule.

    Raises the same exceptions as `occurrences.first`.
    """
    plan, due_ms, last_ms = schedule.plan, schedule.next_ms, schedule.last_ms
    name, version = schedule.name, schedule.version
    if not due_ms:
        return Tick(name, version, 0, occurrences.first(plan, now_ms), False)
    if now_ms - due_ms <= MISSED_AFTER_MS or plan.at_ms:
        return Tick(name, version, due_ms, occurrences.following(plan, due_ms, due_ms), True)
    # All past occurrences were missed, except any that fired before the clock jumped.
    is_missed = due_ms > last_ms or occurrences.following(plan, due_ms, last_ms) <= now_ms
    next_ms = occurrences.following(plan, due_ms, now_ms)
    return Tick(name, version, due_ms, next_ms, plan.puts_missed and is_missed)


def _correct_next_tick(schedule: Schedule, now_ms: int) -> Tick | None:
    """Return a tick that moves the next occurrence to an earlier time, or None if none is needed.

    Raises the same exceptions as `occurrences.first`.
    """
    due_ms = schedule.next_ms
    next_ms = occurrences.after_jump(schedule.plan, due_ms, schedule.last_ms, now_ms)
    if not 0 < next_ms < due_ms - MISSED_AFTER_MS:
        return None
    return Tick(schedule.name, schedule.version, due_ms, next_ms, False)
