"""Status of the other members.

Status is requested only while a client displays it, to avoid constant traffic.
"""

from collections.abc import Callable
from typing import NamedTuple

from raftd.protocol.wire.peer import PeerStatusReply, PeerStatusRequest
from raftd.raft.core import Raft


class ReceivedStatus(NamedTuple):
    """The last status of a member."""

    status: PeerStatusReply
    at_ms: int  # monotonic time


class Statuses:
    """The latest status received from each peer.

    Call `raft.set_time` before calling any method.
    """

    def __init__(
        self, raft: Raft, send: Callable[[int, PeerStatusRequest | PeerStatusReply], None]
    ) -> None:
        #: Returns the status of this node. None until it is available.
        self.get_local_status: Callable[[], PeerStatusReply] | None = None
        #: Last received status by node.
        self.received: dict[int, ReceivedStatus] = {}
        self._raft = raft
        self._send = send

    def request(self) -> None:
        """Send a status request to each peer."""
        members = self._raft.membership.members
        for node in [node for node in self.received if node not in members]:
            del self.received[node]
        for node in members:
            if node != self._raft.node:
                self._send(node, PeerStatusRequest())

    def receive(self, sender: int, message: PeerStatusRequest | PeerStatusReply) -> None:
        """Process a status request or reply from another node."""
        if isinstance(message, PeerStatusReply):
            self.received[sender] = ReceivedStatus(message, self._raft.now_ms)
        elif self.get_local_status is not None:
            self._send(sender, self.get_local_status())
