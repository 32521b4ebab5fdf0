"""Mutants for the state machine: jobs, tubes, timers and work limits."""

from collections import Counter
from functools import partial
from typing import Any

import msgspec

from raftd.lab.sim.clients.session import GENERATED_OPERATIONS
from raftd.lab.sim.mutants.focus import SESSION_WORK, Focus
from raftd.lab.sim.mutants.registry import mutant
from raftd.protocol.schema import commands as c
from raftd.protocol.schema import operations as o
from raftd.protocol.schema import replies as r
from raftd.server.jobs import machine, placement, reservations
from raftd.server.jobs.auth import permissions
from raftd.server.jobs.containers.idempotency_keys import IdempotencyKeys
from raftd.server.jobs.containers.sorted_pages import SortedPages
from raftd.server.jobs.handlers import bulk_puts, job_operations, operation_table
from raftd.server.jobs.machine import StateMachine
from raftd.server.jobs.model.job import JobState
from raftd.server.jobs.model.session import ConnectionSession as JobSession
from raftd.server.jobs.model.session import TubeSet
from raftd.server.jobs.model.tube import Tube
from raftd.server.jobs.policies import overflow_and_dead_letters
from raftd.server.jobs.sessions import connections, tube_sets
from raftd.server.jobs.state import Queue, TubeClaims


@mutant("token not checked", permissions, "find_reserved_job")
def _token_not_checked(original: Any) -> Any:
    def holds(queue: Queue, session: Any, id: int, token: int) -> Any:
        job = queue.jobs.get(id)
        return job if job is not None and job.state is JobState.RESERVED else r.NotFound()

    return holds


@mutant("gateway seq not checked", StateMachine, "_apply_batch")
def _gateway_seq_not_checked(original: Any) -> Any:
    def apply_batch(self: StateMachine, batch: c.Batch) -> Any:
        row = self.gateways.get(batch.node)
        if row is not None:
            row.seq = batch.seq - 1
        return original(self, batch)

    return apply_batch


@mutant("waiting sessions not notified of a ready job", placement, "make_ready")
def _waiting_sessions_not_notified_of_a_ready_job(original: Any) -> Any:
    def make_ready(queue: Queue, job: Any, *what: Any) -> None:
        waiters, job.tube.waiters = job.tube.waiters, type(job.tube.waiters)()
        original(queue, job, *what)
        job.tube.waiters = waiters

    return make_ready


@mutant("run of puts passes waiting sessions", placement, "insert", seed=3)
def _run_of_puts_passes_waiting_sessions(original: Any) -> Any:
    def insert(queue: Queue, tube: Any, new: Any, bodies: Any, *args: Any, **names: Any) -> Any:
        waiters = tube.waiters
        if len(bodies) > 1:
            tube.waiters = type(waiters)()
        try:
            return original(queue, tube, new, bodies, *args, **names)
        finally:
            tube.waiters = waiters

    return insert


@mutant(
    "run of puts ignores the time to live",
    placement,
    "_has_options",
    focus=Focus(
        {"client use": 20, "client put": 60, "client flood": 5, "session put": 20}, policy="ttl_ms"
    ),
)
def _run_of_puts_ignores_the_time_to_live(original: Any) -> Any:
    return lambda tube, put: original(Tube(tube.name), put)


@mutant("run of puts overfills a tube", overflow_and_dead_letters, "has_room_in_all", seed=8)
def _run_of_puts_overfills_a_tube(original: Any) -> Any:
    return lambda queue, growth: original(queue, growth) or max(growth.values())[0] > 1


@mutant("run of single puts costs no steps", bulk_puts, "_put_all", seed=8)
def _run_of_single_puts_costs_no_steps(original: Any) -> Any:
    def put_all(queue: Queue, *args: Any) -> Any:
        before = queue.work_units, queue.work_limit
        is_applied = original(queue, *args)
        queue.work_units, queue.work_limit = before
        return is_applied

    return put_all


@mutant(
    "run of puts mixes the tubes of sessions",
    bulk_puts,
    "_SESSION_FIELDS",
    detected_by_simulator=False,
)
def _run_of_puts_mixes_the_tubes_of_sessions(original: Any) -> Any:
    return lambda session: original(session)[1:]


@mutant(
    "results of a run are exchanged",
    job_operations,
    "complete",
    focus=Focus(SESSION_WORK, {"has_large_workers": True}),
)
def _results_of_a_run_are_exchanged(original: Any) -> Any:
    def complete(queue: Queue, session: Any, jobs: Any, results: Any, *args: Any) -> None:
        original(queue, session, jobs, results[::-1], *args)

    return complete


@mutant("job reserved for a closed session", reservations, "dispatch")
def _job_reserved_for_a_closed_session(original: Any) -> Any:
    def dispatch(queue: Queue, tube: Any) -> None:
        sessions = [waiter for waiter in tube.waiters if isinstance(waiter, JobSession)]
        closed = [session for session in sessions if session.is_closed]
        for session in closed:
            session.is_closed = False
        original(queue, tube)
        for session in closed:
            session.is_closed = True

    return dispatch


@mutant("timers fire in the wrong order", machine, "fire_timers")
def _timers_fire_in_the_wrong_order(original: Any) -> Any:
    def fire_timers(queue: Queue) -> None:
        while queue.work_units < queue.work_limit and (
            due := [timer for timer in queue.timers if timer[0] <= queue.now_ms]
        ):
            queue.work_units += queue.costs.timer
            machine.fire(queue, due[-1])

    return fire_timers


@mutant("job reserved twice", reservations, "dequeue")
def _job_reserved_twice(original: Any) -> Any:
    def dequeue(queue: Queue, jobs: Any) -> None:
        kept = [job for job in jobs if job.state is JobState.READY and job.id % 10 == 0]
        original(queue, jobs)
        for job in kept:
            job.tube.ungrouped.add(job)

    return dequeue


@mutant("reservations of a closed session not released", connections, "close_sessions")
def _reservations_of_a_closed_session_not_released(original: Any) -> Any:
    def close_sessions(queue: Queue) -> None:
        for session in queue.closing:
            session.reserved = SortedPages()
        original(queue)

    return close_sessions


def replace_transition(table: Any, transition: Any, *commands: type) -> Any:
    """Return a copy of `TRANSITIONS` that uses `transition` for `commands`.

    `transition` receives the original transition as its first argument.
    """
    return table | {
        command: (partial(transition, table[command][0]), table[command][1]) for command in commands
    }


def _operation_ignored(kind: type, original: Any) -> Any:
    """Report all jobs as not found. This bug is detectable only if a job should be found."""

    def ignore(original: Any, queue: Queue, session: Any, operation: Any) -> Any:
        return r.UnchangedJobs([job if isinstance(job, int) else job[0] for job in operation.jobs])

    return replace_transition(original, ignore, kind)


for _kind in GENERATED_OPERATIONS:
    mutant(f"{_kind.__name__} ignored", operation_table, "TRANSITIONS")(
        partial(_operation_ignored, _kind)
    )


@mutant("new priority of a released job ignored", operation_table, "TRANSITIONS")
def _new_priority_of_a_released_job_ignored(original: Any) -> Any:
    def release(original: Any, queue: Queue, session: Any, command: Any) -> Any:
        return original(queue, session, msgspec.structs.replace(command, pri=None))

    return replace_transition(original, release, c.Release, o.Release)


@mutant("buried jobs sorted by id", operation_table, "TRANSITIONS")
def _buried_jobs_sorted_by_id(original: Any) -> Any:
    def bury(original: Any, queue: Queue, session: Any, command: c.Bury) -> Any:
        reply = original(queue, session, command)
        if type(reply) is r.Buried:
            job = queue.jobs[command.id]
            job.tube.buried.remove((job.burial_key, job.id))
            job.burial_key = job.id
            job.tube.buried.add((job.burial_key, job.id))
        return reply

    return replace_transition(original, bury, c.Bury)


@mutant(
    "deadline of a touched job not updated",
    JobSession,
    "job_touched",
    focus=Focus(
        {"client put": 150, "client reserve-job": 300, "client touch": 100},
        {"clients": 1, "pipeline": 16},
    ),
)
def _deadline_of_a_touched_job_not_updated(original: Any) -> Any:
    def job_touched(self: JobSession, job: Any, before_ms: int) -> None:
        if self.deadlines is not None:
            self.deadlines = SortedPages()
            for _, id in self.reserved:
                self.deadlines.add((before_ms if id == job.id else job.deadline_ms, id))

    return job_touched


@mutant("kick without a step limit", operation_table, "TRANSITIONS", detected_by_simulator=False)
def _kick_without_a_step_limit(original: Any) -> Any:
    def kick(original: Any, *args: Any) -> Any:
        return _without_limit(original)(*args)

    return replace_transition(original, kick, o.Kick)


@mutant("timers without a step limit", machine, "fire_timers", seed=4)
def _timers_without_a_step_limit(original: Any) -> Any:
    return _without_limit(original)


@mutant("closing of sessions without a step limit", connections, "close_sessions")
def _closing_of_sessions_without_a_step_limit(original: Any) -> Any:
    return _without_limit(original)


@mutant("dispatch without a step limit", reservations, "dispatch", seed=11)
def _dispatch_without_a_step_limit(original: Any) -> Any:
    return _without_limit(original)


def _without_limit(original: Any) -> Any:
    def without_limit(queue: Queue, *args: Any) -> Any:
        before, queue.work_limit = queue.work_limit, 1 << 62
        try:
            return original(queue, *args)
        finally:
            queue.work_limit = before

    return without_limit


@mutant("tubes of a watch list cost no steps", reservations, "end_wait")
def _tubes_of_a_watch_list_cost_no_steps(original: Any) -> Any:
    def end_wait(queue: Queue, session: Any) -> None:
        units = queue.work_units
        original(queue, session)
        queue.work_units = units

    return end_wait


@mutant("no entry proposed for remaining work", StateMachine, "next_due_ms", seed=11)
def _no_entry_proposed_for_remaining_work(original: Any) -> Any:
    def next_due_ms(self: StateMachine) -> int | None:
        first = self.timers.min()
        return first[0] if first is not None else None

    return next_due_ms


@mutant(
    "pause removed with its empty tube",
    Queue,
    "drop_if_unused",
    focus=Focus(SESSION_WORK | {"session pause": 60}, {"tubes": 3}),
)
def _pause_removed_with_its_empty_tube(original: Any) -> Any:
    def drop_if_unused(self: Queue, tube: Tube) -> None:
        kept, self.kept_by_pause = self.kept_by_pause, TubeClaims(Counter())
        original(self, tube)
        self.kept_by_pause = kept

    return drop_if_unused


@mutant("waiting sessions overtaken between two entries", Queue, "is_limited", seed=182)
def _waiting_sessions_overtaken_between_two_entries(original: Any) -> Any:
    return lambda self, tube: tube.pause_until_ms != 0


@mutant(
    "remaining tubes dispatched in the wrong order",
    reservations,
    "dispatch_remaining",
    detected_by_simulator=False,
)
def _remaining_tubes_dispatched_in_the_wrong_order(original: Any) -> Any:
    def dispatch_remaining(queue: Queue) -> None:
        for name in sorted(queue.undispatched, reverse=True):
            queue.undispatched.move_to_end(name)
        original(queue)

    return dispatch_remaining


@mutant("idempotency keys not stored", IdempotencyKeys, "find")
def _idempotency_keys_not_stored(original: Any) -> Any:
    return lambda self, key, now_ms: None


@mutant("jobs requeued after the leave command", JobSession, "detach_reservations")
def _jobs_requeued_after_the_leave_command(original: Any) -> Any:
    return lambda self: None


@mutant("undeclared tube not removed", operation_table, "TRANSITIONS", seed=11)
def _undeclared_tube_not_removed(original: Any) -> Any:
    def undeclare(original: Any, queue: Queue, session: Any, operation: o.Undeclare) -> Any:
        reply = original(queue, session, operation)
        if type(reply) is r.Deleted:
            queue.tube(operation.tube).is_declared = True
        return reply

    return replace_transition(original, undeclare, o.Undeclare)


@mutant(
    "no dispatch after the concurrency falls",
    reservations,
    "reservation_ended",
    focus=Focus(SESSION_WORK, policy="concurrency"),
)
def _no_dispatch_after_the_concurrency_falls(original: Any) -> Any:
    return lambda queue, tube: None


@mutant("puts accepted while the disk space is low", operation_table, "TRANSITIONS", seed=2680)
def _puts_accepted_while_the_disk_space_is_low(original: Any) -> Any:
    def put(original: Any, queue: Queue, *args: Any) -> Any:
        before, queue.is_disk_space_low = queue.is_disk_space_low, False
        try:
            return original(queue, *args)
        finally:
            queue.is_disk_space_low = before

    return replace_transition(original, put, c.Put, c.BulkPut)


@mutant("reserve operation waits on the old watch list", connections, "wait_for_job", seed=52)
def _reserve_operation_waits_on_the_old_watch_list(original: Any) -> Any:
    def wait(queue: Queue, session: Any, operation: o.Reserve) -> Any:
        tubes = [*session.watched, *operation.tubes]
        return original(queue, session, msgspec.structs.replace(operation, tubes=tubes))

    return wait


_TUBE_SETS = Focus(
    {"session put": 80, "session subscribe": 30, "session finish": 80, "session reserve": 10},
    {"tubes": 3, "has_large_workers": True},
)


@mutant("tube set overlooks a more urgent job", tube_sets, "mark_changed", focus=_TUBE_SETS)
def _tube_set_overlooks_a_more_urgent_job(original: Any) -> Any:
    def mark_changed(tube_set: TubeSet, tube: Any) -> None:
        original(tube_set, tube)
        if tube in tube_set.ranks:
            del tube_set.changed[tube]

    return mark_changed


@mutant("tubes of a set do not take turns", tube_sets, "_rank", focus=_TUBE_SETS)
def _tubes_of_a_set_do_not_take_turns(original: Any) -> Any:
    return lambda tube_set, job: (job.pri, 0, job.id, original(tube_set, job)[-1])


@mutant("unused tube set is kept", tube_sets, "leave", focus=_TUBE_SETS)
def _unused_tube_set_is_kept(original: Any) -> Any:
    def leave(queue: Queue, tube_set: TubeSet) -> None:
        tube_set.subscriptions -= 1

    return leave
