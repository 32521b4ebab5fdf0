"""Messages between nodes.

A connection starts with a hello from each node. It then carries Raft messages, gateway messages,
hashes of the state, and requests for clocks, statuses and bodies.
"""

from enum import IntEnum
from typing import Annotated

import msgspec

from raftd.common.errors import UNDECODABLE, FrameError
from raftd.protocol.schema.levels import Since
from raftd.protocol.wire.frames import decode_body, frame
from raftd.raft.messages import Admin, AdminReply, Message, Position

_MAGIC = b"raftd-peer"
#: A node refuses connections from nodes with a different protocol version. Messages that were added
#: within a version require a feature level (`schema/levels.py`).
VERSION = 2
_SHORT_HELLO_FIELDS = 7


class Hello(msgspec.Struct, frozen=True, array_like=True):
    """Identity of a node.

    `cluster_id` is empty until the node knows that the cluster's first log entry is committed.
    `voters` lists the node's configured voters, in ascending order. `level` is the highest feature
    level that the node supports.

    The next three fields are compared with the node's `Position`. `to` is the node that the sender
    has dialled, or 0. These four are omitted until the node has first reported its position.
    """

    cluster: str
    voters: tuple[int, ...]
    cluster_id: bytes
    node: int
    incarnation: int
    directory_id: bytes
    level: int
    started_us: Annotated[int, Since(8)] = 0
    last_index: Annotated[int, Since(8)] = 0
    uncertain: Annotated[bool, Since(8)] = False
    to: Annotated[int, Since(10)] = 0


class RefusalCode(IntEnum):
    """Reason why a node closes a connection. The numbers are part of the protocol."""

    INVALID_MESSAGE = 0
    TIMEOUT = 1
    OTHER_CLUSTER = 2
    OTHER_CONFIGURATION = 3
    OTHER_NODE = 4  # a different node has this address, or two nodes have the same id
    NOT_MEMBER = 5
    #: The receiver's removal was committed, so it must shut down.
    REMOVED = 6
    #: The removal is in the log, but not committed.
    REMOVED_UNCOMMITTED = 7
    TOO_OLD = 8
    OTHER_DIRECTORY = 9
    #: The receiver runs on an outdated copy of its data, so it must shut down.
    ROLLED_BACK = 10


class Refusal(msgspec.Struct, frozen=True, array_like=True, tag=30):
    """The reason the sender is closing the connection. This is always the last message."""

    code: RefusalCode
    text: str


class ClockRequest(msgspec.Struct, frozen=True, array_like=True, tag=31, gc=False):
    """Request the node's wall clock time.

    `asked_ms` is the sender's monotonic time, which the reply echoes.
    """

    asked_ms: int


class ClockReply(msgspec.Struct, frozen=True, array_like=True, tag=32, gc=False):
    """Wall clock time, in milliseconds since the Unix epoch."""

    asked_ms: int
    wall_ms: int


class PeerStatusRequest(msgspec.Struct, frozen=True, array_like=True, tag=33):
    """Request the status of the node."""


class RefusedPuts(msgspec.Struct, frozen=True, array_like=True):
    """The jobs that a node has recently refused, because `user` lacks the right on `tubes`.

    The ages are those of the first and the last refusal.
    """

    since = 11

    user: str
    tubes: list[str]
    jobs: int
    first_age_s: int
    last_age_s: int


class ExpiringCertificate(msgspec.Struct, frozen=True, array_like=True):
    """The certificate of a connected client, or the node's own files if `name` is None."""

    since = 11

    name: str | None
    left_s: int


class PeerStatusReply(msgspec.Struct, frozen=True, array_like=True, tag=34):
    """Status of a node. Sizes are in bytes. Newer nodes can send more fields.

    `leader` is 0 if it is unknown. `match` is reported only by a leader: the match index of each
    other member. `snapshot_index` is 0 if there is no snapshot. `http` is the address of the HTTP
    listener as HOST:PORT, or "". `clients` is the number of sessions. `memory_bytes` is the
    estimated size of the queue and `max_memory_bytes` its limit.
    """

    role: str
    term: int
    leader: int
    last_index: int
    commit_index: int
    applied_index: int
    match: dict[int, int]
    log_bytes: int
    snapshot_index: int
    snapshot_bytes: int
    free_bytes: int
    is_low_on_disk: bool
    is_draining: bool
    clients: int
    uptime_s: int
    version: str
    http: str
    memory_bytes: Annotated[int | None, Since(8)] = None
    max_memory_bytes: Annotated[int | None, Since(8)] = None
    refused_puts: Annotated[tuple[RefusedPuts, ...], Since(11)] = ()
    expiring_certificates: Annotated[tuple[ExpiringCertificate, ...], Since(11)] = ()
    is_lagging: Annotated[bool, Since(11)] = False
    slow_write_s: Annotated[float, Since(11)] = 0.0


class BodyRequest(msgspec.Struct, frozen=True, array_like=True, tag=40, gc=False):
    """Request the body of job `id`, because the sender's copy is damaged."""

    since = 8

    id: int


class BodyReply(msgspec.Struct, frozen=True, array_like=True, tag=41, gc=False):
    """The body of job `id`. It is empty if the sender has no intact copy."""

    since = 8

    id: int
    body: bytes


class StateReport(msgspec.Struct, frozen=True, array_like=True, tag=42):
    """The newest hashes of the sender's state, by log index (`node/peers/comparison`).

    `is_hashing` means that another digest is in progress. `digest_due_ms` is the log time of the
    next digest, or 0. A `diverged_index` other than 0 requests a snapshot after that entry.
    `has_unconfirmed_copy` and `copied_from` are as in the vote file.
    """

    since = 10

    summaries: dict[int, bytes]
    digests: dict[int, bytes]
    is_hashing: bool
    digest_due_ms: int
    diverged_index: int
    has_unconfirmed_copy: bool
    copied_from: Annotated[int, Since(11)] = 0


class FileCheckRequest(msgspec.Struct, frozen=True, array_like=True, tag=48, gc=False):
    """Ask the leader to scrub its files, because the sender is about to give up its own."""

    since = 10


class FileCheckReply(msgspec.Struct, frozen=True, array_like=True, tag=49, gc=False):
    """The leader has scrubbed its files, and needs no copy that the receiver has."""

    since = 10


class WatchCommits(msgspec.Struct, frozen=True, array_like=True, tag=50, gc=False):
    """Ask the leader to send each new commit index at once (`node/peers/commit_watch.py`)."""

    since = 10


class SignedOut(msgspec.Struct, frozen=True, array_like=True, tag=51):
    """The time since users have signed out of the sender's dashboard, by their identity.

    `number` counts the sender's sign-outs, and the reply echoes it.
    """

    since = 13

    number: int
    ages_ms: dict[str, int]


class SignedOutReply(msgspec.Struct, frozen=True, array_like=True, tag=52, gc=False):
    """The sender has ended the browser sessions for all sign-outs up to `number`."""

    since = 13

    number: int


class _ToLeader(msgspec.Struct, frozen=True, array_like=True, tag=True, gc=False):
    pass


class Forward(_ToLeader, frozen=True, tag=20):
    """A payload that a gateway forwards to the leader.

    `attempt` is incremented each time the gateway starts resending its unapplied payloads.
    """

    incarnation: int
    attempt: int
    payload: bytes


class ForwardRefused(_ToLeader, frozen=True, tag=21):
    """The leader refused a payload and will refuse all later ones in the same attempt.

    The gateway resends all unapplied payloads after a delay.
    """

    incarnation: int
    attempt: int


GatewayMessage = Forward | ForwardRefused


PeerMessage = (
    Message
    | GatewayMessage
    | Admin
    | AdminReply
    | Position
    | Refusal
    | ClockRequest
    | ClockReply
    | PeerStatusRequest
    | PeerStatusReply
    | BodyRequest
    | BodyReply
    | StateReport
    | FileCheckRequest
    | FileCheckReply
    | WatchCommits
    | SignedOut
    | SignedOutReply
)

_encoder = msgspec.msgpack.Encoder()
_decoder: msgspec.msgpack.Decoder[PeerMessage] = msgspec.msgpack.Decoder(PeerMessage)


def encode_hello(hello: Hello) -> bytes:
    fields = msgspec.structs.astuple(hello)[: None if hello.started_us else _SHORT_HELLO_FIELDS]
    return frame(_MAGIC + bytes([VERSION]) + _encoder.encode(fields))


def decode_hello(body: bytes) -> Hello:
    """Decode a node's hello. Raises FrameError if the protocol or version does not match."""
    if not body.startswith(_MAGIC) or len(body) <= len(_MAGIC):
        raise FrameError("invalid peer handshake; clients must use the client port")
    version = body[len(_MAGIC)]
    if version != VERSION:
        raise FrameError(
            f"version {version} of the peer protocol is not supported, only version {VERSION}"
        )
    return decode_body(body[len(_MAGIC) + 1 :], Hello, "hello")


def encode(message: PeerMessage) -> bytes:
    """Encode a message as a frame."""
    return frame(_encoder.encode(message))


def decode(body: bytes) -> PeerMessage:
    """Decode a message. Raises FrameError if it is invalid."""
    try:
        return _decoder.decode(body)
    except UNDECODABLE as error:
        raise FrameError(f"invalid peer message: {error}") from None
