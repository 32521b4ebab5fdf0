"""End the session of a worker at the request of an operator.

The worker's handlers may still be running, so its jobs are requeued as after a lost connection:
each job that has started incurs a failed attempt.
"""

from raftd.protocol.schema import operations as o
from raftd.protocol.schema import replies as r
from raftd.protocol.schema.worker_ids import WorkerId, format_worker_id
from raftd.server.jobs import reservations
from raftd.server.jobs.auth import audit, permissions
from raftd.server.jobs.model.session import NO_NODE, AnySession, ClientSession, ConnectionSession
from raftd.server.jobs.sessions import clients
from raftd.server.jobs.state import Queue


def _find_session(queue: Queue, id: WorkerId) -> ClientSession | ConnectionSession | None:
    node, incarnation, number = id
    if (node, incarnation) == (NO_NODE, 0):
        return queue.clients.sessions.get(number)
    session = queue.session(node, number)
    return session if session is not None and session.incarnation == incarnation else None


def end_worker(queue: Queue, operator: AnySession, end: o.EndWorker) -> r.Ended | r.NotFound:
    """End a session, even if it is between two jobs and therefore not listed as a worker."""
    session = _find_session(queue, end.worker)
    if session is None:
        return r.NotFound()
    # Unlike that of `repr`, the result of `ascii` does not depend on the version of Python.
    name = f" {session.name!a}" if session.name else ""
    audit.record(queue, operator, "end-worker", format_worker_id(end.worker) + name)
    if isinstance(session, ClientSession):
        _end_client_session(queue, session)
    else:
        _end_connection(queue, session)
    return r.Ended()


def _end_client_session(queue: Queue, session: ClientSession) -> None:
    if session.attached_to is not None:
        session.delivered_token = None  # an open connection can have delivered any job
        queue.send_reply(session, r.Dismissed())
    clients.end_session(queue, session)


def _end_connection(queue: Queue, session: ConnectionSession) -> None:
    """End the wait and the reservations of a connection, and let its gateway close it.

    The session must remain until then. Otherwise, a command that is already in a batch would open
    a new session, and a put would go to the default tube.
    """
    if session.waiting:
        reservations.end_wait(queue, session)
    holder = AnySession(session.key)
    holder.name, holder.login, holder.is_closed = session.name, session.login, True
    holder.reserved = session.reserved
    session.detach_reservations()
    permissions.log_out(queue, holder)
    queue.closing.append(holder)
    queue.replies.append((*session.key, r.Dismissed()))
