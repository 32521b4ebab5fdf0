"""A member's side of automatic membership: it assigns ids, and finds out if it was removed.

A node without data must never vote under an id that was used before, so the leader removes the
slot's previous member, and adds the newcomer under a new id.
"""

from collections.abc import Callable

from raftd.common.addresses import SLOTS
from raftd.common.note import Note
from raftd.protocol.schema.commands import LogIn, Operate
from raftd.protocol.schema.users import Login
from raftd.protocol.wire.join import Admitted, Declined, JoinReply, JoinRequest, Removed
from raftd.protocol.wire.peer import Refusal, RefusalCode
from raftd.raft.admin_results import AdminOutcome, AdminResult
from raftd.raft.core import Raft
from raftd.raft.messages import AddMember, AdminRequest, Configuration, RemoveMember
from raftd.raft.quorum import has_majority
from raftd.server.node.admin import OnResult, describe_admin_request
from raftd.server.node.auto_membership.join_requests import (
    Replies,
    SlotConfig,
    SlotNetwork,
    check_request,
    request_all,
)
from raftd.server.node.node import Node

#: Seconds between calls to `SlotManager.poll`.
POLL_S = 2.0
#: The login shown in the audit log. No user can have this name, because it contains a space.
_LOGIN = Login("node", "automatic membership")

#: Called once with the reply to a join request.
OnReply = Callable[[JoinReply], None]


def find_next_id(configuration: Configuration, slot: int) -> int:
    """Return the smallest id for `slot` that is greater than every id the cluster has used.

    A new node needs the highest id because peer connections are opened by the node with the
    higher id, and existing members may not know the new node's address yet.
    """
    first = max((*configuration.voters, *configuration.learners, *configuration.removed)) + 1
    return first + (slot - first) % SLOTS


def supersedes_predecessors(raft: Raft) -> bool:
    """Return whether the data of the slot's previous nodes can be deleted.

    A node is promoted after its predecessor's removal, so a log that is durable up to the promotion
    contains everything that the predecessor helped to commit.
    """
    is_stored = 0 < raft.membership.index <= min(raft.log.commit_index, raft.log.durable_index)
    return is_stored and raft.node in raft.voters


def change_membership(node: Node, request: AdminRequest, on_result: OnResult) -> None:
    """Execute a request, and record it in the audit log unless the cluster refuses it.

    Refused requests are retried indefinitely, so recording them would flood the audit log.
    """

    def finished(result: AdminResult) -> None:
        if result.is_done or result.outcome is AdminOutcome.UNKNOWN:
            session = node.open_session(lambda: None)
            record = Operate(session.number, *describe_admin_request(request))
            session.submit(LogIn(session.number, _LOGIN), lambda reply, index: None)
            session.submit(record, lambda reply, index: session.close())
            node.wake()
        on_result(result)

    node.administer(request, finished)


class SlotManager:
    """A member's part in automatic membership."""

    def __init__(
        self, config: SlotConfig, node: Node, network: SlotNetwork, on_note: Callable[[Note], None]
    ) -> None:
        self._config = config
        self._node = node
        self._network = network
        self._on_note = on_note
        #: Slots whose newcomers have asked for an id without being entitled to an initial one.
        self._lost_slots: set[int] = set()

    def handle_join(self, request: JoinRequest, on_reply: OnReply) -> None:
        """Process an authenticated request."""
        raft, identity = self._node.raft, self._node.store.identity
        if declined := check_request(self._config, request):
            on_reply(declined)
        elif request.node:
            is_removed = raft.membership.is_removed(request.node, raft.log.commit_index)
            is_same_cluster = request.cluster_id in (b"", identity.cluster_id)
            on_reply(
                Removed()
                if is_removed and is_same_cluster
                else Declined(f"no record that node {request.node} was removed")
            )
        elif self._is_initial_voter(request):
            peers = {**identity.peers, identity.node: identity.directory_id}
            del peers[request.slot]
            on_reply(self._admit(request.slot, identity.voters, peers))
        elif not raft.is_leader:
            self._check_bootstrap(request.slot)
            on_reply(
                Declined("not the leader" if raft.leader else "the node has data but no leader")
            )
        elif occupants := [id for id in raft.membership.members if id % SLOTS == request.slot]:
            self._vacate(occupants[0], on_reply)
        else:
            self._add(request, on_reply)

    def _is_initial_voter(self, request: JoinRequest) -> bool:
        """Return whether the requester's directory is entitled to an initial id that is unused."""
        node = self._node
        is_entitled = node.store.identity.peers.get(request.slot) == request.directory_id
        # The requester may have been resumed from an image of its memory.
        return is_entitled and request.slot not in node.positions.known

    def _check_bootstrap(self, lost_slot: int) -> None:
        """Give up this node's unused id if the initial voters can no longer elect a leader.

        A node that restarts before it has stored its initial id loses the right to that id.
        """
        node, identity = self._node, self._node.store.identity
        self._lost_slots.add(lost_slot)
        is_unused = not (node.raft.log.last_index or identity.cluster_id)
        if is_unused and not has_majority([identity.voters], {*identity.voters} - self._lost_slots):
            node.retire("too many initial nodes restarted before they had received their ids")

    def _admit(self, node: int, voters: tuple[int, ...], peers: dict[int, bytes]) -> Admitted:
        cluster_id = self._node.store.identity.cluster_id
        return Admitted(node, voters, peers, cluster_id, self._node.has_users)

    def _vacate(self, old: int, on_reply: OnReply) -> None:
        """Remove a slot's member, unless it is connected, to free the slot for the next request."""

        def finished(result: AdminResult) -> None:
            if result.is_done:
                text = f"removed node {old}: a node without data has taken its slot"
                self._on_note(Note(text, is_warning=True))
            on_reply(
                Declined(result.text or f"removed node {old}, which previously held this slot")
            )

        if self._node.is_connected(old):
            on_reply(Declined(f"node {old} is still running in this slot"))
        else:
            change_membership(self._node, RemoveMember(old), finished)

    def _add(self, request: JoinRequest, on_reply: OnReply) -> None:
        """Add the joining node as a learner. Its id is never sent twice, so two nodes cannot
        receive the same id."""
        membership = self._node.raft.membership
        node = find_next_id(membership.latest, request.slot)
        members = tuple(sorted(membership.members))

        def finished(result: AdminResult) -> None:
            on_reply(self._admit(node, members, {}) if result.is_done else Declined(result.text))

        change_membership(self._node, AddMember(node, request.address), finished)

    def poll(self, done: Callable[[], None]) -> None:
        """Check whether this node has been removed, unless it is connected to a leader.

        Every slot is queried, because all members known to this node may have been replaced. Call
        this every `POLL_S`, but not before the previous call is done.
        """
        node, config = self._node, self._config

        def replies_received(replies: Replies) -> None:
            if Removed() in replies.values():
                node.was_refused(Refusal(RefusalCode.REMOVED, ""))
            done()

        slots = config.other_slots
        if node.is_connected(node.raft.leader):
            # A request stops an empty node in the lowest slot from bootstrapping if its DNS fails.
            members = node.raft.membership.members
            connected = {member % SLOTS for member in members if node.is_connected(member)}
            slots = sorted({config.initial_voters[0]} - connected - {config.slot})
        request_all(config, self._network, node.store.identity, slots, replies_received)
