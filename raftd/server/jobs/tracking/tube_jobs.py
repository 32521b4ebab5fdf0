"""Listing the jobs of a few tubes in id order, without a scan of the whole job table.

No index has that order, because it would slow down each put. The ids are collected from the queues
of the tubes and from the sessions, and then sorted. This pays only if they are a small share of all
jobs.
"""

from collections.abc import Collection, Iterable
from itertools import chain

from raftd.common.limits import MAX_SORTED_JOBS
from raftd.server.jobs.model.job import JobState
from raftd.server.jobs.model.tube import ReadableIndex, Tube
from raftd.server.jobs.state import Queue

#: The jobs of a tube that are in one of the given states.
type Part = tuple[Tube, Collection[JobState]]

#: A scan is faster unless the table has this many jobs for each job to sort.
_MIN_JOBS_PER_SORTED = 4
#: The queues of this many tubes take about 2 ms to find.
_MAX_TUBES = 500


def list_ids(
    queue: Queue, parts: Iterable[Part] | None, after: int, limit: int, is_reversed: bool = False
) -> list[int]:
    """Return up to `limit` ids that follow `after`, from `parts` or, if it is None, from all.

    The result can include jobs outside of `parts`.
    """
    ids = None if parts is None else _collect_ids(queue, parts)
    if ids is None:
        return (queue.jobs.ids_before if is_reversed else queue.jobs.ids_after)(after, limit)
    later = filter(after.__gt__ if is_reversed else after.__lt__, ids)
    return sorted(later, reverse=is_reversed)[:limit]


def _collect_ids(queue: Queue, parts: Iterable[Part]) -> list[int] | None:
    """Return the ids of the jobs in `parts`, or None if the job table has to be scanned."""
    room = min(MAX_SORTED_JOBS, len(queue.jobs) // _MIN_JOBS_PER_SORTED)
    indexes: list[ReadableIndex] = []
    with_reserved: set[Tube] = set()
    for number, (tube, states) in enumerate(parts):
        for state in states:
            if state is not JobState.RESERVED:
                indexes.append(_find_index(tube, state))
                room -= len(indexes[-1])
            elif tube.reserved:
                room -= 0 if with_reserved else queue.counts.reserved
                with_reserved.add(tube)
        if room < 0 or number >= _MAX_TUBES:
            return None
    reserved = _collect_reserved_ids(queue, with_reserved) if with_reserved else []
    return None if reserved is None else reserved + [id for index in indexes for _, id in index]


def _find_index(tube: Tube, state: JobState) -> ReadableIndex:
    if state is JobState.READY:
        return tube.ready
    return tube.delayed if state is JobState.DELAYED else tube.buried


def _collect_reserved_ids(queue: Queue, tubes: set[Tube]) -> list[int] | None:
    """Return None if a job has no open session, such as one that was reserved over HTTP."""
    gateways = (gateway.sessions.values() for gateway in queue.gateways.values())
    sessions = chain(queue.clients.sessions.values(), *gateways)
    held = (id for session in sessions if session.reserved.count for _, id in session.reserved)
    jobs = filter(None, map(queue.jobs.get, set(held)))
    ids = [job.id for job in jobs if job.tube in tubes and job.state is JobState.RESERVED]
    return ids if len(ids) == sum(tube.reserved for tube in tubes) else None
