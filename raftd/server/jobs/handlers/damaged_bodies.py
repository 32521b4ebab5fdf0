"""Set aside a job whose body no node can read (`node/bodies/held_replies.py`).

The job is buried in its own tube, because the worker of a dead letter tube could not read it
either. Its worker has never seen it, so no attempt fails.
"""

from raftd.protocol.schema.commands import SetAside
from raftd.server.jobs import placement, reservations
from raftd.server.jobs.model.job import JobState
from raftd.server.jobs.model.job_events import JobEventKind
from raftd.server.jobs.model.session import GatewayState, Wait
from raftd.server.jobs.policies import failures
from raftd.server.jobs.sessions import subscriptions
from raftd.server.jobs.state import Queue

DAMAGE_ERROR = "the body is damaged on disk, and no connected node has an intact copy"


def set_aside(queue: Queue, gateway: GatewayState, command: SetAside) -> None:
    """Bury the job, unless it has been reserved again, and let its subscription continue."""
    job = queue.jobs.get(command.id)
    # The time to run can expire while the node searches for a copy. If the job is then cancelled,
    # it waits for its children, and only the delivery for its cleanup can set it aside.
    is_held_back = job is not None and (job.state is JobState.BURIED or job.is_waiting)
    if job is not None and job.token == command.token and not is_held_back:
        if job.state is JobState.RESERVED:
            reservations.end_reservations(queue, [job])
            queue.edit_activity(job).buries += 1
        else:
            reservations.dequeue(queue, [job])
        failures.store_error(queue, job.id, "", DAMAGE_ERROR)
        if not placement.remove_if_cancelled(queue, job, JobEventKind.BURIED, None):
            placement.make_buried(queue, job, JobEventKind.BURIED, None)
    session = gateway.attached.get(command.session)
    wait = session.waits.get(command.request_id) if session is not None else None
    # A suspended subscription gets its credit back when it resumes.
    if wait is not None and not wait.is_suspended:
        _refund_credit(queue, wait, command)


def _refund_credit(queue: Queue, wait: Wait, command: SetAside) -> None:
    for position, (id, token, size_bytes) in enumerate(wait.unconfirmed):
        if token == command.token:
            was_served = wait.accepts_jobs
            wait.unconfirmed[position] = (id, 0, 0)
            wait.unconfirmed_bytes -= size_bytes
            wait.credit += 1
            if not was_served:
                subscriptions.activate_wait(queue, wait)
            return


def are_set_aside(queue: Queue, jobs: list[tuple[int, int]]) -> bool:
    """Return whether all of these reservations (id, token) have ended with their job buried."""
    return bool(jobs) and all(
        (job := queue.jobs.get(id)) and job.token == token and job.state is JobState.BURIED
        for id, token in jobs
    )
