"""The peer listener: one connection per pair of nodes, opened by the node with the higher id.

Each side first sends a hello. Messages follow once both hellos have been accepted.
"""

from collections import Counter, deque
from collections.abc import Callable
from enum import Enum
from functools import partial
from random import Random
from typing import cast

from msgspec.structs import replace
from twisted.application.internet import ClientService, backoffPolicy
from twisted.internet.defer import Deferred
from twisted.internet.error import ConnectionDone, ConnectionLost, TimeoutError
from twisted.internet.protocol import Factory, Protocol, connectionDone
from twisted.logger import ILogObserver, Logger
from twisted.python.failure import Failure

from raftd.common.clock import Clock, DelayedCall, cancel_if_active
from raftd.common.errors import FrameError
from raftd.common.limits import HELLO_TIMEOUT_S, MAX_UNKNOWN_PEERS, UNTRUSTED_TEXT_CHARACTERS
from raftd.protocol.wire.frames import FrameDecoder
from raftd.protocol.wire.join import JoinReply, JoinRequest, decode_join, encode_join
from raftd.protocol.wire.peer import (
    PeerMessage,
    Refusal,
    RefusalCode,
    decode,
    decode_hello,
    encode,
    encode_hello,
)
from raftd.server.listeners.client_limits import RefusalLog
from raftd.server.listeners.runtime.sockets import (
    Endpoint,
    SocketTransport,
    is_secure,
    tune_peer,
    write_immediately,
)
from raftd.server.node.node import Node

#: Seconds after which a closing connection to another node is aborted.
CLOSE_TIMEOUT_S = 1.0

#: Maximum total size in bytes of the frames that are joined to save system calls. Twisted sends no
#: more than this at a time, and copying megabytes of entries would pause the node.
_JOINED_BYTES = 128 << 10

_RETRY_FIRST_S = 0.05
_RETRY_LAST_S = 1.0

_JoinHandler = Callable[[SocketTransport, JoinRequest, Callable[[JoinReply], None]], None]


class PeerState(Enum):
    """The states of a connection, in order. CLOSED can follow any state."""

    GREETING = "greeting"  # waiting for the peer's hello
    WAITING = "waiting"  # waiting until the peer's identity is durable
    OPEN = "open"
    CLOSED = "closed"


_OPEN = PeerState.OPEN  # avoids a slow enum lookup
_READING = (PeerState.OPEN, PeerState.GREETING)


class PeerProtocol(Protocol):
    """A peer connection. `expected` is the node that was dialled, or 0 if incoming."""

    transport: SocketTransport

    def __init__(self, peers: PeerTransport, expected: int) -> None:
        self._peers = peers
        self._expected = expected
        self._decoder = FrameDecoder()
        self._state = PeerState.GREETING
        self._hello_timeout: DelayedCall | None = None
        self._close_timeout: DelayedCall | None = None  # timeout for a graceful close
        self.peer = 0
        self.outbox: list[bytes] = []

    def connectionMade(self) -> None:
        tune_peer(self.transport)
        self._hello_timeout = self._peers.clock.callLater(
            HELLO_TIMEOUT_S,
            self._refuse,
            Refusal(RefusalCode.TIMEOUT, f"no hello message received within {HELLO_TIMEOUT_S:g} s"),
        )
        self.transport.write(encode_hello(replace(self._peers.node.hello(), to=self._expected)))

    def dataReceived(self, data: bytes) -> None:
        self._decoder.feed(data)
        self._read()

    def _read(self) -> None:
        try:
            while self._state in _READING and (body := self._decoder.next_frame()) is not None:
                if self._state is not _OPEN:
                    self._greet(body)
                elif type(message := decode(body)) is Refusal:
                    self._peers.was_refused(self.peer, message)
                    self.close()
                else:
                    self._peers.message_received(self.peer)
                    self._peers.node.receive(self.peer, message)
            if self._state is _OPEN and self._decoder.is_in_frame:
                self._peers.node.partial_message_received(self.peer, self._decoder.buffered_bytes)
        except FrameError as error:
            self._refuse(Refusal(RefusalCode.INVALID_MESSAGE, str(error)))

    def _greet(self, body: bytes) -> None:
        handle_join = self._peers.handle_join
        if handle_join is not None and isinstance(request := decode_join(body), JoinRequest):
            self._state = PeerState.WAITING
            self.transport.pauseProducing()
            handle_join(self.transport, request, self._reply_to_join)
            return
        hello = decode_hello(body)
        cancel_if_active(self._hello_timeout)
        if not self._peers.is_authenticated_peer(self.transport, hello.node):
            text = f"the certificate does not belong to node {hello.node} of this cluster"
            self._refuse(Refusal(RefusalCode.OTHER_NODE, text))
            return
        if self._expected and hello.node != self._expected:
            text = f"node {hello.node} replied at the address configured for node {self._expected}"
            self._refuse(Refusal(RefusalCode.OTHER_NODE, text))
            return
        own = self._peers.node.config.node
        # A node's first hello omits `to`. With slots, a node dials a higher id only in place of a
        # lower one.
        is_for_predecessor = handle_join is not None and not self._expected and hello.node < own
        if hello.to not in (0, own) or is_for_predecessor:
            # The peer expects another node at this address, and will refuse this node. Its
            # connection must not displace a working one.
            self.close()
            return
        self._state = PeerState.WAITING
        self.peer = hello.node
        self._decoder.raise_size_limit()
        self.transport.pauseProducing()
        refusal = self._peers.node.handle_hello(hello, self._accepted)
        if refusal is not None:
            self._refuse(refusal)

    def _reply_to_join(self, reply: JoinReply) -> None:
        if not self.is_closed:
            self.transport.write(encode_join(reply))
            self.close()

    def _accepted(self) -> None:
        if self._state is not PeerState.WAITING:
            return  # the connection has since been lost
        self._state = PeerState.OPEN
        self.transport.resumeProducing()
        self._peers.opened(self)
        self._read()

    def _refuse(self, refusal: Refusal) -> None:
        """Log the refusal, send it to the peer and close the connection."""
        if self._state is PeerState.CLOSED:
            return
        self._peers.refused(self.peer or self._expected, self.transport.getPeer(), refusal.text)
        self.transport.write(encode(refusal))
        self.close()

    def close(self) -> None:
        """Close the connection once all buffered data has been sent, or after a timeout. Reading
        resumes because a TLS shutdown waits for the peer's reply."""
        if self._state is PeerState.CLOSED:
            return
        self._state = PeerState.CLOSED
        self._close_timeout = self._peers.clock.callLater(CLOSE_TIMEOUT_S, self.abort)
        self.transport.resumeProducing()
        self.transport.loseConnection()

    @property
    def is_closed(self) -> bool:
        return self._state is PeerState.CLOSED

    def abort(self) -> None:
        self._state = PeerState.CLOSED
        self.transport.abortConnection()

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        was_greeting, was_closed = self._state is PeerState.GREETING, self.is_closed
        self._state = PeerState.CLOSED
        cancel_if_active(self._hello_timeout)
        cancel_if_active(self._close_timeout)
        if is_secure(self.transport):
            from raftd.server.listeners.tls.transport import describe_tls_failure

            text = describe_tls_failure(reason, self.transport)
            if was_greeting and not reason.check(ConnectionDone, ConnectionLost):
                self._peers.refused(self.peer or self._expected, self.transport.getPeer(), text)
        else:
            text = reason.getErrorMessage()
        if not was_closed:
            self._peers.connection_failed(self.peer or self._expected, text)
        self._peers.closed(self, text)


class PeerFactory(Factory):
    noisy = False

    def __init__(self, peers: PeerTransport, expected: int = 0) -> None:
        self._peers = peers
        self._expected = expected

    def buildProtocol(self, addr: object) -> PeerProtocol | None:
        return self._peers.build(self._expected)


class PeerService(ClientService):
    """Maintains a connection to one node."""

    # Suppress Twisted's logging, which would report a retry every second while a node is down.
    _log = Logger(observer=cast(ILogObserver, lambda event: None))


class _Endpoint:
    """An endpoint that reports why it cannot connect."""

    def __init__(self, endpoint: Endpoint, on_failure: Callable[[str], None]) -> None:
        self._endpoint = endpoint
        self._on_failure = on_failure

    def connect(self, factory: Factory) -> Deferred[PeerProtocol]:
        def failed(failure: Failure) -> Failure:
            timed_out = failure.check(TimeoutError)
            self._on_failure("the connection timed out" if timed_out else failure.getErrorMessage())
            return failure

        return self._endpoint.connect(factory).addErrback(failed)


class PeerTransport:
    """The connections to all other nodes. `node` is set before the reactor runs."""

    node: Node

    def __init__(
        self,
        clock: Clock,
        random: Random,
        is_authenticated_peer: Callable[[SocketTransport, int], bool] = lambda *_: True,
    ) -> None:
        #: See `network.is_authenticated_peer`.
        self.is_authenticated_peer = is_authenticated_peer
        #: See `SlotManager.handle_join`. None without `auto_membership`.
        self.handle_join: _JoinHandler | None = None
        self._connection_counts: Counter[int] = Counter()
        self.clock = clock
        self._log = Logger("raftd.peer")
        self._open: dict[int, PeerProtocol] = {}
        self._all: set[PeerProtocol] = set()
        #: Incoming connections without a valid hello, oldest first.
        self._unauthenticated: dict[PeerProtocol, None] = {}
        self.refusal_log = RefusalLog(clock)
        #: See `ConnectionLimiter.refusals`.
        self.refusals: Counter[tuple[str, str]] = Counter()
        #: The number of connections that other nodes have refused.
        self.refusals_received = 0
        self._dirty: deque[PeerProtocol] = deque()
        #: The last logged refusal by node or host, so that retries are not logged again.
        self._logged_reasons: dict[object, str] = {}
        #: Why the last connection with a member failed, by node.
        self._failures: dict[object, str] = {}
        self._backoff = backoffPolicy(_RETRY_FIRST_S, _RETRY_LAST_S, 1.5, random.random)

    def build(self, expected: int) -> PeerProtocol | None:
        """Return a new `PeerProtocol`, or None if too many unauthenticated connections are open.

        Closing connections count towards the limit, because they still use a file descriptor.
        """
        if not expected and len(self._unauthenticated) >= 2 * MAX_UNKNOWN_PEERS:
            return None
        protocol = PeerProtocol(self, expected)
        self._all.add(protocol)
        if not expected:
            self._unauthenticated[protocol] = None
            waiting = [
                connection for connection in self._unauthenticated if not connection.is_closed
            ]
            if len(waiting) > MAX_UNKNOWN_PEERS:
                waiting[0].abort()
        return protocol

    def retry_policy(self, peer: int) -> Callable[[int], float]:
        """Return a function that computes the delay before the next connection attempt.

        Twisted's own backoff resets once TCP connects, even if the peer then refuses this node.
        """
        return lambda attempt: (
            _RETRY_LAST_S if peer in self._logged_reasons else self._backoff(attempt)
        )

    # -- the node's Transport -----------------------------------------------------------------

    def send(self, node: int, message: PeerMessage) -> None:
        connection = self._open.get(node)
        if connection is not None:
            if not connection.outbox:
                self._dirty.append(connection)
            connection.outbox.append(encode(message))

    def flush(self) -> None:
        while self._dirty:
            connection = self._dirty.popleft()
            frames, connection.outbox = connection.outbox, []
            if len(frames) > 1 and sum(map(len, frames)) <= _JOINED_BYTES:
                frames = [b"".join(frames)]
            for data in frames:
                write_immediately(connection.transport, data)

    def is_connected(self, node: int) -> bool:
        return node in self._open

    # -- from the connections -----------------------------------------------------------------

    def opened(self, connection: PeerProtocol) -> None:
        peer = connection.peer
        self._unauthenticated.pop(connection, None)
        self._failures.pop(peer, None)
        older = self._open.get(peer)
        self._open[peer] = connection
        self._connection_counts[peer] += 1
        if older is not None:
            older.close()  # the peer has reconnected, so this connection is stale
        # After a refusal, defer logging until the first message, because the peer may refuse again.
        if peer not in self._logged_reasons:
            self._log.info("connected to node {peer}", peer=peer)
        self.node.link_changed(peer)

    def message_received(self, peer: int) -> None:
        """Clear any earlier refusal and log the recovery, now that the peer has sent a message."""
        if self._logged_reasons.pop(peer, None) is not None:
            self._log.info("connected to node {peer}", peer=peer)

    def connection_count(self, peer: int) -> int:
        """Return how many connections have been established with the peer."""
        return self._connection_counts[peer]

    @property
    def reachable(self) -> set[int]:
        """The nodes with an open connection."""
        return set(self._open)

    def connection_failed(self, peer: int, reason: str) -> None:
        """Record why a connection could not be opened or was lost. `peer` is 0 if unknown."""
        if peer:
            self._failures[peer] = reason.rstrip(".")

    def find_problem(self, peer: int) -> str:
        """Return why this node has no working connection with the peer, or "" if unknown."""
        return self._failures.get(peer) or self._logged_reasons.get(peer, "")

    def closed(self, connection: PeerProtocol, reason: str) -> None:
        self._all.discard(connection)
        self._unauthenticated.pop(connection, None)
        connection.outbox.clear()
        if self._open.get(connection.peer) is connection:
            del self._open[connection.peer]
            if connection.peer not in self._logged_reasons:
                self._log.info(
                    "lost the connection to node {peer}: {reason}",
                    peer=connection.peer,
                    reason=reason,
                )
            self.node.link_changed(connection.peer)

    def refused(self, peer: int, address: object, reason: str) -> None:
        self.refusals["peer", "refused"] += 1
        reason = reason[:UNTRUSTED_TEXT_CHARACTERS]
        who = f"node {peer}" if peer else f"a connection from {getattr(address, 'host', address)}"
        if self._should_log(peer or getattr(address, "host", None), reason):
            self._log.warn("refused {who}: {reason}", who=who, reason=reason)

    def was_refused(self, peer: int, refusal: Refusal) -> None:
        self.refusals_received += 1
        if self._should_log(peer, f"the peer refused the connection: {refusal.text}"):
            self._log.warn(
                "node {peer} refused this node: {reason}", peer=peer, reason=refusal.text
            )
        self.node.was_refused(refusal)

    def _should_log(self, who: object, reason: str) -> bool:
        self._failures.pop(who, None)
        if self._logged_reasons.get(who) == reason:
            return False
        if len(self._logged_reasons) > 1_000:
            self._logged_reasons.clear()  # stop unauthenticated clients from exhausting memory
        self._logged_reasons[who] = reason
        # Limit the rate for unauthenticated clients, which can cause a different error each time.
        return isinstance(who, int) or self.refusal_log.allows(str(who))

    def abort_all(self) -> None:
        for connection in list(self._all):
            connection.transport.abortConnection()


def dial(peers: PeerTransport, peer: int, endpoint: Endpoint, clock: Clock) -> PeerService:
    """Return a service that maintains a connection to `peer`."""
    reporting = _Endpoint(endpoint, partial(peers.connection_failed, peer))
    return PeerService(reporting, PeerFactory(peers, peer), peers.retry_policy(peer), clock=clock)
