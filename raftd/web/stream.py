"""Server-sent events (`/events`).

A job event's id is its position in the log, which is the same on every node. A client can therefore
resume on any node with Last-Event-ID and receive every event exactly once, unless the node no
longer has the events.
"""

from __future__ import annotations

import re
from collections import deque
from typing import Any, Literal

import msgspec
from twisted.internet import task
from twisted.internet.interfaces import IPushProducer
from zope.interface import implementer

from raftd.jobs.rights import Login
from raftd.node.job_events import JobEvent
from raftd.node.loop import Node
from raftd.server.access import Permissions
from raftd.server.reporter import EventReporter
from raftd.web import shapes as s
from raftd.web.routes import BadRequest, read_query, route
from raftd.web.sessions import BrowserSession
from raftd.web.site import Call, Stream
from raftd.wire.policy import TubeName

#: The maximum number of streams.
MAX_EVENT_STREAMS = 256
#: The maximum number of events sent per loop iteration, across all streams.
EVENTS_PER_ITERATION = 4_000
#: Seconds between heartbeats. A client that has read nothing since the last heartbeat is
#: disconnected.
EVENT_HEARTBEAT_S = 10.0

#: Events sent only to users who can read all tubes.
_FOR_OVERVIEW = frozenset({"note", "gateway-closed", "gateway-silent"})

EVENT_STREAM = "text/event-stream; charset=utf-8"
_EVENT_ID = re.compile(r"([0-9]{1,18})\.([0-9]{1,9})")
_Place = tuple[int, int]
_Role = Literal["leader", "follower", "candidate", "pre-candidate"]


class EventQuery(msgspec.Struct, forbid_unknown_fields=True):
    """Filters. The default is all events."""

    tube: list[TubeName] = []
    kind: list[Literal["job", "role", "members", "note", "gateway-closed", "gateway-silent"]] = []
    last_event_id: s.EventId = ""


class LastEvent(msgspec.Struct):
    id: s.EventId = msgspec.field(default="", name="Last-Event-ID")


class RoleEvent(msgspec.Struct):
    """This node's role."""

    node: int
    role: _Role
    term: int
    leader: int
    reason: str


class MembersEvent(msgspec.Struct):
    """`outgoing`: the old voters of a joint configuration."""

    node: int
    voters: list[int]
    outgoing: list[int]
    learners: list[int]


class NoteEvent(msgspec.Struct):
    node: int
    note: str


class GatewayClosedEvent(msgspec.Struct):
    """The cluster has released the jobs of this node's clients."""

    node: int
    incarnation: int


class GatewaySilentEvent(msgspec.Struct):
    """The cluster has released the jobs reserved through node `silent`."""

    node: int
    silent: int
    incarnation: int


class GapEvent(msgspec.Struct):
    """Events before the log entry `known_from` are no longer available."""

    known_from: int


class Events:
    """All event streams of this node."""

    def __init__(self, node: Node, clock: Any, reporter: EventReporter) -> None:
        self._node = node
        self._clock = clock
        self._listeners: dict[EventListener, None] = {}
        self._pending: deque[EventListener] = deque()  # streams with unsent events
        self._is_scheduled = False
        self._encoded: dict[
            int, bytes
        ] = {}  # encoded recent events by position, shared by all streams
        self._wait()
        reporter.listeners.append(self._send_to_all)
        self._heartbeat = task.LoopingCall(self._poll)
        self._heartbeat.clock = clock
        self._heartbeat.start(EVENT_HEARTBEAT_S, now=False)

    def handles(self, call: Call) -> bool:
        if call.parts != ["events"]:
            return False
        if can_begin(call, len(self._listeners) >= MAX_EVENT_STREAMS):
            self._stream_events(call)
        return True

    @route(
        "GET",
        "/events",
        query=EventQuery,
        raw=LastEvent,
        events={
            "job": s.JobEvent,
            "role": RoleEvent,
            "members": MembersEvent,
            "note": NoteEvent,
            "gateway-closed": GatewayClosedEvent,
            "gateway-silent": GatewaySilentEvent,
            "gap": GapEvent,
        },
        problems=("cross-site", "too-many-streams"),
    )
    def _stream_events(self, call: Call) -> None:
        """Stream job and node events."""
        recent = self._node.job_events
        filters = read_query(call.query, EventQuery)
        # The header takes precedence, because a browser reconnects with the original URL.
        initial = _parse_event_id(filters.last_event_id)
        after = _parse_event_id(call.header("Last-Event-ID")) or initial
        position = recent.end if after is None else recent.after(after)
        listener = EventListener(self, self._node, filters, position, after or (0, 0), call)
        if after is not None and after[0] > self._node.machine.applied_index:
            self._check_position(listener)
        stream = call.stream(EVENT_STREAM, listener)
        if stream is None:
            return
        listener.stream = stream
        call.on_login_ended = listener.end
        self._listeners[listener] = None
        stream.write(b"retry: 1000\n\n")
        raft = self._node.raft
        role = str(self._node.status()["role"])
        listener.send(
            "role",
            {
                "node": self._node.config.node,
                "role": role,
                "term": raft.term,
                "leader": raft.leader,
                "reason": "",
            },
        )
        if after is not None and recent.misses(after):
            listener.send_gap(recent.known_from)
        self.resume(listener)

    def _check_position(self, listener: EventListener) -> None:
        """Check the position of a client whose last event is not in this node's log yet.

        Either this node lags behind, or the event predates a restore. A linearizable read
        distinguishes the two cases.
        """
        session = self._node.open_session(lambda: None)

        def position_checked(result: object, index: int) -> None:
            session.close()
            if listener in self._listeners:
                listener.restart_if_ahead(self._node)

        session.read(lambda machine, now_ms, node, number: None, position_checked)
        self._node.wake()

    def forget(self, listener: EventListener) -> bool:
        """Remove a stream. Return whether it was open."""
        was_open = listener in self._listeners
        self._listeners.pop(listener, None)
        return was_open

    def resume(self, listener: EventListener) -> None:
        """Schedule pending events for a stream that can receive data."""
        self._pending.append(listener)
        self._schedule_pump()

    # -- events -------------------------------------------------------------------------------

    def _wait(self) -> None:
        self._node.job_events.on_next_event = self._events_added

    def _events_added(self) -> None:
        """Send new job events at the end of the loop iteration, because one iteration can add many
        events."""
        self._node.call_at_iteration_end(self._iteration_ended)

    def _iteration_ended(self) -> None:
        self._wait()
        if self._listeners:
            self._pending.extend(self._listeners)
            self._schedule_pump()

    def _schedule_pump(self) -> None:
        if not self._is_scheduled:
            self._is_scheduled = True
            self._clock.callLater(0, self._pump)

    def _pump(self) -> None:
        """Send a limited number of events. Clients with unsent events continue in the next
        iteration."""
        self._is_scheduled = False
        waiting = list(dict.fromkeys(self._pending))
        self._pending.clear()
        share = max(1, EVENTS_PER_ITERATION // max(1, len(waiting)))
        for listener in waiting:
            if listener in self._listeners and listener.send_events(self._node, share):
                self._pending.append(listener)
        if self._pending:
            self._schedule_pump()

    def _send_to_all(self, event: str, fields: dict[str, object]) -> None:
        for listener in list(self._listeners):
            listener.send(event, fields)

    def _poll(self) -> None:
        for listener in list(self._listeners):
            listener.send_heartbeat(self._node)

    def encoded(self, position: int) -> bytes:
        data = self._encoded.get(position)
        if data is None:
            if len(self._encoded) >= EVENTS_PER_ITERATION:
                self._encoded.clear()
            event = self._node.job_events[position]
            id = f"{event.entry}.{event.number}"
            data = self._encoded[position] = encode_event("job", s.job_event(event), id)
        return data


@implementer(IPushProducer)
class EventListener:
    """One client's event stream."""

    stream: Stream

    def __init__(
        self,
        events: Events,
        node: Node,
        filters: EventQuery,
        position: int,
        after: _Place,
        call: Call,
    ) -> None:
        self._events = events
        self._node = node
        self._login = call.login
        self._session = call.session
        self._tubes = frozenset(filters.tube)
        self._kinds = frozenset(filters.kind)
        self._position = position
        self._after = after
        self._is_paused = False
        self._unsent = 0  # at the last check

    def send(self, event: str, fields: dict[str, object]) -> None:
        """Send a node event. It is dropped if the client is reading too slowly."""
        if self._is_over(self._node):
            return
        is_allowed = event not in _FOR_OVERVIEW or Permissions(self._node, self._login).can_read_all
        if not self._is_paused and (not self._kinds or event in self._kinds) and is_allowed:
            self.stream.write(encode_event(event, fields))

    def send_gap(self, known_from: int) -> None:
        """Report that events before the log entry `known_from` are not available."""
        self.stream.write(encode_event("gap", {"known_from": known_from}))

    def send_events(self, node: Node, max_events: int) -> bool:
        """Send up to `max_events` job events. Return whether there are more."""
        recent = node.job_events
        if self._is_over(node):
            return False
        if self._is_paused or (self._kinds and "job" not in self._kinds):
            return False
        if self._position < recent.begin:
            self._position = recent.begin
            self.send_gap(recent.known_from)
        until = min(recent.end, self._position + max_events)
        data = b"".join(
            self._events.encoded(position)
            for position in range(self._position, until)
            if self._wants(recent[position])
        )
        self._position = until
        if data:
            self.stream.write(data)
        return until < recent.end

    def _is_over(self, node: Node) -> bool:
        """Return whether the login has ended. If so, end the stream."""
        if is_login_active(node, self._login, self._session):
            return False
        self.end()
        return True

    def end(self) -> None:
        """End the stream."""
        if self._events.forget(self):
            self.stream.finish()

    def _wants(self, event: JobEvent) -> bool:
        # The client may already have received these events from a node that is further ahead.
        return (
            event.place > self._after
            and (not self._tubes or event.tube in self._tubes)
            and self._can_read(event.tube)
        )

    def _can_read(self, tube: str) -> bool:
        return not self._node.has_users or Permissions(self._node, self._login).can_read(tube)

    def restart_if_ahead(self, node: Node) -> None:
        """Restart at the current position if the client's last event is not in this log."""
        if self._after[0] > node.machine.applied_index:
            self._after = (0, 0)
            self._position = node.job_events.end
            self.send_gap(node.machine.applied_index + 1)

    def send_heartbeat(self, node: Node) -> None:
        """Send the current position, so that both sides detect a lost connection. Close the stream
        if the client has read nothing since the last heartbeat."""
        unsent = self.stream.unsent
        if self._is_over(node):
            return
        if self._is_paused and unsent >= self._unsent > 0:
            self.stream.abort()
        elif not self._is_paused:
            last = (
                node.job_events[self._position - 1]
                if node.job_events.begin < self._position
                else None
            )
            is_new = last is not None and last.place > self._after
            self.stream.write(
                f"id: {last.entry}.{last.number}\n\n".encode()
                if last is not None and is_new
                else b":\n\n"
            )
        self._unsent = unsent

    def pauseProducing(self) -> None:
        """Pause output until the client catches up."""
        self._is_paused = True

    def resumeProducing(self) -> None:
        self._is_paused = False
        self._unsent = 0
        self._events.resume(self)

    def stopProducing(self) -> None:
        """Stop after a client disconnect."""
        self._events.forget(self)


def can_begin(call: Call, is_full: bool) -> bool:
    """Return whether the call can start a stream. If not, reply with an error. `is_full` means that
    the maximum number of streams is open."""
    if call.method not in ("GET", "HEAD"):
        call.problem("no-such-method", headers={"Allow": "GET, HEAD"})
    elif call.is_cross_site and (call.header("Origin") or call.header("Sec-Fetch-Site")):
        call.problem(
            "cross-site"
        )  # another site could not read the stream, but would use up a slot
    elif is_full:
        call.problem("too-many-streams")
    else:
        return True
    return False


def is_login_active(node: Node, login: Login | None, session: BrowserSession | None) -> bool:
    """Return whether the login and the browser session, if any, are still valid."""
    if not node.has_users:
        return True
    if session is not None:
        return session.is_valid(node)
    return Permissions(node, login).user is not None


def _parse_event_id(text: str | None) -> _Place | None:
    if not text:
        return None
    found = _EVENT_ID.fullmatch(text)
    if found is None:
        raise BadRequest("Last-Event-ID: must be the id of an event, such as 12.3")
    return int(found[1]), int(found[2])


def encode_event(name: str, fields: object, id: str = "") -> bytes:
    head = f"id: {id}\n" if id else ""
    return f"{head}event: {name}\ndata: ".encode() + msgspec.json.encode(fields) + b"\n\n"
