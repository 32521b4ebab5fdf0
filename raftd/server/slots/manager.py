"""Assignment of ids to joining nodes, and detection of this node's removal."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from raftd.addresses import SLOTS
from raftd.config import Config
from raftd.raft.messages import AddMember, Configuration, RemoveMember
from raftd.raft.outcomes import AdminResult
from raftd.server.peer import PeerTransport
from raftd.server.slots.changes import change_membership
from raftd.server.slots.requests import (
    Requester,
    check_request,
)
from raftd.server.timers import PollingService
from raftd.wire.join import (
    Admitted,
    Declined,
    JoinReply,
    JoinRequest,
    Removed,
)
from raftd.wire.peer import Refusal, RefusalCode

#: Interval in seconds at which a node without a leader checks whether it has been removed.
REMOVAL_CHECK_S = 2.0


def find_next_id(configuration: Configuration, slot: int) -> int:
    """Return the smallest id for `slot` that is greater than every id the cluster has used.

    A new node needs the highest id because peer connections are opened by the node with the
    higher id, and existing members may not know the new node's address yet.
    """
    first = max((*configuration.voters, *configuration.learners, *configuration.removed)) + 1
    return first + (slot - first) % SLOTS


class SlotManager(PollingService):
    """Replies to the join requests that `peers` receives."""

    def __init__(
        self, config: Config, peers: PeerTransport, requester: Requester, clock: Any
    ) -> None:
        super().__init__(clock, REMOVAL_CHECK_S, self._check_removal)
        self._config = config
        self._peers = peers
        self._node = peers.node
        self._requester = requester
        peers.handle_join = self.handle_join

    def handle_join(
        self, transport: Any, request: JoinRequest, reply: Callable[[JoinReply], None]
    ) -> None:
        """Process a request, and call `reply` once."""
        raft, identity = self._node.raft, self._node.store.identity
        if declined := check_request(self._config, raft.node, transport, request):
            reply(declined)
        elif request.node:
            is_removed = raft.membership.is_removed(request.node, raft.log.commit_index)
            is_same_cluster = request.cluster_id in (b"", identity.cluster_id)
            reply(
                Removed()
                if is_removed and is_same_cluster
                else Declined(f"no record that node {request.node} was removed")
            )
        elif identity.peers.get(request.slot) == request.directory_id:
            # The cluster was bootstrapped with this directory as an initial voter.
            peers = {**identity.peers, identity.node: identity.directory_id}
            del peers[request.slot]
            reply(self._admit(request.slot, identity.voters, peers))
        elif not raft.is_leader:
            reply(Declined("not the leader" if raft.leader else "the node has data but no leader"))
        elif occupants := [id for id in raft.membership.members if id % SLOTS == request.slot]:
            self._vacate(occupants[0], reply)
        else:
            self._add(request, reply)

    def _is_connected(self, node: int) -> bool:
        return node == self._node.config.node or node in self._peers.reachable

    def _admit(self, node: int, voters: tuple[int, ...], peers: dict[int, bytes]) -> Admitted:
        cluster_id = self._node.store.identity.cluster_id
        return Admitted(node, voters, peers, cluster_id, self._node.has_users)

    def _vacate(self, old: int, reply: Callable[[JoinReply], None]) -> None:
        """Remove a slot's member, unless it is connected, to free the slot for the next request."""

        def finished(result: AdminResult) -> None:
            if result.is_done:
                self._log.warn(
                    "removed node {old}: a node without data has taken its slot", old=old
                )
            reply(Declined(result.text or f"removed node {old}, which previously held this slot"))

        if self._is_connected(old):
            reply(Declined(f"node {old} is still running in this slot"))
        else:
            change_membership(self._node, RemoveMember(old), finished)

    def _add(self, request: JoinRequest, reply: Callable[[JoinReply], None]) -> None:
        """Add the joining node as a learner. Its id is never sent twice, so two nodes cannot
        receive the same id."""
        membership = self._node.raft.membership
        node, members = (
            find_next_id(membership.latest, request.slot),
            tuple(sorted(membership.members)),
        )

        def finished(result: AdminResult) -> None:
            reply(self._admit(node, members, {}) if result.is_done else Declined(result.text))

        change_membership(self._node, AddMember(node, request.address), finished)

    async def _check_removal(self) -> None:
        """Check whether this node has been removed, unless it is connected to a leader.

        Every slot is queried, because all members known to this node may have been replaced.
        """
        if not self._is_connected(self._node.raft.leader):
            replies = await self._requester.request_all(self._node.store.identity)
            if self.running and Removed() in replies.values():
                self._node.was_refused(Refusal(RefusalCode.REMOVED, ""))
