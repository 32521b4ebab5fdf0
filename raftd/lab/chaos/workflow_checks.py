"""Records of the jobs in `workflow_clients.py`, and the checks of these records.

The checks use only what the clients have seen: reservation tokens, which increase in log order, and
the clock of the process in which all clients run.
"""

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from itertools import accumulate, pairwise
from math import inf

from raftd.lab.chaos.workload import Effect


@dataclass
class AttemptRecord:
    """A run of the job `name`, from its delivery until just before the request that ends it.

    `ended` is the effect of that request, which deletes the job if `is_last`. If it took effect,
    the job was reserved for the whole time. `children` is (total, done) for a parent.
    """

    name: str
    id: int
    token: int
    started_s: float
    ended_s: float
    is_last: bool = True
    ended: Effect = "unknown"
    children: tuple[int, int] | None = None

    @property
    def may_be_done(self) -> bool:
        return self.is_last and self.ended != "no"


@dataclass
class SeriesRecord:
    """The jobs of a group or a unique key in the order of their puts, or the steps of a pipeline.

    At most `limit` may run at a time, and with a limit of 1 they must run in order. With
    `is_replaced`, only the last job has to run.
    """

    limit: int
    is_replaced: bool = False
    names: list[str] = field(default_factory=list)


@dataclass
class ParentRecord:
    """A parent with the names of its children. `closed_s` is the time before it was closed."""

    name: str
    children: list[str]
    closed_s: float = inf


#: The attempts of each job in the order of their tokens, by name.
_Attempts = dict[str, list[AttemptRecord]]


def check(
    series: list[SeriesRecord], parents: list[ParentRecord], attempts: list[AttemptRecord]
) -> Iterator[str]:
    """Yield the problems in the records of a run in which all jobs have ended."""
    by_name: _Attempts = {}
    for attempt in sorted(attempts, key=lambda attempt: attempt.token):
        by_name.setdefault(attempt.name, []).append(attempt)
    required = [name for parent in parents for name in (parent.name, *parent.children)]
    for record in series:
        required += record.names[-1:] if record.is_replaced else record.names
        yield from _check_series(record, by_name)
    for name in required:
        if not any(attempt.may_be_done for attempt in by_name.get(name, ())):
            yield f"lost: '{name}' was never completed"
    for name, runs in by_name.items():
        completions = Counter(attempt.ended for attempt in runs if attempt.is_last)
        if len(ids := {attempt.id for attempt in runs}) > 1 or completions["yes"] > 1:
            yield f"doubled: '{name}' was created or completed twice, with the ids {sorted(ids)}"
    for parent in parents:
        yield from _check_parent(parent, by_name)


def _check_series(series: SeriesRecord, by_name: _Attempts) -> Iterator[str]:
    attempts = [attempt for name in series.names for attempt in by_name.get(name, ())]
    if series.limit == 1:
        for before, after in pairwise(attempts):
            if before.token > after.token:
                yield f"order: '{after.name}' ran before '{before.name}' had ended"
    held = [attempt for attempt in attempts if attempt.ended == "yes"]
    changes = sorted([(run.started_s, 1) for run in held] + [(run.ended_s, -1) for run in held])
    running = max(accumulate(change for _, change in changes), default=0)
    if running > series.limit:
        yield f"limit: {running} jobs of the series of '{series.names[0]}' ran at the same time"


def _check_parent(parent: ParentRecord, by_name: _Attempts) -> Iterator[str]:
    for attempt in by_name.get(parent.name, ()):
        if attempt.started_s < parent.closed_s:
            yield f"parent: '{parent.name}' ran before it was closed"
        if attempt.children != (len(parent.children),) * 2:
            yield f"parent: '{parent.name}' counted {attempt.children} children in total and done"
        for name in parent.children:
            ends_s = [run.ended_s for run in by_name.get(name, ()) if run.may_be_done]
            is_early = attempt.started_s < min(ends_s, default=inf)
            if is_early or attempt.token < by_name[name][-1].token:
                yield f"parent: '{parent.name}' ran before '{name}' had ended"
