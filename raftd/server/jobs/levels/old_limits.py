"""The limits on memory below feature level 9, and their remnants at level 9.

The state machine does not know the memory limit. The leader measures the state, and appends entries
that report low memory and evict data. The tables of keys and results have fixed sizes.
"""

from itertools import islice

from raftd.common.limits import SMALL_RESULT_BYTES
from raftd.protocol.schema import replies as r
from raftd.protocol.schema.commands import Evict, LowMemory
from raftd.server.jobs.auth import quotas
from raftd.server.jobs.auth.users import User
from raftd.server.jobs.capacity import allowances
from raftd.server.jobs.capacity.request_costs import Cost, Rejection
from raftd.server.jobs.containers.idempotency_keys import IdempotencyKeys
from raftd.server.jobs.policies import overflow_and_dead_letters
from raftd.server.jobs.policies.retained_results import FinishedJob, FinishedJobs
from raftd.server.jobs.state import Queue

#: The allowance for started work at level 9, in sixteenths of the memory limit.
WORK_SHARE = 4
#: The maximum numbers of idempotency keys and of results.
MAX_KEYS = MAX_RESULTS = 100_000
#: The maximum total size of the results, without and with `Rules.has_large_results`.
_MAX_SMALL_RESULTS_BYTES, _MAX_RESULTS_BYTES = 16 << 20, 128 << 20
#: Maximum number of keys or results that one insertion evicts, to bound the work per entry.
MAX_EVICTIONS = 16
#: While the total size is too high, a large result evicts one more result per this number of
#: bytes above `SMALL_RESULT_BYTES`.
_BYTES_PER_EVICTION = SMALL_RESULT_BYTES // MAX_EVICTIONS


def admit(
    queue: Queue, payer: User | None, cost: Cost, is_started: bool, bulk: list[int] | None
) -> Rejection | None:
    """Admit a request, with the arguments of `admission.admit`. A quota counts only the bodies."""
    if not is_started and (queue.is_disk_space_low or queue.is_memory_low):
        return r.OutOfMemory()
    if bulk is not None:
        if not overflow_and_dead_letters.has_room_in_all(queue, cost.growth):
            return r.TubeFull()
        has_quota = payer is None or quotas.try_charge_each(payer, bulk, queue.now_ms)
        return None if has_quota else r.OverQuota()
    if payer is not None and not quotas.has_quota(payer, cost.jobs, cost.body_bytes, queue.now_ms):
        return r.OverQuota()
    # `has_quota` ignores a debt of jobs if a request creates none. These levels do not.
    if payer is not None and not cost.jobs and quotas.owes_jobs(payer, queue.now_ms):
        return r.OverQuota()
    fits = overflow_and_dead_letters.make_room_in_all(queue, cost.growth) or (
        is_started
        and cost.may_overfill
        and allowances.fit_in_tubes(queue.policies.tubes, cost.growth)
    )
    if payer is not None and (fits or not queue.rules.charges_only_new_jobs):
        quotas.charge(payer, cost.jobs, cost.body_bytes, queue.now_ms)
    return None if fits else r.TubeFull()


def find_max_stored_bytes(space: allowances.Space) -> int:
    """Return the equivalent of `Space.max_stored_bytes` at level 9."""
    return space.memory_base_bytes + allowances.share_of(space.limit_bytes, WORK_SHARE)


def limit_errors(queue: Queue, id: int) -> None:
    """Remove the error that a job has just received, if low memory leaves no room for it."""
    errors = queue.clients.errors
    if queue.is_memory_low and errors.size_bytes > queue.low_memory.max_error_bytes:
        del errors[id]


# -- the tables of keys and results -------------------------------------------------------------


def trim_keys(keys: IdempotencyKeys, now_ms: int) -> None:
    """Evict the oldest keys that have expired or exceed `MAX_KEYS`."""
    for _ in range(MAX_EVICTIONS):
        if len(keys.used) > MAX_KEYS:
            keys.forget(next(iter(keys.used)))
        elif not keys.remove_expired(now_ms):
            return


def store_result(queue: Queue, id: int, job: FinishedJob) -> None:
    """Store a result, which has neither an owner nor a parent."""
    max_bytes = _MAX_RESULTS_BYTES if queue.rules.has_large_results else _MAX_SMALL_RESULTS_BYTES
    queue.policies.finished.add(id, job._replace(owner="", parent=0))
    trim_results(queue.policies.finished, job, max_bytes)


def trim_results(table: FinishedJobs, added: FinishedJob, max_bytes: int) -> None:
    """Evict the oldest results that have expired or exceed the limits, after one was `added`."""
    for _ in range(MAX_EVICTIONS):
        id, oldest = next(iter(table.jobs.items()))
        fits = len(table.jobs) <= MAX_RESULTS and table.bytes <= max_bytes
        if fits and added.finished_ms < oldest.until_ms:
            return
        table.forget(id)
    for _ in range((len(added.result) - SMALL_RESULT_BYTES) // _BYTES_PER_EVICTION):
        if table.bytes > max_bytes:
            table.forget(next(iter(table.jobs)))


# -- the leader's entries -----------------------------------------------------------------------


def apply_memory_entry(queue: Queue, entry: LowMemory | Evict) -> None:
    if queue.rules.enforces_limits:
        return
    if isinstance(entry, LowMemory):
        queue.low_memory = entry
        return
    for key in list(islice(queue.keys.used, max(0, entry.keys))):
        queue.keys.forget(key)
    for id in list(islice(queue.policies.finished.jobs, max(0, entry.results))):
        queue.policies.finished.forget(id)
