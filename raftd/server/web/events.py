"""Server-sent events (`/events`).

A job event's id is its position in the log, which is the same on every node. A client can therefore
resume on any node with Last-Event-ID and receive every event exactly once, unless the node no
longer has the events.
"""

import re
from typing import Literal

import msgspec
from twisted.internet import task

from raftd.common.clock import Clock
from raftd.protocol.wire.tube_names import TubeName
from raftd.server.listeners.event_reporter import EventReporter
from raftd.server.node.monitoring.job_events import JobEvent
from raftd.server.node.node import Node
from raftd.server.web.http.routing import BadRequest, read_query, route
from raftd.server.web.http.site import HttpRequest
from raftd.server.web.http.sse import Subscriber, check_stream_request, encode_event
from raftd.server.web.v1 import types as s

#: The maximum number of streams.
MAX_EVENT_STREAMS = 256
#: The maximum number of events sent per loop iteration, across all streams.
EVENTS_PER_ITERATION = 4_000
#: Seconds between heartbeats. A client is disconnected if its output buffer is full and it has read
#: nothing since the last heartbeat.
EVENT_HEARTBEAT_S = 10.0

#: Events sent only to users who can read all tubes.
_RESTRICTED_EVENTS = frozenset({"note", "gateway-closed", "gateway-silent"})

_EVENT_ID = re.compile(r"([0-9]{1,18})\.([0-9]{1,9})")
_EventId = tuple[int, int]
_Role = Literal["leader", "follower", "candidate", "pre-candidate"]


class EventQuery(s.Input):
    """Event filters. By default, all events are sent."""

    tube: list[TubeName] = msgspec.field(default_factory=list)
    kind: list[Literal["job", "role", "members", "note", "gateway-closed", "gateway-silent"]] = (
        msgspec.field(default_factory=list)
    )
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
    """A membership change. `outgoing`: the old voters of a joint configuration."""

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

    def __init__(self, node: Node, clock: Clock, reporter: EventReporter) -> None:
        self._node = node
        self._clock = clock
        self._listeners: dict[EventListener, None] = {}
        self._pending: dict[EventListener, None] = {}  # streams with unsent events
        #: Encoded recent events by position, shared by all streams.
        self._encoded: dict[int, bytes] = {}
        reporter.listeners.append(self._send_to_all)
        self._heartbeat = task.LoopingCall(self._send_heartbeats)
        self._heartbeat.clock = clock
        self._heartbeat.start(EVENT_HEARTBEAT_S, now=False)

    def handles(self, call: HttpRequest) -> bool:
        if call.parts != ["events"]:
            return False
        check_stream_request(call, len(self._listeners) >= MAX_EVENT_STREAMS)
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
    def _stream_events(self, call: HttpRequest) -> None:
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
        if not listener.start(call):
            return
        call.on_login_ended = listener.end
        self._listeners[listener] = None
        recent.on_next_event = self._events_added
        node, raft = self._node, self._node.raft
        listener.send("role", RoleEvent(node.config.node, node.role, raft.term, raft.leader, ""))
        if after is None:  # the connection can be lost before the first job event
            listener.stream.write(b"id: %d.%d\n\n" % recent.last_event_id)
        elif recent.may_have_gap_after(after):
            listener.send_gap(recent.first_complete_entry)
        self.resume(listener)

    def _check_position(self, listener: EventListener) -> None:
        """Check the position of a client whose last event is not in this node's log yet.

        Either this node lags behind, or the event predates a restore. A linearizable read
        distinguishes the two cases.
        """
        session = self._node.open_session(lambda: None)

        def position_checked(result: object, index: int) -> None:
            session.close()
            if listener.is_open:
                listener.restart_if_ahead()

        session.read(lambda machine, now_ms, node, number: None, position_checked)
        self._node.wake()

    def forget(self, listener: EventListener) -> None:
        del self._listeners[listener]

    def resume(self, listener: EventListener) -> None:
        """Schedule the delivery of pending events to `listener`."""
        if not self._pending:
            self._clock.callLater(0, self._pump)
        self._pending[listener] = None

    # -- events -------------------------------------------------------------------------------

    def _events_added(self) -> None:
        """Send new job events at the end of the loop iteration, because one iteration can add many
        events."""
        self._node.call_at_iteration_end(self._iteration_ended)

    def _iteration_ended(self) -> None:
        if self._listeners:
            self._node.job_events.on_next_event = self._events_added
        for listener in self._listeners:
            self.resume(listener)

    def _pump(self) -> None:
        """Send a limited number of events. Clients with unsent events continue in the next
        iteration."""
        waiting, self._pending = self._pending, {}
        for listener in waiting:
            if listener.is_open and listener.send_events(EVENTS_PER_ITERATION // len(waiting) or 1):
                self.resume(listener)

    def _send_to_all(self, event: str, fields: dict[str, object]) -> None:
        for listener in list(self._listeners):
            listener.send(event, fields)

    def _send_heartbeats(self) -> None:
        for listener in list(self._listeners):
            listener.send_heartbeat()

    def encoded(self, position: int) -> bytes:
        data = self._encoded.get(position)
        if data is None:
            if len(self._encoded) >= EVENTS_PER_ITERATION:
                self._encoded.clear()
            event = self._node.job_events[position]
            id = f"{event.entry}.{event.number}"
            data = self._encoded[position] = encode_event("job", s.job_event(event), id)
        return data


class EventListener(Subscriber):
    """A client of `/events`."""

    def __init__(
        self,
        events: Events,
        node: Node,
        filters: EventQuery,
        position: int,
        after: _EventId,
        call: HttpRequest,
    ) -> None:
        super().__init__(node, call, events.forget)
        self._events = events
        self._tubes = frozenset(filters.tube)
        self._kinds = frozenset(filters.kind)
        self._position = position
        self._after = after
        self._unsent = 0  # buffered bytes at the last heartbeat

    def send(self, event: str, fields: object) -> None:
        """Send a node event. It is dropped if the client is reading too slowly."""
        if self._end_if_logged_out():
            return
        is_allowed = event not in _RESTRICTED_EVENTS or self.permissions.can_read_all
        if not self._is_paused and (not self._kinds or event in self._kinds) and is_allowed:
            self.stream.write(encode_event(event, fields))

    def send_gap(self, known_from: int) -> None:
        """Report that events before the log entry `known_from` are not available."""
        self.stream.write(encode_event("gap", GapEvent(known_from)))

    def send_events(self, max_events: int) -> bool:
        """Send up to `max_events` job events. Return whether there are more."""
        recent = self._node.job_events
        if self._end_if_logged_out():
            return False
        if self._is_paused or (self._kinds and "job" not in self._kinds):
            return False
        if self._position < recent.begin:
            self._position = recent.begin
            self.send_gap(recent.first_complete_entry)
        until = min(recent.end, self._position + max_events)
        data = b"".join(
            self._events.encoded(position)
            for position in range(self._position, until)
            if self._matches(recent[position])
        )
        self._position = until
        if data:
            self.stream.write(data)
        return until < recent.end

    def _end_if_logged_out(self) -> bool:
        """End the stream if the login is no longer valid. Return whether the stream has ended."""
        if not self.is_logged_in:
            self.end()
        return not self.is_open

    def _matches(self, event: JobEvent) -> bool:
        # The client may already have received these events from a node that is further ahead.
        return (
            event.event_id > self._after
            and (not self._tubes or event.tube in self._tubes)
            and (not self._node.has_users or self.permissions.can_read(event.tube))
        )

    def restart_if_ahead(self) -> None:
        """Restart from the end of the log if the client's last event is not in this log."""
        node = self._node
        if self._after[0] > node.machine.applied_index:
            self._after = (0, 0)
            self._position = node.job_events.end
            self.send_gap(node.machine.applied_index + 1)

    def send_heartbeat(self) -> None:
        """Send the current position, so that both sides detect a lost connection. Close the stream
        if its buffer is full and the client has read nothing since the last heartbeat."""
        unsent = self.stream.unsent
        if self._end_if_logged_out():
            return
        if self._is_paused and unsent >= self._unsent > 0:
            self.stream.abort()
        elif not self._is_paused:
            recent = self._node.job_events
            last = recent[self._position - 1].event_id if recent.begin < self._position else (0, 0)
            self.stream.write(b"id: %d.%d\n\n" % last if last > self._after else b":\n\n")
        self._unsent = unsent

    def resumeProducing(self) -> None:
        super().resumeProducing()
        self._unsent = 0
        self._events.resume(self)


def _parse_event_id(text: str | None) -> _EventId | None:
    if not text:
        return None
    found = _EVENT_ID.fullmatch(text)
    if found is None:
        raise BadRequest("Last-Event-ID: must be the id of an event, such as 12.3")
    return int(found[1]), int(found[2])
