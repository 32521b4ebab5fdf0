"""Administrative requests of the client protocol: membership, leadership and backups."""

from __future__ import annotations

from typing import Any

from twisted.internet.defer import Deferred, TimeoutError

from raftd.jobs import commands as c
from raftd.jobs import replies as r
from raftd.limits import (
    HELLO_TIMEOUT_S,
)
from raftd.node.loop import Node
from raftd.raft.messages import (
    AddMember,
    AdminRequest,
    MemberAddress,
    PromoteMember,
    RemoveMember,
    TransferLeadership,
)
from raftd.raft.outcomes import AdminResult, Outcome
from raftd.server.access import (
    check_operator,
    describe_admin_request,
)
from raftd.server.protocol import ClientConnection
from raftd.server.waiting import back_up, wait_for
from raftd.wire import client as w

_AdminRequest = (
    w.TransferRequest | w.AddMemberRequest | w.PromoteMemberRequest | w.RemoveMemberRequest
)


def _admin_request(request: _AdminRequest) -> AdminRequest:
    match request:
        case w.TransferRequest(node=node):
            return TransferLeadership(node)
        case w.AddMemberRequest(node=node, host=host, peer=peer, client=client):
            return AddMember(node, MemberAddress(host, peer, client))
        case w.PromoteMemberRequest(node=node):
            return PromoteMember(node)
        case w.RemoveMemberRequest(node=node):
            return RemoveMember(node)


async def administer(connection: ClientConnection, clock: Any, request: _AdminRequest) -> object:
    """Record an admin request in the audit log, then execute it. Return the reply."""
    admin_request = _admin_request(request)
    joining = request.node if isinstance(request, w.AddMemberRequest) else 0
    allowed = wait_for(connection.session.read, check_operator(connection.permissions, joining))
    connection.node.wake()
    try:
        if not await allowed.addTimeout(HELLO_TIMEOUT_S, clock):
            return r.NotAuthorized()
    except TimeoutError:
        return w.Failed(Outcome.NO_LEADER, "no leader is known; try again after the election")
    if connection.node.supports_users:  # otherwise the cluster cannot have users yet
        reply = await _record(connection, describe_admin_request(admin_request))
        if not isinstance(reply, r.MayOperate):
            return reply
    result: AdminResult = await wait_for(connection.node.administer, admin_request)
    if result.is_done:
        return w.Done()
    if connection.node.supports_users and result.outcome is not Outcome.UNKNOWN:
        await _record(connection, describe_admin_request(admin_request, is_refused=True))
    return w.Failed(result.outcome, result.text)


def _record(connection: ClientConnection, action: tuple[str, str]) -> Deferred[object]:
    """Add an action to the audit log. Return the reply."""
    if (login := connection.session.login) is not None:
        connection.session.submit(
            c.LogIn(connection.session.number, login), lambda reply, index: None
        )
    done = wait_for(connection.session.submit, c.Operate(connection.session.number, *action))
    connection.node.wake()
    return done


async def create_backup(connection: ClientConnection) -> object:
    """Write a backup and return the reply."""
    # The read ensures that this node has applied all acknowledged changes.
    allowed = wait_for(connection.session.read, check_operator(connection.permissions))
    connection.node.wake()
    if not await allowed:
        return r.NotAuthorized()
    snapshot, problem = await back_up(connection.node)
    if snapshot is None:
        return w.Failed(Outcome.NO_SNAPSHOT, f"no snapshot could be written: {problem}")
    return w.BackupReply(snapshot.index, snapshot.size_bytes)


def describe_members(node: Node) -> w.Members:
    raft = node.raft
    is_settled = (
        raft.membership.index <= raft.log.commit_index and not raft.membership.latest.outgoing
    )
    config = node.config
    timings = (config.election_timeout_ms, config.heartbeat_ms)
    return w.Members(config.cluster, raft.leader, is_settled, raft.membership.latest, *timings)
