"""Sends join requests to the other slots, and checks received requests."""

from __future__ import annotations

import socket
from collections.abc import Callable
from typing import Any

from twisted.internet.defer import Deferred, TimeoutError, gatherResults
from twisted.internet.error import ConnectError, ConnectingCancelledError, DNSLookupError
from twisted.internet.protocol import Factory, Protocol, connectionDone
from twisted.internet.threads import deferToThreadPool
from twisted.python.failure import Failure

from raftd.config import Config
from raftd.errors import FrameError
from raftd.limits import HELLO_TIMEOUT_S
from raftd.server.network import Network, find_address, is_authenticated_peer
from raftd.server.sockets import is_secure
from raftd.storage.vote import Identity
from raftd.wire.frames import FrameDecoder
from raftd.wire.join import (
    Declined,
    JoinReply,
    JoinRequest,
    decode_join,
    encode_join,
)

#: Replies by slot. None means that the slot's host name does not exist.
Replies = dict[int, JoinReply | None]


async def is_name_missing(reactor: Any, host: str) -> bool:
    """Return True if the host name does not exist. Other lookup errors return False."""
    try:
        await deferToThreadPool(reactor, reactor.getThreadPool(), socket.getaddrinfo, host, None)
    except (OSError, UnicodeError) as error:
        return isinstance(error, socket.gaierror) and error.errno == socket.EAI_NONAME
    return False


def check_request(
    config: Config, node: int, transport: Any, request: JoinRequest
) -> Declined | None:
    """Return `Declined` if the request is unauthenticated or not meant for `node`, else None."""
    if not is_authenticated_peer(config, transport, request.slot):
        return Declined(f"the certificate does not belong to slot {request.slot} of this cluster")
    slot = config.find_slot(node)
    if (request.cluster, request.to) != (config.cluster, slot):
        return Declined(f"the address is used by slot {slot} of cluster {config.cluster!r}")
    return None


class JoinProtocol(Protocol):
    """A short-lived connection that calls `on_message` with the result of `decode_join`."""

    transport: Any

    def __init__(
        self, clock: Any, on_message: Callable[[Any, JoinRequest | JoinReply | None], None]
    ) -> None:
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
        if self._timeout.active():
            self._timeout.cancel()
        if is_secure(self.transport):
            from raftd.server.tls import describe_tls_failure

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
    """Sends the join requests of the node in `slot`."""

    def __init__(self, config: Config, slot: int, network: Network, reactor: Any) -> None:
        self._config = config
        self._slot = slot
        self._network = network
        self._reactor = reactor

    async def request_all(self, identity: Identity) -> Replies:
        """Send a request to every other slot concurrently. A failure counts as `Declined`."""
        slots = sorted(self._config.nodes.keys() - {self._slot})
        requests = [Deferred.fromCoroutine(self._request(slot, identity)) for slot in slots]
        return dict(zip(slots, await gatherResults(requests), strict=True))

    async def _request(self, slot: int, identity: Identity) -> JoinReply | None:
        config, address = self._config, find_address(self._config, slot)
        reply: JoinReply | None = None

        def message_received(transport: Any, message: object) -> None:
            nonlocal reply
            if not is_authenticated_peer(config, transport, slot):
                reply = Declined("the peer's certificate belongs to another slot or cluster")
            elif isinstance(message, JoinReply):
                reply = message

        protocol = JoinProtocol(self._reactor, message_received)
        endpoint = self._network.create_endpoint(address, lambda: 0)
        try:
            connecting = endpoint.connect(JoinFactory(lambda: protocol))
            await connecting.addTimeout(HELLO_TIMEOUT_S, self._reactor)
        except DNSLookupError:
            is_missing = await is_name_missing(self._reactor, address.host)
            return None if is_missing else Declined(f"cannot resolve {address.host}")
        except (ConnectingCancelledError, TimeoutError):
            return Declined("the connection timed out")
        except (ConnectError, ValueError) as error:
            return Declined(str(error))
        own = find_address(config, self._slot)
        request = JoinRequest(
            config.cluster,
            self._slot,
            slot,
            own,
            identity.directory_id,
            identity.node,
            identity.cluster_id,
        )
        protocol.transport.write(encode_join(request))
        reason = await protocol.closed
        return reply or Declined(f"no reply: {reason}")
