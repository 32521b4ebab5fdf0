"""Pipelined deletes: consecutive requests of one client, each of which deletes one reserved job.

A `Delete` has only one result, so workers send a request for each job that returns a result. Each
request is still checked, recorded and answered separately, but the first completes the jobs of the
following requests too, as a run (I75).
"""

from collections.abc import Iterator
from itertools import groupby
from operator import attrgetter
from typing import Any

from raftd.protocol.schema import operations as o
from raftd.protocol.schema import replies as r
from raftd.protocol.schema.commands import SessionRequest
from raftd.server.jobs.auth import permissions
from raftd.server.jobs.handlers import job_operations, operation_table
from raftd.server.jobs.handlers.request_deduplication import MAX_UNCONFIRMED_REPLIES, apply_request
from raftd.server.jobs.model.job import Job
from raftd.server.jobs.model.session import ClientSession, GatewayState
from raftd.server.jobs.sessions import runs
from raftd.server.jobs.state import Queue

#: Fewer deletes are applied faster one at a time.
MIN_DELETES = 3

_SESSION, _SESSION_AND_KIND = attrgetter("session"), attrgetter("session", "what.__class__")


def apply_pipelined_deletes(
    queue: Queue, gateway: GatewayState, requests: list[SessionRequest]
) -> Iterator[SessionRequest]:
    """Apply the pipelined deletes among consecutive `requests`, and yield the other requests.

    The caller must apply each request before it requests the next.
    """
    for (_, kind), similar in groupby(requests, _SESSION_AND_KIND):
        part = list(similar)
        if kind is o.Delete and len(part) >= MIN_DELETES and _are_alike(part):
            _apply_all(queue, gateway, part)
        else:
            yield from part


def may_have_deletes(requests: list[SessionRequest]) -> bool:
    """Return whether a client may have sent enough of the `requests` for a run."""
    return len(requests) - len(set(map(_SESSION, requests))) + 1 >= MIN_DELETES


def _are_alike(requests: list[Any]) -> bool:
    """Return whether the deletes have ascending ids, one job with a token each, and no options.

    Either all of them must have a result, or none. The same applies to empty `read_signals`.
    """
    last_id, has_result = 0, requests[0].what.result != b""
    read: o.ReadSignals | None = None if requests[0].what.read_signals is None else {}
    for request in requests:
        jobs, result = request.what.jobs, request.what.result
        if request.id <= last_id or len(jobs) != 1 or not jobs[0][1]:
            return False
        if (result != b"") is not has_result or request.what != o.Delete(
            jobs, result, None, "", read
        ):
            return False
        last_id = request.id
    return True


def _apply_all(queue: Queue, gateway: GatewayState, requests: list[Any]) -> None:
    deletes: list[o.Delete] = [request.what for request in requests]
    held = [delete.jobs[0] for delete in deletes]
    index = end = 0  # the jobs before `end` have been completed

    def apply_delete(queue: Queue, session: ClientSession, delete: o.Delete) -> r.Reply | None:
        nonlocal end
        if index < end:
            return r.UnchangedJobs([])
        job = permissions.find_reserved_job(queue, session, *held[index])
        # No later request may be rejected, for too many replies or for the size of its result.
        has_room = session.unconfirmed + len(held) <= MAX_UNCONFIRMED_REPLIES
        if not (isinstance(job, Job) and has_room and queue.rules.has_budgets):
            return operation_table.TRANSITIONS[o.Delete][0](queue, session, delete)
        jobs = runs.find_completable(queue, session, job, held, index + 1)
        end = index + len(jobs)
        results = [each.result for each in deletes[index:end]]
        job_operations.complete(queue, session, jobs, results, read=delete.read_signals)
        return r.UnchangedJobs([])

    while index < len(requests):
        apply_request(queue, gateway, requests[index], apply_delete)
        index += 1
    queue.charge_to_batch(len(requests) * queue.costs.command)
