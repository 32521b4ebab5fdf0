"""The rules that depend on the cluster's feature level (CONTRIBUTING.md: Feature levels).

All rules are true at the newest level. To follow today's behavior, read `queue.rules.NAME` as
`True`, and skip the other branch. For the rules up to `MIN_LEVEL`, that branch only replays stored
entries.
"""

from functools import cache
from typing import Annotated, get_args

from msgspec import Struct, structs

from raftd.protocol.schema.levels import Since


class Rules(Struct, frozen=True):
    """Whether each rule applies. The level of a released rule must never change."""

    #: All work of an entry counts toward its work limit, including the closing of sessions.
    limits_all_work: Annotated[bool, Since(2)]

    #: The cluster can have users, and keeps an audit log.
    has_access_control: Annotated[bool, Since(5)]

    #: The key of a buried job contains the time of its burial.
    dates_burials: Annotated[bool, Since(6)]
    #: A replay is audited even if it does not start at the first job.
    audits_partial_replays: Annotated[bool, Since(6)]

    #: A prefetched job has not started, and a node that shuts down releases its clients' jobs.
    counts_only_started_attempts: Annotated[bool, Since(7)]
    #: A worker can request the default backoff.
    has_default_backoff: Annotated[bool, Since(7)]
    #: A reservation belongs to its user. Other users who can read the job get `NotAuthorized`.
    owns_reservations: Annotated[bool, Since(7)]
    #: Schedules follow corrections of the clock.
    corrects_schedules: Annotated[bool, Since(7)]
    #: A dead or buried job does not make its schedule skip an occurrence.
    ignores_stopped_occurrences: Annotated[bool, Since(7)]
    #: A dead job reclaims its unique key in a replay, and is skipped if the key is taken.
    keeps_keys_of_dead_jobs: Annotated[bool, Since(7)]
    #: A replay that has skipped all its jobs is not audited.
    omits_skipped_replays: Annotated[bool, Since(7)]

    #: Large bodies are stored in files, and the default size limit of a job is 1 MiB.
    has_body_files: Annotated[bool, Since(8)]
    #: A result can exceed 4 KiB.
    has_large_results: Annotated[bool, Since(8)]
    #: The state records attempts, the names of workers, and the outcomes of jobs.
    tracks_jobs: Annotated[bool, Since(8)]
    #: A quota counts only the puts that create a job.
    charges_only_new_jobs: Annotated[bool, Since(8)]
    #: A session that has lost a right still receives its stored replies.
    keeps_replies_after_revocation: Annotated[bool, Since(8)]

    #: The state machine itself enforces the limits on memory and disk space.
    enforces_limits: Annotated[bool, Since(9)]
    #: Result records exist, results and outcomes have owners, and workers report their attempts.
    has_kept_data: Annotated[bool, Since(9)]
    #: A worker that has lost its right loses its jobs.
    expires_revoked_jobs: Annotated[bool, Since(9)]
    #: Jobs can name a parent that has been removed, and a dead child remembers its parent.
    children_outlive_parents: Annotated[bool, Since(9)]
    #: A waiting replacement runs instead of the next attempt of the job that it replaces.
    supersedes_retries: Annotated[bool, Since(9)]
    #: A job that is put back returns to the front of its group.
    restores_to_front: Annotated[bool, Since(9)]
    #: A job without an intact body is buried, and its reserve is applied again.
    sets_damaged_jobs_aside: Annotated[bool, Since(9)]

    #: Each kind of kept data has a budget, and no result is rejected for lack of space.
    has_budgets: Annotated[bool, Since(10)]
    #: Each attempt that starts and does not finish fails with an error, and backs off.
    unifies_failures: Annotated[bool, Since(10)]
    #: A job that has failed is exempt from its time to live.
    exempts_retries_from_ttl: Annotated[bool, Since(10)]
    #: A delivery states the remaining time to live.
    delivers_ttl: Annotated[bool, Since(10)]
    #: Each job that leaves the queue is counted.
    counts_departures: Annotated[bool, Since(10)]
    #: A replay skips a job instead of evicting others from its target.
    replays_without_evicting: Annotated[bool, Since(10)]
    #: A replacement takes the place of the replaced job in its group.
    replacements_keep_place: Annotated[bool, Since(10)]
    #: A group continues only after all removals of an entry.
    dispatches_after_removals: Annotated[bool, Since(10)]
    #: Setting a schedule keeps its state, and a one-time schedule runs exactly once.
    keeps_schedule_state: Annotated[bool, Since(10)]
    #: Idle periods begin again after an outage or a restore.
    restarts_idle_periods: Annotated[bool, Since(10)]
    #: A pause keeps an empty tube from being removed.
    keeps_paused_tubes: Annotated[bool, Since(10)]

    #: A job that has failed is exempt only from a tube's time to live that would discard it.
    limits_ttl_exemption: Annotated[bool, Since(11)]
    #: A framework's retry has a time to live, and no timer dispatches a job that is overdue.
    expires_retries: Annotated[bool, Since(11)]
    #: Keys and results can use the memory that other data leaves unused.
    borrows_memory: Annotated[bool, Since(11)]
    #: Abandoned result sets do not count toward the memory limit.
    exempts_abandoned_sets: Annotated[bool, Since(11)]
    #: A tube that a pause keeps counts toward the user's quota of tubes.
    charges_paused_tubes: Annotated[bool, Since(11)]
    #: A replaced job that has died does not return beside its replacement.
    remembers_replacements: Annotated[bool, Since(11)]
    #: A silent worker receives no jobs, and an outage does not cost a client its jobs.
    waits_for_silent_workers: Annotated[bool, Since(11)]
    #: Tubes can take turns, and retries share the time with other jobs.
    takes_turns: Annotated[bool, Since(11)]
    #: A job whose successors do not fit is postponed without a failure.
    postpones_steps: Annotated[bool, Since(11)]
    #: At a limit, the later stages of a pipeline have room that earlier stages cannot use.
    has_depths: Annotated[bool, Since(11)]
    #: At a limit, a parent forgets the id of a child that a successor replaces.
    forgets_replaced_children: Annotated[bool, Since(11)]
    #: A reserve can name an HTTP worker.
    names_http_workers: Annotated[bool, Since(11)]
    #: A rejection states which resource is lacking.
    states_causes: Annotated[bool, Since(11)]
    #: A kick in a dead letter tube does not end the job's hold.
    holds_after_kicks: Annotated[bool, Since(11)]
    #: A pause does not shift the occurrences of a schedule with an interval.
    keeps_intervals: Annotated[bool, Since(11)]
    #: Closing a parent can be repeated after the parent has run.
    closes_ended_parents: Annotated[bool, Since(11)]

    #: The audit log records each removal of jobs in bulk, with the number of jobs.
    audits_removals: Annotated[bool, Since(12)]
    #: The time in which a worker was absent does not count for the backoff of its jobs.
    records_absences: Annotated[bool, Since(12)]
    #: A cluster can have 10,000 schedules, and remembers as many one-time schedules.
    has_many_schedules: Annotated[bool, Since(12)]
    #: A delivery states when its job was put, and whether the attempt is the last.
    describes_attempts: Annotated[bool, Since(12)]
    #: A delivery states the number of the job's checkpoints.
    has_checkpoints: Annotated[bool, Since(12)]

    #: A result is kept unless the tube's policy discards it, and the cause of its loss is recorded.
    keeps_results: Annotated[bool, Since(13)]
    #: A node tells the other members when a user signs out of the dashboard.
    shares_sign_outs: Annotated[bool, Since(13)]
    #: A worker learns of each new checkpoint, and a journal records deaths and kicks.
    reports_checkpoints: Annotated[bool, Since(13)]
    #: A job that is cancelled after its steps have begun runs again, to clean up.
    cleans_up: Annotated[bool, Since(13)]
    #: At the memory limit, workflows pause between their steps, so that a few can finish.
    favors_workflows: Annotated[bool, Since(13)]
    #: The draft of a record counts toward the memory limit with its job, and is never evicted.
    counts_drafts: Annotated[bool, Since(13)]
    #: Children, results and keys remember the headers and ancestors by which an erasure finds them.
    keeps_lineages: Annotated[bool, Since(13)]
    #: Subscriptions to many tubes share a tube set.
    shares_tubes: Annotated[bool, Since(13)]
    #: A put with the unique key of a cancelled job creates a job, which waits for the end of that.
    replaces_cancelled_jobs: Annotated[bool, Since(13)]
    #: A time to live ends when the steps of its job begin.
    exempts_steps_from_ttl: Annotated[bool, Since(13)]
    #: A job whose steps have begun cleans up before its replacement runs.
    cleans_up_replaced_jobs: Annotated[bool, Since(13)]
    #: A dead or buried job whose steps have begun cleans up when it is cancelled.
    cleans_up_stopped_jobs: Annotated[bool, Since(13)]
    #: A replay skips a job whose failure its parent or its dead letter task has handled.
    skips_handled_jobs: Annotated[bool, Since(13)]
    #: The tube of a schedule changes only if the request has the schedule's version.
    protects_schedule_names: Annotated[bool, Since(13)]
    #: A recurring schedule that catches up waits for room for its job.
    catches_up_after_rejections: Annotated[bool, Since(13)]
    #: In an ordered tube, the jobs that are put without a group form one group.
    has_default_group: Annotated[bool, Since(13)]
    #: A framework's retry takes the place of the failed job in its group.
    retries_keep_place: Annotated[bool, Since(13)]


@cache
def select_rules(level: int) -> Rules:
    """Return the rules of a feature level."""
    return Rules(*(level >= get_args(field.type)[1].level for field in structs.fields(Rules)))
