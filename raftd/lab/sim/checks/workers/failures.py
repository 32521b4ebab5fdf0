"""Check the rule for failed attempts (I62) against the job events, independently of the model."""

from collections.abc import Sequence

from raftd.lab.sim.checks.records import require
from raftd.server.jobs.machine import StateMachine
from raftd.server.jobs.model.job import Job, JobState, SessionKey
from raftd.server.jobs.model.job_events import BulkSessions, JobEventKind
from raftd.server.jobs.model.session import NO_NODE

#: The numbers of failures that each end of an attempt can add.
_ADDED_FAILURES = {
    JobEventKind.RELEASED: (0,),
    JobEventKind.FAILED: (1,),
    JobEventKind.REQUEUED: (1,),
    JobEventKind.TIMED_OUT: (0, 1),  # the job may not have started
}


def watch_failures(machine: StateMachine) -> None:
    """Check how each attempt is counted, and that a job waits after a repeated failure."""
    on_job_event = machine.on_job_event
    count_checkpoints = machine.workflows.journals.count_checkpoints
    #: The failures and the number of checkpoints with which each reserved job began, by id.
    earlier: dict[int, tuple[int, int]] = {}
    #: Jobs that are ready after a repeated failure. They must die or be removed, not run again.
    undelayed: set[int] = set()

    def checked(
        kind: JobEventKind, jobs: Sequence[Job], session: SessionKey | None, bulk: BulkSessions = ()
    ) -> None:
        for job in jobs:
            check(kind, job, session)
        on_job_event(kind, jobs, session, bulk)

    def check(kind: JobEventKind, job: Job, session: SessionKey | None) -> None:
        if kind is JobEventKind.RESERVED:
            require(job.id not in undelayed, "I62", f"job {job.id} keeps failing without a delay")
            earlier[job.id] = machine.attempts(job), count_checkpoints(job.id)
        elif kind in _ADDED_FAILURES and job.id in earlier:
            failures, checkpoints = earlier.pop(job.id)
            added = machine.attempts(job) - failures
            if added not in _ADDED_FAILURES[kind] and count_checkpoints(job.id) > checkpoints:
                added += failures  # a new checkpoint can reset the attempts
            journal = machine.workflows.journals.get(job.id)
            if kind is JobEventKind.FAILED and journal and journal.token == job.token:
                text = f"the failed try of a step of job {job.id} was counted"
                require(machine.attempts(job) <= failures, "I62", text)
                return
            text = f"{added} failures were counted for the event {kind.name} of job {job.id}"
            require(added in _ADDED_FAILURES[kind], "I62", text)
            if added:
                has_error = session is not None or job.id in machine.clients.errors
                require(has_error or machine.is_memory_low, "I62", f"job {job.id} has no error")
                if job.state is JobState.READY and _must_wait(
                    machine, job, kind, session is not None
                ):
                    undelayed.add(job.id)
        else:
            undelayed.discard(job.id)

    machine.on_job_event = checked


def _must_wait(machine: StateMachine, job: Job, kind: JobEventKind, is_reported: bool) -> bool:
    """Return whether the default backoff applies to a job that has just failed."""
    policy = job.tube.policy
    # A worker that reports an error can request a delay of 0.
    if machine.attempts(job) < 2 or is_reported:
        return False
    if policy is not None:
        return not policy.backoff_ms
    return kind is JobEventKind.FAILED or job.activity.holder[0] == NO_NODE
