"""Requests for the status of other members."""

from types import SimpleNamespace
from typing import Any

from raftd.protocol.wire.peer import PeerStatusReply, PeerStatusRequest
from raftd.server.node.monitoring.peer_status import Statuses

STATUS = PeerStatusReply(
    "follower", 5, 1, 12, 11, 10, {}, 1 << 20, 0, 0, 1 << 30, False, False, 3, 60, "1.0", "a:1"
)


class Member:
    """Node 1 of three."""

    def __init__(self) -> None:
        self.raft: Any = SimpleNamespace(
            node=1, now_ms=5_000, membership=SimpleNamespace(members={1, 2, 3})
        )
        self.sent: list[tuple[int, object]] = []
        self.statuses = Statuses(self.raft, lambda node, message: self.sent.append((node, message)))


def test_status_is_requested_from_each_peer():
    member = Member()
    member.statuses.request()
    assert member.sent == [(2, PeerStatusRequest()), (3, PeerStatusRequest())]


def test_status_is_kept_until_node_is_removed():
    member = Member()
    for node in (2, 3):
        member.statuses.receive(node, STATUS)
    assert {node: received.at_ms for node, received in member.statuses.received.items()} == {
        2: 5_000,
        3: 5_000,
    }
    member.raft.membership.members.discard(3)
    member.statuses.request()
    assert list(member.statuses.received) == [2]


def test_status_request_receives_reply_once_status_is_available():
    member = Member()
    member.statuses.receive(2, PeerStatusRequest())
    assert member.sent == []
    member.statuses.get_local_status = lambda: STATUS
    member.statuses.receive(2, PeerStatusRequest())
    assert member.sent == [(2, STATUS)]
