"""A node without data, which waits until it can join a cluster or bootstrap a new one."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Any

import msgspec
from twisted.application.service import MultiService
from twisted.logger import Logger

from raftd.config import Config
from raftd.limits import UNTRUSTED_TEXT_CHARACTERS
from raftd.server.network import Network
from raftd.server.slots.requests import (
    JoinFactory,
    JoinProtocol,
    Replies,
    Requester,
    check_request,
)
from raftd.server.timers import PollingService
from raftd.storage.slots import SlotDirectories
from raftd.storage.vote import Identity
from raftd.wire.join import (
    Admitted,
    Declined,
    Empty,
    JoinReply,
    JoinRequest,
    encode_join,
)

#: Seconds between rounds of join requests.
RETRY_S = 0.5


def find_admission(slot: int, own_reply: JoinReply, replies: Replies) -> Admitted | None:
    """Return the admission for the node in `slot`, or None if the node must wait.

    `own_reply` is the reply that this node sends to join requests.

    Only the lowest slot bootstraps a cluster, and only if every other slot is known to be empty or
    absent. It records the data directory ids of the initial voters, so that a node with a different
    directory cannot claim one of their node ids.
    """
    admissions = [reply for reply in replies.values() if isinstance(reply, Admitted)]
    if admissions:
        return max(admissions, key=lambda admission: admission.node)
    if not isinstance(own_reply, Empty) or slot != own_reply.voters[0]:
        return None
    directories = {}
    for other, reply in replies.items():
        if reply is None and other not in own_reply.voters:
            continue
        if not isinstance(reply, Empty) or reply.voters != own_reply.voters:
            return None
        if other in own_reply.voters:
            directories[other] = reply.directory_id
    return Admitted(slot, own_reply.voters, directories)


def _describe(reply: JoinReply | None) -> str:
    match reply:
        case Declined(reason):
            return reason[:UNTRUSTED_TEXT_CHARACTERS].rstrip(".")
        case Empty(voters=voters):
            return f"the node has no data (initial nodes: {list(voters)})"
    return "host name not found"


class JoiningNode(MultiService):
    """A service that sends join requests until the node is admitted, then passes the node's new
    identity to `on_admitted`."""

    _log = Logger("raftd")

    def __init__(
        self,
        config: Config,
        slot: int,
        directories: SlotDirectories,
        reactor: Any,
        on_admitted: Callable[[Identity], Awaitable[None]],
    ) -> None:
        super().__init__()
        self.network = Network(config, slot, reactor)
        self._config = config
        self._slot = slot
        self._directories = directories
        self._on_admitted = on_admitted
        self._requester = Requester(config, slot, self.network, reactor)
        self._last_logged = ""
        self.network.listen("peer", JoinFactory(lambda: JoinProtocol(reactor, self._reply)))
        self.network.setServiceParent(self)
        PollingService(reactor, RETRY_S, self._poll).setServiceParent(self)

    def startService(self) -> None:
        self._identity = self._directories.prepare()
        self._own_reply: JoinReply = (
            Declined("the data directory belongs to a removed node")
            if self._directories.find_removed()
            else Empty(self._identity.directory_id, self._config.initial_voters)
        )
        super().startService()

    def _reply(self, transport: Any, request: object) -> None:
        # A connection can outlive this service, by which time an `Empty` reply would be wrong.
        if self.running and isinstance(request, JoinRequest):
            reply = check_request(self._config, self._slot, transport, request) or self._own_reply
            transport.write(encode_join(reply))
        transport.loseConnection()

    async def _poll(self) -> None:
        replies = await self._requester.request_all(self._identity)
        if not self.running:
            return
        if admitted := find_admission(self._slot, self._own_reply, replies):
            fields = msgspec.structs.asdict(admitted)
            await self._on_admitted(
                msgspec.structs.replace(self._identity, cluster=self._config.cluster, **fields)
            )
            return
        text = ". ".join(f"Slot {slot}: {_describe(reply)}" for slot, reply in replies.items())
        if text != self._last_logged:
            self._last_logged = text
            self._log.info(
                "waiting for an id from the leader. To create a new cluster, start all initial "
                "nodes with empty data directories. {replies}",
                replies=text,
            )
