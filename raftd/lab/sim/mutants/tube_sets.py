"""Mutants for the tube sets of subscriptions to many tubes."""

from typing import Any

from raftd.lab.sim.mutants.focus import Focus
from raftd.lab.sim.mutants.registry import mutant
from raftd.server.jobs.model.session import TubeSet
from raftd.server.jobs.sessions import tube_sets
from raftd.server.jobs.state import Queue

_FOCUS = Focus(
    {"session put": 80, "session subscribe": 30, "session finish": 80, "session reserve": 10},
    {"tubes": 3, "has_large_workers": True},
)


@mutant("tube set overlooks a more urgent job", tube_sets, "mark_changed", focus=_FOCUS)
def _tube_set_overlooks_a_more_urgent_job(original: Any) -> Any:
    def mark_changed(tube_set: TubeSet, tube: Any) -> None:
        original(tube_set, tube)
        if tube in tube_set.ranks:
            del tube_set.changed[tube]

    return mark_changed


@mutant("tubes of a set do not take turns", tube_sets, "_rank", focus=_FOCUS)
def _tubes_of_a_set_do_not_take_turns(original: Any) -> Any:
    return lambda tube_set, job: (job.pri, 0, job.id, original(tube_set, job)[-1])


@mutant("unused tube set is kept", tube_sets, "leave", focus=_FOCUS)
def _unused_tube_set_is_kept(original: Any) -> Any:
    def leave(queue: Queue, tube_set: TubeSet) -> None:
        tube_set.subscriptions -= 1

    return leave
