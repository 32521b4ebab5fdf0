"""Mutants for turns, groups, parent jobs, replacing, successors and checkpoints."""

from types import SimpleNamespace
from typing import Any

from msgspec.structs import replace

from raftd.lab.sim.mutants.focus import Focus
from raftd.lab.sim.mutants.jobs import replace_transition
from raftd.lab.sim.mutants.registry import disable_rule, mutant
from raftd.protocol.schema import operations as o
from raftd.server.jobs import reservations
from raftd.server.jobs.capacity import headroom
from raftd.server.jobs.containers.lasting_keys import LastingKeys
from raftd.server.jobs.containers.side_tables import SideTables
from raftd.server.jobs.handlers import (
    checkpoints,
    operation_table,
    parent_closing,
    puts,
    successors,
    unique_puts,
)
from raftd.server.jobs.model.group_data import GroupRules
from raftd.server.jobs.model.job import Job
from raftd.server.jobs.policies import failures, unique_keys
from raftd.server.jobs.state import Queue
from raftd.server.jobs.workflows import (
    groups,
    mailboxes,
    parents_and_replacements,
    step_values,
    suspensions,
    turns,
)
from raftd.server.jobs.workflows.journals import Journal, Journals
from raftd.server.jobs.workflows.tables import Workflows

_WORKFLOWS = Focus({"session workflow": 300, "session reserve": 150, "session finish": 100})
_IMPORTS = Focus({"session import": 100, **_WORKFLOWS.events})


@mutant("jobs without a group go first", turns, "select_head")
def _jobs_without_a_group_go_first(original: Any) -> Any:
    return lambda table, job: (job.pri, table.turn, job.id) if job else original(table, None)


@mutant("tubes take no turns", turns, "_rank")
def _tubes_take_no_turns(original: Any) -> Any:
    return lambda queue, job, order: original(queue, job, "age" if order == "turns" else order)


@mutant("retries do not yield in a listed order", turns, "_rank")
def _retries_do_not_yield_in_a_listed_order(original: Any) -> Any:
    return lambda queue, job, order: original(queue, job, order)[: 1 if order == "listed" else None]


@mutant("retries never yield", turns, "_yields")
def _retries_never_yield(original: Any) -> Any:
    return lambda tube, pri, now_ms: False


@mutant("retries always yield", turns, "_yields")
def _retries_always_yield(original: Any) -> Any:
    return lambda tube, pri, now_ms: True


@mutant("retries stop yielding before the worker asks", turns, "_yields")
def _retries_stop_yielding_before_the_worker_asks(original: Any) -> Any:
    return lambda tube, pri, now_ms: pri >= tube.yield_pri and now_ms < tube.yield_until_ms


@mutant("urgent job uses up the turn that retries owe", turns, "job_reserved")
def _urgent_job_uses_up_the_turn(original: Any) -> Any:
    def job_reserved(job: Any) -> None:
        original(job)
        job.tube.owes_turn = False

    return job_reserved


@mutant("urgent retry starves less urgent retries", turns, "_find_retry")
def _urgent_retry_starves_less_urgent_retries(original: Any) -> Any:
    return lambda queue, tube, min_pri: original(queue, tube, 0)


@mutant("tube without room does not give way", turns, "give_way")
def _tube_without_room_does_not_give_way(original: Any) -> Any:
    return lambda queue, tube, run_ms: None


@mutant("dead letter stays a retry", turns, "end_retries")
def _dead_letter_stays_a_retry(original: Any) -> Any:
    return lambda job: None


@mutant("step without room fails", failures, "find_reported_cause")
def _step_without_room_fails(original: Any) -> Any:
    return lambda queue, job, lacks_room: (
        original(queue, job, lacks_room) if lacks_room else failures.Cause.FAILED
    )


@mutant("group limit ignored", GroupRules, "from_policy", focus=_WORKFLOWS)
def _group_limit_ignored(original: Any) -> Any:
    return classmethod(lambda cls, policy: replace(original.__func__(cls, policy), concurrency=0))


@mutant("retry goes to the end of its group", groups, "reservation_ended")
def _retry_goes_to_the_end_of_its_group(original: Any) -> Any:
    def reservation_ended(queue: Queue, job: Job) -> None:
        original(queue, job)
        groups.job_stopped(queue, job)

    return reservation_ended


@mutant("buried job keeps its place in its group", groups, "job_stopped", focus=_WORKFLOWS)
def _buried_job_keeps_its_place_in_its_group(original: Any) -> Any:
    return lambda queue, job: None


@mutant("job put as buried does not hold its group", groups, "job_put_buried", focus=_IMPORTS)
def _job_put_as_buried_does_not_hold_its_group(original: Any) -> Any:
    return lambda queue, job: None


disable_rule("kick of a dead letter ends its hold", "holds_after_kicks", _WORKFLOWS)
disable_rule("ordered tube has jobs without a group", "has_default_group", _WORKFLOWS)
disable_rule("retry of a framework loses its place", "retries_keep_place", _WORKFLOWS)


@mutant("job put as buried is ready", puts, "insert_jobs", focus=_IMPORTS)
def _job_put_as_buried_is_ready(original: Any) -> Any:
    return lambda queue, session, tube, put: original(
        queue, session, tube, replace(put, is_buried=False)
    )


@mutant("job put back at the end of its group", groups, "rejoin")
def _job_put_back_at_the_end_of_its_group(original: Any) -> Any:
    return groups.join


@mutant("replaced job goes to the end of its group", groups, "keep_place", focus=_WORKFLOWS)
def _replaced_job_goes_to_the_end_of_its_group(original: Any) -> Any:
    return lambda queue, job, name, is_ready: original(queue, job, name, False)


@mutant("groups keep their earlier policy", groups, "policy_changed")
def _groups_keep_their_earlier_policy(original: Any) -> Any:
    return lambda queue, tube: None


@mutant("unblocked job not dispatched", reservations, "dispatch_unblocked", focus=_WORKFLOWS)
def _unblocked_job_not_dispatched(original: Any) -> Any:
    return lambda queue: None


@mutant(
    "job dispatched in the middle of a removal",
    reservations,
    "queued_job_removed",
    detected_by_simulator=False,
)
def _job_dispatched_in_the_middle_of_a_removal(original: Any) -> Any:
    return reservations.reservation_ended


@mutant("parent counts only finished children", parents_and_replacements, "job_ended")
def _parent_counts_only_finished_children(original: Any) -> Any:
    return lambda queue, job, outcome: original(queue, job, outcome) if outcome == "done" else None


@mutant("parent does not wait for its children", parents_and_replacements, "add_child")
def _parent_does_not_wait_for_its_children(original: Any) -> Any:
    return lambda queue, job, parent_id: None


@mutant("children outlive a cancelled parent", parent_closing, "_cancel_next_child")
def _children_outlive_a_cancelled_parent(original: Any) -> Any:
    return parents_and_replacements.drop_parent


@mutant("children of an expired parent rejected", parent_closing, "is_abandoned", focus=_WORKFLOWS)
def _children_of_an_expired_parent_rejected(original: Any) -> Any:
    return lambda queue, id: False


disable_rule("parent that has run cannot be closed again", "closes_ended_parents", _WORKFLOWS)


@mutant("waiting job treated as delayed", Job, "is_waiting")
def _waiting_job_treated_as_delayed(original: Any) -> Any:
    return property(lambda self: False)


@mutant("maximum delay of a replaced job restarts", unique_puts, "_limit_delay", seed=43)
def _maximum_delay_of_a_replaced_job_restarts(original: Any) -> Any:
    return lambda new, unique, age_ms: original(new, unique, 0)


@mutant(
    "stale job retried before its replacement", parents_and_replacements, "is_superseded", seed=83
)
def _stale_job_retried_before_its_replacement(original: Any) -> Any:
    return lambda queue, job: False


@mutant(
    "dead job returns beside its replacement",
    parents_and_replacements,
    "is_outdated",
    focus=Focus(
        {**_WORKFLOWS.events, "session workflow": 600, "session kick": 60, "session replay": 60},
        policy="max_attempts",
    ),
)
def _dead_job_returns_beside_its_replacement(original: Any) -> Any:
    return lambda queue, job, tube: False


@mutant("successors put after a lost reservation", operation_table, "TRANSITIONS", focus=_WORKFLOWS)
def _successors_put_after_a_lost_reservation(original: Any) -> Any:
    def delete_and_put(original: Any, queue: Queue, session: Any, step: o.DeleteAndPut) -> Any:
        last_id, reply = queue.last_id, original(queue, session, step)
        if queue.last_id == last_id:
            puts.put_jobs(queue, session, step.puts[0])
        return reply

    return replace_transition(original, delete_and_put, o.DeleteAndPut)


@mutant("successor shares a unique key with another job", successors, "find_holder")
def _successor_shares_a_unique_key(original: Any) -> Any:
    return lambda queue, tube, key: 0


@mutant("successor loses the key of its job", unique_keys, "free_unique_key")
def _successor_loses_the_key_of_its_job(original: Any) -> Any:
    def free_unique_key(queue: Queue, job: Any, **options: Any) -> None:
        holder = queue.policies.unique.get((job.tube.name, queue.policy_record(job).unique))
        original(queue, job, **options)
        if holder is not None and not queue.policy_record(job).dead_reason:
            original(queue, holder)

    return free_unique_key


# -- checkpoints --------------------------------------------------------------------------------

_STEPS = Focus(
    {"session put": 15, "session reserve": 150, "session checkpoint": 300, "session finish": 150}
)
_AT_THE_LIMIT = Focus({**_STEPS.events, "session put": 80}, {"max_memory_bytes": 20_000})


@mutant("later write changes a checkpoint", operation_table, "TRANSITIONS", focus=_STEPS)
def _later_write_changes_a_checkpoint(original: Any) -> Any:
    def checkpoint(original: Any, queue: Queue, session: Any, write: o.Checkpoint) -> Any:
        journal = queue.workflows.journals.get(write.job[0])
        if journal is not None and (stored := journal.checkpoints.get(write.name)) is not None:
            journal.checkpoints[write.name] = replace(stored, body=write.body)
        return original(queue, session, write)

    return replace_transition(original, checkpoint, o.Checkpoint)


@mutant("checkpoints outlive their job", SideTables, "jobs_removed", focus=_STEPS)
def _checkpoints_outlive_their_job(original: Any) -> Any:
    def jobs_removed(self: SideTables, ids: Any) -> None:
        self.removed_with_job = [
            table for table in self.removed_with_job if not isinstance(table, Journals)
        ]
        original(self, ids)

    return jobs_removed


@mutant("repeated checkpoint puts another child", operation_table, "TRANSITIONS", focus=_STEPS)
def _repeated_checkpoint_puts_another_child(original: Any) -> Any:
    def checkpoint(original: Any, queue: Queue, session: Any, write: o.Checkpoint) -> Any:
        journal = queue.workflows.journals.get(write.job[0])
        if write.child is not None and journal is not None and write.name in journal.checkpoints:
            puts.put_jobs(queue, session, replace(write.child, parent=write.job[0]))
        return original(queue, session, write)

    return replace_transition(original, checkpoint, o.Checkpoint)


@mutant("checkpoint does not reset the attempts", operation_table, "TRANSITIONS", focus=_STEPS)
def _checkpoint_does_not_reset_the_attempts(original: Any) -> Any:
    def checkpoint(original: Any, queue: Queue, session: Any, write: o.Checkpoint) -> Any:
        return original(queue, session, replace(write, resets_attempts=False))

    return replace_transition(original, checkpoint, o.Checkpoint)


@mutant("signal does not wake its job", checkpoints, "suspensions", focus=_STEPS)
@mutant("last child does not wake its parent", parent_closing, "suspensions", focus=_STEPS)
def _job_is_not_woken(original: Any) -> Any:
    return SimpleNamespace(wake=lambda queue, job: None, signal_stored=lambda queue, job: None)


@mutant("signal during an attempt is missed", suspensions, "suspend", focus=_STEPS)
def _signal_during_an_attempt_is_missed(original: Any) -> Any:
    return lambda queue, job, until: original(queue, job, replace(until, seen=1 << 30))


@mutant("job waits for children that have ended", suspensions, "suspend", focus=_STEPS)
def _job_waits_for_children_that_have_ended(original: Any) -> Any:
    return lambda queue, job, until: original(queue, job, replace(until, children=False))


@mutant("jobs begin their steps at the limit", headroom, "JOURNAL_SHARE", focus=_AT_THE_LIMIT)
def _jobs_begin_their_steps_at_the_limit(original: Any) -> Any:
    return 1_000


# -- mailboxes and lasting keys -----------------------------------------------------------------

_RUNS = Focus({"session mailbox": 160, "session reserve": 80, "session finish": 10})


@mutant("successor loses the unread signals", mailboxes, "find_unread", focus=_RUNS)
def _successor_loses_the_unread_signals(original: Any) -> Any:
    return lambda journal, read: {}


@mutant("successor receives the read signals", mailboxes, "find_unread", focus=_RUNS)
def _successor_receives_the_read_signals(original: Any) -> Any:
    return lambda journal, read: original(journal, {})


@mutant("mailbox drops its second value", mailboxes, "find_slot", focus=_RUNS)
def _mailbox_drops_its_second_value(original: Any) -> Any:
    return lambda journal, name, is_mailbox, awaits=(): original(journal, name, False, awaits)


@mutant("successor forgets the keys of signals", mailboxes, "to_idempotency_key", focus=_RUNS)
def _successor_forgets_the_keys_of_signals(original: Any) -> Any:
    return lambda journal, signal: original(Journal(), signal)


@mutant("lasting key ends with its job", unique_keys, "job_leaving", focus=_RUNS)
def _lasting_key_ends_with_its_job(original: Any) -> Any:
    return lambda queue, job, ending: queue.policies.lasting.forget(job.id)


@mutant("policy shortens a lasting key", unique_keys, "find_lasting_until_ms", focus=_RUNS)
def _policy_shortens_a_lasting_key(original: Any) -> Any:
    return lambda queue, row: original(queue, replace(row, retain_ms=1))


@mutant("lasting key never expires", LastingKeys, "remove_expired", focus=_RUNS)
def _lasting_key_never_expires(original: Any) -> Any:
    return lambda self, now_ms: False


@mutant("result loses its kept steps", step_values, "find_kept", focus=_RUNS)
def _result_loses_its_kept_steps(original: Any) -> Any:
    return lambda journal: {}


@mutant("awaited child does not wake its parent", suspensions, "Race", focus=_STEPS)
def _awaited_child_does_not_wake_its_parent(original: Any) -> Any:
    return lambda others, child_ids: original(others, tuple(-id for id in child_ids))


@mutant("failed try counts as an attempt", operation_table, "TRANSITIONS", focus=_STEPS)
def _failed_try_counts_as_an_attempt(original: Any) -> Any:
    def fail(original: Any, queue: Queue, session: Any, fail: o.Fail) -> Any:
        return original(queue, session, replace(fail, until=None))

    return replace_transition(original, fail, o.Fail)


disable_rule("worker misses checkpoints, deaths and kicks", "reports_checkpoints", _STEPS)

# -- cleanups and the memory limit --------------------------------------------------------------

_FINAL = Focus({"session put": 5})

disable_rule("cancelled workflow is removed", "cleans_up", _FINAL)
disable_rule("cancelled job absorbs a unique put", "replaces_cancelled_jobs", _FINAL)
disable_rule("workflow expires between its steps", "exempts_steps_from_ttl", _FINAL)
disable_rule("replaced workflow is removed", "cleans_up_replaced_jobs", _FINAL)
disable_rule("dead workflow is cancelled without a cleanup", "cleans_up_stopped_jobs", _FINAL)
disable_rule("handled failure is replayed", "skips_handled_jobs", _FINAL)
disable_rule("all workflows grow at the limit", "favors_workflows", _FINAL)


@mutant("stopping worker ends a cleanup", operation_table, "TRANSITIONS", focus=_FINAL)
def _stopping_worker_ends_a_cleanup(original: Any) -> Any:
    def release(original: Any, queue: Queue, session: Any, release: o.Release) -> Any:
        return original(queue, session, replace(release, is_unfinished=False))

    return replace_transition(original, release, o.Release)


@mutant("no workflow is favored", headroom, "_MAX_FAVORED", focus=_FINAL)
def _no_workflow_is_favored(original: Any) -> Any:
    return 0


@mutant("children of workflows wait at the limit", Workflows, "find_spawner", focus=_FINAL)
def _children_of_workflows_wait_at_the_limit(original: Any) -> Any:
    return lambda self, id: None
