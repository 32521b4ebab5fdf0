"""Delete a reserved job and put its successors atomically (docs/reference/workflow-behavior.md)."""

from collections.abc import Iterator
from itertools import islice

from raftd.protocol.schema import operations as o
from raftd.protocol.schema import replies as r
from raftd.server.jobs.auth import permissions
from raftd.server.jobs.capacity import admission, depths, sizes
from raftd.server.jobs.capacity.request_costs import Cost, Rejection
from raftd.server.jobs.containers import lasting_keys
from raftd.server.jobs.handlers import job_operations, puts
from raftd.server.jobs.levels import old_requests
from raftd.server.jobs.model.job import Job
from raftd.server.jobs.model.session import AnySession
from raftd.server.jobs.model.tube import Tube
from raftd.server.jobs.policies.overflow_and_dead_letters import has_room_in_all
from raftd.server.jobs.policies.unique_keys import find_holder, find_retention_ms
from raftd.server.jobs.state import Queue
from raftd.server.jobs.workflows import mailboxes, parents_and_replacements
from raftd.server.jobs.workflows.journals import measure_checkpoint

#: The most tubes, and the most parents, that the search for a cycle visits.
_MAX_WAITS = 100


def delete_and_put(queue: Queue, session: AnySession, step: o.DeleteAndPut) -> r.OperationReply:
    """Put the successors of a reserved job and delete it, or do neither (I50)."""
    job = permissions.find_reserved_job(queue, session, *step.job)
    if not isinstance(job, Job):
        return r.UnchangedJobs([step.job[0]]) if type(job) is r.NotFound else job
    if queue.needs_cleanup(job):  # a cancelled job has no successors
        job_operations.delete(queue, session, *step.job)
        return r.UnchangedJobs([job.id])
    heir, cost, lasting = None, Cost(), queue.policies.lasting
    for put in step.puts:
        if put.parent and (refusal := puts.check_parent(queue, session, put.parent, job.id)):
            return refusal
        if put.unique is None:
            continue
        if (holder := find_holder(queue, put.tube, put.unique.key)) == job.id:
            heir = put
        elif holder:
            return r.KeyReused()
        if put.unique.is_lasting and lasting.find_holder(put.tube, put.unique.key, queue.now_ms):
            cost.memory_bytes -= lasting_keys.measure(put.tube, put.unique.key)  # it only moves
        elif put.unique.is_lasting and not find_retention_ms(queue, put.tube):
            return r.NotRetained(put.tube)
    inherited, read = {}, step.read_signals
    if heir and read is not None and (journal := queue.workflows.journals.get(job.id)):
        inherited, read = mailboxes.find_inheritance(journal, job.id, read), None
    for name, value in inherited.items():
        cost.memory_bytes += measure_checkpoint(name, value.size_bytes)
    cost.memory_bytes += sizes.JOURNAL * bool(inherited)
    for put in step.puts:
        cost.add_put(queue, put, (put.tube,))
    if not queue.rules.has_budgets:
        old_requests.add_result(queue, cost, job, step.result)
    cost.remove_job(queue, job)
    if frees_id := admission.is_at_limit(queue, cost) and _can_forget_child(queue, job, step):
        cost.memory_bytes -= sizes.CHILD
    if queue.rules.enforces_limits:
        is_started = all(put.is_follow_up is not False for put in step.puts)
    else:  # only a step that is no larger than its job passes a limit
        is_started = cost.jobs <= 1 and cost.body_bytes <= len(job.body)
    payer = admission.find_payer(queue, session)
    can_wait = is_started and queue.rules.postpones_steps
    rejection = admission.admit(queue, payer, cost, is_started, job.id)
    if type(rejection) is r.TubeFull and can_wait and _closes_cycle(queue, job, cost):
        cost.may_overfill = True
        rejection = admission.admit(queue, payer, cost, is_started, job.id)
    if rejection:
        return _reject(queue, job, cost, rejection) if can_wait else rejection
    if frees_id:
        if step.result and queue.rules.keeps_results:
            parent = parents_and_replacements.find_result_reader(queue, job)
            queue.workflows.result_lost(parent, "result-evicted")
        parents_and_replacements.forget_child(queue, job)
    first_id = queue.last_id + 1
    depths.record(queue, cost, first_id)
    for put in step.puts:
        if put is heir:  # before the insertion, which can deliver the job
            for name, value in inherited.items():
                queue.workflows.journals.add_checkpoint(queue.last_id + 1, name, value)
        puts.insert_jobs(queue, session, queue.tube(put.tube), put)
    job_operations.delete(queue, session, *step.job, step.result, step.unsent, read)
    return r.InsertedMany(first_id, cost.jobs, False)


def _can_forget_child(queue: Queue, job: Job, step: o.DeleteAndPut) -> bool:
    """Return whether a successor replaces `job` as a child, and no result of it is pinned.

    The step of a child would otherwise always take more space than it frees (I53). A result that
    only the default keeps must not cause a rejection, so the parent loses it.
    """
    id = parents_and_replacements.find_result_reader(queue, job)
    if not (id and queue.rules.forgets_replaced_children):
        return False
    is_retained = job.tube.policy is not None and job.tube.policy.retain_ms > 0
    needs_result = is_retained and not queue.workflows.parents[id].lacked
    return not needs_result and any(put.parent == id for put in step.puts)


def _closes_cycle(queue: Queue, job: Job, cost: Cost) -> bool:
    """Record the full tube that a step waits for, and return whether this is a deadlock.

    Such a tube might never make room (I53). The first try is rejected nevertheless, because the
    worker may handle that. A cycle uses up the records of the other tubes, which can be outdated.
    """
    if not _can_ever_fit(queue, job, cost):
        return False
    full = (name for name, gain in cost.growth.items() if not has_room_in_all(queue, {name: gain}))
    name = job.tube.waits_for = min(full, default="")
    if not job.is_retry and job.id not in queue.tracking.without_room:
        return False
    own = {waiting.tube.name for waiting in islice(_list_with_ancestors(queue, job), _MAX_WAITS)}
    others: list[Tube] = []
    while name not in own:
        if (tube := queue.tubes.get(name)) is None or len(others) == _MAX_WAITS:
            return False
        others.append(tube)
        name = tube.waits_for
    for tube in others:
        tube.waits_for = ""
    return True


def _list_with_ancestors(queue: Queue, job: Job | None) -> Iterator[Job]:
    while job is not None:
        yield job
        job = queue.jobs.get(parents_and_replacements.find_result_reader(queue, job))


def _reject(queue: Queue, job: Job, cost: Cost, rejection: Rejection) -> Rejection:
    """Return the reply to a step that was not admitted, and record if it only has to wait."""
    if type(rejection) is r.JobTooBig or not _can_ever_fit(queue, job, cost):
        return r.JobTooBig()
    queue.tracking.without_room.add(job.id)
    return rejection


def _can_ever_fit(queue: Queue, job: Job, cost: Cost) -> bool:
    """Return whether the successors of `job` would fit in their tubes without any other job."""
    for name, (jobs, size_bytes) in cost.growth.items():
        if name == job.tube.name:  # the growth excludes the room that the job frees
            jobs, size_bytes = jobs + 1, size_bytes + len(job.body)
        tube = queue.tubes.get(name)
        policy = tube.policy if tube is not None else None
        if policy is not None and (0 < policy.max_jobs < jobs or 0 < policy.max_bytes < size_bytes):
            return False
    return True
