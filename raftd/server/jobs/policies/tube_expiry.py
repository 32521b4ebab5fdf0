"""Leases, which track how long a tube has been unused (docs/reference/job-behavior.md).

Renewing a lease only records the time, because one command can renew a thousand leases. The timer
is rescheduled when it fires (`tube_operations.lease_timed_out`).
"""

from collections.abc import Collection, Iterable

from raftd.protocol.schema.policy import NO_POLICY
from raftd.server.jobs.containers.timers import Kind
from raftd.server.jobs.model.tube import Lease, Tube
from raftd.server.jobs.state import Queue

#: Lease duration of a temporary tube whose policy specifies none.
TEMPORARY_MS = 1_000


def reset(queue: Queue, tube: Tube, is_temporary: bool) -> None:
    """Replace or remove the lease after the tube's policy or declaration has changed."""
    if tube.lease is not None:
        set_timer(queue, tube, 0)
    duration_ms = (tube.policy or NO_POLICY).expires_ms or (TEMPORARY_MS if is_temporary else 0)
    tube.lease = Lease(duration_ms, is_temporary) if duration_ms else None
    renew(queue, [tube])


def renew(queue: Queue, tubes: Iterable[Tube]) -> None:
    """Restart the expiration period of the tubes."""
    for tube in tubes:
        if (lease := tube.lease) is not None:
            lease.used_ms = queue.now_ms
            if not lease.timer_ms and not tube.is_in_use:
                set_timer(queue, tube, queue.now_ms + lease.duration_ms)


def set_timer(queue: Queue, tube: Tube, due_ms: int) -> None:
    """Reschedule the tube's lease timer, or cancel it if `due_ms` is 0."""
    assert tube.lease is not None
    if tube.lease.timer_ms:
        queue.timers.remove((tube.lease.timer_ms, Kind.UNUSED, tube.name))
    tube.lease.timer_ms = due_ms
    if due_ms:
        queue.timers.add((due_ms, Kind.UNUSED, tube.name))


def stop_watching(queue: Queue, tubes: Collection[Tube]) -> None:
    """Undo `Queue.watch`. A tube that is now unused is removed, or begins to expire."""
    queue.watches -= len(tubes)
    for tube in tubes:
        tube.watching -= 1
        queue.drop_if_unused(tube)
    renew(queue, tubes)
