"""A simulated network that carries encoded frames between processes and injects faults.

As with TCP, data arrives in order, in chunks of any size. Unlike with TCP, whole frames can also be
lost, duplicated or reordered, which Raft must tolerate. A cut link either buffers or drops data. If
it stays cut for too long, the connection breaks and partially received frames are lost.

A link can have a bandwidth. A long frame then arrives in pieces, and later frames wait behind it.
"""

from collections.abc import Callable
from itertools import combinations
from random import Random
from typing import Protocol

import msgspec

from raftd.common.limits import PEER_TCP_TIMEOUT_MS
from raftd.lab.sim.environment.scheduler import US, Scheduler
from raftd.protocol.wire.frames import FrameDecoder
from raftd.protocol.wire.peer import PeerMessage, Refusal, decode, encode
from raftd.server.node.node import Node

#: Minimum and maximum delay before reconnecting.
_REDIAL_US = (20_000, 1_000_000)
#: Maximum time until a node detects a broken connection.
_MAX_DETECTION_US = 20_000
#: The unit in which data arrives on a link with a bandwidth: the size of a TLS record.
_PIECE_BYTES = 16 << 10


class NetworkHost(Protocol):
    """The interface that the network requires of a process."""

    @property
    def node_id(self) -> int: ...

    @property
    def alive(self) -> bool: ...

    @property
    def node(self) -> Node: ...

    def call_soon(self, call: Callable[..., object], *args: object) -> None: ...

    def log(self, line: str) -> None: ...


class NetworkConditions(msgspec.Struct):
    """Network delays and faults. Rates are per-frame probabilities."""

    delay_us: tuple[int, int] = (500, 500)
    loss: float = 0.0
    duplication: float = msgspec.field(default=0.0, name="double")
    reorder: float = 0.0
    split: float = 0.0
    holds: bool = True  # a cut link buffers data instead of dropping it


class NetworkObserver(Protocol):
    def message_sent(self, sender: int, to: int, message: PeerMessage) -> None:
        """Handle a message that a process sends, even if it will be lost."""

    def record_event(self, event: str, *numbers: int, detail: str = "") -> None: ...

    def count_event(self, name: str) -> None: ...


class _Endpoint:
    """An endpoint of a connection."""

    def __init__(self, process: NetworkHost, peer: int) -> None:
        self.process = process
        self.peer = peer
        self.is_open = False  # whether the peer's Hello has been accepted
        self.decoder = FrameDecoder()
        self.decoder.raise_size_limit()
        self.received_early: list[bytes] = []  # data received before the endpoint was open
        self.sent = 0  # number of chunks sent to this endpoint
        self.busy_until_us = 0  # time at which the link has carried these chunks
        self.read = 0  # number of chunks read
        self.arrived: dict[int, bytes] = {}  # chunks that arrived out of order


class SimConnection:
    """A connection between two processes."""

    def __init__(self, node: NetworkHost, other: NetworkHost) -> None:
        self.ends = {
            node.node_id: _Endpoint(node, other.node_id),
            other.node_id: _Endpoint(other, node.node_id),
        }
        self.is_broken = False
        self.buffered: list[tuple[int, int, bytes]] = []  # (receiver, chunk number, data) while cut
        self.buffered_since_us: int | None = None


class SimNetwork:
    def __init__(
        self,
        scheduler: Scheduler,
        random: Random,
        conditions: NetworkConditions,
        observer: NetworkObserver,
    ) -> None:
        self.conditions = conditions
        #: Directed links that deliver no data.
        self.cut: set[tuple[int, int]] = set()
        #: Additional delay on directed links, in microseconds.
        self.extra_delay_us: dict[tuple[int, int], int] = {}
        #: The bandwidth of directed links. Other links carry any amount of data at once.
        self.bytes_per_s: dict[tuple[int, int], int] = {}
        #: Given a sender, receiver and message, returns how many copies to deliver. If None,
        #: `conditions` applies.
        self.count_copies: Callable[[int, int, PeerMessage], int] | None = None
        #: Given the lower and the higher id, returns whether two running nodes find each other.
        self.can_connect: Callable[[int, int], bool] = lambda node, other: True
        self.running: dict[int, NetworkHost] = {}
        self._scheduler = scheduler
        self._random = random
        self._observer = observer
        self._connections: dict[tuple[int, int], SimConnection] = {}
        #: Last connection refusal for each (node, peer), used to avoid duplicate log messages.
        self._refused: dict[tuple[int, int], Refusal] = {}

    # -- connections --------------------------------------------------------------------------

    def started(self, process: NetworkHost) -> None:
        """Connect a new process to all others.

        The node with the lower id opens the connection, as in production.
        """
        self.running[process.node_id] = process
        for other in sorted(self.running):
            if other != process.node_id:
                self._dial(min(other, process.node_id), max(other, process.node_id), 0)

    def ended(self, node: int) -> None:
        """Close the connections of a process that has exited."""
        self.running.pop(node, None)
        for pair in sorted(pair for pair in self._connections if node in pair):
            self.break_connection(*pair)

    def _dial(self, node: int, other: int, attempt: int) -> None:
        pair = (node, other)
        if node not in self.running or other not in self.running or pair in self._connections:
            return
        if (node, other) in self.cut or (other, node) in self.cut or not self.can_connect(*pair):
            self._redial(node, other, attempt)
            return
        connection = self._connections[pair] = SimConnection(
            self.running[node], self.running[other]
        )
        self._scheduler.after(
            self._delay_us(other, node), self._deliver_hello, connection, node, other
        )
        self._scheduler.after(
            self._delay_us(node, other), self._deliver_hello, connection, other, node
        )

    def _redial(self, node: int, other: int, attempt: int) -> None:
        wait_us = min(_REDIAL_US[0] * 2**attempt, _REDIAL_US[1])
        self._scheduler.after(wait_us, self._dial, node, other, attempt + 1)

    def _deliver_hello(self, connection: SimConnection, node: int, peer: int) -> None:
        """Deliver the Hello message from `peer` to `node`."""
        process = connection.ends[node].process
        if connection.is_broken or not process.alive:
            return
        hello = connection.ends[peer].process.node.hello()

        def hello_received() -> None:
            refusal = process.node.handle_hello(hello, lambda: self._accepted(connection, node))
            if refusal is None:
                self._refused.pop((node, peer), None)
                return
            if self._refused.get((node, peer)) != refusal:
                self._refused[node, peer] = refusal
                process.log(f"refused node {peer}: {refusal.text}")
            other = connection.ends[peer].process
            if (node, peer) not in self.cut:
                self._scheduler.after(
                    self._delay_us(node, peer), other.call_soon, other.node.was_refused, refusal
                )
            self.break_connection(*sorted((node, peer)))

        process.call_soon(hello_received)

    def _accepted(self, connection: SimConnection, node: int) -> None:
        end = connection.ends[node]
        if connection.is_broken or end.is_open or not end.process.alive:
            return
        end.is_open = True
        end.process.node.link_changed(end.peer)
        received_early, end.received_early = end.received_early, []
        for data in received_early:
            self._read(end, data)

    def break_connection(self, node: int, other: int) -> bool:
        """Break a connection and drop in-flight data. Return whether the connection existed.

        The nodes detect this after a short delay and reconnect.
        """
        connection = self._connections.pop((node, other), None)
        if connection is None:
            return False
        connection.is_broken = True
        self._observer.record_event("broken", node, other)
        for end in connection.ends.values():
            if end.process.alive and end.is_open:
                self._scheduler.after(
                    self._random.randrange(_MAX_DETECTION_US), self._report_disconnect, end
                )
        self._redial(node, other, 0)
        return True

    def _report_disconnect(self, end: _Endpoint) -> None:
        if end.process.alive:
            end.process.call_soon(end.process.node.link_changed, end.peer)

    def has_accepted(self, node: int, other: int) -> bool:
        """Return whether `node` has accepted the Hello of `other` on their current connection."""
        connection = self._connections.get((min(node, other), max(node, other)))
        return connection is not None and connection.ends[node].is_open

    def is_connected(self, node: int, other: int) -> bool:
        """Return whether both nodes have accepted each other's Hello."""
        return self.has_accepted(node, other) and self.has_accepted(other, node)

    # -- frames -------------------------------------------------------------------------------

    def send(self, process: NetworkHost, to: int, message: PeerMessage) -> None:
        sender = process.node_id
        connection = self._connections.get((min(sender, to), max(sender, to)))
        if (
            connection is None
            or connection.ends[sender].process is not process
            or not connection.ends[sender].is_open
        ):
            return
        self._observer.message_sent(process.node_id, to, message)
        data = encode(message)
        conditions, random = self.conditions, self._random
        copies = 1
        if self.count_copies is not None:
            copies = self.count_copies(sender, to, message)
        elif conditions.loss and random.random() < conditions.loss:
            self._observer.count_event("frame lost")
            copies = 0
        elif conditions.duplication and random.random() < conditions.duplication:
            self._observer.count_event("frame duplicated")
            copies = 2
        if copies and conditions.reorder and random.random() < conditions.reorder:
            self._observer.count_event("frame reordered")
            self._send_separately(connection, to, data)
            copies -= 1
        if copies:
            self._transmit(connection, sender, to, data)
        for _ in range(copies - 1):
            self._send_separately(connection, to, data)

    def _send_separately(self, connection: SimConnection, to: int, data: bytes) -> None:
        """Send a complete frame outside the stream, so that later frames can overtake it."""
        sender = connection.ends[to].peer
        if (sender, to) not in self.cut:
            delay_us = self._delay_us(sender, to) + self._random.randrange(20_000)
            self._scheduler.after(delay_us, self._arrive_separately, connection, to, data)

    def _arrive_separately(self, connection: SimConnection, to: int, data: bytes) -> None:
        end = connection.ends[to]
        if connection.is_broken or not end.is_open or not end.process.alive:
            return
        decoder = FrameDecoder()
        decoder.raise_size_limit()
        decoder.feed(data)
        body = decoder.next_frame()
        assert body is not None
        self._observer.record_event("alone", end.peer, to, detail=f"{len(data)} bytes")
        end.process.call_soon(end.process.node.receive, end.peer, decode(body))

    def _transmit(self, connection: SimConnection, sender: int, to: int, data: bytes) -> None:
        if (sender, to) in self.cut and not self.conditions.holds:
            return
        if bytes_per_s := self.bytes_per_s.get((sender, to)):
            self._transmit_at_rate(connection, to, data, bytes_per_s)
            return
        pieces = [data]
        if (
            self.conditions.split
            and len(data) > 1
            and self._random.random() < self.conditions.split
        ):
            self._observer.count_event("frame split")
            at = self._random.randrange(1, len(data))
            pieces = [data[:at], data[at:]]
        for piece in pieces:
            connection.ends[to].sent += 1
            self._schedule_arrival(connection, to, connection.ends[to].sent, piece)

    def _transmit_at_rate(
        self, connection: SimConnection, to: int, data: bytes, bytes_per_s: int
    ) -> None:
        end, now_us = connection.ends[to], self._scheduler.now_us
        for start in range(0, len(data), _PIECE_BYTES):
            piece = data[start : start + _PIECE_BYTES]
            end.sent += 1
            end.busy_until_us = max(end.busy_until_us, now_us) + len(piece) * US // bytes_per_s
            self._schedule_arrival(connection, to, end.sent, piece, end.busy_until_us - now_us)

    def _schedule_arrival(
        self, connection: SimConnection, to: int, number: int, data: bytes, wait_us: int = 0
    ) -> None:
        delay_us = wait_us + self._delay_us(connection.ends[to].peer, to)
        self._scheduler.after(delay_us, self._arrive, connection, to, number, data)

    def _hold(self, connection: SimConnection, to: int, number: int, data: bytes) -> None:
        connection.buffered.append((to, number, data))
        if connection.buffered_since_us is None:
            connection.buffered_since_us = self._scheduler.now_us
            self._scheduler.after(
                PEER_TCP_TIMEOUT_MS * 1000,
                self._buffer_timed_out,
                connection,
                connection.buffered_since_us,
            )

    def _buffer_timed_out(self, connection: SimConnection, since_us: int) -> None:
        if not connection.is_broken and connection.buffered_since_us == since_us:
            self._observer.count_event("connection timed out")
            node, other = sorted(connection.ends)
            self.break_connection(node, other)

    def _delay_us(self, sender: int, to: int) -> int:
        min_us, max_us = self.conditions.delay_us
        delay_us = min_us if min_us == max_us else self._random.randrange(min_us, max_us)
        return delay_us + self.extra_delay_us.get((sender, to), 0)

    def _arrive(self, connection: SimConnection, to: int, number: int, data: bytes) -> None:
        """Deliver a chunk of the stream. The process reads chunks in order."""
        end = connection.ends[to]
        if connection.is_broken or not end.process.alive:
            return
        if (end.peer, to) in self.cut:
            if self.conditions.holds:
                self._hold(connection, to, number, data)
            else:
                # Part of a frame may have been lost, so the stream cannot continue.
                self.break_connection(*sorted((to, end.peer)))
            return
        self._observer.record_event("arrives", end.peer, to, detail=f"{len(data)} bytes")
        end.arrived[number] = data
        while (
            not connection.is_broken and (piece := end.arrived.pop(end.read + 1, None)) is not None
        ):
            end.read += 1
            end.process.call_soon(self._read, end, piece)

    def _read(self, end: _Endpoint, data: bytes) -> None:
        """Process received data as `PeerProtocol` does."""
        if not end.is_open:
            end.received_early.append(data)
            return
        end.decoder.feed(data)
        while (body := end.decoder.next_frame()) is not None:
            end.process.node.receive(end.peer, decode(body))
            if not end.process.alive:
                return
        if end.decoder.is_in_frame:
            end.process.node.partial_message_received(end.peer, end.decoder.buffered_bytes)

    # -- partitions ---------------------------------------------------------------------------

    def cut_off(self, links: set[tuple[int, int]]) -> None:
        """Cut these directed links. Restore all other links, and deliver their buffered data."""
        self.cut = links
        for _, connection in sorted(self._connections.items()):
            buffered, connection.buffered, connection.buffered_since_us = (
                sorted(connection.buffered),
                [],
                None,
            )
            for to, number, data in buffered:
                self._schedule_arrival(connection, to, number, data)

    def heal(self) -> None:
        """Restore all cut links and remove any additional delays."""
        self.extra_delay_us = {}
        self.cut_off(set())

    def partition(self, nodes: list[int], *groups: set[int]) -> None:
        """Allow messages only within each group of nodes. A node can be in several groups."""
        separated = [
            pair
            for pair in combinations(sorted(nodes), 2)
            if not any(set(pair) <= group for group in groups)
        ]
        self.cut_off({link for node, other in separated for link in ((node, other), (other, node))})
