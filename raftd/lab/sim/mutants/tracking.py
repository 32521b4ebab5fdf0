"""Mutants for time limits, cancellations, headers, failures, waits and searches."""

from typing import Any

from msgspec.structs import replace

from raftd.lab.sim.mutants.focus import SESSION_WORK, Focus
from raftd.lab.sim.mutants.jobs import replace_transition
from raftd.lab.sim.mutants.registry import disable_rule, mutant
from raftd.protocol.schema import operations as o
from raftd.server.jobs import placement, reservations
from raftd.server.jobs.capacity import budgets, framework_results
from raftd.server.jobs.containers.job_records import JobRecords
from raftd.server.jobs.containers.timers import Kind
from raftd.server.jobs.handlers import operation_table
from raftd.server.jobs.model.job import Job
from raftd.server.jobs.model.job_events import JobEventKind
from raftd.server.jobs.model.session import AnySession, Wait
from raftd.server.jobs.policies import failures, job_expiry, records, retries
from raftd.server.jobs.policies.failures import Cause
from raftd.server.jobs.sessions import reachability
from raftd.server.jobs.state import Queue
from raftd.server.jobs.tracking import attempts, erasure, history, search
from raftd.server.jobs.tracking.departures import Departure, Endings
from raftd.server.jobs.tracking.job_details import (
    AttemptState,
    DetailsTable,
    LinkKeysTable,
    TraitsTable,
)
from raftd.server.node.gateway.job_waits import JobWaits
from raftd.server.node.leader.reachability import ReachabilityProposals
from raftd.server.node.monitoring.job_events import JobEventBuffer

_RECORDS = Focus({"session put value": 40, "session wait for value": 80})
_STARTED_JOBS = Focus({"session put": 100, "session subscribe": 30, "session start": 150})
_EVICTED_RECORDS = Focus({"session put": 100, **_RECORDS.events}, {"max_memory_bytes": 20_000})


@mutant("touch restarts the time limit", operation_table, "TRANSITIONS")
def _touch_restarts_the_time_limit(original: Any) -> Any:
    def touch(original: Any, queue: Queue, session: Any, operation: o.Touch) -> Any:
        for id, _ in operation.jobs:
            attempt = queue.tracking.attempts.get(id)
            if attempt is not None and attempt.limit_ms:
                queue.timers.remove((attempt.end_ms, Kind.TIME_LIMIT, id))
                attempt.limit_ms = attempt.stop_ms = 0
                attempts.start_time_limit(queue, queue.jobs[id])
        return original(queue, session, operation)

    return replace_transition(original, touch, o.Touch)


@mutant("retry starts during the stop time", AttemptState, "end_ms", focus=_STARTED_JOBS)
def _retry_starts_during_the_stop_time(original: Any) -> Any:
    return property(lambda self: self.limit_ms)


@mutant("time limit includes prefetching", Wait, "starts_next_job")
def _time_limit_includes_prefetching(original: Any) -> Any:
    return property(lambda self: True)


@mutant("expired job not counted", placement, "remove")
def _expired_job_not_counted(original: Any) -> Any:
    def remove(queue: Queue, jobs: list[Job], departure: Departure, *rest: Any) -> None:
        count = queue.tracking.departures[Departure.EXPIRED]
        original(queue, jobs, departure, *rest)
        queue.tracking.departures[Departure.EXPIRED] = count

    return remove


@mutant("deleted job has no outcome", Departure.DELETED, "outcome")
def _deleted_job_has_no_outcome(original: Any) -> Any:
    return None


@mutant("stop notice not sent", attempts, "notify_worker")
def _stop_notice_not_sent(original: Any) -> Any:
    return lambda queue, job, reason: None


@mutant("cancellation lost with its worker", placement, "remove_if_cancelled")
def _cancellation_lost_with_its_worker(original: Any) -> Any:
    def remove_if_cancelled(queue: Queue, job: Job, event: JobEventKind, session: Any) -> Any:
        if session is None:
            queue.tracking.cancelled.discard(job.id)
        return original(queue, job, event, session)

    return remove_if_cancelled


@mutant("dead letter loses its headers", records, "move_job")
def _dead_letter_loses_its_headers(original: Any) -> Any:
    def move_job(queue: Queue, job: Job, target: Any) -> None:
        queue.tracking.details.discard(job.id)
        original(queue, job, target)

    return move_job


@mutant("headers not stored", DetailsTable, "to_row")
def _headers_not_stored(original: Any) -> Any:
    return lambda self, put: original(self, put) if put.time_limit_ms else None


@mutant("traits not stored", TraitsTable, "to_row")
def _traits_not_stored(original: Any) -> Any:
    return lambda self, put: None


@mutant("notice of a stopped job not stored", LinkKeysTable, "job_stopped", focus=_RECORDS)
def _notice_of_a_stopped_job_not_stored(original: Any) -> Any:
    return lambda self, id: None


@mutant("failed attempts not recorded", failures, "record_failure")
def _failed_attempts_not_recorded(original: Any) -> Any:
    return lambda *arguments: None


@mutant("ending of a job not found", Endings, "find")
def _ending_of_a_job_not_found(original: Any) -> Any:
    return lambda self, id: None


@mutant("wait misses an event", JobEventBuffer, "job_ids")
def _wait_misses_an_event(original: Any) -> Any:
    return lambda self, begin, end: original(self, begin + 1, end)


@mutant("wait misses a stored value", JobWaits, "_find_changed", focus=_RECORDS)
def _wait_misses_a_stored_value(original: Any) -> Any:
    return lambda self: (id for id in original(self) if isinstance(id, int))


@mutant("value with another id replaced", operation_table, "TRANSITIONS", focus=_RECORDS)
def _value_with_another_id_replaced(original: Any) -> Any:
    def store_result_record(
        original: Any, queue: Queue, session: Any, value: o.StoreResultRecord
    ) -> Any:
        if_absent = value.if_absent and not value.replaces_id
        return original(queue, session, replace(value, if_absent=if_absent))

    return replace_transition(original, store_result_record, o.StoreResultRecord)


@mutant("value replaced despite if_absent", operation_table, "TRANSITIONS", focus=_RECORDS)
def _value_replaced_despite_if_absent(original: Any) -> Any:
    def store_result_record(
        original: Any, queue: Queue, session: Any, value: o.StoreResultRecord
    ) -> Any:
        return original(queue, session, replace(value, if_absent=False))

    return replace_transition(original, store_result_record, o.StoreResultRecord)


@mutant("evicted value is still awaited", framework_results, "was_evicted", focus=_EVICTED_RECORDS)
def _evicted_value_is_still_awaited(original: Any) -> Any:
    return lambda queue, tube, key: False


@mutant("search is case-sensitive", search, "body_contains")
def _search_is_case_sensitive(original: Any) -> Any:
    return lambda body, text: text.encode() in body


# -- failed attempts (I62) -----------------------------------------------------------------------

#: A few jobs that fail again and again.
_REPEATED_FAILURES = Focus({"session put": 10, "session reserve": 250, "session finish": 250})
#: Clients of the line protocol that reserve a few jobs and disconnect.
_LOST_WORKERS = Focus({"client put": 10, "client reserve": 250, "client disconnect": 150})
#: Workers that stall while they run jobs that have already failed.
_ABSENCES = Focus(
    {"session put": 10, "session reserve": 250, "session finish": 100, "session stall": 8},
    {"has_stalls": True, "sessions": 4},
)
#: Workers that wait for jobs while their nodes are killed or suspended.
_WAITERS = Focus(
    {"client put": 40, "client reserve without timeout": 80, "kill": 5, "stop": 5},
    {"clients": 6, "pipeline": 1, "max_fault_ms": 3_000},
)


@mutant("failing job retried at once", failures, "_choose_delay_ms")
def _failing_job_retried_at_once(original: Any) -> Any:
    return lambda queue, job, report, run_ms: (
        original(queue, job, report, run_ms) if report.sender else 0
    )


@mutant("default backoff does not grow", retries, "to_default_backoff", focus=_REPEATED_FAILURES)
def _default_backoff_does_not_grow(original: Any) -> Any:
    return lambda run_ms: replace(original(run_ms), backoff_factor=0)


@mutant("backoff ignores the duration of the attempt", attempts, "find_run_ms")
def _backoff_ignores_the_duration_of_the_attempt(original: Any) -> Any:
    return lambda queue, job: 0


@mutant("lost worker not counted as a failure", failures, "_is_failure")
def _lost_worker_not_counted_as_a_failure(original: Any) -> Any:
    return lambda queue, job, holder, cause: (
        cause is not Cause.DISCONNECTED and original(queue, job, holder, cause)
    )


@mutant("undelivered job counted as failed", AnySession, "is_undelivered", focus=_LOST_WORKERS)
def _undelivered_job_counted_as_failed(original: Any) -> Any:
    return lambda session, job: False


@mutant("absence of a worker lengthens the backoff", failures, "_exclude_absence", focus=_ABSENCES)
def _absence_of_a_worker_lengthens_the_backoff(original: Any) -> Any:
    return lambda queue, job, holder, run_ms: run_ms


@mutant("job assigned to an unreachable node", reservations, "_skip_if_unreachable", focus=_WAITERS)
def _job_assigned_to_an_unreachable_node(original: Any) -> Any:
    return lambda queue, tube, waiter: False


@mutant("skipped waiter does not wait again", reachability, "_find_waiter", focus=_WAITERS)
def _skipped_waiter_does_not_wait_again(original: Any) -> Any:
    return lambda queue, tube, *id: None


@mutant("unreachable node not reported", ReachabilityProposals, "poll", focus=_WAITERS)
def _unreachable_node_not_reported(original: Any) -> Any:
    return lambda self, machine: None


@mutant("error of a lost worker not stored", failures, "end_attempt")
def _error_of_a_lost_worker_not_stored(original: Any) -> Any:
    def end_attempt(queue: Any, job: Any, holder: Any, cause: Cause, report: Any) -> None:
        report = report._replace(error="") if cause is Cause.DISCONNECTED else report
        original(queue, job, holder, cause, report)

    return end_attempt


@mutant("backoff for beanstalkd clients", AnySession, "is_connection", focus=_LOST_WORKERS)
def _backoff_for_beanstalkd_clients(original: Any) -> Any:
    return False


disable_rule(
    "removal in bulk not audited",
    "audits_removals",
    Focus({"session put": 40, "session reserve": 120, "session finish": 120}),
)


_HISTORY = Focus(SESSION_WORK, policy="has_history")
_DEAD_JOBS = Focus({**SESSION_WORK, "session replay": 40}, policy="dead_ttl_ms")


@mutant("only done jobs are recorded", history, "job_leaving", focus=_HISTORY)
def _only_done_jobs_are_recorded(original: Any) -> Any:
    def job_leaving(queue: Queue, job: Job, outcome: Any, completion: Any) -> None:
        original(queue, job, outcome if outcome == "done" else None, completion)

    return job_leaving


@mutant("record lacks a large body and a freed key", history, "job_put", focus=_HISTORY)
def _record_lacks_a_large_body(original: Any) -> Any:
    return lambda *_: None


disable_rule("draft of a record can be evicted", "counts_drafts", _HISTORY)


@mutant("record never expires", JobRecords, "remove_expired", focus=_HISTORY)
def _record_never_expires(original: Any) -> Any:
    return lambda self, now_ms: False


@mutant(
    "history has no budget",
    budgets,
    "find_excess",
    focus=_HISTORY._replace(options={"max_memory_bytes": 20_000}),
)
def _history_has_no_budget(original: Any) -> Any:
    def find_excess(queue: Queue) -> Any:
        excess = original(queue)
        return None if excess and excess.pool is queue.kept.history else excess

    return find_excess


@mutant("replayed job keeps its expiry", records, "set_dead_ttl", focus=_DEAD_JOBS)
def _replayed_job_keeps_its_expiry(original: Any) -> Any:
    def set_dead_ttl(queue: Queue, job: Job, ttl_ms: int) -> None:
        if ttl_ms or job.id not in queue.jobs:
            original(queue, job, ttl_ms)

    return set_dead_ttl


@mutant("dead job never expires", job_expiry, "dead_ttl_expired", focus=_DEAD_JOBS)
def _dead_job_never_expires(original: Any) -> Any:
    return lambda queue, job: records.set_dead_ttl(queue, job, 0)


_ERASURES = Focus({**SESSION_WORK, "session find": 100}, policy="has_history")
_DESCENDANTS = Focus({"session workflow": 150, "session find": 100})


@mutant("erasure leaves records and results", erasure, "_forget", focus=_ERASURES)
def _erasure_leaves_records(original: Any) -> Any:
    return lambda queue, id: None


@mutant("erasure ignores lineages", erasure.Selector, "selects_source", focus=_DESCENDANTS)
def _erasure_ignores_lineages(original: Any) -> Any:
    return lambda selector, lineage: False
