"""Administrative requests of the client protocol: membership, leadership, backups and scrubs."""

from collections.abc import Awaitable, Callable
from functools import partial

from twisted.internet.defer import Deferred, TimeoutError

from raftd.common.clock import Clock
from raftd.common.limits import HELLO_TIMEOUT_S
from raftd.protocol.schema import commands as c
from raftd.protocol.schema import replies as r
from raftd.protocol.wire import client as w
from raftd.raft.admin_results import AdminOutcome, AdminResult
from raftd.raft.messages import (
    AddMember,
    AdminRequest,
    MemberAddress,
    PromoteMember,
    RemoveMember,
    TransferLeadership,
)
from raftd.server.listeners.auth.read_permissions import check_operator
from raftd.server.listeners.connection import ClientConnection
from raftd.server.listeners.context import ServerContext
from raftd.server.listeners.runtime.deferreds import back_up, wait_for
from raftd.server.node.admin import describe_admin_request
from raftd.server.node.node import Node

#: Maximum number of job ids in a `ScrubStatus`.
MAX_LOST_IDS_LISTED = 10_000

_NO_LEADER = w.Failed(AdminOutcome.NO_LEADER, "no leader is known; try again after the election")

ClusterRequest = (
    w.TransferRequest | w.AddMemberRequest | w.PromoteMemberRequest | w.RemoveMemberRequest
)


def _admin_request(request: ClusterRequest) -> AdminRequest:
    match request:
        case w.TransferRequest():
            return TransferLeadership(request.node)
        case w.AddMemberRequest():
            return AddMember(
                request.node, MemberAddress(request.host, request.peer, request.client)
            )
        case w.PromoteMemberRequest():
            return PromoteMember(request.node)
        case w.RemoveMemberRequest():
            return RemoveMember(request.node)


class _RecordRejected(Exception):
    """The state machine rejected an audit record. The argument is its reply."""


async def execute_audited(
    node: Node, request: AdminRequest, record: Callable[[str, str], Awaitable[object]]
) -> AdminResult:
    """Record an admin request in the audit log, then execute it. A refusal adds a second record.

    `record(action, target)` writes an audit record, and must raise an exception on failure.
    """
    action, target = describe_admin_request(request)
    await record(action, target)
    result: AdminResult = await wait_for(node.administer, request)
    if not result.is_done and result.outcome is not AdminOutcome.UNKNOWN:
        await record(f"{action}-refused", target)
    return result


async def administer(connection: ClientConnection, clock: Clock, request: ClusterRequest) -> object:
    """Authorize and execute an admin request. Return the reply."""
    joining = request.node if isinstance(request, w.AddMemberRequest) else 0
    try:
        if not await _is_operator(connection, joining).addTimeout(HELLO_TIMEOUT_S, clock):
            return r.NotAuthorized()
        record = partial(_record, connection)
        result = await execute_audited(connection.node, _admin_request(request), record)
    except TimeoutError:
        return _NO_LEADER
    except _RecordRejected as rejected:
        return rejected.args[0]
    return w.Done() if result.is_done else w.Failed(result.outcome, result.text)


def _is_operator(connection: ClientConnection, joining: int = 0) -> Deferred[bool]:
    """Run `check_operator` as a linearizable read."""
    allowed = wait_for(connection.session.read, check_operator(connection.permissions, joining))
    connection.node.wake()
    return allowed


async def _record(connection: ClientConnection, action: str, target: str) -> None:
    session = connection.session
    if session.login is not None:
        session.submit(c.LogIn(session.number, session.login), lambda reply, index: None)
    done = wait_for(session.submit, c.Operate(session.number, action, target))
    connection.node.wake()
    if not isinstance(reply := await done, r.MayOperate):
        raise _RecordRejected(reply)


async def create_backup(connection: ClientConnection) -> object:
    """Write a snapshot for a backup. Return a reply with its index and size, or an error."""
    # The read ensures that this node has applied all acknowledged changes.
    if not await _is_operator(connection):
        return r.NotAuthorized()
    snapshot, problem = await back_up(connection.node)
    if snapshot is None:
        return w.Failed(AdminOutcome.NO_SNAPSHOT, f"could not write a snapshot: {problem}")
    return w.BackupReply(snapshot.index, snapshot.size_bytes)


async def scrub(
    connection: ClientConnection, clock: Clock, context: ServerContext, request: w.ScrubRequest
) -> object:
    """Start a scrub if requested, with an audit record. Return its status, or an error."""
    node = connection.node
    if request.should_start:
        try:
            if not await _is_operator(connection).addTimeout(HELLO_TIMEOUT_S, clock):
                return r.NotAuthorized()
            action = "vacuum" if request.with_vacuum else "scrub"
            record = _record(connection, action, f"node {node.config.node}")
            await Deferred.fromCoroutine(record).addTimeout(HELLO_TIMEOUT_S, clock)
        except TimeoutError:
            return _NO_LEADER
        except _RecordRejected as rejected:
            return rejected.args[0]
        if request.with_vacuum:
            # The node has applied the audit record, and therefore all acknowledged removals.
            try:
                assert context.observations is not None
                await context.observations.vacuum()
            except OSError as error:
                return w.Failed(AdminOutcome.INVALID, f"cannot remove the saved errors: {error}")
            node.run_guarded(node.compaction.vacuum.start)
        node.scrub.start()
        node.wake()
    lost_ids = node.repair.lost_ids
    listed_ids = lost_ids[:MAX_LOST_IDS_LISTED]
    vacuum = w.VacuumStatus(*node.compaction.vacuum.report()) if request.with_vacuum else None
    report = node.scrub.report()
    return w.ScrubStatus(*report, len(lost_ids), listed_ids, node.comparison.result, vacuum)
