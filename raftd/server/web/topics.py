"""Topics and messages: a small REST API shared by several queue systems.

A topic is a declared tube, and a message is a job with the default priority and no delay. Reading a
message removes it. Clients time out after one second, so every request receives a reply within 0.9
s. The reply is 503 if nothing was committed in this time. Commands that have not been sent to the
cluster are then dropped. If a request to read a message receives 503, the message is kept or
restored.
"""

import base64
from collections.abc import Callable
from dataclasses import dataclass
from typing import Annotated, Literal

import msgspec

from raftd.common.clock import Clock
from raftd.common.errors import UNDECODABLE
from raftd.protocol.schema import commands as c
from raftd.protocol.schema import operations
from raftd.protocol.schema import replies as r
from raftd.protocol.schema.users import Right
from raftd.protocol.wire.tube_names import TubeName
from raftd.server.jobs import queries
from raftd.server.jobs.machine import StateMachine
from raftd.server.listeners.auth.read_permissions import (
    Permissions,
    estimate_scan_units,
    filter_unobservable,
    require_tube_right,
)
from raftd.server.listeners.context import ServerContext
from raftd.server.node.node import Node
from raftd.server.web.http.exchange import Exchange, SessionPool, has_missed
from raftd.server.web.http.problems import Rejected
from raftd.server.web.http.routing import (
    BadRequest,
    RequiredPermission,
    RouteTree,
    collect_routes,
    describe_error,
    route,
    to_utf8,
)
from raftd.server.web.http.site import HttpRequest
from raftd.server.web.v1.types import DEFAULT_PRIORITY, DEFAULT_TTR_MS

#: The deadline for a reply, in seconds. Clients time out after one second.
TOPIC_TIMEOUT_S = 0.85
_TOO_LARGE = "the message exceeds max_job_size"

_Role = Literal["Leader", "Follower", "Candidate", "Pre-candidate"]
_ROLES: dict[str, _Role] = {"leader": "Leader", "follower": "Follower", "candidate": "Candidate"}


class NewTopic(msgspec.Struct):
    topic: TubeName


class NewMessage(msgspec.Struct):
    topic: TubeName
    message: str


class _AnyMessage(msgspec.Struct):
    """Like `NewMessage`, but the topic is not validated. A topic with an invalid name does not
    exist, so the reply is 404 instead of 400."""

    topic: str
    message: str


class _Reply(msgspec.Struct, forbid_unknown_fields=True):
    success: Annotated[bool, msgspec.Meta(extra_json_schema={"const": True})]


class Success(_Reply):
    pass


class TopicList(_Reply):
    """Topics in order of creation."""

    topics: list[str]


class Message(_Reply):
    """`encoding` is present only if the message is not valid UTF-8."""

    message: str
    encoding: Literal["base64"] | msgspec.UnsetType = msgspec.UNSET


class NodeStatus(msgspec.Struct):
    """The status of the node. `leader`: 0 if unknown."""

    role: _Role
    term: int
    leader: int
    node: int


_SUCCESS_BODY = Success(True)


def _decode[T](kind: type[T], call: HttpRequest) -> T:
    try:
        return msgspec.json.decode(to_utf8(call.body), type=kind)
    except UNDECODABLE as error:
        raise BadRequest(f"body: {describe_error(error)}") from None


@dataclass(eq=False)
class Topics:
    """The topic endpoints. `leader_address` returns a node's HTTP address, or None if unknown."""

    node: Node
    clock: Clock
    context: ServerContext
    leader_only: bool
    leader_address: Callable[[int], str | None]

    def __post_init__(self) -> None:
        self._pool = SessionPool(self.node, self.clock)
        self._routes = RouteTree(collect_routes(self))

    async def handles(self, call: HttpRequest) -> bool:
        """Serve a topic API request. Return whether the request was handled. Raises Rejected."""
        found, parts = self._routes.find(call.parts)
        if not found:
            return False
        is_status = call.parts == ["status"]
        method = "GET" if call.method == "HEAD" and is_status else call.method
        is_change = method == "PUT" or call.parts[0] == "message"  # reading removes a message
        if method not in found:
            raise Rejected("no-such-method", headers={"Allow": ", ".join(found)})
        if is_change and call.is_cross_site:
            raise Rejected("cross-site")
        if self.leader_only and not is_status and not self.node.raft.is_leader:
            address = self.leader_address(self.node.raft.leader)
            headers = {"X-Raft-Leader": address} if address else None
            raise Rejected("bad-request", "this node is not the leader", headers)
        call.reply_json(200, await found[method].handler(call, *parts.values()))
        return True

    @route("GET", "/status", RequiredPermission.OVERVIEW)
    async def _show_status(self, call: HttpRequest) -> NodeStatus:
        """Show this node's role."""
        if not Permissions(self.node, call.login).can_observe_all:
            raise Rejected("not-authorized")
        node, raft = self.node, self.node.raft
        return NodeStatus(_ROLES[node.role], raft.term, raft.leader, node.config.node)

    @route("PUT", "/topic", body=NewTopic, problems=("cross-site",))
    async def _create_topic(self, call: HttpRequest) -> Success:
        """Create a topic."""
        name = _decode(NewTopic, call).topic
        with self._begin(call) as exchange:
            reply: r.Declared | r.OutOfMemory = await exchange.perform(operations.Declare(name))
        if isinstance(reply, r.OutOfMemory):
            raise Rejected("overloaded")
        if not reply.is_new:
            raise BadRequest("the topic already exists")
        return _SUCCESS_BODY

    @route("GET", "/topic")
    async def _list_topics(self, call: HttpRequest) -> TopicList:
        """List the topics."""
        with self._begin(call) as exchange:
            query = filter_unobservable(exchange.permissions, queries.list_topics)
            return TopicList(True, await exchange.read(query, _count_scanned_topics))

    @route("PUT", "/message", body=NewMessage, problems=("cross-site", "no-such-tube", "draining"))
    async def _put_message(self, call: HttpRequest) -> Success:
        """Put a message into a topic."""
        new_message = _decode(_AnyMessage, call)
        body = new_message.message.encode()
        if len(body) > self.node.max_job_size:
            raise BadRequest(_TOO_LARGE)
        if self.context.draining:
            raise Rejected("draining")
        jobs = [operations.NewJob(DEFAULT_PRIORITY, 0, DEFAULT_TTR_MS, body)]
        with self._begin(call, self._pool) as exchange:
            # Only this command can require that the tube is declared.
            reply = await exchange.submit(
                c.PutMany(exchange.number, new_message.topic, jobs, only_topic=True)
            )
        match reply:
            case r.InsertedMany():
                return _SUCCESS_BODY
            case r.NotFound():
                raise Rejected("no-such-tube")
            case r.JobTooBig():
                raise BadRequest(_TOO_LARGE)
        raise Rejected("overloaded")  # the tube is full, or memory or disk space is low

    @route("GET", "/message/{topic}", problems=("cross-site", "no-such-tube"))
    async def _take_message(self, call: HttpRequest, topic: str) -> Message:
        """Remove and return the next message in a topic."""
        with self._begin(call) as exchange:
            # If this node knows the topic, no query is necessary: a topic that was just deleted is
            # empty, which results in the same reply. In a cluster with users, the query always
            # runs, so that unauthorized users receive 403 whether or not the topic exists.
            if self.node.has_users or topic not in self.node.machine.declarations:
                query = require_tube_right(
                    exchange.permissions, queries.is_topic(topic), topic, Right.WORK
                )
                if not await exchange.read(query):
                    raise Rejected("no-such-tube")
            jobs = await exchange.reserve(operations.Reserve([topic]))
            if not jobs:
                raise Rejected("no-such-job", "the topic is empty")
            machine = self.node.machine
            job = machine.jobs.get(jobs[0].id)
            if job is None:  # another client deleted it in the same log entry
                raise Rejected("not-committed")
            expiry = machine.policies.ttls.get(job.id) or 0, machine.policy_record(job).expires_ms
            details = machine.tracking.find_details(job.id)
            group = machine.workflows.find_group_name(job.id)
            parent = machine.workflows.parent_ids.get(job.id) or 0
            traits = machine.tracking.traits.get(job.id) or b""
            options = (*expiry, details.headers, details.time_limit_ms, group, parent, traits)
            restore = c.PutBack(
                exchange.number, job.id, topic, job.pri, job.ttr_ms, jobs[0].body, *options
            )
            exchange.is_deleting = True
            if has_missed(await exchange.perform(operations.Delete([(job.id, 0)]))):
                raise Rejected("not-committed", "the reservation has expired")
            if not call.is_open:  # the client has not received the message
                await exchange.submit(restore)
            return _as_message(jobs[0].body)

    def _begin(self, call: HttpRequest, pool: SessionPool | None = None) -> _TopicExchange:
        return _TopicExchange(self.node, self.clock, call, TOPIC_TIMEOUT_S, pool=pool)


def _count_scanned_topics(machine: StateMachine) -> int:
    """Return the cost of scanning all topics, including those that the reply omits."""
    return (
        estimate_scan_units(machine, len(machine.declarations)) if machine.access.is_enabled else 0
    )


def _as_message(body: bytes) -> Message:
    try:
        return Message(True, body.decode())
    except UnicodeDecodeError:
        return Message(True, base64.b64encode(body).decode(), "base64")


class _TopicExchange(Exchange):
    """An exchange that ignores cancellation once a delete has been submitted, so that the message
    can be restored if the client has timed out or disconnected."""

    #: Whether the delete command has been submitted.
    is_deleting = False

    def reply_timeout(self, may_be_submitted: bool) -> None:
        # No Retry-After: some HTTP libraries would then repeat a put that may have taken effect.
        self._call.problem("outcome-unknown" if may_be_submitted else "not-committed")

    def cancel(self) -> None:
        if not self.is_deleting:
            super().cancel()
