"""The waiting workers of a node that the leader cannot reach.

The cluster cannot know whether such a node still passes jobs on to its clients. It would have to
count each job that it assigned to them as started, and later as failed. It therefore assigns them
none: `reservations.dispatch` skips these waiters, and they wait again if the node responds before
its gateway is closed.
"""

from raftd.protocol.schema.commands import Reachability
from raftd.server.jobs import reservations
from raftd.server.jobs.model.session import NO_NODE, ConnectionSession, UnreachableGateway, Wait
from raftd.server.jobs.state import Queue


def set_reachability(queue: Queue, change: Reachability) -> None:
    """Stop or resume the deliveries to the waiters of a gateway.

    Resuming stops at the work limit. The leader repeats the entry until no waiter is left.
    """
    node = change.node
    gateway = queue.gateways.get(node)
    if gateway is None or gateway.incarnation != change.incarnation or not gateway.is_open:
        return
    unreachable = queue.unreachable.setdefault(node, UnreachableGateway())
    if not change.is_reachable:
        unreachable.since_ms = unreachable.since_ms or queue.now_ms
        return
    unreachable.since_ms = 0
    while unreachable.skipped and queue.work_units < queue.work_limit:
        (name, id), _ = unreachable.skipped.popitem(last=False)
        queue.work_units += queue.costs.command
        waiter = _find_waiter(queue, name, *id)
        if isinstance(waiter, Wait) and waiter.tube_set is not None:
            waiter.tube_set.waiters[waiter] = None
            reservations.dispatch_to_set(queue, waiter.tube_set)
        elif waiter is not None:
            queue.tubes[name].waiters[waiter] = None
            reservations.dispatch(queue, queue.tubes[name])
    if not unreachable.skipped:
        del queue.unreachable[node]


def _find_waiter(
    queue: Queue, tube: str, node: int, number: int, request_id: int
) -> Wait | ConnectionSession | None:
    """Return the waiter with this id if it still waits for a job of `tube`."""
    if node != NO_NODE:
        session = queue.session(node, number)
        return session if session and session.waiting and tube in session.watched else None
    client = queue.clients.sessions.get(number)
    wait = client.waits.get(request_id) if client is not None else None
    return wait if wait is not None and wait.accepts_jobs else None
