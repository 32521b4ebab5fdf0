"""An estimate of the memory that the queue's state uses, computed in constant time.

The resident size of the process is unsuitable for a limit, because it does not fall when jobs are
deleted. The estimate is an upper bound even for a state that was loaded from a snapshot, in which
no objects are shared. It omits about 15 KB that an empty state needs too. The audit log, the
outcomes of removed jobs and the records of completed schedules have their own bounds, and do not
count toward the limit.

Large bodies that a node has not yet written to disk do not count either, because they differ
between nodes. A node with too many of them rejects the puts of its own clients.
"""

from raftd.server.jobs.capacity import abandoned_sets, sizes
from raftd.server.jobs.capacity.allowances import COUNTED_RESULT_SETS_SHARE, Usage, share_of
from raftd.server.jobs.state import Queue


def measure(queue: Queue, usage: Usage | None = None) -> Usage:
    """Estimate the queue's memory and disk use, overwrite the sizes in `usage`, and return it.

    `usage` defaults to `queue.usage`, against which puts are checked. All nodes compute the same
    numbers. Evictable data (results, errors and idempotency keys) is left out, with one exception:
    `usage.queue_bytes` includes the results that parent jobs and chords are collecting, unless they
    are abandoned, for up to 12/16 of the memory limit.
    """
    bodies, policies, clients, counts = queue.bodies, queue.policies, queue.clients, queue.counts
    kept, large_bytes = queue.kept, bodies.stored_bytes + bodies.resident_bytes
    tube_count = len(queue.tubes)
    stored_bytes = queue.jobs.count * sizes.JOB + tube_count * sizes.TUBE
    stored_bytes += bodies.total_bytes - large_bytes
    # Sessions, and the growth of jobs that run or fail.
    other_bytes = len(clients.sessions) * sizes.SESSION + queue.watches * sizes.WATCH
    other_bytes += clients.set_tubes * sizes.SET_TUBE
    for gateway in queue.gateways.values():
        other_bytes += len(gateway.sessions) * sizes.CONNECTION
    has_margins = queue.rules.enforces_limits
    if queue.rules.takes_turns:
        other_bytes += (tube_count + queue.workflows.group_count) * sizes.TURN
    # This runs after each entry, so skip the tables that are empty.
    if queue.activities:
        other_bytes += queue.activities * sizes.ACTIVITY + counts.reserved * sizes.RESERVATION
        if has_margins:
            other_bytes += queue.activities * sizes.ACTIVITY_MARGIN
        if queue.tracking.without_room:
            other_bytes += len(queue.tracking.without_room) * sizes.WITHOUT_ROOM
        if retries := queue.ready_retries:
            other_bytes += retries * sizes.READY_RETRY
            other_bytes += min(retries, tube_count) * sizes.TUBE_RETRIES
    if large_bytes:
        stored_bytes += (len(bodies.resident) + bodies.stored_jobs) * sizes.LARGE_BODY
    if counts.delayed:
        records = queue.result_records
        count = records.expiring.count
        stored_bytes += count * (sizes.RESULT_RECORD - sizes.JOB) + records.key_bytes
        stored_bytes -= records.kept_bytes
        if count and queue.rules.has_budgets:
            stored_bytes -= len(records.by_tube) * sizes.TUBE
            other_bytes -= len(records.by_tube) * sizes.TURN * (queue.rules.takes_turns)
        other_bytes += (counts.delayed - count) * (sizes.TIMER + has_margins * sizes.DELAYED)
    if counts.buried and has_margins:
        other_bytes += counts.buried * sizes.BURIED
    if queue.tracking.cancelled and has_margins:
        other_bytes += len(queue.tracking.cancelled) * sizes.CANCELLED
    side_tables, workflows = queue.side_tables.totals, queue.workflows
    if side_tables.size_bytes:
        other_bytes += side_tables.size_bytes - side_tables.put_bytes - kept.errors.size_bytes
        stored_bytes += side_tables.put_bytes + workflows.child_count * sizes.CHILD
        if queue.space.swept_id is None:  # see `levels/upgrade_sweep.py`
            stored_bytes += len(policies.unique) * sizes.UNIQUE_KEY + policies.unique_key_bytes
    if workflows.group_count:
        tubes = min(tube_count, workflows.group_count)
        stored_bytes += workflows.group_count * sizes.GROUP + workflows.group_name_bytes
        stored_bytes += tubes * sizes.TUBE_GROUPS
        other_bytes += tubes * sizes.TUBE_GROUPS_MARGIN * has_margins
    if policies.last_version:
        stored_bytes += len(policies.tubes) * sizes.POLICY
        stored_bytes += len(policies.declarations) * sizes.DECLARATION
        stored_bytes += policies.lasting.size_bytes + policies.finished.lasting_bytes
        stored_bytes += policies.history.draft_bytes
    if queue.schedules.by_name:
        stored_bytes += len(queue.schedules.by_name) * sizes.SCHEDULE + queue.schedules.body_bytes
    if queue.access.is_enabled:
        access = queue.access
        other_bytes += len(access.users) * sizes.USER
        other_bytes += access.grants_and_tokens * sizes.GRANT_OR_TOKEN
    usage = usage or queue.usage
    usage.queue_bytes = usage.job_bytes = stored_bytes + other_bytes
    if kept.result_sets.size_bytes and queue.rules.has_budgets:
        max_bytes = share_of(queue.space.limit_bytes, COUNTED_RESULT_SETS_SHARE)
        set_bytes = kept.result_sets.size_bytes + kept.result_sets.tube_bytes
        usage.queue_bytes += min(set_bytes - abandoned_sets.count_exempt_bytes(queue), max_bytes)
    elif kept.result_sets.size_bytes:
        usage.queue_bytes += policies.finished.pinned_bytes
        stored_bytes += policies.finished.pinned_bytes
    usage.stored_bytes = stored_bytes
    usage.disk_bytes = stored_bytes + large_bytes - kept.large_bytes
    return usage


def estimate_shared_bytes(queue: Queue) -> int:
    """Return the memory of the replicated state: jobs, sessions, results, errors and keys.

    It is the same on every node.
    """
    return measure(queue, Usage()).job_bytes + _estimate_kept_bytes(queue)


def estimate_uncounted_bytes(queue: Queue) -> int:
    """Return the bytes of evictable data in memory that do not count toward the memory limit.

    That is all results, errors and idempotency keys, minus the part that does count: the results
    that parent jobs and chords are collecting, unless abandoned, for up to 12/16 of the limit.
    """
    usage = queue.usage
    return _estimate_kept_bytes(queue) - (usage.queue_bytes - usage.job_bytes)


def _estimate_kept_bytes(queue: Queue) -> int:
    kept = queue.kept
    return kept.size_bytes + (kept.tube_bytes if queue.rules.has_budgets else 0)


def estimate_bytes(queue: Queue) -> int:
    """Return the memory that the queue's state uses on this node.

    This is the replicated state, plus the audit log, completed schedules, and large job bodies that
    are not yet in their files.
    """
    records = len(queue.access.records) + len(queue.access.tube_audit_records)
    local_bytes = sizes.EMPTY_TABLES + records * sizes.AUDIT_RECORD + queue.bodies.resident_bytes
    local_bytes += len(queue.schedules.completed) * sizes.SCHEDULE
    return estimate_shared_bytes(queue) + local_bytes
