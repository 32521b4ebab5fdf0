"""The state of a client's connection, without I/O: addresses, frames, pings and reconnection."""

from __future__ import annotations

import logging
from collections.abc import Iterator
from random import Random

from raftd.addresses import format_address
from raftd.client.address import HostPort
from raftd.client.retry import Retry
from raftd.wire import client as w
from raftd.wire.frames import FrameDecoder

log = logging.getLogger("raftd.client")

#: Seconds to wait for a reply to the hello (handshake). A node without a quorum does not reply.
_HELLO_TIMEOUT_S = 2.0
#: Timeout in seconds for a hello with a password, which the node must hash.
_PASSWORD_HELLO_TIMEOUT_S = 5.0
#: Idle time before the client sends a ping, and how long it then waits for data before
#: disconnecting, in seconds.
_PING_AFTER_S = 1.5
_PING_TIMEOUT_S = 2.5
#: A tick that is later than this many seconds means that the client's own process was stalled.
_STALL_S = 0.5


class Link:
    """A connection to one node at a time."""

    def __init__(self, addresses: list[HostPort], random: Random, retry: Retry) -> None:
        self._addresses = list(addresses)
        random.shuffle(self._addresses)
        self._random = random
        self._retry = retry
        self._address_index = 0
        self._failures = 0
        self._connect_at_s = 0.0
        self._decoder: FrameDecoder | None = None  # None while disconnected
        self._hello_timeout_s = self._hello_until_s = 0.0
        self._has_replied = False  # since the hello
        self._received_s = self._sent_s = 0.0
        self._last_tick_s = 0.0
        self._stalled_s = 0.0  # time since `_received_s` during which the process was stalled
        self._out: list[bytes] = []
        #: Whether the node has accepted the hello.
        self.is_attached = False
        #: Reason why the last connection failed.
        self.problem = "no connection has been attempted yet"

    @property
    def address(self) -> HostPort:
        """The address of the current connection, or of the next attempt."""
        return self._addresses[self._address_index % len(self._addresses)]

    @property
    def is_open(self) -> bool:
        return self._decoder is not None

    @property
    def has_tried_all(self) -> bool:
        """Whether the most recent connection attempt to each known node has failed."""
        return not self.is_attached and self._failures >= len(self._addresses)

    def add_members(self, result: object) -> None:
        """Add any new client addresses from a `Members` reply to the list of known nodes."""
        if isinstance(result, w.Members):
            for member in result.configuration.addresses.values():
                if member.client and (member.host, member.client) not in self._addresses:
                    self._addresses.append((member.host, member.client))

    def wants_connection(self, now_s: float) -> bool:
        return not self.is_open and now_s >= self._connect_at_s

    def connected(self, now_s: float, hello: w.SessionHello) -> None:
        self._decoder = FrameDecoder()
        self._received_s = self._sent_s = now_s
        self._hello_timeout_s = _PASSWORD_HELLO_TIMEOUT_S if hello.password else _HELLO_TIMEOUT_S
        self._hello_until_s = now_s + self._hello_timeout_s
        self._out = [w.encode_hello(hello)]

    def lost(self, now_s: float, reason: str) -> None:
        """Record a lost connection, and choose the address and time of the next attempt."""
        self.problem = reason or self.problem
        if self.is_attached:
            log.info("lost the connection to %s: %s", format_address(*self.address), self.problem)
        self._failures = 0 if self._has_replied else self._failures + 1
        wait_s = self._retry.wait_s(self._failures, self._random) if self._failures else 0
        self._connect_at_s = now_s + wait_s
        self._address_index += 1
        self._decoder = None
        self.is_attached = self._has_replied = False
        self._out = []

    def write(self, request: w.Request, now_s: float) -> None:
        self._sent_s = now_s
        self._out.append(w.encode_request(request))

    def output(self) -> bytes:
        data = b"".join(self._out)
        self._out.clear()
        return data

    def received(self, data: bytes, now_s: float) -> Iterator[w.AttachedHello | w.Answer]:
        """Buffer `data` and yield all complete messages. Raises FrameError or UnknownUser."""
        decoder = self._decoder
        assert decoder is not None
        self._received_s, self._stalled_s = now_s, 0.0
        decoder.feed(data)
        while (body := decoder.next_frame()) is not None:
            if self.is_attached:
                answer = w.decode_response(body)
                self._has_replied = True
                yield answer
            else:
                decoder.raise_size_limit()
                hello = w.decode_attached_hello(body)
                self.is_attached = True
                where = format_address(*self.address)
                log.info("connected to %s, node %d of cluster %s", where, hello.node, hello.cluster)
                yield hello

    def next_tick(self) -> float:
        """Return the time at which an open connection needs the next `tick`."""
        if self.is_attached:
            return min(self._sent_s, self._received_s) + _PING_AFTER_S
        return self._hello_until_s

    def tick(self, now_s: float) -> bool:
        """Send a ping if one is due. Return False if the node is not responding."""
        if not self.is_open:
            return True
        if not self.is_attached:
            self.problem = (
                f"handshake timed out after {self._hello_timeout_s:g} s: "
                "the node has no quorum, or the port is not a client listener"
            )
            return now_s < self._hello_until_s
        # A stalled process neither sends pings nor reads replies, so the node is not at fault.
        self._stalled_s += max(0.0, now_s - max(self._last_tick_s, self.next_tick()) - _STALL_S)
        self._last_tick_s = now_s
        silent_s = now_s - self._received_s
        if silent_s - self._stalled_s > _PING_AFTER_S + _PING_TIMEOUT_S:
            self.problem = f"received no data for {silent_s:.1f} s"
            return False
        if (
            silent_s >= _PING_AFTER_S and self._sent_s <= self._received_s
        ) or now_s - self._sent_s >= _PING_AFTER_S:
            self.write(w.PingRequest(0), now_s)
        return True
