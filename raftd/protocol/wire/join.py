"""Messages for assigning node ids in a cluster with `auto_membership`.

A joining node sends a request to a peer listener in place of a hello, and receives one reply. If
the receiver is already a member, it first sends a hello, which the joining node ignores.
"""

from typing import Annotated

import msgspec

from raftd.common.addresses import SLOTS
from raftd.common.errors import UNDECODABLE, FrameError
from raftd.protocol.wire.frames import frame
from raftd.raft.messages import MemberAddress

_MAGIC = b"raftd-join\x01"


class JoinRequest(msgspec.Struct, frozen=True, tag=1):
    """A request from the node in `slot` to the node in slot `to`.

    A node that already has an id sets `node` and `cluster_id`, to learn whether it was removed.
    """

    cluster: str
    slot: Annotated[int, msgspec.Meta(ge=1, lt=SLOTS)]
    to: int
    address: MemberAddress
    directory_id: bytes
    node: int = 0
    cluster_id: bytes = b""


class Admitted(msgspec.Struct, frozen=True, tag=2):
    """The requester has been assigned an id. For the fields, see `storage.vote.Identity`."""

    node: int
    voters: tuple[int, ...]
    peers: dict[int, bytes]
    cluster_id: bytes = b""
    has_users: bool = False


class Empty(msgspec.Struct, frozen=True, tag=3):
    """The sender has no data, and would bootstrap a cluster with these voters."""

    directory_id: bytes
    voters: tuple[int, ...]


class Removed(msgspec.Struct, frozen=True, tag=4):
    """The removal of the requester has been committed."""


class Declined(msgspec.Struct, frozen=True, tag=5):
    """The requester must try again later."""

    reason: str


JoinReply = Admitted | Empty | Removed | Declined

_decoder: msgspec.msgpack.Decoder[JoinRequest | JoinReply] = msgspec.msgpack.Decoder(
    JoinRequest | JoinReply
)


def encode_join(message: JoinRequest | JoinReply) -> bytes:
    return frame(_MAGIC + msgspec.msgpack.encode(message))


def decode_join(body: bytes) -> JoinRequest | JoinReply | None:
    """Decode a message, or return None for a frame of another protocol. Raises FrameError."""
    if not body.startswith(_MAGIC):
        return None
    try:
        return _decoder.decode(body[len(_MAGIC) :])
    except UNDECODABLE as error:
        raise FrameError(f"invalid join message: {error}") from None
