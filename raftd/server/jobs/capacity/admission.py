"""The checks that accept or reject a request that adds data to the queue.

They cover the job size, memory, disk space, the user's quota and the size limits of tubes. Every
such request must pass through `admit`. Otherwise, a client could use it to exceed a limit.
"""

from raftd.protocol.schema import replies as r
from raftd.protocol.schema.operations import Put
from raftd.server.jobs.auth import quotas
from raftd.server.jobs.auth.users import User
from raftd.server.jobs.capacity import allowances, depths, headroom, released_clients
from raftd.server.jobs.capacity.request_costs import Cost, Rejection
from raftd.server.jobs.levels import old_limits
from raftd.server.jobs.model.session import AnySession
from raftd.server.jobs.policies import overflow_and_dead_letters
from raftd.server.jobs.state import Queue


def find_payer(queue: Queue, session: AnySession) -> User | None:
    """Return the session's user if authentication is on and they have a quota, otherwise None."""
    access = queue.access
    return access.find_payer(session.login, queue.now_ms) if access.is_enabled else None


def is_follow_up(queue: Queue, session: AnySession, claim: bool | None = None) -> bool:
    """Return whether a put comes from a running task, and may therefore exceed the space limits.

    `claim` is whether the client has marked the put as coming from a task:

    - None (not specified): return whether the session has a reserved job.
    - False: return False.
    - True: return whether the user has the right to reserve jobs. No reserved job is required,
      because Celery deletes a job before its task runs.

    Below feature level 9, always return False.
    """
    if not queue.rules.enforces_limits:
        return False
    if claim is None:
        return session.reserved.count > 0
    return claim and queue.access.may_work(session.login, queue.now_ms)


def rejects_producers(queue: Queue) -> bool:
    """Return whether memory or disk space is low, so that even small puts of producers fail."""
    return queue.is_disk_space_low or queue.low_memory.is_low


def is_at_limit(queue: Queue, cost: Cost) -> bool:
    """Return whether a request of size `cost` would take the queue beyond its memory limit.

    While memory or disk space is already low, return True for any request.
    """
    size_bytes = queue.usage.queue_bytes + cost.memory_bytes
    return 0 < queue.space.limit_bytes < size_bytes or rejects_producers(queue)


def is_from_producer(queue: Queue, session: AnySession | None, put: object) -> bool:
    """Return whether `put` is new work from a producer, which is rejected first when space is low.

    Return False if it comes from a running task. From feature level 9, also return False if it
    stores a framework's result, or if its unique key is taken and it does not replace that job.
    Below that level, these two always count as new work.

    A node calls this before the put is in the log, so `session` may be None. The put then comes
    from a running task only if its client has marked it so.
    """
    claim = None
    if isinstance(put, Put):
        if (unique := put.unique) is not None and (
            released_clients.is_result_record(put)
            or (not unique.replaces and (put.tube, unique.key) in queue.policies.unique)
            or queue.policies.lasting.find_holder(put.tube, unique.key, queue.now_ms)
        ):
            return not queue.rules.enforces_limits
        claim = put.is_follow_up
    return not (claim if session is None else is_follow_up(queue, session, claim))


def admit_put(
    queue: Queue,
    session: AnySession,
    cost: Cost,
    claim: bool | None = None,
    running_job: int = 0,
    bulk: list[int] | None = None,
) -> Rejection | None:
    """Check a session's put against all limits. Return None if it is accepted, or the error reply.

    This inserts no job. It adds `cost` to the queue's size and charges the user's quota. If a tube
    is full and its policy allows it, old jobs are evicted to make room.

    A put from a running task may use extra room beyond the memory and disk limits. `claim` is
    whether the client has marked the put as coming from a task; True counts only if the user may
    reserve jobs. With None, a session that has a reserved job counts as a task. `running_job` is
    the id of the task's job, by default the session's only reserved job. The later its stage in a
    pipeline, the more room it has.

    To check several puts together, pass their total as `cost` and their body sizes as `bulk`. They
    are accepted only if all fit without evicting a job. Otherwise, nothing changes.
    """
    # Most puts come from a producer without users, for which both calls can be skipped.
    is_started = (claim or session.reserved.count > 0) and is_follow_up(queue, session, claim)
    payer = find_payer(queue, session) if queue.access.is_enabled else None
    if is_started and not running_job and session.reserved.count == 1:
        _, running_job = session.reserved.at(0)
    return admit(queue, payer, cost, is_started, running_job, bulk)


def admit(
    queue: Queue,
    payer: User | None,
    cost: Cost,
    is_started: bool,
    running_job: int = 0,
    bulk: list[int] | None = None,
) -> Rejection | None:
    """Check a request against all limits. Return None if it is accepted, or the error reply.

    This inserts no job. It adds `cost` to the queue's size, and charges the quota of `payer`, if
    any. If a tube is full and its policy allows it, old jobs are evicted to make room. A rejection
    for lack of memory is recorded, and can cause later puts of producers to be rejected too.

    `is_started` means that a running task sends the request, which may then use extra room beyond
    the memory and disk limits. Later stages of a pipeline have more room, so pass the id of the
    task's job as `running_job`. If space is short, this then sets `cost.depth` to the stage of the
    new jobs, which the caller must store with `depths.record`.

    To check several puts together, pass their total as `cost` and their body sizes as `bulk`. They
    are accepted only if all fit without evicting a job. Otherwise, nothing changes (I51).
    """
    if cost.largest_bytes > queue.settings.max_job_size:
        return r.JobTooBig()
    if not queue.rules.enforces_limits:
        return old_limits.admit(queue, payer, cost, is_started, bulk)
    usage, memory_bytes = queue.usage, cost.memory_bytes
    is_near_limit = 0 < queue.space.limit_bytes < usage.queue_bytes + memory_bytes
    # This is `is_at_limit`, without the cost of a call for each put.
    if is_near_limit or queue.is_disk_space_low or queue.low_memory.is_low:
        depth = 0
        if is_started and running_job and queue.rules.has_depths:
            depth = queue.workflows.depths.get(running_job) or 0
            cost.depth = depths.choose(cost, depth)
            memory_bytes = cost.total_memory_bytes
            depth = max(depth, headroom.find_depth(queue, running_job))
        if rejection := _check_space(queue, cost, is_started, depth, is_trial=bulk is not None):
            return rejection
    if bulk is not None:
        if not overflow_and_dead_letters.has_room_in_all(queue, cost.growth):
            return r.TubeFull()
        if payer is not None and not quotas.try_charge_each(payer, bulk, queue.now_ms):
            return r.OverQuota()
    else:
        size_bytes, tubes = cost.body_bytes + cost.other_bytes, queue.policies.tubes
        if payer is not None and not quotas.has_quota(payer, cost.jobs, size_bytes, queue.now_ms):
            return r.OverQuota()
        if tubes and not (
            overflow_and_dead_letters.make_room_in_all(queue, cost.growth)
            or (is_started and cost.may_overfill and allowances.fit_in_tubes(tubes, cost.growth))
        ):
            return r.TubeFull()
        if payer is not None:
            quotas.charge(payer, cost.jobs, size_bytes, queue.now_ms)
    usage.queue_bytes += memory_bytes
    usage.stored_bytes += memory_bytes
    usage.disk_bytes += memory_bytes + cost.disk_bytes
    return None


def admit_record(queue: Queue, session: AnySession, cost: Cost) -> Rejection | None:
    """Check a request to store a framework's result. Return None if accepted, or the error reply.

    It is rejected if it is too big or its tube is full. After `Cost.store_as_record`, it is never
    rejected for lack of memory or disk space: older results are evicted later instead.

    An accepted result is charged to the user's quota, but not stored here. An exhausted quota
    rejects it only if the user lacks the right to reserve jobs, so that workers lose no result.
    """
    if not queue.access.may_work(session.login, queue.now_ms):
        return admit(queue, find_payer(queue, session), cost, is_started=False)
    rejection = admit(queue, None, cost, is_started=True)
    if rejection is None:
        charge_debt(queue, session, cost.body_bytes + cost.other_bytes)
    return rejection


def charge_debt(queue: Queue, session: AnySession, size_bytes: int) -> None:
    """Charge `size_bytes` to the quota of the session's user, even if the quota is used up.

    This is for results, which must not be rejected. The user's next puts are rejected instead,
    until the quota has recovered. Nothing changes if the user has no quota.
    """
    if size_bytes and (payer := find_payer(queue, session)) is not None:
        quotas.charge(payer, 0, size_bytes, queue.now_ms)


def _check_space(
    queue: Queue, cost: Cost, is_started: bool, depth: int, is_trial: bool
) -> Rejection | None:
    """Return an error reply if a request does not fit into memory or on disk, otherwise None.

    A producer's request is `OutOfMemory` if it would exceed the memory limit, or if it needs memory
    or disk space while that resource is marked as low. A request from a running task (`is_started`)
    is rejected only beyond some extra room above the limits, which grows with `depth`, the task's
    stage in its pipeline. A request that adds no bytes always fits. One that alone exceeds the
    memory limit is `JobTooBig`.

    Unless `is_trial`, a rejection sets a flag: `usage.has_rejected` if a producer lacked memory, or
    `space.is_exhausted` if a running task lacked memory or disk space.
    """
    space, usage = queue.space, queue.usage
    memory_bytes = cost.total_memory_bytes
    disk_bytes = memory_bytes + cost.disk_bytes
    needs_memory = memory_bytes > 0 and space.limit_bytes > 0
    needs_disk = disk_bytes > 0 and queue.is_disk_space_low
    if needs_memory and cost.memory_bytes > space.limit_bytes:
        return r.JobTooBig()  # it would not even fit in an empty queue
    if is_started:
        max_bytes = (
            space.max_stored_bytes
            if queue.rules.has_budgets
            else old_limits.find_max_stored_bytes(space)
        )
        max_bytes += depths.find_extension_bytes(max_bytes - space.memory_base_bytes, depth)
        max_disk_bytes = space.max_disk_bytes
        max_disk_bytes += depths.find_extension_bytes(space.disk_allowance_bytes, depth)
        lacks_memory = needs_memory and usage.stored_bytes + memory_bytes > max_bytes
        lacks_disk = needs_disk and usage.disk_bytes + disk_bytes > max_disk_bytes
        space.is_exhausted |= (lacks_memory or lacks_disk) and not is_trial
    else:
        lacks_memory = needs_memory and (
            queue.low_memory.is_low or usage.queue_bytes + memory_bytes > space.limit_bytes
        )
        lacks_disk = needs_disk
        usage.has_rejected |= lacks_memory and not is_trial
    if lacks_memory or lacks_disk:
        return queue.reject_for_lack_of("memory" if lacks_memory else "disk")
    return None
