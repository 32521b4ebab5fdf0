"""The admission of results, result records and schedules below feature level 10.

At level 9, a pinned result or result record needs space like a job, and can be rejected. Below
level 9, only producers are rejected, and only while memory or disk space is low.
"""

from collections.abc import Callable

from msgspec.structs import replace

from raftd.protocol.schema import replies as r
from raftd.protocol.schema.operations import Delete, Put, StoreResultRecord
from raftd.server.jobs.auth import permissions, quotas
from raftd.server.jobs.auth.users import User
from raftd.server.jobs.capacity import admission, sizes
from raftd.server.jobs.capacity.request_costs import Cost, Rejection
from raftd.server.jobs.containers.result_record_table import record_bytes
from raftd.server.jobs.model.job import Job, ResultRecord
from raftd.server.jobs.model.session import AnySession
from raftd.server.jobs.state import Queue
from raftd.server.jobs.workflows import parents_and_replacements


def add_result(queue: Queue, cost: Cost, job: Job, result: bytes) -> None:
    """Add the result of `job` to `cost`, if its tube retains it."""
    if job.tube.policy is not None and job.tube.policy.retain_ms:
        cost.other_bytes += len(result)
        if parents_and_replacements.find_result_reader(queue, job):
            cost.memory_bytes += sizes.PINNED_RESULT + len(result)


def admit_results(queue: Queue, session: AnySession, delete: Delete) -> Rejection | None:
    """Admit the results of a delete. After a rejection, all its jobs stay reserved."""
    if not queue.rules.enforces_limits:
        return None
    cost, payer = Cost(), admission.find_payer(queue, session)
    found = (permissions.find_reserved_job(queue, session, *held) for held in delete.jobs)
    for job in {job.id: job for job in found if isinstance(job, Job)}.values():
        add_result(queue, cost, job, delete.result)
        cost.remove_job(queue, job)
    return admission.admit(queue, payer, cost, is_started=True) if cost.other_bytes else None


def admit_record(
    queue: Queue,
    session: AnySession,
    cost: Cost,
    record: StoreResultRecord,
    put: Put,
    old: ResultRecord | None,
) -> Rejection | None:
    """Admit a record in place of `old`. It is pinned unless it is final. Its tube always counts."""
    cost.memory_bytes += sizes.TUBE * (put.tube not in queue.tubes)
    if not record.is_final:
        cost.memory_bytes += record_bytes(record.key.encode(), cost.body_bytes)
        cost.disk_bytes += cost.body_bytes
        if old is not None and old.keeper.owner is None:
            cost.memory_bytes -= record_bytes(old.key, len(old.body))
            cost.disk_bytes -= len(old.body)
    # A released worker does not mark the bookkeeping of a chord as a follow-up.
    claim = put.is_follow_up is not False
    is_started = record.is_final or admission.is_follow_up(queue, session, claim)
    return admission.admit(queue, admission.find_payer(queue, session), cost, is_started)


# -- below level 9 ------------------------------------------------------------------------------


def check_unique_put(queue: Queue, session: AnySession, cost: Cost) -> Rejection | None:
    """Check the size, space and quota of a put without charging it.

    This must precede the search for the unique key, which frees an expired key.
    """
    payer = admission.find_payer(queue, session)
    return admission.admit(queue, payer and payer.copy(), replace(cost, growth={}), False)


def run_schedule(
    queue: Queue, payer: User | None, size_bytes: int, put: Callable[[], Rejection | None]
) -> Rejection | None:
    """Check the quota, and then `put` the job. Any other rejection is reported as a full tube."""
    if payer is not None and not quotas.has_quota(payer, 1, size_bytes, queue.now_ms):
        return r.OverQuota()
    is_rejected = put() is not None
    if payer is not None and not (is_rejected and queue.rules.charges_only_new_jobs):
        quotas.charge(payer, 1, size_bytes, queue.now_ms)
    return r.TubeFull() if is_rejected else None
