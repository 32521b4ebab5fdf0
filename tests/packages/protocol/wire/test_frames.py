"""Frames and messages, including the counters of rule R21 and the incarnations of R12."""

import re

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftd.common.errors import FrameError
from raftd.common.limits import MAX_FRAME_BYTES, MAX_HELLO_FRAME_BYTES
from raftd.protocol.schema import operations
from raftd.protocol.schema.replies import InsertedMany, Job, Jobs, Pushed
from raftd.protocol.wire import client, peer
from raftd.protocol.wire.buffer import Buffer
from raftd.protocol.wire.frames import FrameDecoder, frame
from raftd.protocol.wire.peer import Forward, ForwardRefused
from raftd.raft.admin_results import AdminOutcome
from raftd.raft.messages import (
    AppendEntries,
    AppendEntriesReply,
    Entry,
    EntryKind,
    PreVote,
    PreVoteReply,
    ReadIndex,
    ReadIndexReply,
    RequestVote,
    RequestVoteReply,
)
from tests.packages.protocol.wire.harness import STATUS
from tests.support.paths import ROOT

BODIES = [b"", b"x", b"hello" * 100, bytes(range(256)), b"", b"end"]
STREAM = b"".join(frame(body) for body in BODIES)


def decode(*chunks: bytes) -> list[bytes]:
    decoder = FrameDecoder()
    frames = []
    for chunk in chunks:
        decoder.feed(chunk)
        while (body := decoder.next_frame()) is not None:
            frames.append(body)
    return frames


def test_frames_received_byte_by_byte():
    assert decode(*[STREAM[place : place + 1] for place in range(len(STREAM))]) == BODIES


def test_frames_received_in_two_chunks():
    for place in range(len(STREAM) + 1):
        assert decode(STREAM[:place], STREAM[place:]) == BODIES


@given(st.lists(st.binary(max_size=50)), st.lists(st.integers(1, 40)))
def test_frames_received_in_random_chunks(bodies, cuts):
    stream = b"".join(map(frame, bodies))
    chunks = []
    for cut in cuts:
        chunks.append(stream[:cut])
        stream = stream[cut:]
    assert decode(*chunks, stream) == bodies


def test_a_frame_that_exceeds_the_limit_is_refused_by_its_length():
    decoder = FrameDecoder()
    decoder.feed((MAX_HELLO_FRAME_BYTES + 1).to_bytes(4, "big"))
    with pytest.raises(FrameError, match="exceeds the limit of 8192"):
        decoder.next_frame()


def test_the_limit_is_higher_after_the_hello():
    decoder = FrameDecoder()
    decoder.raise_size_limit()
    decoder.feed(frame(bytes(MAX_HELLO_FRAME_BYTES + 1)))
    assert len(decoder.next_frame()) == MAX_HELLO_FRAME_BYTES + 1
    decoder.feed((MAX_FRAME_BYTES + 1).to_bytes(4, "big"))
    with pytest.raises(FrameError):
        decoder.next_frame()


def test_frames_that_exceed_the_limit_are_not_sent():
    with pytest.raises(FrameError):
        frame(bytes(MAX_FRAME_BYTES + 1))


def test_the_decoder_reports_incomplete_frames():
    decoder = FrameDecoder()
    assert not decoder.is_in_frame
    decoder.feed(STREAM[:2])
    assert decoder.is_in_frame


@given(st.lists(st.binary(max_size=20), max_size=8), st.data())
def test_a_buffer_returns_the_bytes_that_it_received(chunks, data):
    buffer, whole = Buffer(), b""
    for chunk in chunks:
        buffer.feed(chunk)
        whole += chunk
        count = data.draw(st.integers(0, len(whole)))
        if data.draw(st.booleans()):
            assert buffer.take(count) == whole[:count]
        else:
            buffer.skip(count)
        whole = whole[count:]
        assert buffer.size == len(whole)
        assert buffer.find(b"\0") == whole.find(b"\0")
        assert buffer.find(b"\0", 3) == whole[:3].find(b"\0")


# -- peers --------------------------------------------------------------------------------------

MESSAGES = [
    PreVote(5, 10, 4),
    PreVoteReply(5, True),
    RequestVote(5, 10, 4),
    RequestVoteReply(5, True, False, None, 1_700_000_000_000),
    RequestVoteReply(5, False, True, 12, 13),
    AppendEntries(
        5,
        10,
        4,
        (Entry(5, 11, 99, EntryKind.BATCH, b"\0\xff"), Entry(5, 12, 99, EntryKind.NOOP, b"")),
        9,
        100,
        3,
        2,
        8,
    ),
    AppendEntriesReply(5, True, 12, 0, 0, 3, 2, False),
    ReadIndex(5, 77),
    ReadIndexReply(5, 77, 12, 101),
    Forward(2, 1, b"payload"),
    ForwardRefused(2, 1),
    peer.Refusal(peer.RefusalCode.TIMEOUT, "why"),
    peer.ClockRequest(12),
    peer.ClockReply(12, 1_700_000_000_000),
    peer.SignedOut(1, {"ann 7": 12}),
    peer.SignedOutReply(1),
    peer.PeerStatusRequest(),
    peer.PeerStatusReply(
        "leader",
        5,
        1,
        12,
        11,
        10,
        {2: 9},
        1 << 20,
        8,
        100,
        1 << 30,
        False,
        True,
        3,
        60,
        "1.0",
        "a:1",
    ),
]


@pytest.mark.parametrize("message", MESSAGES, ids=lambda message: type(message).__name__)
def test_peer_messages_are_decoded_unchanged(message):
    (body,) = decode(peer.encode(message))
    assert peer.decode(body) == message


def test_hellos_are_decoded_unchanged_and_others_refused():
    hello = peer.Hello("demo", (1, 2, 3), b"c" * 16, 2, 7, b"d" * 16, 1)
    (body,) = decode(peer.encode_hello(hello))
    assert peer.decode_hello(body) == hello
    with pytest.raises(FrameError, match="version 9"):
        peer.decode_hello(body.replace(b"raftd-peer\x02", b"raftd-peer\x09"))
    for junk in (b"", b"raftd-peer", b"GET / HTTP/1.1", body[:-1], b"raftd-peer\x02junk"):
        with pytest.raises(FrameError):
            peer.decode_hello(junk)


@given(st.binary(max_size=60))
def test_decoders_raise_only_frame_errors(data):
    for decoder in (
        peer.decode,
        peer.decode_hello,
        client.decode_request,
        client.decode_client_hello,
        client.decode_response,
    ):
        try:
            decoder(data)
        except FrameError:
            pass


# -- clients ------------------------------------------------------------------------------------


def test_requests_and_replies_are_decoded_unchanged():
    for request in (
        client.OperationRequest(
            1,
            0,
            [],
            operations.Put("tube", [operations.NewJob(5, 0, 1_000, b"body")], "key", b"digest"),
        ),
        client.OperationRequest(2, 1, [1], operations.Reserve(["a", "b"], 3, None)),
        client.OperationRequest(3, 1, [], operations.Fail([(4, 2)], 500, "it broke")),
        client.PingRequest(4),
        client.NextRequest(5, "tube", "buried"),
        client.StatusRequest(6),
    ):
        (body,) = decode(client.encode_request(request))
        assert client.decode_request(body) == request
    for reply in (
        client.BackupReply(3, 900),
        client.Chunk(b"x"),
        InsertedMany(4, 1, False),
        Jobs([Job(4, 2, "tube", b"b", 5, 1_000, 1)]),
        Pushed(7, Job(4, 2, "tube", b"b", 5, 1_000, 1)),
        client.TubesFound([client.TubeInfo("t", 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, True)], False),
        client.Failed(AdminOutcome.BUSY, "why"),
        STATUS,
    ):
        (body,) = decode(client.encode_response(client.Answer(1, 9, reply)))
        assert client.decode_response(body).reply == reply


def test_client_hellos_are_decoded_unchanged():
    (body,) = decode(client.encode_hello(client.ClientHello("demo")))
    assert client.decode_client_hello(body) == client.ClientHello("demo")
    (body,) = decode(client.encode_hello(client.SessionHello("demo", b"t" * 16, "worker 7")))
    assert client.decode_client_hello(body) == client.SessionHello("demo", b"t" * 16, "worker 7")
    (body,) = decode(
        client.encode_hello(client.AttachedHello("demo", 2, 100, 7, 1, 0, 5_000, 15_000))
    )
    assert client.decode_attached_hello(body).epoch == 1
    (body,) = decode(
        client.encode_response(client.Answer(0, 0, client.Failed(AdminOutcome.INVALID, "not here")))
    )
    with pytest.raises(FrameError, match="not here"):
        client.decode_attached_hello(body)
    (body,) = decode(client.encode_hello(client.NodeHello("demo", 2, 100)))
    assert client.decode_node_hello(body).node == 2
    with pytest.raises(FrameError, match="version"):
        client.decode_client_hello(b"raftd-client\x07")


def test_the_example_in_the_protocol_document_is_valid():
    text = (ROOT / "docs/reference/protocol.md").read_text()
    (example,) = re.findall(r"tube `mail`:\n\n((?:    .*\n)+)", text)
    digits = "".join(
        re.split(r" {3,}", line.strip())[0].replace(" ", "") for line in example.splitlines()
    )
    hello = client.SessionHello("demo", bytes(range(16)))
    attached = client.AttachedHello("demo", 1, 65_535, 1, 1, 0, 5_000, 15_000)
    put = client.OperationRequest(
        1, 0, [], operations.Put("mail", [operations.NewJob(5, 0, 60_000, b"j")])
    )
    answer = client.Answer(1, 6, InsertedMany(1, 1, False))
    frames = FrameDecoder()
    frames.feed(bytes.fromhex(digits))
    assert client.decode_client_hello(frames.next_frame()) == hello
    assert client.decode_attached_hello(frames.next_frame()) == attached
    assert client.decode_request(frames.next_frame()) == put
    assert client.decode_response(frames.next_frame()) == answer


def test_unknown_fields_are_ignored_and_unknown_requests_are_named():
    for body in (
        [20, 7, 6, [], [1, *msgspec.structs.astuple(operations.Put("mail", [])), "new"], 0, "new"],
        [20, 7, 6, [], [1, "mail", [[5, 0, 60_000, b"j"]]]],
    ):
        got = client.decode_request(msgspec.msgpack.encode(body))
        assert isinstance(got, client.OperationRequest)
        assert got.id == 7
    for body, name in (
        ([20, 7, 6, [], [99, "mail"]], "operation 99"),
        ([77, 7], "request 77"),
        ([24, 7, 3], "request 24"),
    ):
        got = client.decode_request(msgspec.msgpack.encode(body))
        assert isinstance(got, client.Unknown)
        assert got.id == 7
        assert name in got.text
    for junk in (
        b"\xc1",
        b"",
        b"\x00",
        msgspec.msgpack.encode(["x", 1]),
        msgspec.msgpack.encode([20]),
    ):
        with pytest.raises(FrameError):
            client.decode_request(junk)
