"""The periodic work of a member in a cluster that assigns node ids."""

from functools import partial

from twisted.application.service import MultiService
from twisted.internet.threads import deferToThreadPool
from twisted.logger import Logger

from raftd.common.clock import Reactor
from raftd.protocol.wire.join import JoinRequest
from raftd.server.config import Config
from raftd.server.listeners.membership.join_connections import (
    Requester,
    check_certificate,
    log_note,
    make_slot_config,
)
from raftd.server.listeners.network import Network
from raftd.server.listeners.peer.protocol import PeerTransport
from raftd.server.listeners.runtime.deferreds import wait_for
from raftd.server.listeners.runtime.periodic import PollingService
from raftd.server.listeners.runtime.sockets import SocketTransport
from raftd.server.node.auto_membership.id_assignment import (
    POLL_S,
    OnReply,
    SlotManager,
    supersedes_predecessors,
)
from raftd.server.node.auto_membership.scale_down import ScaleDown
from raftd.server.storage.slot_directories import SlotDirectories

_CLEANUP_CHECK_S = 0.5


class MemberService(MultiService):
    """A service that answers the join requests that `peers` receives, removes members that no
    longer exist, and deletes the data that removed nodes have left in this slot."""

    _log = Logger("raftd")

    def __init__(
        self, config: Config, peers: PeerTransport, network: Network, reactor: Reactor
    ) -> None:
        super().__init__()
        node = peers.node
        slot_config = make_slot_config(config, config.find_slot(node.config.node))
        requester = Requester(config, network, reactor)
        self._config = config
        self._raft = node.raft
        self._reactor = reactor
        self._directories = SlotDirectories(config.data, slot_config.slot)
        self._manager = SlotManager(slot_config, node, requester, log_note)
        scale_down = ScaleDown(slot_config, node, requester, log_note)
        peers.handle_join = self._handle_join
        self._cleanup = PollingService(reactor, _CLEANUP_CHECK_S, self._clean_up)
        for service in (
            PollingService(reactor, POLL_S, partial(wait_for, self._manager.poll)),
            PollingService(reactor, scale_down.interval_s, partial(wait_for, scale_down.poll)),
            self._cleanup,
        ):
            service.setServiceParent(self)

    def _handle_join(
        self, transport: SocketTransport, request: JoinRequest, on_reply: OnReply
    ) -> None:
        if declined := check_certificate(self._config, transport, request):
            on_reply(declined)
        else:
            self._manager.handle_join(request, on_reply)

    async def _clean_up(self) -> None:
        raft, reactor = self._raft, self._reactor
        if not supersedes_predecessors(raft):
            return
        self._cleanup.stopService()
        delete, cluster_id = self._directories.delete_removed, raft.membership.latest.cluster_id
        try:
            await deferToThreadPool(reactor, reactor.getThreadPool(), delete, cluster_id)
        except OSError as error:
            self._log.warn("cannot delete the data of a removed node: {error}", error=str(error))
            return
        for path in self._directories.find_removed():
            self._log.warn(
                "keeping {path}, which may be the last copy of another cluster's data; delete it "
                "when you no longer need it",
                path=path,
            )
