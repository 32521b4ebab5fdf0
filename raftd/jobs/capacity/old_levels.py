"""The rules for space below feature level 10. They are frozen: do not change this module.

A cluster applies them during an upgrade, and a node when it replays an old log. Each entry must
have the same effect as in the version that has written it (`tests/released/test_replay.py`).

Below level 9, the leader reports low memory and evicts data with entries of its own. At level 9,
pinned results count as part of the queue, and all other kept data shares one budget.
"""

from __future__ import annotations

from heapq import heapify, heappop, heappush
from math import inf

from msgspec.structs import replace

from raftd.jobs.auth import permissions, quotas
from raftd.jobs.auth.users import User
from raftd.jobs.capacity import (
    allowances,
    framework_results,
    kept_data_removal,
    memory_and_disk_limits,
    memory_estimate,
    released_clients,
    sizes,
)
from raftd.jobs.capacity.framework_results import MAX_LIFETIME_MS
from raftd.jobs.capacity.kept_data import Holding, Pool
from raftd.jobs.capacity.request_costs import Cost, Rejection
from raftd.jobs.containers.value_table import value_bytes
from raftd.jobs.model.job import Job, Keeping, Value
from raftd.jobs.model.session import AnySession
from raftd.jobs.policies import overflow_and_dead_letters
from raftd.jobs.state import Queue
from raftd.jobs.workflows import parents_and_replacements
from raftd.schema import replies as r
from raftd.schema.commands import Evict, LowMemory
from raftd.schema.levels import ADMISSION_LEVEL, MEMORY_LIMIT_LEVEL, QUOTA_CHARGES_LEVEL
from raftd.schema.operations import Delete, Put
from raftd.schema.tube_purposes import RESULT_TUBE_PREFIX, VALUE_DELAY_S

# Divisors of the memory limit: the allowance for started work, and the shares of kept data.
_WORK_DIVISOR, _MAX_KEPT_DIVISOR, _MIN_KEPT_DIVISOR = 4, 2, 8
#: Below level 9, while memory is low, idempotency keys and results are each reduced to this
#: fraction of the limit. Otherwise an empty queue could reject puts forever.
_RETAINED = 1 / 4
#: Maximum number of keys, and of results, that one `Evict` removes.
_MAX_EVICTIONS = 2_000

# -- admission ----------------------------------------------------------------------------------


def admit(
    queue: Queue, payer: User | None, cost: Cost, is_started: bool, run: list[int] | None = None
) -> Rejection | None:
    """See `admission.admit`."""
    if cost.largest_bytes > queue.settings.max_job_size:
        return r.JobTooBig()
    level, usage = queue.level, queue.usage
    size_bytes, memory_bytes = cost.body_bytes, cost.memory_bytes
    is_low = queue.is_disk_space_low or queue.low_memory.is_low
    if level < ADMISSION_LEVEL:
        if not is_started and is_low:
            return r.OutOfMemory()
    else:
        size_bytes += cost.other_bytes
        is_near_limit = 0 < queue.space.limit_bytes < usage.queue_bytes + memory_bytes
        if (is_near_limit or is_low) and (
            rejection := _check_space(queue, cost, is_started, is_trial=run is not None)
        ):
            return rejection
    if run is not None:
        if not overflow_and_dead_letters.has_room_in_all(queue, cost.growth):
            return r.TubeFull()
        if payer is not None and not quotas.try_charge_each(payer, run, queue.now_ms):
            return r.OverQuota()
    else:
        if payer is not None and not quotas.has_quota(payer, cost.jobs, size_bytes, queue.now_ms):
            return r.OverQuota()
        tubes = queue.policies.tubes
        fits = (
            not tubes
            or overflow_and_dead_letters.make_room_in_all(queue, cost.growth)
            or (is_started and cost.may_overfill and allowances.fit_in_tubes(tubes, cost.growth))
        )
        if payer is not None and (fits or level < QUOTA_CHARGES_LEVEL):
            quotas.charge(payer, cost.jobs, size_bytes, queue.now_ms)
        if not fits:
            return r.TubeFull()
    if level >= ADMISSION_LEVEL:
        usage.queue_bytes += memory_bytes
        usage.stored_bytes += memory_bytes
        usage.disk_bytes += memory_bytes + cost.disk_bytes
    return None


def _check_space(queue: Queue, cost: Cost, is_started: bool, is_trial: bool) -> Rejection | None:
    space, usage = queue.space, queue.usage
    memory_bytes, disk_bytes = cost.memory_bytes, cost.memory_bytes + cost.disk_bytes
    needs_memory = memory_bytes > 0 and space.limit_bytes > 0
    needs_disk = disk_bytes > 0 and queue.is_disk_space_low
    if needs_memory and memory_bytes > space.limit_bytes:
        return r.JobTooBig()
    if is_started:
        max_bytes = space.memory_base_bytes + space.limit_bytes // _WORK_DIVISOR
        is_rejected = (needs_memory and usage.stored_bytes + memory_bytes > max_bytes) or (
            needs_disk and usage.disk_bytes + disk_bytes > space.max_disk_bytes
        )
        space.is_exhausted |= is_rejected and not is_trial
    else:
        lacks_memory = needs_memory and (
            queue.low_memory.is_low or usage.queue_bytes + memory_bytes > space.limit_bytes
        )
        usage.has_rejected |= lacks_memory and not is_trial
        is_rejected = lacks_memory or needs_disk
    return r.OutOfMemory() if is_rejected else None


def check_unique_put(queue: Queue, payer: User | None, cost: Cost) -> Rejection | None:
    """Check the size, space and quota of a put without charging it.

    Below feature level 9, this precedes the search for the unique key, which frees an expired key.
    """
    return admit(queue, payer and payer.copy(), replace(cost, growth={}), False)


def admit_plan(queue: Queue, growth_bytes: int) -> Rejection | None:
    """Admit the growth of a schedule below level 9."""
    return r.OutOfMemory() if queue.is_memory_low and growth_bytes > 0 else None


def add_result(queue: Queue, cost: Cost, job: Job, result: bytes) -> None:
    """Add the result of `job` to `cost`, if its tube retains it."""
    if job.tube.policy is not None and job.tube.policy.retain_ms:
        cost.other_bytes += len(result)
        if parents_and_replacements.find_result_reader(queue, job):
            cost.memory_bytes += sizes.PINNED_RESULT + len(result)


def admit_results(
    queue: Queue, session: AnySession, payer: User | None, delete: Delete
) -> Rejection | None:
    """Admit the results of a delete. After a rejection, all its jobs stay reserved."""
    if queue.level < ADMISSION_LEVEL:
        return None
    cost = Cost()
    found = (permissions.find_reserved_job(queue, session, *held) for held in delete.jobs)
    for job in {job.id: job for job in found if isinstance(job, Job)}.values():
        add_result(queue, cost, job, delete.result)
        cost.remove_job(queue, job)
    return admit(queue, payer, cost, is_started=True) if cost.other_bytes else None


def add_value(
    queue: Queue, cost: Cost, put: Put, key: bytes, is_pinned: bool, old: Value | None
) -> None:
    """Add the space for a value in place of `old`. Its tube counts even if it is not pinned."""
    cost.memory_bytes += sizes.TUBE * (put.tube not in queue.tubes)
    if is_pinned:
        cost.memory_bytes += value_bytes(key, cost.body_bytes)
        cost.disk_bytes += cost.body_bytes
        if old is not None and old.keeper.owner is None:
            cost.memory_bytes -= value_bytes(key, len(old.body))
            cost.disk_bytes -= len(old.body)


# -- errors -------------------------------------------------------------------------------------


def limit_errors(queue: Queue, id: int) -> None:
    """Remove the error that a job has just received, if low memory leaves no room for it."""
    errors = queue.clients.errors
    if queue.is_memory_low and errors.size_bytes > queue.low_memory.max_error_bytes:
        del errors[id]


def records_failures(queue: Queue) -> bool:
    """Return whether a job's history receives its failed attempts."""
    return queue.level >= MEMORY_LIMIT_LEVEL and not queue.is_memory_low


# -- the leader's entries below level 9 ---------------------------------------------------------


def find_memory_entry(queue: Queue, limit_bytes: int) -> LowMemory | Evict | None:
    """Return the entry that the state requires under the memory limit, or None."""
    used_bytes = memory_estimate.estimate_shared_bytes(queue)
    if not allowances.is_near_limit(used_bytes, limit_bytes, queue.is_memory_low):
        return LowMemory(False) if queue.is_memory_low else None
    if not queue.is_memory_low:
        return memory_and_disk_limits.restrict_growth(queue, limit_bytes)
    max_bytes, finished = int(limit_bytes * _RETAINED), queue.policies.finished
    keys = _count_excess(len(queue.keys.used), queue.keys.bytes, max_bytes)
    result_bytes = len(finished.jobs) * sizes.RESULT + finished.bytes
    results = _count_excess(len(finished.jobs), result_bytes, max_bytes)
    return Evict(keys, results) if keys or results else None


def apply_memory_entry(queue: Queue, entry: LowMemory | Evict) -> None:
    if queue.level >= ADMISSION_LEVEL:
        return
    if isinstance(entry, LowMemory):
        queue.low_memory = entry
    else:
        queue.keys.evict(entry.keys)
        queue.policies.finished.evict(entry.results)


def _count_excess(count: int, size_bytes: int, max_bytes: int) -> int:
    """Return how many of `count` items to evict so that their size approaches `max_bytes`."""
    if size_bytes <= max_bytes:
        return 0
    return min(count - count * max_bytes // size_bytes, _MAX_EVICTIONS)


# -- the end of an entry at level 9 -------------------------------------------------------------


def end_entry(queue: Queue, kept_before_bytes: int) -> None:
    """End an entry, at whose start the keys and unpinned results used `kept_before_bytes`."""
    removals = kept_data_removal.MAX_REMOVALS
    while removals and _remove_next_outdated(queue):
        removals -= 1
    memory_estimate.measure(queue)
    memory_and_disk_limits.update(queue, 16 // _WORK_DIVISOR)
    if _weigh(queue, queue.kept.keys, queue.kept.results) > _find_share(queue):
        _evict(queue, removals, kept_before_bytes)
        memory_estimate.measure(queue)
    queue.upkeep_due_ms = find_next_due_ms(queue)


def find_next_due_ms(queue: Queue) -> int | None:
    if (
        queue.values.unconverted
        or queue.policies.finished.releasing
        or _weigh(queue, queue.kept.keys, queue.kept.results) > _find_share(queue)
    ):
        return queue.now_ms
    first = queue.values.expiring.min()
    return first[0] if first is not None else None


def _remove_next_outdated(queue: Queue) -> bool:
    if kept_data_removal.expire_next_value(queue):
        return True
    now_ms, finished = queue.now_ms, queue.policies.finished
    if queue.values.unconverted:
        convert_next_value(queue)
    elif finished.releasing:
        finished.release_next()
    else:
        return queue.keys.remove_expired(now_ms) or finished.remove_expired(now_ms)
    return True


def _find_share(queue: Queue) -> float:
    limit = queue.space.limit_bytes
    room = min(limit // _MAX_KEPT_DIVISOR, limit - queue.usage.queue_bytes)
    return max(limit // _MIN_KEPT_DIVISOR, room) if limit else inf


def _weigh(queue: Queue, *parts: Pool | Holding) -> int:
    """Return the size of kept data. Its large bodies count only while disk space is low."""
    return sum(part.size_bytes + part.large_bytes * queue.is_disk_space_low for part in parts)


def _evict(queue: Queue, removals: int, before_bytes: int) -> None:
    """Evict the oldest items of the owners who hold most, until the kept data fits its share."""
    pools, share_bytes = (queue.kept.keys, queue.kept.results), _find_share(queue)

    def find_holdings(owner: str) -> list[Holding]:
        return [pool.holdings[owner] for pool in pools if owner in pool.holdings]

    names = pools[0].holdings.keys() | pools[1].holdings.keys()
    owners = [(-_weigh(queue, *find_holdings(owner)), owner) for owner in names]
    heapify(owners)
    renewals = kept_data_removal.MAX_RENEWALS
    while _weigh(queue, *pools) > share_bytes and (
        removals > 0 or pools[0].size_bytes + pools[1].size_bytes > before_bytes
    ):
        _, owner = heappop(owners)
        items = {kind: ids for each in find_holdings(owner) for kind, ids in each.items.items()}
        if kept_data_removal.evict_oldest(queue, items, can_renew=renewals > 0):
            removals -= 1
        else:
            renewals -= 1
        if holdings := find_holdings(owner):
            heappush(owners, (-_weigh(queue, *holdings), owner))


# -- values from before level 9 -----------------------------------------------------------------


def start_conversion(queue: Queue) -> None:
    names = (name for name in queue.tubes if name.startswith(RESULT_TUBE_PREFIX))
    queue.values.unconverted = sorted(names)


def convert_next_value(queue: Queue) -> int | None:
    """Convert the last delayed job of an unconverted tube and return its id, or finish the tube."""
    name = queue.values.unconverted[-1]
    last = queue.tubes[name].delayed.max() if name in queue.tubes else None
    if last is not None:
        job = queue.jobs[last[1]]
        record = queue.policy_record(job)
        key = record.unique.encode()
        is_convertible = job.activity.delay_ms >= VALUE_DELAY_S * 1_000 and not job.is_waiting
        if key and is_convertible and queue.values.find(name, key) is None:
            is_pinned = released_clients.is_needed_by_chord(name, record.unique, len(job.body))
            expires_ms = record.expires_ms or queue.now_ms + MAX_LIFETIME_MS
            framework_results.convert(
                queue, job, expires_ms, key, Keeping(None if is_pinned else "")
            )
            return job.id
    queue.values.unconverted.pop()
    return None
