"""Erasing jobs, their descendants, and all that they have left behind (I87).

An erasure runs in bounded steps. It first scans the idempotency keys by time, and then the jobs,
records, results and lasting keys by id. A child has a greater id than its parent, so the scan also
reaches the children that are put meanwhile. The jobs that the request names come last, so that an
interrupted erasure can find them, and their descendants, again.
"""

from bisect import bisect_left
from collections.abc import Container, Iterator
from heapq import merge
from itertools import chain, groupby
from operator import itemgetter
from typing import NamedTuple

from raftd.common.limits import MAX_ERASURE_SCAN, MAX_REPLAY_JOBS
from raftd.protocol.schema import replies as r
from raftd.protocol.schema.operations import Erase, Headers
from raftd.protocol.schema.users import Right
from raftd.server.jobs import placement
from raftd.server.jobs.auth import audit
from raftd.server.jobs.auth.grants import EVERY_TUBE, Patterns, Tubes
from raftd.server.jobs.handlers import job_operations
from raftd.server.jobs.model.job import JobState
from raftd.server.jobs.model.session import AnySession
from raftd.server.jobs.state import Queue
from raftd.server.jobs.tracking import lineages

#: A cursor below this is the log time of a key. From here on, it is this plus a job id.
FIRST_ID_CURSOR = 1 << 50


class Trace(NamedTuple):
    """A job, or something that it has left behind in `tube`."""

    tube: str
    lineage: bytes
    headers: Headers = ()
    #: The tube in which a dead letter has died.
    origin: str = ""


class Selector:
    """The conditions of an erasure. `allowed` has the tubes that its user may manage."""

    def __init__(self, erase: Erase, allowed: Container[str]) -> None:
        self.allowed = allowed
        self._pattern, self._ids = Patterns([erase.tubes]), frozenset(erase.ids)
        self._names = {name.lower() for name, _ in erase.headers}
        self._digests = set(map(lineages.digest, erase.headers))

    def selects(self, id: int, trace: Trace) -> bool:
        """Return whether the job `id` or one of its ancestors meets the conditions."""
        if self._is_candidate(id, trace.tube) or self._is_candidate(id, trace.origin):
            named = (header for header in trace.headers if header[0].lower() in self._names)
            if self._digests <= set(map(lineages.digest, named)):
                return True
        return self.selects_source(trace.lineage)

    def selects_source(self, lineage: bytes) -> bool:
        if not lineage or not self._has_digests(lineage):
            return False
        return any(
            self._is_candidate(source.id, source.tube) and self._has_digests(source.digests)
            for source in lineages.decode(lineage)
        )

    def selects_sample(self, id: int, tube: str, lineage: bytes) -> bool:
        """Return whether a node must forget an error of the job `id`."""
        return tube in self.allowed and self.selects(id, Trace(tube, lineage))

    def _has_digests(self, data: bytes) -> bool:
        return all(digest in data for digest in self._digests)

    def _is_candidate(self, id: int, tube: str) -> bool:
        is_named = not self._ids or id in self._ids
        return is_named and tube != "" and self._pattern.matches(tube) and tube in self.allowed


def erase(queue: Queue, session: AnySession, operation: Erase) -> r.Erased:
    """Perform one step of an erasure."""
    allowed = EVERY_TUBE
    if queue.access.is_enabled:
        allowed = queue.access.tubes(session.login, Right.MANAGE, queue.now_ms)
    step = _Step(queue, session, operation, allowed)
    if operation.after < FIRST_ID_CURSOR:
        after, is_done = step.scan_keys(operation.after), False
    else:
        id, is_done = step.scan_ids(operation.after - FIRST_ID_CURSOR)
        after = FIRST_ID_CURSOR + id
    if not operation.is_dry_run:
        is_counted = audit.add_to_recent(queue, session, "erase", operation.tubes, step.done)
        if not is_counted and (step.done or not operation.after):
            audit.record(queue, session, "erase", operation.tubes, jobs=step.done)
        if is_done:
            queue.tracking.erased_index = queue.applied_index
            queue.observer.jobs_erased(step.selector.selects_sample)
    parents = tuple(sorted(step.parents))
    return r.Erased(step.done, step.running, step.is_denied, after, is_done, parents)


class _Step:
    """One step of an erasure, and the counts for its reply."""

    def __init__(self, queue: Queue, session: AnySession, operation: Erase, allowed: Tubes) -> None:
        self.selector = Selector(operation, allowed)
        self.done = self.running = 0
        #: The ancestors that stay. They keep their copies of results, or a replay would diverge.
        self.parents: set[int] = set()
        self.is_denied = not allowed.covers(operation.tubes)
        self._queue, self._session = queue, session
        self._ids, self._is_dry_run = sorted(set(operation.ids)), operation.is_dry_run

    def scan_keys(self, from_ms: int) -> int:
        """Remove the next selected idempotency keys, and return the cursor of the next step."""
        if self._is_dry_run:
            return FIRST_ID_CURSOR
        keys, kept = self._queue.keys, self._queue.kept
        holdings = chain(kept.keys.holdings.values(), kept.protected_keys.holdings.values())
        items = merge(*(holding.items["key"].from_item((from_ms,)) for holding in holdings))
        scanned: list[str] = []
        cursor = FIRST_ID_CURSOR
        for time_ms, group in groupby(items, itemgetter(0)):
            if len(scanned) >= MAX_ERASURE_SCAN:
                cursor = time_ms
                break
            scanned += map(itemgetter(1), group)
        ids = [id for id in self._ids if self._is_selected(id)]
        for key in scanned:
            used = keys.used[key]
            is_named = bisect_left(ids, used.first) < bisect_left(ids, used.first + used.jobs)
            if is_named or self.selector.selects_source(used.lineage):
                keys.forget(key)
        return cursor

    def scan_ids(self, after: int) -> tuple[int, bool]:
        """Erase the next selected jobs. Return the last scanned id, and whether the scan ends."""
        queue, named = self._queue, frozenset(self._ids)
        kept, after = queue.policies, max(after, min(named, default=0))
        tables = queue.jobs, kept.history.by_id, kept.finished.extras, kept.lasting.by_id
        found = {id for table in tables for id in table.ids_after(after, MAX_ERASURE_SCAN)}
        for after in sorted(found)[:MAX_ERASURE_SCAN]:
            if after not in named and self._is_selected(after):
                self._erase(after)
                if self.done + self.running == MAX_REPLAY_JOBS:
                    return after, False
        if len(found) >= MAX_ERASURE_SCAN or (named and self.done + self.running):
            return after, False
        for id in filter(self._is_selected, self._ids):
            self._erase(id)
        return after, True

    def _is_selected(self, id: int) -> bool:
        traces = list(_list_traces(self._queue, id))
        if not any(self.selector.selects(id, trace) for trace in traces):
            return False
        is_allowed = all(trace.tube in self.selector.allowed for trace in traces)
        self.is_denied |= not is_allowed
        return is_allowed

    def _may_keep_copy(self, id: int) -> bool:
        """Return whether an ancestor stays, or its record, whose error can quote a child's."""
        queue, record = self._queue, self._queue.policies.history.by_id.get(id)
        if id not in queue.jobs and not (record and record.error):
            return False
        return not any(self.selector.selects(id, trace) for trace in _list_traces(queue, id))

    def _erase(self, id: int) -> None:
        queue, job = self._queue, self._queue.jobs.get(id)
        sources = chain(*(lineages.decode(trace.lineage) for trace in _list_traces(queue, id)))
        ancestors = {source.id for source in sources} - self.parents - {id}
        self.parents.update(filter(self._may_keep_copy, ancestors))
        if self._is_dry_run:
            self.done += 1
        elif job is not None and job.state is JobState.RESERVED:
            placement.cancel(queue, job)
            self.running += 1
        else:
            if job is not None:
                job_operations.delete(queue, self._session, id)
            _forget(queue, id)
            self.done += 1


def _list_traces(queue: Queue, id: int) -> Iterator[Trace]:
    policies, tracking = queue.policies, queue.tracking
    if (job := queue.jobs.get(id)) is not None:
        ancestors, headers = tracking.ancestors.get(id) or b"", tracking.find_details(id).headers
        yield Trace(job.tube.name, ancestors, headers, queue.policy_record(job).origin)
        return
    if (record := policies.history.by_id.get(id)) is not None:
        yield Trace(record.tube, record.ancestors, record.headers)
    if (finished := policies.finished.jobs.get(id)) is not None:
        extras = policies.finished.extras.get(id)
        yield Trace(finished.tube, extras.lineage if extras else b"")
    if (key := policies.lasting.by_id.get(id)) is not None:
        yield Trace(key.tube, key.lineage)


def _forget(queue: Queue, id: int) -> None:
    """Remove what a job has left behind."""
    policies = queue.policies
    if (finished := policies.finished.jobs.get(id)) is not None:
        queue.tracking.endings.result_lost(id, "result-erased")
        queue.workflows.result_lost(finished.parent, "result-erased")
    policies.finished.forget(id)
    policies.history.forget(id)
    policies.lasting.forget(id)
