"""Run schedules according to the leader's wall clock.

When a schedule is due, the leader proposes a `Tick` entry, which puts the job and sets the time of
the next occurrence. The state machine therefore needs neither a clock nor time zone data.
"""

from collections.abc import Callable, Iterator
from itertools import chain, islice, takewhile
from typing import NamedTuple

from raftd.common.limits import MAX_SCHEDULES
from raftd.protocol.schema.commands import Tick, encode_payload
from raftd.raft.core import Raft
from raftd.server.jobs.containers.schedule_table import Schedule
from raftd.server.jobs.machine import StateMachine
from raftd.server.node.leader import cron
from raftd.server.node.leader.proposals import can_propose, try_propose
from raftd.server.node.wall_clock import SystemClocks

#: Delay in milliseconds after which an occurrence counts as missed. Schedules also ignore a clock
#: that is set back by less than this, so that a small correction does not repeat an occurrence.
MISSED_AFTER_MS = 60_000

#: Maximum number of schedules that one poll evaluates. A cron expression can take up to 1 ms.
_SCHEDULES_PER_POLL = 10

#: The first and the longest delay in milliseconds before retrying a schedule that is still due:
#: it waits for room for its job, or this node cannot evaluate it.
_FIRST_RETRY_MS, _MAX_RETRY_MS = 250, 30_000


class _Retry(NamedTuple):
    """The monotonic time of the next attempt on an occurrence, and the delay until it."""

    version: int
    due_ms: int
    at_ms: int
    delay_ms: int


class ScheduleProposals:
    """Proposes `Tick` entries."""

    def __init__(self, raft: Raft, clocks: SystemClocks) -> None:
        self._raft = raft
        self._clocks = clocks
        #: Log index of the last entry proposed for each schedule.
        self._proposed_indexes: dict[str, int] = {}
        #: The due schedules whose last attempt has failed or may fail.
        self._retries: dict[str, _Retry] = {}
        #: Schedules whose next occurrence was calculated by another leader or before a clock jump.
        self._to_recalculate: list[str] = []
        #: Number of clock jumps that `_to_recalculate` takes into account.
        self._handled_jumps = -1
        #: Whether the last poll has left due schedules. The next poll should then follow at once,
        #: because all schedules can be due in the same minute.
        self.is_behind = False

    def leader_changed(self) -> None:
        """Discard state from the previous term."""
        self._proposed_indexes.clear()
        self._handled_jumps = -1

    def poll(self, machine: StateMachine) -> None:
        """Propose the occurrences that are due. Call this several times per second."""
        schedules, budget = machine.schedules, _SCHEDULES_PER_POLL
        self.is_behind = False
        if not schedules.due or not can_propose(self._raft, machine):
            return
        for name in list(islice(self._select_due(machine), budget)):
            budget -= 1
            if not self._propose(schedules.by_name[name], _next_tick):
                break
            self.is_behind = not budget
        self._recalculate(machine, budget)
        if len(self._proposed_indexes) > 2 * MAX_SCHEDULES:
            self._proposed_indexes.clear()

    def _select_due(self, machine: StateMachine) -> Iterator[str]:
        """Return the schedules to evaluate now. Retries come last, so that they delay no others."""
        schedules, wall_ms = machine.schedules, self._clocks.wall_ms
        self._retries = retries = {
            name: retry
            for name, retry in self._retries.items()
            if (schedule := schedules.by_name.get(name))
            and (schedule.version, schedule.next_ms) == (retry.version, retry.due_ms)
            and schedule.next_ms <= wall_ms
            and not schedule.is_paused
        }
        due = takewhile(lambda item: item[0] <= wall_ms, schedules.due)
        names = chain(
            (name for _, name in due if name not in retries),
            (name for name, retry in retries.items() if retry.at_ms <= self._raft.now_ms),
        )
        return (name for name in names if not self._is_pending(name, machine))

    def _plan_retry(self, schedule: Schedule) -> None:
        last = self._retries.get(schedule.name)
        delay_ms = min(2 * last.delay_ms, _MAX_RETRY_MS) if last else _FIRST_RETRY_MS
        at_ms = self._raft.now_ms + delay_ms
        self._retries[schedule.name] = _Retry(schedule.version, schedule.next_ms, at_ms, delay_ms)

    def _recalculate(self, machine: StateMachine, budget: int) -> None:
        """Recalculate up to `budget` schedules after a leader change or a clock jump."""
        if self._handled_jumps != self._clocks.jumps:
            self._handled_jumps = self._clocks.jumps
            self._to_recalculate = list(machine.schedules.by_name)
        while self._to_recalculate and budget:
            name = self._to_recalculate[-1]
            schedule = machine.schedules.by_name.get(name)
            if self._is_pending(name, machine):
                # The next occurrence is about to change.
                break
            if schedule is not None and schedule.next_ms > self._clocks.wall_ms:
                budget -= 1
                if not self._propose(schedule, _correct_next_tick):
                    break
            self._to_recalculate.pop()
            # The correction has no effect if the schedule is set again first, so check it later.
            if self._is_pending(name, machine):
                self._to_recalculate.insert(0, name)

    def _is_pending(self, name: str, machine: StateMachine) -> bool:
        """Return whether the log contains an unapplied entry for the schedule."""
        return self._proposed_indexes.get(name, 0) > machine.applied_index

    def _propose(
        self, schedule: Schedule, make_tick: Callable[[Schedule, int], Tick | None]
    ) -> bool:
        """Propose the result of `make_tick`, if any. Return False if the leader is overloaded."""
        try:
            tick = make_tick(schedule, self._clocks.wall_ms)
        except KeyError, OSError, ValueError, OverflowError:
            # Keep the schedule, because another node may support its time zone.
            self._plan_retry(schedule)
            return True
        if tick is not None:
            if not try_propose(self._raft, encode_payload(tick)):
                return False
            self._proposed_indexes[schedule.name] = self._raft.log.last_index
            if tick.puts and (schedule.plan.at_ms or schedule.plan.puts_missed):
                self._plan_retry(schedule)
        return True


def _next_tick(schedule: Schedule, now_ms: int) -> Tick:
    """Return the entry for the occurrence that is due, or the first entry of a new schedule.

    Raises the same exceptions as `cron.first`.
    """
    plan, due_ms, last_ms = schedule.plan, schedule.next_ms, schedule.last_ms
    name, version = schedule.name, schedule.version
    if not due_ms:
        return Tick(name, version, 0, cron.first(plan, now_ms), False)
    if now_ms - due_ms <= MISSED_AFTER_MS or plan.at_ms:
        return Tick(name, version, due_ms, cron.next_occurrence(plan, due_ms, due_ms), True)
    # All past occurrences were missed, except any that fired before the clock jumped.
    is_missed = due_ms > last_ms or cron.next_occurrence(plan, due_ms, last_ms) <= now_ms
    next_ms = cron.next_occurrence(plan, due_ms, now_ms)
    return Tick(name, version, due_ms, next_ms, plan.puts_missed and is_missed)


def _correct_next_tick(schedule: Schedule, now_ms: int) -> Tick | None:
    """Return an entry that moves the next occurrence earlier, or None if no change is needed.

    Raises the same exceptions as `cron.first`.
    """
    due_ms = schedule.next_ms
    next_ms = cron.after_jump(schedule.plan, due_ms, schedule.last_ms, now_ms)
    if not 0 < next_ms < due_ms - MISSED_AFTER_MS:
        return None
    return Tick(schedule.name, schedule.version, due_ms, next_ms, False)
