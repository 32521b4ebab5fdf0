"""The `raftd chaos` proxy, which forwards frames between nodes and injects network faults.

The proxy listens on a separate port for each node and identifies the caller from the initial Hello
message. A `ProxyLink` carries frames from one node to another, regardless of which node opened the
connection. Links can be slowed down or cut. A cut link either buffers frames until it is restored,
as TCP does when packets are lost, or drops them, which Raft must also tolerate.
"""

from collections import Counter, deque
from collections.abc import Callable
from itertools import permutations
from random import Random
from typing import Any

from twisted.internet.protocol import ClientFactory, Factory, Protocol, connectionDone
from twisted.python.failure import Failure

from raftd.common.clock import Reactor
from raftd.protocol.wire.frames import FrameDecoder, frame

Pair = tuple[int, int]


class ProxyLink:
    """A one-way link between two nodes."""

    def __init__(self, proxy: Proxy) -> None:
        self._delay_s = (0.0, 0.0)  # minimum and maximum delay of a frame
        self._slow_until_s = 0.0
        self._cut_until_s = 0.0
        self._keep_frames = False
        self._proxy = proxy
        self._buffered: deque[tuple[_Side, bytes]] = deque()
        self._in_transit: deque[tuple[float, _Side, bytes]] = deque()  # with the arrival time

    @property
    def is_cut(self) -> bool:
        return float(self._proxy.reactor.seconds()) < self._cut_until_s

    def cut(self, seconds: float, buffer_frames: bool) -> None:
        """Stop forwarding for `seconds`. If cuts overlap, the latest end time applies."""
        clock = self._proxy.reactor
        self._cut_until_s = max(self._cut_until_s, clock.seconds() + seconds)
        self._keep_frames = buffer_frames
        clock.callLater(seconds, self._flush)

    def slow_down(self, seconds: float, delay_s: tuple[float, float]) -> None:
        """Delay each frame by a random time within `delay_s`, for a period of `seconds`."""
        self._slow_until_s, self._delay_s = self._proxy.reactor.seconds() + seconds, delay_s

    def heal(self) -> None:
        """Clear all cuts and delays."""
        self._cut_until_s = self._slow_until_s = 0.0
        self._flush()

    def _flush(self) -> None:
        """Forward any buffered frames, unless the link is still cut."""
        if not self.is_cut:
            buffered, self._buffered = self._buffered, deque()
            for to, data in buffered:
                self.forward(to, data)

    def forward(self, to: _Side, data: bytes) -> None:
        """Forward a frame to `to`, preserving order."""
        clock, counts = self._proxy.reactor, self._proxy.counts
        if self.is_cut:
            counts["frames kept" if self._keep_frames else "frames lost"] += 1
            if self._keep_frames:
                self._buffered.append((to, data))
            return
        self._flush()  # earlier frames first
        counts["frames forwarded"] += 1
        now_s = clock.seconds()
        earliest_s = self._in_transit[-1][0] if self._in_transit else now_s
        delay_s = self._proxy.random.uniform(*self._delay_s) if now_s < self._slow_until_s else 0.0
        arrival_s = max(earliest_s, now_s + delay_s)
        if not self._in_transit and arrival_s <= now_s:
            to.write(data)
            return
        counts["frames delayed"] += 1
        self._in_transit.append((arrival_s, to, data))
        if len(self._in_transit) == 1:
            clock.callLater(arrival_s - now_s, self._arrive)

    def _arrive(self) -> None:
        now_s = self._proxy.reactor.seconds()
        while self._in_transit and self._in_transit[0][0] <= now_s:
            _, to, data = self._in_transit.popleft()
            to.write(data)
        if self._in_transit:
            self._proxy.reactor.callLater(max(0.0, self._in_transit[0][0] - now_s), self._arrive)


class _Side(Protocol):
    """A connection between the proxy and a node. It forwards frames to the connection `other`."""

    transport: Any

    def __init__(self, proxy: Proxy) -> None:
        self.link: ProxyLink | None = None  # None until the calling node is identified
        self.other: _Side | None = None
        self._proxy = proxy
        self._decoder = FrameDecoder()
        self._decoder.raise_size_limit()
        self._is_break_planned = False
        self._is_open = False

    def connectionMade(self) -> None:
        self._is_open = True
        self._proxy.sides.add(self)
        self.transport.setTcpNoDelay(True)

    def dataReceived(self, data: bytes) -> None:
        self._decoder.feed(data)
        self._forward_frames()

    def _forward_frames(self) -> None:
        while (
            self.link is not None
            and self.other is not None
            and (body := self._decoder.next_frame()) is not None
        ):
            self.link.forward(self.other, frame(body))

    def break_in_next_frame(self) -> None:
        """Arrange to close the connection partway through the next frame."""
        self._is_break_planned = True

    def write(self, data: bytes) -> None:
        if not self._is_open:
            return
        if self._is_break_planned:
            self._proxy.counts["connections broken within a frame"] += 1
            self._is_open = False
            self.transport.write(data[: len(data) // 2])
            self.transport.loseConnection()
        else:
            self.transport.write(data)

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        self._is_open = False
        self._proxy.sides.discard(self)
        if self.other is not None:
            self.other.transport.loseConnection()

    def abort(self) -> None:
        self.transport.abortConnection()


class _Callee(_Side):
    """The connection to the destination node."""

    def __init__(self, proxy: Proxy, caller: _Caller) -> None:
        super().__init__(proxy)
        self._caller = caller

    def connectionMade(self) -> None:
        super().connectionMade()
        self._caller.callee_connected(self)


class _CalleeFactory(ClientFactory):
    """Factory for the connection to the destination node."""

    noisy = False

    def __init__(self, proxy: Proxy, caller: _Caller) -> None:
        self._proxy = proxy
        self._caller = caller

    def buildProtocol(self, addr: object) -> _Side:
        return _Callee(self._proxy, self._caller)

    def clientConnectionFailed(self, connector: object, reason: Failure) -> None:
        self._caller.abort()


class _Caller(_Side):
    """An incoming connection destined for node `callee`."""

    def __init__(self, proxy: Proxy, callee: int) -> None:
        super().__init__(proxy)
        self._callee = callee

    def connectionMade(self) -> None:
        super().connectionMade()
        self._proxy.reactor.connectTCP(
            *self._proxy.addresses[self._callee], _CalleeFactory(self._proxy, self)
        )

    def callee_connected(self, other: _Side) -> None:
        """Start forwarding frames to the destination node."""
        self.other, other.other = other, self
        self._forward_frames()

    def _forward_frames(self) -> None:
        if (
            self.link is None
            and self.other is not None
            and (body := self._decoder.next_frame()) is not None
        ):
            node = self._proxy.identify_caller(body)
            self.link, self.other.link = (
                self._proxy.links[node, self._callee],
                self._proxy.links[self._callee, node],
            )
            self.link.forward(self.other, frame(body))
            self.other._forward_frames()
        super()._forward_frames()


class _ListenerFactory(Factory):
    """Factory for incoming connections destined for node `callee`."""

    noisy = False

    def __init__(self, proxy: Proxy, callee: int) -> None:
        self._proxy = proxy
        self._callee = callee

    def buildProtocol(self, addr: object) -> _Side:
        return _Caller(self._proxy, self._callee)


class Proxy:
    """A proxy between the nodes whose peer listeners are at `addresses`.

    The proxy listens on the same port numbers on `host`. `identify_caller` returns the sender of a
    Hello message.
    """

    def __init__(
        self,
        reactor: Reactor,
        random: Random,
        host: str,
        addresses: dict[int, tuple[str, int]],
        identify_caller: Callable[[bytes], int],
    ) -> None:
        self.reactor = reactor
        self.random = random
        self.addresses = addresses
        self.identify_caller = identify_caller
        self.counts: Counter[str] = Counter()
        self.sides: set[_Side] = set()
        self.links: dict[Pair, ProxyLink] = {
            pair: ProxyLink(self) for pair in permutations(addresses, 2)
        }
        self._listening = [
            reactor.listenTCP(port, _ListenerFactory(self, node), interface=host)
            for node, (_, port) in addresses.items()
        ]

    def cut(self, pairs: set[Pair], seconds: float, buffer_frames: bool) -> None:
        for pair in pairs:
            self.links[pair].cut(seconds, buffer_frames)

    def slow_down(self, pairs: set[Pair], seconds: float, delay_s: tuple[float, float]) -> None:
        for pair in pairs:
            self.links[pair].slow_down(seconds, delay_s)

    def heal(self) -> None:
        for link in self.links.values():
            link.heal()

    def break_connections(self, pair: Pair) -> None:
        """Break the connections of the link `pair` partway through the next frame."""
        for side in self.sides:
            if side.other is not None and side.other.link is self.links[pair]:
                side.break_in_next_frame()

    def close(self) -> None:
        for port in self._listening:
            port.stopListening()
        for side in list(self.sides):
            side.abort()
