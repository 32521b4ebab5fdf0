"""Read-only queries on the queue.

`now_ms` is the log time of the read, so that `time-left` is correct even in an idle cluster.
"""

from collections.abc import Callable
from dataclasses import asdict

from msgspec.structs import replace

from raftd.server.jobs.machine import StateMachine
from raftd.server.jobs.model.job import Job
from raftd.server.jobs.model.tube import Counts, Tube
from raftd.server.jobs.state import DEFAULT_TUBE
from raftd.server.jobs.workflows.turns import find_next

#: A query, called with the state, the log time, the node id and the session number.
Query = Callable[[StateMachine, int, int, int], object]

Stats = list[tuple[str, int | str]]


def peek(id: int) -> Query:
    """Build a query that returns a copy of the job, regardless of its state or tube, or None."""

    def query(machine: StateMachine, now_ms: int, node: int, session: int) -> Job | None:
        job = machine.jobs.get(id)
        return replace(job) if job is not None else None

    return query


def _peek_first(select: Callable[[Tube], tuple[int, int] | None]) -> Query:
    """Build a query that returns a copy of the first job in a queue of the used tube, or None."""

    def query(machine: StateMachine, now_ms: int, node: int, session: int) -> Job | None:
        first = select(_used(machine, node, session))
        return replace(machine.jobs[first[1]]) if first else None

    return query


def peek_ready(machine: StateMachine, now_ms: int, node: int, session: int) -> Job | None:
    """Return a copy of the job that a reserve would receive from the used tube, or None."""
    job = find_next(machine, _used(machine, node, session), now_ms)
    return replace(job) if job is not None else None


peek_delayed = _peek_first(lambda tube: tube.delayed.min())
peek_buried = _peek_first(lambda tube: tube.buried.min())


def list_tubes(machine: StateMachine, now_ms: int, node: int, session: int) -> list[str]:
    """Return all tubes in order of creation."""
    return list(machine.tubes)


def list_topics(machine: StateMachine, now_ms: int, node: int, session: int) -> list[str]:
    """Return all declared tubes in order of declaration."""
    return list(machine.declarations)


def is_topic(name: str) -> Query:
    return lambda machine, now_ms, node, session: name in machine.declarations


def list_tubes_watched(machine: StateMachine, now_ms: int, node: int, session: int) -> list[str]:
    """Return the session's watch list."""
    known = machine.session(node, session)
    return list(known.watched) if known else [DEFAULT_TUBE]


def list_tube_used(machine: StateMachine, now_ms: int, node: int, session: int) -> str:
    return _used(machine, node, session).name


def _used(machine: StateMachine, node: int, session: int) -> Tube:
    known = machine.session(node, session)
    return known.used if known else machine.tubes[DEFAULT_TUBE]


def stats_job(id: int) -> Query:
    """Build a query that returns the stats-job fields in beanstalkd's order, or None."""

    def query(machine: StateMachine, now_ms: int, node: int, session: int) -> Stats | None:
        job = machine.jobs.get(id)
        if job is None:
            return None
        return [
            ("id", job.id),
            ("tube", f'"{job.tube.name}"'),
            ("state", job.state.name.lower()),
            ("pri", job.pri),
            ("age", max(0, now_ms - job.created_ms) // 1000),
            ("delay", job.activity.delay_ms // 1000),
            ("ttr", job.ttr_ms // 1000),
            ("time-left", job.time_left_ms(now_ms) // 1000),
            ("file", 0),
            ("reserves", job.activity.reserves),
            ("timeouts", job.activity.timeouts),
            ("releases", job.activity.releases),
            ("buries", job.activity.buries),
            ("kicks", job.activity.kicks),
        ]

    return query


def stats_tube(name: str) -> Query:
    """Build a query that returns the stats-tube fields in beanstalkd's order, or None."""

    def query(machine: StateMachine, now_ms: int, node: int, session: int) -> Stats | None:
        tube = machine.tubes.get(name)
        if tube is None:
            return None
        return [
            ("name", f'"{tube.name}"'),
            *_list_counts(tube.counts),
            ("total-jobs", tube.total_jobs),
            ("current-using", tube.using),
            ("current-watching", tube.watchers),
            ("current-waiting", tube.waiting),
            ("cmd-delete", tube.cmd_delete),
            ("cmd-pause-tube", tube.cmd_pause_tube),
            ("pause", tube.pause_ms // 1000),
            ("pause-time-left", max(0, tube.pause_until_ms - now_ms) // 1000),
        ]

    return query


def job_counts(machine: StateMachine) -> Stats:
    """Return the `current-jobs-*` fields for the whole queue."""
    return _list_counts(machine.counts)


def _list_counts(counts: Counts) -> Stats:
    """Return the `current-jobs-*` fields. `blocked`, an addition, is omitted if it is 0."""
    return [
        (f"current-jobs-{state}", count)
        for state, count in asdict(counts).items()
        if count or state != "blocked"
    ]
