"""Failures that another task has handled, and that a replay must therefore not retry (I89).

The parent of a job or the task of its dead letter tube may have undone the work, for example with a
refund. The journal of a parent ends with it, so the parent's failure checkpoint marks the child.
"""

from raftd.protocol.schema import checkpoint_names as names
from raftd.server.jobs.model.job import Job
from raftd.server.jobs.state import Queue


def failure_stored(queue: Queue, job: Job, name: str) -> None:
    """Mark a child of `job`, if the new checkpoint `name` is the failure of that child."""
    workflows, (_, step, use, _) = queue.workflows, names.parse(name)
    child = workflows.journals[job.id].checkpoints.get(names.join(names.CHILD, step, use))
    # A worker can store any value under this name.
    id = int(child.body) if child and child.body.isdigit() and len(child.body) < 19 else 0
    is_child = job.id in (workflows.parent_ids.get(id), workflows.former_parent_ids.get(id))
    if is_child and queue.rules.skips_handled_jobs:
        workflows.handled[id] = True


def has_handler_begun(queue: Queue, job: Job) -> bool:
    """Return whether `job` is a dead letter that has stored a checkpoint since its death."""
    record, journal = queue.policy_record(job), queue.workflows.journals.get(job.id)
    if journal is None or record.origin in ("", job.tube.name):
        return False
    for name, checkpoint in reversed(journal.checkpoints.items()):
        is_death = names.parse(name).prefix == names.DEATH
        # Below feature level 13, a death has no checkpoint.
        if checkpoint.time_ms < record.died_ms or (
            is_death and checkpoint.body == record.origin.encode()
        ):
            break
        if not is_death and not name.startswith(names.RECEIVED):
            return True
    return False


def is_handled(queue: Queue, job: Job, target: str) -> bool:
    """Return whether a replay into the tube `target` would retry a failure that is handled."""
    if not queue.rules.skips_handled_jobs:
        return False
    is_retry = target == (queue.policy_record(job).origin or job.tube.name)
    return is_retry and (job.id in queue.workflows.handled or has_handler_begun(queue, job))
