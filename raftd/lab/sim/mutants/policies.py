"""Mutants for tube policies, schedules and dead letter replay."""

from typing import Any

import msgspec

from raftd.lab.sim.mutants.focus import SESSION_WORK, Focus
from raftd.lab.sim.mutants.jobs import replace_transition
from raftd.lab.sim.mutants.registry import disable_rule, mutant
from raftd.protocol.schema import commands as c
from raftd.protocol.schema.operations import Replay
from raftd.protocol.wire import declarations
from raftd.server.jobs import reservations
from raftd.server.jobs.handlers import operation_table, schedules
from raftd.server.jobs.model.job_events import JobEventKind
from raftd.server.jobs.model.tube import Tube
from raftd.server.jobs.policies import (
    job_expiry,
    overflow_and_dead_letters,
    policy_changes,
    records,
    retries,
    tube_expiry,
    unique_keys,
)
from raftd.server.jobs.policies.retained_results import FinishedJobs


@mutant("maximum number of attempts ignored", retries, "job_failed")
def _maximum_number_of_attempts_ignored(original: Any) -> Any:
    return lambda machine, job, delay_ms, event, session: retries.requeue(
        machine, job, delay_ms, event, session
    )


@mutant("release counted as a failed attempt", retries, "requeue")
def _release_counted_as_a_failed_attempt(original: Any) -> Any:
    def requeue(machine: Any, job: Any, delay_ms: int, event: Any, session: Any) -> None:
        if event is JobEventKind.RELEASED:
            job.activity.releases -= 1
        original(machine, job, delay_ms, event, session)

    return requeue


@mutant("attempts not reset by a kick", records, "job_kicked")
def _attempts_not_reset_by_a_kick(original: Any) -> Any:
    def job_kicked(machine: Any, job: Any) -> None:
        record = machine.policies.policy_records.get(job.id)
        ignored_attempts = record.ignored_attempts if record is not None else 0
        original(machine, job)
        if job.id in machine.policies.policy_records:
            machine.policies.policy_records[job.id].ignored_attempts = ignored_attempts

    return job_kicked


@mutant("backoff of the next attempt used", retries, "backoff_ms", seed=8)
def _backoff_of_the_next_attempt_used(original: Any) -> Any:
    return lambda policy, job, attempts: original(policy, job, attempts + 1)


@mutant("rejected job retried", retries, "last_attempt_failed")
def _rejected_job_retried(original: Any) -> Any:
    def last_attempt_failed(machine: Any, job: Any, reason: str, *rest: Any) -> None:
        if reason == "rejected":
            retries.job_failed(machine, job, 0, *rest)
        else:
            original(machine, job, reason, *rest)

    return last_attempt_failed


@mutant("dead-lettered job counted in two tubes", records, "_update_counts")
def _dead_lettered_job_counted_in_two_tubes(original: Any) -> Any:
    return lambda tube, job, change, is_dead: original(tube, job, max(change, 0), is_dead)


@mutant("number of dead jobs never decreases", records, "add_to_dead_count")
def _number_of_dead_jobs_never_decreases(original: Any) -> Any:
    return lambda machine, tube, change: original(machine, tube, max(change, 0))


@mutant(
    "size limit of dead letter tubes ignored",
    overflow_and_dead_letters,
    "_make_dead_letter_room",
    detected_by_simulator=False,
)
def _size_limit_of_dead_letter_tubes_ignored(original: Any) -> Any:
    return lambda machine, tube, jobs: True


@mutant("source tube of a dead letter lost", overflow_and_dead_letters, "dead_letter_job")
def _source_tube_of_a_dead_letter_lost(original: Any) -> Any:
    def dead_letter_job(machine: Any, job: Any, reason: Any) -> None:
        original(machine, job, reason)
        machine.policies.policy_records[job.id].origin = job.tube.name

    return dead_letter_job


@mutant("time to live of reserved jobs ignored", job_expiry, "ttl_expired", seed=2)
def _time_to_live_of_reserved_jobs_ignored(original: Any) -> Any:
    def ttl_expired(machine: Any, job: Any) -> None:
        original(machine, job)
        if job.id in machine.jobs and job.id in machine.policies.policy_records:
            machine.policies.policy_records[job.id].has_expired = False

    return ttl_expired


@mutant("time to live restarted by a release", retries, "requeue")
def _time_to_live_restarted_by_a_release(original: Any) -> Any:
    def requeue(machine: Any, job: Any, *rest: Any) -> None:
        records.cancel_expiry(machine, job)
        records.start_ttl(machine, job)
        original(machine, job, *rest)

    return requeue


#: Jobs that fail in a tube with a time to live and a limit on attempts.
_RETRIES = Focus(dict.fromkeys(SESSION_WORK, 200), policy="ttl_ms")


disable_rule("failure ends every time to live", "limits_ttl_exemption", _RETRIES)


@mutant(
    "time to live discards a job that has failed", records, "exempt_from_tube_ttl", focus=_RETRIES
)
def _time_to_live_discards_a_job_that_has_failed(original: Any) -> Any:
    return lambda machine, job: None


@mutant("time to live discards a framework's retry", records, "start_ttl_of_retry", focus=_RETRIES)
def _time_to_live_discards_a_retry(original: Any) -> Any:
    return records.start_ttl


@mutant("retry by a framework never expires", records, "start_ttl_of_retry", focus=_RETRIES)
def _retry_by_a_framework_never_expires(original: Any) -> Any:
    return lambda machine, job: None


@mutant(
    "earlier timer starts an expired job",
    job_expiry,
    "is_overdue",
    focus=_RETRIES._replace(events=_RETRIES.events | {"power loss everywhere": 6}),
)
def _earlier_timer_starts_an_expired_job(original: Any) -> Any:
    return lambda machine, job: False


@mutant("delivery omits the time to live", records, "find_ttl_left_ms")
def _delivery_omits_the_time_to_live(original: Any) -> Any:
    return lambda machine, job: None


@mutant("time to live of a job ignored", records, "find_ttl_ms")
def _time_to_live_of_a_job_ignored(original: Any) -> Any:
    return lambda machine, job: job.tube.policy.ttl_ms if job.tube.policy else 0


@mutant("size limit ignored for copies", overflow_and_dead_letters, "make_room_in_all", seed=8)
def _size_limit_ignored_for_copies(original: Any) -> Any:
    return lambda machine, growth: original(machine, dict(list(growth.items())[:1]))


@mutant("full tube accepts one more job", overflow_and_dead_letters, "_select_evicted", seed=15)
def _full_tube_accepts_one_more_job(original: Any) -> Any:
    return lambda machine, tube, jobs, size_bytes: original(machine, tube, jobs - 1, size_bytes)


@mutant(
    "newest job dropped from a full tube",
    overflow_and_dead_letters,
    "_least_urgent_jobs",
    focus=Focus(SESSION_WORK, policy="overflow"),
)
def _newest_job_dropped_from_a_full_tube(original: Any) -> Any:
    return lambda machine, tube: iter(list(original(machine, tube))[::-1])


@mutant("temporary tube expires while its session exists", Tube, "is_in_use")
def _temporary_tube_expires_while_its_session_exists(original: Any) -> Any:
    return property(lambda tube: bool(tube.watching or tube.reserved))


@mutant(
    "use of a tube does not postpone its expiration",
    tube_expiry,
    "renew",
    focus=Focus({"session lease": 20, **SESSION_WORK}),
)
def _use_of_a_tube_does_not_postpone_its_expiration(original: Any) -> Any:
    return lambda machine, tubes: original(
        machine, [tube for tube in tubes if tube.lease and not tube.lease.timer_ms]
    )


@mutant("rate limit ignored", reservations, "consume_rate_token", seed=22)
def _rate_limit_ignored(original: Any) -> Any:
    return lambda machine, tube: None


@mutant(
    "exact rate is rounded",
    reservations,
    "consume_rate_token",
    focus=Focus(SESSION_WORK, policy="exact_rate"),
)
def _exact_rate_is_rounded(original: Any) -> Any:
    def consume_rate_token(machine: Any, tube: Any) -> None:
        policy, tube.policy = tube.policy, msgspec.structs.replace(tube.policy, exact_rate=0.0)
        original(machine, tube)
        tube.policy = policy

    return consume_rate_token


@mutant(
    "concurrency limit ignored", Tube, "is_limited", focus=Focus(SESSION_WORK, policy="concurrency")
)
def _concurrency_limit_ignored(original: Any) -> Any:
    return property(lambda tube: tube.limited_until_ms != 0)


@mutant("version of a policy not checked", policy_changes, "apply_changes")
def _version_of_a_policy_not_checked(original: Any) -> Any:
    return lambda machine, changes: original(
        machine, [msgspec.structs.replace(change, version=None) for change in changes]
    )


@mutant(
    "cycle of dead letter tubes accepted",
    policy_changes,
    "forms_cycle",
    detected_by_simulator=False,
)
def _cycle_of_dead_letter_tubes_accepted(original: Any) -> Any:
    return lambda tube, find_policy: False


@mutant("unique key of a removed job not freed", records, "job_removed", seed=8)
def _unique_key_of_a_removed_job_not_freed(original: Any) -> Any:
    def job_removed(machine: Any, job: Any) -> None:
        record = machine.policies.policy_records[job.id]
        key = (job.tube.name, record.unique)
        is_unique = key in machine.policies.unique
        original(machine, job)
        if is_unique:
            machine.policies.unique[key] = job
            machine.policies.policy_records[job.id] = record
            record.unique = key[1]

    return job_removed


@mutant("unique key freed by any reservation", records, "job_reserved")
def _unique_key_freed_by_any_reservation(original: Any) -> Any:
    return lambda machine, job: unique_keys.free_unique_key(machine, job)


@mutant(
    "result of a finished job never expires",
    FinishedJobs,
    "find",
    focus=Focus(SESSION_WORK, policy="retain_ms"),
)
def _result_of_a_finished_job_never_expires(original: Any) -> Any:
    return lambda self, id, now_ms: self.jobs.get(id)


disable_rule("results discarded by default", "keeps_results", Focus(SESSION_WORK))


@mutant("default result displaces other data", FinishedJobs, "add", focus=Focus(SESSION_WORK))
def _default_result_displaces_other_data(original: Any) -> Any:
    return lambda self, id, job, *owner: original(self, id, job._replace(is_default=False), *owner)


@mutant("id limit of a replay ignored", operation_table, "TRANSITIONS")
def _id_limit_of_a_replay_ignored(original: Any) -> Any:
    def step(original: Any, queue: Any, session: Any, operation: Replay) -> Any:
        which = msgspec.structs.replace(operation.which, up_to=0)
        return original(queue, session, msgspec.structs.replace(operation, which=which))

    return replace_transition(original, step, Replay)


disable_rule(
    "replay evicts jobs",
    "replays_without_evicting",
    Focus({"session put": 80, "session replay": 80}, policy="max_bytes"),
)


@mutant("moved dead letter still counted as dead", records, "clear_dead_state")
def _moved_dead_letter_still_counted_as_dead(original: Any) -> Any:
    return lambda machine, job: None


@mutant("occurrence put by each leader", schedules, "tick", detected_by_simulator=False)
def _occurrence_put_by_each_leader(original: Any) -> Any:
    def tick(machine: Any, command: c.Tick) -> None:
        schedule = machine.schedules.by_name.get(command.name)
        if schedule is not None and not schedule.is_paused and command.due_ms and command.next_ms:
            machine.schedules.drop(schedule)
            schedule.next_ms = command.due_ms
            machine.schedules.add(schedule)
        original(machine, command)

    return tick


@mutant("default burst added to the rate", reservations, "_stretch")
def _default_burst_added_to_the_rate(original: Any) -> Any:
    return lambda token_us: token_us


@mutant("default burst makes up for no delay", reservations, "_SLACK_US")
def _default_burst_makes_up_for_no_delay(original: Any) -> Any:
    return 0


@mutant("removed option stays in force", declarations, "_find_changed")
def _removed_option_stays_in_force(original: Any) -> Any:
    return lambda old, new: original(old, new) & {*new.options}


@mutant("override forgets the declaration", policy_changes, "_update_declaration")
def _override_forgets_the_declaration(original: Any) -> Any:
    return lambda queue, change: original(queue, msgspec.structs.replace(change, is_override=False))


@mutant("replaced policy keeps its declaration", policy_changes, "_update_declaration")
def _replaced_policy_keeps_its_declaration(original: Any) -> Any:
    return lambda queue, change: change.declaration and original(queue, change)
