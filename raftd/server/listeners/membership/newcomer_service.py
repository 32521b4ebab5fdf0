"""The service that runs while a node has no id."""

from collections.abc import Awaitable, Callable
from random import SystemRandom

from twisted.application.service import MultiService

from raftd.common.clock import Reactor
from raftd.protocol.wire.join import JoinRequest, encode_join
from raftd.server.config import Config
from raftd.server.listeners.membership.join_connections import (
    JoinFactory,
    JoinProtocol,
    Requester,
    check_certificate,
    log_note,
    make_slot_config,
)
from raftd.server.listeners.network import Network
from raftd.server.listeners.runtime.deferreds import wait_for
from raftd.server.listeners.runtime.periodic import PollingService
from raftd.server.listeners.runtime.sockets import SocketTransport
from raftd.server.node.auto_membership.newcomer import RETRY_S, Newcomer
from raftd.server.storage.slot_directories import SlotDirectories
from raftd.server.storage.vote import Identity


class JoiningNode(MultiService):
    """A service that sends join requests until the node is admitted, then passes the node's new
    identity to `on_admitted`."""

    def __init__(
        self,
        config: Config,
        slot: int,
        directories: SlotDirectories,
        reactor: Reactor,
        on_admitted: Callable[[Identity], Awaitable[None]],
    ) -> None:
        super().__init__()
        self.network = Network(config, slot, reactor)
        self._config = config
        self._slot = slot
        self._directories = directories
        self._reactor = reactor
        self._on_admitted = on_admitted
        self.network.listen("peer", JoinFactory(lambda: JoinProtocol(reactor, self._reply)))
        self.network.setServiceParent(self)
        PollingService(reactor, RETRY_S, self._poll).setServiceParent(self)

    def startService(self) -> None:
        self._newcomer = Newcomer(
            make_slot_config(self._config, self._slot),
            self._directories,
            Requester(self._config, self.network, self._reactor),
            SystemRandom(),
            log_note,
        )
        super().startService()

    def _reply(self, transport: SocketTransport, request: object) -> None:
        # A connection can outlive this service, by which time an `Empty` reply would be wrong.
        if self.running and isinstance(request, JoinRequest):
            declined = check_certificate(self._config, transport, request)
            transport.write(encode_join(declined or self._newcomer.handle_join(request)))
        transport.loseConnection()

    async def _poll(self) -> None:
        identity = await wait_for(self._newcomer.poll)
        if identity is not None and self.running:
            await self._on_admitted(identity)
