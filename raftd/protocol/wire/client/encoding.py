"""The lists of all requests and replies, and their encoding and decoding."""

from contextlib import suppress
from functools import cache

import msgspec

from raftd.common.errors import UNDECODABLE, FrameError, HelloRefused, UnknownUser
from raftd.protocol.schema.replies import AccessChanged, AccessRefused, OperationReply, TakenOver
from raftd.protocol.wire.client import (
    attention,
    backups,
    jobs,
    members,
    schedules,
    status,
    tubes,
    users,
    workers,
)
from raftd.protocol.wire.client.base import BaseMessage, Done, Failed, is_authorization_failure
from raftd.protocol.wire.client.session import (
    AttachedHello,
    ClientHello,
    NodeHello,
    OperationRequest,
    PingRequest,
    SessionHello,
)
from raftd.protocol.wire.client.text_repair import repair_report
from raftd.protocol.wire.frames import decode_body, frame
from raftd.protocol.wire.unknown_fields import drop_unknown_fields

_MAGIC = b"raftd-client"
VERSION = 1
Read = (
    schedules.SchedulesRequest
    | jobs.CountRequest
    | jobs.ResultRequest
    | jobs.JobRequest
    | backups.BackupJobRequest
    | jobs.UniqueRequest
    | tubes.GroupsRequest
    | tubes.FiguresRequest
    | tubes.ErrorsRequest
    | jobs.ChildResultsRequest
    | jobs.CheckpointsRequest
    | jobs.StepValuesRequest
    | jobs.NextRequest
    | tubes.TubesRequest
    | tubes.TubeRequest
    | jobs.JobEventsRequest
    | tubes.PoliciesRequest
    | users.UsersRequest
    | users.AuditRequest
    | users.WhoAmIRequest
    | workers.WorkersRequest
)
Request = (
    OperationRequest
    | PingRequest
    | Read
    | jobs.WaitRequest
    | jobs.FindRequest
    | status.StatusRequest
    | status.SnapshotsRequest
    | status.StopIntentRequest
    | attention.AttentionRequest
    | members.TransferRequest
    | members.MembersRequest
    | members.AddMemberRequest
    | members.PromoteMemberRequest
    | members.RemoveMemberRequest
    | backups.BackupRequest
    | backups.ChunkRequest
    | status.ScrubRequest
    | users.ChangeAccessRequest
)
NodeReply = (
    AccessChanged
    | AccessRefused
    | users.UsersFound
    | users.AuditFound
    | schedules.SchedulesFound
    | jobs.Counted
    | jobs.ResultFound
    | tubes.PoliciesFound
    | status.Status
    | status.SnapshotFailures
    | attention.AttentionFound
    | status.NoSpace
    | Failed
    | Done
    | members.Members
    | backups.BackupReply
    | backups.Chunk
    | status.ScrubStatus
    | jobs.JobFound
    | jobs.JobsFound
    | jobs.Waited
    | jobs.ChildResults
    | jobs.CheckpointsFound
    | jobs.StepValuesFound
    | tubes.GroupsFound
    | tubes.FiguresFound
    | tubes.ErrorsFound
    | tubes.TubesFound
    | jobs.JobEvents
    | workers.WorkersFound
)


class Answer(BaseMessage, frozen=True):
    """A reply. `index` is the log index at which the request was applied.

    For a `Status`, it is the last log index that the node has applied.
    """

    id: int
    index: int
    reply: OperationReply | TakenOver | NodeReply


class Unknown(msgspec.Struct, frozen=True):
    """A request that the node does not support. `text` is the reason."""

    id: int
    text: str


_encoder = msgspec.msgpack.Encoder()
_request_decoder: msgspec.msgpack.Decoder[Request] = msgspec.msgpack.Decoder(Request)
_answer_decoder = msgspec.msgpack.Decoder(Answer)


def encode_hello(hello: ClientHello | SessionHello | NodeHello | AttachedHello) -> bytes:
    return frame(_MAGIC + bytes([VERSION]) + _encoder.encode(hello))


def decode_client_hello(body: bytes) -> ClientHello | SessionHello:
    """Decode a client's hello. Raises FrameError."""
    data = _remove_magic(body)
    is_short = len(decode_body(data, list)) <= len(ClientHello.__struct_fields__)
    return decode_body(data, ClientHello) if is_short else decode_body(data, SessionHello)


def _decode_hello_reply[Hello: ("NodeHello", "AttachedHello")](
    kind: type[Hello], body: bytes
) -> Hello:
    """Decode the reply to a hello.

    Raises HelloRefused if the node refuses the client, UnknownUser if authentication failed, and
    FrameError if the reply is invalid.
    """
    if body.startswith(_MAGIC):
        return decode_body(_remove_magic(body), kind)
    reply = decode_response(body).reply
    if not isinstance(reply, Failed):
        raise FrameError(f"invalid reply to the hello message: {type(reply).__name__}")
    raise UnknownUser(reply.text) if is_authorization_failure(reply) else HelloRefused(reply.text)


def decode_attached_hello(body: bytes) -> AttachedHello:
    return _decode_hello_reply(AttachedHello, body)


def decode_node_hello(body: bytes) -> NodeHello:
    return _decode_hello_reply(NodeHello, body)


def encode_request(request: Request) -> bytes:
    return frame(_encoder.encode(request))


def decode_request(body: bytes) -> Request | Unknown:
    """Decode a request. Raises FrameError if the request id cannot be read."""
    try:
        return _request_decoder.decode(body)
    except UNDECODABLE as error:
        if (repaired := repair_report(body)) is not None:
            with suppress(*UNDECODABLE):
                return _request_decoder.decode(repaired)
        return _decode_unknown(body, error)


class _Head(msgspec.Struct, array_like=True):
    """The first fields of any request."""

    since = 11

    tag: int
    id: int


def _decode_unknown(body: bytes, error: Exception) -> Unknown:
    """Return an `Unknown` for a request that cannot be decoded. Raises FrameError."""
    try:
        fields = decode_body(body, list)
    except FrameError:  # invalid text, which the decoder of the head skips
        fields = list(msgspec.structs.astuple(decode_body(body, _Head)))
    match fields:
        case [int(OperationRequest.__struct_config__.tag), int(id), _, _, [operation, *_], *_]:
            subject = f"operation {operation!r:.20}"
        case [int(tag), int(id), *_]:
            subject = f"request {tag}"
        case _:
            raise FrameError(f"invalid frame: {error}") from None
    return Unknown(id, f"unsupported {subject} or invalid fields: {error!s:.200}")


def encode_response(answer: Answer) -> bytes:
    return frame(_encoder.encode(answer))


def decode_response(body: bytes) -> Answer:
    """Decode a reply, ignoring unknown fields at any depth. Raises FrameError."""
    try:
        return _answer_decoder.decode(body)
    except UNDECODABLE:
        known = drop_unknown_fields(decode_body(body, list), _answer_type())
        return decode_body(_encoder.encode(known), Answer)


@cache
def _answer_type() -> msgspec.inspect.Type:
    return msgspec.inspect.type_info(Answer)


def _remove_magic(body: bytes) -> bytes:
    if not body.startswith(_MAGIC) or len(body) <= len(_MAGIC):
        raise FrameError("invalid client handshake")
    version = body[len(_MAGIC)]
    if version != VERSION:
        raise FrameError(f"unsupported client protocol version {version} (expected {VERSION})")
    return body[len(_MAGIC) + 1 :]
