"""Nodes and clients ignore the fields that newer versions have added to messages."""

from typing import Any, get_args

import msgspec
import pytest

from raftd.common.errors import FrameError
from raftd.protocol.schema.operations import Delete, Selection
from raftd.protocol.schema.replies import OperationReply
from raftd.protocol.wire import client, peer
from raftd.raft.messages import Configuration, MemberAddress
from tests.releases.structs import make_example, read_examples

encode = msgspec.msgpack.encode
#: Recorded bytes of each struct, with all of its fields.
EXAMPLES = read_examples()

messages = pytest.mark.parametrize(
    ("kind", "decode"),
    [
        *((kind, peer.decode) for kind in get_args(peer.PeerMessage)),
        *((kind, client.decode_request) for kind in get_args(client.Request)),
    ],
)
replies = pytest.mark.parametrize("kind", [*get_args(client.NodeReply), *get_args(OperationReply)])


def recorded(kind: type[Any]) -> list[Any]:
    name = f"{kind.__module__}.{kind.__qualname__}"
    example = EXAMPLES.get(name) or make_example(kind)  # a struct is recorded at its release
    return msgspec.msgpack.decode(bytes.fromhex(example.encoded))


@messages
def test_a_node_ignores_new_fields_of_messages(kind, decode):
    known = decode(encode(recorded(kind)))
    assert type(known) is kind
    message = msgspec.msgpack.decode(encode(known))  # with the fields added since the recording
    assert decode(encode([*message, "new", {}])) == known


@replies
def test_a_client_ignores_new_fields_of_replies(kind):
    known = client.decode_response(encode([1, 2, recorded(kind)]))
    assert type(known.reply) is kind
    reply = msgspec.msgpack.decode(encode(known.reply))  # with the fields added since the recording
    assert client.decode_response(encode([1, 2, [*reply, "new", {}], "new"])) == known


def test_a_client_ignores_new_fields_of_stored_structs_in_replies():
    address = ["10.0.0.1", 11302, 11301, "new"]
    configuration = [b"id", [1], [], [], {1: address}, [], "new"]
    members = [43, "demo", 1, True, configuration, 1000, 100]
    found = client.decode_response(encode([1, 2, members])).reply
    addresses = {1: MemberAddress("10.0.0.1", 11302, 11301)}
    known = Configuration(b"id", (1,), addresses=addresses)
    assert found == client.Members("demo", 1, True, known, 1000, 100)


def test_hellos_can_have_new_fields():
    hello = peer.Hello("demo", (1, 2), b"id", 1, 5, b"directory", 7)
    longer = encode([*msgspec.structs.astuple(hello), "new"])
    assert peer.decode_hello(b"raftd-peer\x02" + longer) == hello
    longer = encode(["demo", 1, 65_536, None, "new"])
    found = client.decode_node_hello(b"raftd-client\x01" + longer)
    assert found == client.NodeHello("demo", 1, 65_536)


def test_a_request_with_an_unknown_condition_is_refused():
    """Without a condition of the selection, a node would delete more jobs."""
    selection = [*msgspec.structs.astuple(Selection("mail")), "new condition"]
    replay = [20, 5, 5, [], [18, selection, "delete", "", 0]]
    assert isinstance(client.decode_request(encode(replay)), client.Unknown)
    count = [29, 5, selection]
    assert isinstance(client.decode_request(encode(count)), client.Unknown)
    delete = [20, 5, 5, [], [6, [[7, 8]], b"", None, "", None, [], "new"]]
    assert client.decode_request(encode(delete)).what == Delete([(7, 8)])


def test_entries_of_the_log_stay_strict():
    entry = [1, 7, 0, 2, b"", "new"]
    with pytest.raises(FrameError, match="invalid peer message"):
        peer.decode(encode([5, 1, 6, 1, [entry], 6, 0, 0, 0, 0]))
