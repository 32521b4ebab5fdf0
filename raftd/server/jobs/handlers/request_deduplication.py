"""Client session requests.

Request ids increase, and each request is applied once. The reply is stored until the client
confirms it, so a retried request receives the same reply, over any connection.
"""

from typing import cast

from raftd.protocol.schema import operations as o
from raftd.protocol.schema import replies as r
from raftd.protocol.schema.commands import SessionRequest
from raftd.server.jobs.handlers import damaged_bodies, operation_table
from raftd.server.jobs.model.session import ClientSession, GatewayState
from raftd.server.jobs.sessions import subscriptions
from raftd.server.jobs.sessions.waits import find_reserved_jobs, join_queues, send_reply
from raftd.server.jobs.state import Queue

#: Maximum number of unconfirmed replies per session. Every node stores them.
MAX_UNCONFIRMED_REPLIES = 1_024
_GRANTS_CREDIT = frozenset({o.Subscribe, o.Flow})


def apply_request(queue: Queue, gateway: GatewayState, command: SessionRequest) -> None:
    """Apply a request once, and send the reply. Ignore it if the connection is not attached."""
    session = gateway.attached.get(command.session)
    if session is None:
        return
    id, operation = command.id, command.what
    operation_table.charge_operation(queue, operation)
    session.confirm(command.answered, command.waiting)
    if session.recent_timeouts:
        session.recent_timeouts.clear()
    has_users = queue.access.is_enabled
    refusal = operation_table.check_permission(queue, session, operation) if has_users else None
    if id <= session.last_id:
        # A refusal means that a request had no effect, so it must not replace a stored reply. Only
        # a reserve is checked again, because its reply contains jobs.
        keeps_reply = (
            type(operation) is not o.Reserve and queue.rules.keeps_replies_after_revocation
        )
        if refusal is None or (keeps_reply and id in session.replies):
            _repeat_reply(queue, session, id, operation)
        else:
            send_reply(queue, session, id, refusal)
        return
    session.last_id = id
    if session.unconfirmed >= MAX_UNCONFIRMED_REPLIES:
        send_reply(queue, session, id, r.TooMany())
        return
    reply: r.OperationReply | None = refusal
    if refusal is None or type(operation) is o.End:
        transition = operation_table.TRANSITIONS[type(operation)][0]
        reply = transition(queue, session, operation)  # type: ignore[assignment]  # `cast` is slow
    if reply is None:
        return
    session.replies[id] = (
        [(job.id, job.token) for job in reply.jobs] if type(reply) is r.Jobs else reply
    )
    queue.send_reply(session, r.RequestReply(id, reply))
    if type(operation) in _GRANTS_CREDIT:
        wait = session.waits.get(operation.subscription if type(operation) is o.Flow else id)
        if wait is not None and wait.is_subscription:
            subscriptions.activate_wait(queue, wait)


def _repeat_reply(queue: Queue, session: ClientSession, id: int, operation: o.Operation) -> None:
    """Resend the reply to an already applied request, or resume its wait."""
    wait = session.waits.get(id)
    if wait is not None and not wait.is_subscription:
        if wait.is_suspended:
            wait.is_suspended = False
            join_queues(wait)
            subscriptions.activate_wait(queue, wait)
        return
    # If no reply is stored, either the client confirmed it or the request was rejected.
    reply = session.replies.get(id, session.late_replies.get(id, r.TooMany()))
    if not isinstance(reply, list):
        send_reply(queue, session, id, reply)
    elif (
        type(operation) is o.Reserve
        and queue.rules.sets_damaged_jobs_aside
        and damaged_bodies.are_set_aside(queue, reply)
    ):
        _reserve_again(queue, session, id, operation)
    else:
        send_reply(queue, session, id, r.Jobs(find_reserved_jobs(queue, session, reply)))


def _reserve_again(queue: Queue, session: ClientSession, id: int, reserve: o.Reserve) -> None:
    """Apply a reserve again whose jobs the client will never receive."""
    session.replies.pop(id, None)
    session.late_replies.pop(id, None)
    reply = cast("r.Jobs | r.TooMany | None", subscriptions.reserve(queue, session, reserve, id))
    if reply is not None:
        jobs = reply.jobs if isinstance(reply, r.Jobs) else []
        session.late_replies[id] = [(job.id, job.token) for job in jobs]
        send_reply(queue, session, id, reply)
