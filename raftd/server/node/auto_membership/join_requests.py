"""The slots of a cluster, and the join requests between them."""

from collections.abc import Callable, Collection
from enum import Enum, auto
from functools import partial
from typing import NamedTuple, Protocol

from raftd.protocol.wire.join import Declined, JoinReply, JoinRequest
from raftd.raft.messages import MemberAddress
from raftd.server.storage.vote import Identity

#: Replies by slot. None means that the slot's host name does not exist.
Replies = dict[int, JoinReply | None]


class Lookup(Enum):
    """The result of looking up a host name."""

    FOUND = auto()
    MISSING = auto()  # the resolver has answered that the name does not exist
    FAILED = auto()


class SlotNetwork(Protocol):
    """Access to other slots and to DNS. Each method calls its callback once, within a timeout."""

    def send(self, request: JoinRequest, on_reply: Callable[[JoinReply | None], None]) -> None:
        """Send a request to the slot `request.to`.

        The reply is None if the slot's host name does not exist, and `Declined` after any failure.
        """

    def look_up(self, host: str, on_result: Callable[[Lookup], None]) -> None: ...


class SlotConfig(NamedTuple):
    """The settings of the node in `slot`. `addresses` has the address of each slot."""

    cluster: str
    slot: int
    addresses: dict[int, MemberAddress]
    initial_voters: tuple[int, ...]
    remove_after_ms: int

    @property
    def address(self) -> MemberAddress:
        return self.addresses[self.slot]

    @property
    def other_slots(self) -> list[int]:
        return sorted(self.addresses.keys() - {self.slot})


def check_request(config: SlotConfig, request: JoinRequest) -> Declined | None:
    """Return `Declined` if the request is meant for another slot or cluster, otherwise None."""
    if (request.cluster, request.to) != (config.cluster, config.slot):
        return Declined(f"the address is used by slot {config.slot} of cluster {config.cluster!r}")
    return None


def request_all(
    config: SlotConfig,
    network: SlotNetwork,
    identity: Identity,
    slots: Collection[int],
    on_replies: Callable[[Replies], None],
) -> None:
    """Send a request to each of `slots` concurrently, then call `on_replies` with all replies."""
    replies: Replies = {}

    def reply_received(slot: int, reply: JoinReply | None) -> None:
        replies[slot] = reply
        if len(replies) == len(slots):
            on_replies(dict(sorted(replies.items())))

    if not slots:
        on_replies(replies)
    for slot in slots:
        request = JoinRequest(
            config.cluster,
            config.slot,
            slot,
            config.address,
            identity.directory_id,
            identity.node,
            identity.cluster_id,
        )
        network.send(request, partial(reply_received, slot))
