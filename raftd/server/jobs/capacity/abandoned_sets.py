"""Finding the result sets that nothing will read soon (docs/reference/limits.md: Kept data).

A result set holds the results that one parent job or Celery chord is collecting. Its memory counts
toward the limit, so that producers wait until the parent has run and freed it. If the parent never
runs, producers would be rejected forever. An *abandoned* result set therefore does not count, and
is evicted when jobs need its space. Until then, a parent that is replayed still finds its results.

A result set is abandoned if its parent is dead or buried, or if it is *idle*: it has received no
result for an hour. The missing results may belong to jobs in a long backlog, so idle result sets
still count in proportion to the backlog.
"""

from raftd.server.jobs.capacity import sizes
from raftd.server.jobs.capacity.allowances import COUNTED_RESULT_SETS_SHARE, MIN_SHARE, share_of
from raftd.server.jobs.containers.result_sets import ResultSet
from raftd.server.jobs.model.job import JobState
from raftd.server.jobs.state import Queue

#: The time without a new result after which a result set is idle.
IDLE_MS = 3_600_000
#: Bytes of idle result sets that count toward the limit for each queued job. With a backlog of 1/16
#: of the limit, idle result sets count as fully as active ones.
_IDLE_BYTES_PER_JOB = COUNTED_RESULT_SETS_SHARE * sizes.JOB


def count_exempt_bytes(queue: Queue) -> int:
    """Return the bytes of uncollected results that do not count toward the memory limit.

    These are the results that parent jobs and chords are collecting, but will not read soon. If a
    parent is dead or buried, all its results are exempt. Those of parents and chords without a new
    result for an hour may only be waiting for a backlog. Their exempt total therefore shrinks, down
    to 0, by a fixed amount for each ready or reserved job. Below feature level 11, return 0.

    This first updates which parents and chords are marked as abandoned.
    """
    _classify_changed(queue)  # at all levels, so that an upgrade need not visit them all
    if not queue.rules.exempts_abandoned_sets:
        return 0
    result_sets, counts = queue.result_sets, queue.counts
    idle_store_bytes = max(
        0, queue.kept.result_sets.tube_bytes - result_sets.active.count * sizes.RECORD_TUBE
    )
    dead_letters = max(0, queue.policies.dead - counts.buried)
    backlog = max(0, counts.ready + counts.blocked + counts.reserved - dead_letters)
    idle_bytes = result_sets.idle_bytes + idle_store_bytes
    return result_sets.stopped_bytes + max(0, idle_bytes - backlog * _IDLE_BYTES_PER_JOB)


def find_displaced(queue: Queue) -> ResultSet | None:
    """Return an abandoned result set to evict because jobs need its memory, or None. Do not evict.

    A result set is the results that one parent job or chord needs. It is abandoned if the parent is
    dead or buried, or no result has arrived for an hour. Return None unless all of these hold:

    - The feature level is at least 11.
    - Jobs plus all result sets, which count for at most 12/16 of the memory limit, exceed the
      limit.
    - The abandoned result sets together take more than 1/16 of the limit.

    Choose the largest of those with a dead or buried parent, or else the largest abandoned one.
    """
    result_sets, pool, limit_bytes = (
        queue.result_sets,
        queue.kept.result_sets,
        queue.space.limit_bytes,
    )
    set_bytes = min(
        pool.size_bytes + pool.tube_bytes, share_of(limit_bytes, COUNTED_RESULT_SETS_SHARE)
    )
    if (
        not queue.rules.exempts_abandoned_sets
        or queue.usage.job_bytes + set_bytes <= limit_bytes
        or result_sets.stopped_bytes + result_sets.idle_bytes <= share_of(limit_bytes, MIN_SHARE)
    ):
        return None
    return result_sets.by_key[result_sets.abandoned.at(result_sets.abandoned.count - 1)[-1]]


def find_next_idle_ms(queue: Queue) -> int | None:
    """Return the earliest log time at which a result set will have had no new result for an hour.

    A result set is the results that one parent job or chord needs. The time can be in the past.
    This first updates which result sets are marked as abandoned (for example because the parent is
    dead), and ignores those. Return None if no other exists, or below feature level 11.
    """
    _classify_changed(queue)
    oldest = queue.result_sets.active.min()
    return oldest[0] + IDLE_MS if oldest and queue.rules.exempts_abandoned_sets else None


def abandon_next_idle(queue: Queue) -> bool:
    """Mark the longest-idle result set as abandoned, if it has had no new result for an hour.

    A result set is the results that one parent job or chord needs. Once abandoned, it can be
    evicted to make room for jobs. Any that have been idle for exactly as long are marked too.
    Return whether any was marked.
    """
    idle_ms, result_sets = find_next_idle_ms(queue), queue.result_sets
    if idle_ms is None or queue.now_ms < idle_ms:
        return False
    queue.space.idle_before_ms = idle_ms - IDLE_MS + 1
    while (oldest := result_sets.active.min()) and oldest[0] < queue.space.idle_before_ms:
        result_sets.mark_abandoned(result_sets.by_key[oldest[1]], is_stopped=False)
    return True


def _classify_changed(queue: Queue) -> None:
    """Mark each result set that has changed since the last call as active or abandoned.

    A result set is the results that one parent job or chord needs. It is abandoned if the parent is
    dead, buried or gone, or its newest result is older than `Space.idle_before_ms`. This uses only
    data that snapshots contain, so a restarted node reaches the same result.
    """
    result_sets = queue.result_sets
    for key in result_sets.changed:
        changed = result_sets.by_key[key]
        if not key[0] and _is_parent_stopped(queue, key[1]):
            result_sets.mark_abandoned(changed, is_stopped=True)
        elif (time_ms := _find_newest_ms(queue, changed)) < queue.space.idle_before_ms:
            result_sets.mark_abandoned(changed, is_stopped=False)
        else:
            result_sets.mark_active(changed, time_ms)
    result_sets.changed.clear()


def _is_parent_stopped(queue: Queue, id: int) -> bool:
    job = queue.jobs.get(id)
    if job is None or id not in queue.workflows.parents:
        return True
    return job.state is JobState.BURIED or queue.policy_record(job).dead_reason != ""


def _find_newest_ms(queue: Queue, results: ResultSet) -> int:
    """Return the log time at which the newest of the `results` of one parent or chord was stored.

    For a chord, that is one lookup. A parent's children can finish in any order, so for a parent
    this scans all results, and caches the time in `results`.
    """
    if results.key[0]:
        return queue.jobs[results.newest_id].created_ms
    if results.finished_ms is None:
        finished = queue.policies.finished.jobs
        results.finished_ms = max(finished[id].finished_ms for id in results.ids)
    return results.finished_ms
