"""Mutants for changes of schedules, one-time schedules and idle periods."""

from typing import Any

from raftd.lab.sim.mutants.focus import Focus
from raftd.lab.sim.mutants.registry import disable_rule, mutant
from raftd.protocol.schema.commands import Tick
from raftd.protocol.schema.operations import Plan
from raftd.server.jobs.containers.schedule_table import Schedules
from raftd.server.jobs.handlers import idle_periods, schedules

_SCHEDULING = Focus({"session schedule": 150, "session put": 40})
_OUTAGES = Focus(
    {"session lease": 60, "session workflow": 150, "power loss everywhere": 3},
    {"max_fault_ms": 6_000, "tubes": 2},
)
_FULL_TUBE = _SCHEDULING._replace(policy="max_jobs")
_THREE_TUBES = _SCHEDULING._replace(options={"tubes": 3})


@mutant("unchanged schedule replaced", Schedules, "find_unchanged", focus=_SCHEDULING)
def _unchanged_schedule_replaced(original: Any) -> Any:
    return lambda table, name, plan, version, user: 0


@mutant("changed schedule starts over", Schedules, "set", focus=_SCHEDULING)
def _changed_schedule_starts_over(original: Any) -> Any:
    return lambda table, name, plan, version, _, limit: original(
        table, name, plan, version, False, limit
    )


disable_rule("pause restarts an interval", "keeps_intervals", _SCHEDULING)
disable_rule("schedule of another tube replaced", "protects_schedule_names", _THREE_TUBES)
disable_rule("full tube skips an occurrence", "catches_up_after_rejections", _FULL_TUBE)


@mutant("completed schedule forgotten", Schedules, "complete", focus=_SCHEDULING)
def _completed_schedule_forgotten(original: Any) -> Any:
    return lambda *_: None


@mutant("one-time schedule removed if its tube is full", schedules, "tick", focus=_FULL_TUBE)
def _one_time_schedule_removed(original: Any) -> Any:
    def tick(machine: Any, command: Tick) -> None:
        original(machine, command)
        if command.puts and not command.next_ms:
            original(machine, Tick(command.name, command.version, command.due_ms, 0, False))

    return tick


@mutant("manual run hides the unfinished job", schedules, "_would_overlap", focus=_SCHEDULING)
def _manual_run_hides_the_job(original: Any) -> Any:
    def would_overlap(queue: Any, plan: Plan, id: int) -> bool:
        is_last = any(schedule.last_job == id for schedule in queue.schedules.by_name.values())
        return is_last and original(queue, plan, id)

    return would_overlap


@mutant("idle periods include the restore", idle_periods, "suspend", detected_by_simulator=False)
def _idle_periods_include_the_restore(original: Any) -> Any:
    return lambda queue: None


@mutant("idle periods end during an outage", idle_periods, "is_interrupted", focus=_OUTAGES)
def _idle_periods_end_during_an_outage(original: Any) -> Any:
    return lambda queue, due_ms: False
