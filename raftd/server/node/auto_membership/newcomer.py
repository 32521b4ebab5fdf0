"""A node without data, which waits until it can join a cluster or bootstrap a new one.

The right to an initial ID belongs to a process, not to a disk. The bootstrapping node records
random directory IDs that the other initial nodes keep only in memory, so a disk image cannot claim
the same node ID again. A node that restarts before storing its ID is replaced like a lost node. If
that happens to too many nodes, the others give up their unused IDs and the bootstrap starts again.
"""

from collections.abc import Callable
from functools import partial
from random import Random

from msgspec import structs

from raftd.common.limits import UNTRUSTED_TEXT_CHARACTERS
from raftd.common.note import Note
from raftd.protocol.wire.join import Admitted, Declined, Empty, JoinReply, JoinRequest
from raftd.server.node.auto_membership.join_requests import (
    Lookup,
    Replies,
    SlotConfig,
    SlotNetwork,
    check_request,
    request_all,
)
from raftd.server.storage.slot_directories import SlotDirectories
from raftd.server.storage.vote import Identity

#: Seconds between rounds of join requests.
RETRY_S = 0.5
#: Number of rounds for which a host name must be missing before its slot counts as absent. DNS
#: records can appear late, and in this time a member of an existing cluster sends a request.
_QUIET_ROUNDS = 6


def find_initial_directories(
    slot: int, own_reply: JoinReply, replies: Replies
) -> dict[int, bytes] | None:
    """Return the directory ids of the other initial voters if `slot` may bootstrap, or None.

    `own_reply` is the reply that this node sends to join requests. Only the lowest slot bootstraps
    a cluster, and only if every other slot is known to be empty or absent.
    """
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
    return directories


def _describe(reply: JoinReply | None) -> str:
    match reply:
        case Declined(reason):
            return reason[:UNTRUSTED_TEXT_CHARACTERS].rstrip(".")
        case Empty(voters=voters):
            return f"the node has no data (initial nodes: {list(voters)})"
    return "host name not found"


class Newcomer:
    """A node without an id. Creating it prepares its directory, and can raise as that does."""

    def __init__(
        self,
        config: SlotConfig,
        directories: SlotDirectories,
        network: SlotNetwork,
        random: Random,
        on_note: Callable[[Note], None],
    ) -> None:
        self._config = config
        self._network = network
        self._on_note = on_note
        self._identity = directories.prepare(random)
        self._directories = directories
        self._own_reply = self._inspect_volume()
        self._last_logged = ""
        #: Number of consecutive rounds without any sign of an existing cluster.
        self._quiet_rounds = 0

    def _inspect_volume(self) -> JoinReply:
        """Return this node's reply to join requests."""
        if found := ", ".join(self._directories.find_data(self._config.cluster)):
            return Declined(f"the volume holds data of another node of this cluster: {found}")
        return Empty(self._identity.directory_id, self._config.initial_voters)

    def handle_join(self, request: JoinRequest) -> JoinReply:
        """Return the reply to an authenticated request."""
        if declined := check_request(self._config, request):
            return declined
        if request.node:
            self._quiet_rounds = 0  # the sender is a member, even if its name is missing in DNS
        return self._own_reply

    def poll(self, done: Callable[[Identity | None], None]) -> None:
        """Ask the other slots for an id. Call `done` with the node's identity, or None to wait.

        Call this every `RETRY_S`, but not before the previous call is done.
        """
        config, network = self._config, self._network
        self._own_reply = self._inspect_volume()

        def replies_received(replies: Replies) -> None:
            if None in replies.values():
                network.look_up(config.address.host, partial(conclude, replies))
            else:
                conclude(replies, Lookup.FOUND)

        def conclude(replies: Replies, own_name: Lookup) -> None:
            admissions = [reply for reply in replies.values() if isinstance(reply, Admitted)]
            admitted = max(admissions, key=lambda admission: admission.node, default=None)
            if admitted := admitted or self._try_bootstrap(replies, own_name):
                fields = structs.asdict(admitted)
                done(structs.replace(self._identity, cluster=config.cluster, **fields))
            else:
                self._log({config.slot: self._own_reply, **replies}, own_name)
                done(None)

        request_all(config, network, self._identity, config.other_slots, replies_received)

    def _try_bootstrap(self, replies: Replies, own_name: Lookup) -> Admitted | None:
        """Return this node's own admission if it may bootstrap a cluster now, otherwise None."""
        config = self._config
        directories = find_initial_directories(config.slot, self._own_reply, replies)
        # Missing names mean nothing if DNS does not know this node's name either.
        if directories is None or own_name is not Lookup.FOUND:
            self._quiet_rounds = 0
            return None
        self._quiet_rounds += 1
        if None in replies.values() and self._quiet_rounds <= _QUIET_ROUNDS:
            return None
        # Only the nodes with these directories can claim the other initial ids.
        return Admitted(config.slot, config.initial_voters, directories)

    def _log(self, replies: Replies, own_name: Lookup) -> None:
        details = ". ".join(
            f"Slot {slot}: {_describe(reply)}" for slot, reply in sorted(replies.items())
        )
        text = (
            "waiting for an id from the leader. To create a new cluster, start all initial nodes "
            f"with empty data directories. {details}"
        )
        if own_name is not Lookup.FOUND:
            text += f". This node's own host name, {self._config.address.host}, does not resolve"
        if text != self._last_logged:
            self._last_logged = text
            self._on_note(Note(text))
