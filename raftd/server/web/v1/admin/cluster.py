"""The members and the leader of the cluster (`/v1/cluster`), and its workers (`/v1/workers`)."""

from typing import Annotated, Any

from msgspec import Meta, Struct

from raftd.common.clock import cancel_if_active
from raftd.common.limits import HTTP_REPLY_TIMEOUT_S
from raftd.protocol.schema import commands as c
from raftd.protocol.schema import operations
from raftd.protocol.schema import replies as r
from raftd.protocol.schema.worker_ids import format_worker_id, parse_worker_id
from raftd.protocol.wire.worker_document import WorkerDocument
from raftd.raft.admin_results import AdminOutcome
from raftd.raft.messages import (
    AddMember,
    AdminRequest,
    MemberAddress,
    PromoteMember,
    RemoveMember,
    TransferLeadership,
)
from raftd.server.jobs.machine import StateMachine
from raftd.server.listeners.auth.read_permissions import check_operator
from raftd.server.listeners.native.admin import execute_audited
from raftd.server.listeners.native.workers import count_scanned, find_workers
from raftd.server.node.monitoring.members import describe_members
from raftd.server.node.node import Node
from raftd.server.web.http.problems import Rejected
from raftd.server.web.http.routing import RequiredPermission, RoutedRequest, route
from raftd.server.web.v1 import types as s
from raftd.server.web.v1.base import OPERATION_PROBLEMS, QueueApi

#: The options of a route that changes the members or the leader.
_ADMIN: dict[str, Any] = {
    "needs": RequiredPermission.OPERATE,
    "problems": ("refused", "outcome-unknown"),
}


class Transfer(s.Input):
    node: s.NodeId


class NewMember(s.Input):
    node: s.NodeId
    host: Annotated[str, Meta(min_length=1, max_length=253, pattern=r"^[!-~]+$(?!\n)")]
    peer: Annotated[int, Meta(ge=1, le=65_535, description="Port of the peer listener.")]
    client: Annotated[
        int, Meta(ge=0, le=65_535, description="Port of the client listener, 0 for none.")
    ] = 0


class MemberView(Struct):
    node: int
    state: str
    host: str | None
    peer: int | None
    client: int | None


class Cluster(Struct):
    """The cluster, as known to this node. `leader`: 0 if unknown. `is_settled`: no membership
    change is in progress."""

    cluster: str
    node: int
    role: str
    term: int
    leader: int
    is_settled: bool
    members: list[MemberView]
    removed: list[int]


def cluster_view(node: Node) -> Cluster:
    """Return the cluster as known to this node."""
    cluster = describe_members(node)
    latest = cluster.configuration
    members = []
    for member, state in latest.states.items():
        if (address := latest.addresses.get(member)) is None:
            view = MemberView(member, state, None, None, None)
        else:
            view = MemberView(member, state, address.host, address.peer, address.client or None)
        members.append(view)
    return Cluster(
        cluster.cluster,
        node.config.node,
        node.role,
        node.raft.term,
        cluster.leader,
        cluster.is_settled,
        members,
        sorted(latest.removed),
    )


class ClusterApi(QueueApi):
    @route("GET", "/v1/cluster")
    async def _show(self, request: RoutedRequest) -> Cluster:
        """Show the members and the leader."""
        return cluster_view(self._node)

    async def _administer(self, request: RoutedRequest, admin_request: AdminRequest) -> Cluster:
        """Record an admin request in the audit log, then execute it. Return the cluster."""
        with self._exchange(request) as exchange:
            if not await exchange.read(check_operator(exchange.permissions)):
                raise Rejected("not-authorized")

        async def record(action: str, target: str) -> None:
            with self._exchange(request) as exchange:
                await exchange.submit(c.Operate(exchange.number, action, target))

        timeout = self._clock.callLater(
            HTTP_REPLY_TIMEOUT_S,
            request.call.problem,
            "outcome-unknown",
            "The cluster did not reply in time. Check the outcome with GET /v1/cluster.",
        )
        try:
            result = await execute_audited(self._node, admin_request, record)
        finally:
            cancel_if_active(timeout)
        if result.is_done:
            return cluster_view(self._node)
        problem = "outcome-unknown" if result.outcome is AdminOutcome.UNKNOWN else "refused"
        raise Rejected(problem, result.text)

    @route("POST", "/v1/cluster/transfer", **_ADMIN)
    async def _transfer(self, request: RoutedRequest, body: Transfer) -> Cluster:
        """Transfer leadership to another node."""
        return await self._administer(request, TransferLeadership(body.node))

    @route("POST", "/v1/cluster/members", **_ADMIN)
    async def _add(self, request: RoutedRequest, body: NewMember) -> Cluster:
        """Add a member as a learner."""
        address = MemberAddress(body.host, body.peer, body.client)
        return await self._administer(request, AddMember(body.node, address))

    @route("POST", "/v1/cluster/members/{node}/promote", **_ADMIN)
    async def _promote(self, request: RoutedRequest, node: int) -> Cluster:
        """Promote a caught-up learner to voter."""
        return await self._administer(request, PromoteMember(node))

    @route("DELETE", "/v1/cluster/members/{node}", **_ADMIN)
    async def _remove(self, request: RoutedRequest, node: int) -> Cluster:
        """Remove a member permanently."""
        return await self._administer(request, RemoveMember(node))


class _WorkerPage(s.Input):
    after: s.WorkerId = "0"
    limit: s.PageSize = 100


class WorkerList(Struct):
    """Workers, sorted by id. `more`: the list is not complete, even if `workers` is empty; repeat
    the request with this `after`."""

    workers: list[WorkerDocument]
    after: str
    more: bool


class WorkerApi(QueueApi):
    @route("GET", "/v1/workers")
    async def _list_workers(self, request: RoutedRequest, page: _WorkerPage) -> WorkerList:
        """List the sessions that hold jobs or wait for them."""
        after, limit = parse_worker_id(page.after), page.limit

        def query(machine: StateMachine, now_ms: int) -> WorkerList:
            found = find_workers(machine, now_ms, request.permissions, after, limit)
            workers = [WorkerDocument.from_info(info) for info in found.workers]
            return WorkerList(workers, format_worker_id(found.after), found.has_more)

        return await self._read(request, query, count_scanned)

    @route(
        "DELETE",
        "/v1/workers/{worker}",
        RequiredPermission.OPERATE,
        problems=("no-such-worker", *OPERATION_PROBLEMS),
    )
    async def _end_worker(self, request: RoutedRequest, worker: str) -> None:
        """End the session of a worker, and return its jobs as after a lost connection."""
        operation = operations.EndWorker(parse_worker_id(worker))
        if isinstance(await self._perform(request, operation), r.NotFound):
            raise Rejected("no-such-worker")
