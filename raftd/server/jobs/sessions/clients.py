"""Client sessions, which outlive connections.

A client session is identified by a token chosen by the client. One connection at a time is attached
to it; a newer connection replaces the old one. While no connection is attached, the session
receives no jobs but keeps its reservations. It expires after the session timeout.

Without its node, a blocked client looks like a dead one. A session with jobs therefore waits for
the longer *patience* that its client has requested, unless the node has seen the client go (I63).

                Attach                connection lost, gateway closed
          new ─────────▶ attached ─────────────────────────────────▶ detached ──── timeout ──▶ ended
                           ▲   │                                        │                        ▲
                           │   └─────────────── End ────────────────────┼────────────────────────┘
                           └──────────────────── Attach ────────────────┘
"""

from raftd.protocol.schema import replies as r
from raftd.protocol.schema.commands import Attach, AttachAs
from raftd.server.jobs.auth import permissions
from raftd.server.jobs.containers.timers import Kind
from raftd.server.jobs.model.session import ClientSession, GatewayState
from raftd.server.jobs.policies import tube_expiry
from raftd.server.jobs.sessions import waits
from raftd.server.jobs.state import Queue


def attach(
    queue: Queue, gateway: GatewayState, command: Attach | AttachAs
) -> r.Attached | r.NotAuthorized:
    """Attach a connection to a client session. The session is created if it does not exist."""
    clients, number, owner = queue.clients, command.session, ""
    login = command.login if type(command) is AttachAs else None
    session = clients.by_token.get(command.token)
    if queue.access.is_enabled:
        owner = queue.access.identity(login, queue.now_ms)
        if not owner or (session is not None and session.owner not in ("", owner)):
            return r.NotAuthorized()
    detach(queue, gateway, number)
    if session is None:
        clients.last_number += 1
        session = ClientSession(clients.last_number, command.token)
        clients.add(session)
    elif session.attached_to is not None:
        node, older_number = session.attached_to
        del queue.gateways[node].attached[older_number]
        session.delivered_token = None
        queue.send_reply(session, r.TakenOver())
        waits.suspend(queue, session)
    elif clients.detaching.pop(session.number, None) is not None:
        waits.suspend(queue, session)
    else:
        queue.timers.remove((session.until_ms, Kind.DETACHED, session.number))
        session.until_ms = 0
    if session.delivered_token is None and queue.rules.unifies_failures:
        session.delivered_token = queue.last_token
    session.epoch += 1
    session.name, session.is_silent, session.absent_since_ms = command.name, False, 0
    session.login, session.owner = login, owner or session.owner
    session.attached_to = (gateway.node, number)
    gateway.attached[number] = session
    return r.Attached(session.number, session.epoch, session.last_id)


def detach(
    queue: Queue,
    gateway: GatewayState,
    number: int,
    delivered_token: int | None = None,
    is_client_gone: bool = False,
) -> None:
    """Detach a closed connection, unless another one has replaced it.

    The last two arguments are as in `commands.Detach`.
    """
    session = gateway.attached.pop(number, None)
    if session is not None:
        if delivered_token is None or session.delivered_token is None:
            session.delivered_token = None
        else:
            session.delivered_token = max(session.delivered_token, delivered_token)
        if is_client_gone:
            session.patience_ms = 0
        session.attached_to, session.is_silent = None, False
        record_absence(queue, session)
        queue.clients.detaching[session.number] = session


def record_absence(queue: Queue, session: ClientSession) -> None:
    """Record that the client is silent or disconnected, unless it already was."""
    if queue.rules.records_absences and not session.absent_since_ms:
        session.absent_since_ms = queue.now_ms


def suspend_detached(queue: Queue) -> None:
    """Suspend detached sessions and start their expiry timers, up to the work limit."""
    detaching = queue.clients.detaching
    while detaching and queue.work_units < queue.work_limit:
        session = detaching.pop(next(iter(detaching)))
        queue.work_units += queue.costs.session_close
        waits.suspend(queue, session)
        _start_timer(queue, session)


def _start_timer(queue: Queue, session: ClientSession) -> None:
    patience_ms = session.patience_ms if session.reserved.count else 0
    session.until_ms = queue.now_ms + max(queue.settings.session_timeout_ms, patience_ms)
    queue.timers.add((session.until_ms, Kind.DETACHED, session.number))


def timer_fired(queue: Queue, session: ClientSession, is_interrupted: bool) -> None:
    """End a detached session, or wait again if an outage has kept its client from returning."""
    if is_interrupted and queue.rules.waits_for_silent_workers:
        queue.timers.remove((session.until_ms, Kind.DETACHED, session.number))
        _start_timer(queue, session)
    else:
        end_session(queue, session)


def end_session(queue: Queue, session: ClientSession) -> None:
    """End a client session. Its jobs are requeued later, like those of closed connections."""
    clients = queue.clients
    queue.work_units += (session.watching + len(session.declared)) * queue.costs.tube
    for wait in list(session.waits.values()):
        waits.close_wait(queue, wait)
    for tube in session.declared.values():
        tube.declaring -= 1
        queue.drop_if_unused(tube)
    tube_expiry.renew(queue, session.declared.values())
    if session.attached_to is not None:
        node, number = session.attached_to
        del queue.gateways[node].attached[number]
        session.attached_to = None
    if session.until_ms:
        queue.timers.remove((session.until_ms, Kind.DETACHED, session.number))
    clients.detaching.pop(session.number, None)
    del clients.sessions[session.number]
    del clients.by_token[session.token]
    queue.observer.session_ended(session)
    if not queue.rules.tracks_jobs:
        session.name = ""  # snapshots omit it, and the level can rise before the jobs are requeued
    session.is_closed = True
    permissions.log_out(queue, session)
    queue.closing.append(session)
