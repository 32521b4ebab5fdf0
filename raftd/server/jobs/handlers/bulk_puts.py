"""Bulk puts: consecutive puts that differ only in their bodies, from one or more connections.

Permissions are checked once for a bulk put, and it is admitted as a whole. If a put might be
rejected or evict a job, the puts are applied one at a time instead, so a bulk put never changes the
result (I51).
"""

from collections.abc import Iterator
from itertools import groupby, repeat
from operator import attrgetter
from typing import Any

from raftd.protocol.schema import commands as c
from raftd.protocol.schema import replies as r
from raftd.server.jobs import placement
from raftd.server.jobs.auth import permissions
from raftd.server.jobs.capacity import admission
from raftd.server.jobs.capacity.request_costs import Cost
from raftd.server.jobs.handlers import puts
from raftd.server.jobs.model.session import ConnectionSession, GatewayState
from raftd.server.jobs.model.tube import Tube
from raftd.server.jobs.state import Queue

#: Fewer puts are applied faster one at a time.
MIN_BULK_JOBS = 4

_NUMBER, _BODY, _KEY = attrgetter("session"), attrgetter("body"), attrgetter("key")
_PUT_FIELDS = attrgetter("pri", "delay_ms", "ttr_ms", "tube")
_SESSION_FIELDS = attrgetter("used", "login", "waiting")


def _admit(
    queue: Queue, session: ConnectionSession, tube: Tube, bodies: list[bytes], delay_ms: int
) -> bool:
    """Admit the puts if all of them fit. Return whether they do."""
    cost, lengths = Cost(), list(map(len, bodies))
    cost.add_bodies(queue, tube.name, lengths, delay_ms)
    # Sessions can differ in their reservations, so follow-ups are admitted one at a time.
    return admission.admit_put(queue, session, cost, claim=False, bulk=lengths) is None


def put_bulk(
    queue: Queue, session: ConnectionSession, bulk: c.BulkPut
) -> r.InsertedMany | r.Replies:
    """Apply the pipelined puts of one connection."""
    first_id, count = queue.last_id + 1, len(bulk.bodies)
    if _admit(queue, session, session.used, bulk.bodies, bulk.delay_ms):
        placement.insert(queue, session.used, bulk, bulk.bodies, [session.key] * count)
    else:
        singles = (
            c.Put(bulk.session, bulk.pri, bulk.delay_ms, bulk.ttr_ms, body) for body in bulk.bodies
        )
        replies = [puts.put_job(queue, session, put) for put in singles]
        if queue.last_id < first_id + count - 1:
            return r.Replies(replies)
    return r.InsertedMany(first_id, count, False)


def apply_bulk_puts(queue: Queue, gateway: GatewayState, commands: list[c.Put]) -> Iterator[c.Put]:
    """Apply the bulk puts among consecutive `Put` commands, and yield the other commands.

    The caller must apply each command before it requests the next.
    """
    sessions: list[Any] = list(map(gateway.sessions.get, map(_NUMBER, commands)))
    if None in sessions:  # a put opens its session
        yield from commands
        return
    start = 0
    fields = zip(map(_PUT_FIELDS, commands), map(_SESSION_FIELDS, sessions), strict=True)
    for _, bulk in groupby(fields):
        end = start + len(list(bulk))
        part = commands[start:end]
        if len(part) < MIN_BULK_JOBS or not _put_all(queue, part, sessions[start:end]):
            yield from part
        start = end


def _put_all(queue: Queue, bulk: list[c.Put], sessions: list[ConnectionSession]) -> bool:
    """Apply the puts of `sessions` and reply to them. Return False if that is not possible."""
    put, session, bodies = bulk[0], sessions[0], list(map(_BODY, bulk))
    tube = queue.tubes.get(put.tube) if put.tube else session.used
    # With waiting sessions, other replies would come between those of the bulk put.
    if tube is None or session.waiting or tube.waiters:
        return False
    if queue.access.is_enabled and permissions.require_put(queue, session, put):
        return False
    if not _admit(queue, session, tube, bodies, put.delay_ms):
        return False
    first_id = placement.insert(queue, tube, put, bodies, list(map(_KEY, sessions)))
    replies = map(r.Inserted, range(first_id, first_id + len(bulk)))
    queue.replies += zip(repeat(session.key[0]), map(_NUMBER, bulk), replies)
    queue.charge_to_batch(len(bulk) * queue.costs.command)
    return True
