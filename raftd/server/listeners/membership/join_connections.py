"""The I/O of automatic membership: DNS lookups, and one connection for each join request."""

import socket
from collections.abc import Callable

from twisted.internet.defer import Deferred, TimeoutError
from twisted.internet.error import ConnectingCancelledError, DNSLookupError
from twisted.internet.protocol import Factory, Protocol, connectionDone
from twisted.internet.threads import deferToThreadPool
from twisted.logger import Logger
from twisted.python.failure import Failure

from raftd.common.clock import Clock, Reactor, cancel_if_active
from raftd.common.errors import FrameError
from raftd.common.limits import HELLO_TIMEOUT_S
from raftd.common.note import Note
from raftd.protocol.wire.frames import FrameDecoder
from raftd.protocol.wire.join import Declined, JoinReply, JoinRequest, decode_join, encode_join
from raftd.server.config import Config, TlsMode
from raftd.server.listeners.network import Network, find_address, is_authenticated_peer
from raftd.server.listeners.runtime.deferreds import wait_for
from raftd.server.listeners.runtime.sockets import SocketTransport, is_secure
from raftd.server.node.auto_membership.join_requests import Lookup, SlotConfig

_OnMessage = Callable[[SocketTransport, JoinRequest | JoinReply | None], None]

_log = Logger("raftd")


def log_note(note: Note) -> None:
    (_log.warn if note.is_warning else _log.info)("{text}", text=note.text)


def make_slot_config(config: Config, slot: int) -> SlotConfig:
    assert config.auto_membership is not None
    return SlotConfig(
        config.cluster,
        slot,
        {other: find_address(config, other) for other in config.nodes},
        config.initial_voters,
        config.auto_membership.remove_after_ms,
    )


def check_certificate(
    config: Config, transport: SocketTransport, request: JoinRequest
) -> Declined | None:
    """Return `Declined` if the sender of the request is not authenticated, otherwise None."""
    if not is_authenticated_peer(config, transport, request.slot):
        return Declined(f"the certificate does not belong to slot {request.slot} of this cluster")
    return None


def _look_up(host: str) -> Lookup:
    try:
        socket.getaddrinfo(host, None)
    except (OSError, UnicodeError) as error:
        is_missing = isinstance(error, socket.gaierror) and error.errno == socket.EAI_NONAME
        return Lookup.MISSING if is_missing else Lookup.FAILED
    return Lookup.FOUND


class JoinProtocol(Protocol):
    """A short-lived connection that calls `on_message` with the result of `decode_join`."""

    transport: SocketTransport

    def __init__(self, clock: Clock, on_message: _OnMessage) -> None:
        #: Fires with the reason when the connection is closed.
        self.closed: Deferred[str] = Deferred()
        self._clock = clock
        self._on_message = on_message
        self._decoder = FrameDecoder()

    def connectionMade(self) -> None:
        self._timeout = self._clock.callLater(HELLO_TIMEOUT_S, self.transport.abortConnection)

    def dataReceived(self, data: bytes) -> None:
        self._decoder.feed(data)
        try:
            while (body := self._decoder.next_frame()) is not None:
                self._on_message(self.transport, decode_join(body))
        except FrameError:
            self.transport.abortConnection()

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        cancel_if_active(self._timeout)
        if is_secure(self.transport):
            from raftd.server.listeners.tls.transport import describe_tls_failure

            self.closed.callback(describe_tls_failure(reason, self.transport))
        else:
            self.closed.callback(reason.getErrorMessage())


class JoinFactory(Factory):
    """Builds protocols with the function `build`, without logging."""

    noisy = False

    def __init__(self, build: Callable[[], JoinProtocol]) -> None:
        self._build = build

    def buildProtocol(self, addr: object) -> JoinProtocol:
        return self._build()


class Requester:
    """The `SlotNetwork` of a real node."""

    def __init__(self, config: Config, network: Network, reactor: Reactor) -> None:
        self._config = config
        self._network = network
        self._reactor = reactor

    def look_up(self, host: str, on_result: Callable[[Lookup], None]) -> None:
        reactor = self._reactor
        deferToThreadPool(reactor, reactor.getThreadPool(), _look_up, host).addCallback(on_result)

    def send(self, request: JoinRequest, on_reply: Callable[[JoinReply | None], None]) -> None:
        replied = Deferred.fromCoroutine(self._request(request))
        replied.addErrback(lambda failure: Declined(failure.getErrorMessage()))
        replied.addCallback(on_reply)

    async def _request(self, request: JoinRequest) -> JoinReply | None:
        config, slot = self._config, request.to
        address = find_address(config, slot)
        reply: JoinReply | None = None

        def message_received(transport: SocketTransport, message: object) -> None:
            nonlocal reply
            if not is_authenticated_peer(config, transport, slot):
                reply = Declined("the peer's certificate belongs to another slot or cluster")
            elif isinstance(message, JoinReply):
                reply = message

        factory = JoinFactory(lambda: JoinProtocol(self._reactor, message_received))
        endpoint = self._network.create_endpoint(address, lambda: 0)
        # In `accept` mode, the endpoint's second connection uses plain text.
        attempts = 2 if config.tls is not None and config.tls.mode is TlsMode.ACCEPT else 1
        reasons: list[str] = []
        while reply is None and len(reasons) < attempts:
            try:
                connecting = endpoint.connect(factory)
                protocol = await connecting.addTimeout(HELLO_TIMEOUT_S, self._reactor)
            except DNSLookupError:
                is_missing = await wait_for(self.look_up, address.host) is Lookup.MISSING
                return None if is_missing else Declined(f"cannot resolve {address.host}")
            except ConnectingCancelledError, TimeoutError:
                return Declined("the connection timed out")
            protocol.transport.write(encode_join(request))
            reasons.append(await protocol.closed)
        return reply or Declined(f"no reply: {'; without TLS: '.join(reasons)}")
