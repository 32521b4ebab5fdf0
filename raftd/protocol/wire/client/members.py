"""Messages that read and change the members and the leader."""

from raftd.protocol.wire.client.base import BaseMessage, BaseRequest
from raftd.raft.messages import Configuration


class MembersRequest(BaseRequest, frozen=True, tag=9):
    """Request the membership as recorded in the node's log. The node replies immediately."""


class Members(BaseMessage, frozen=True, tag=43):
    """The cluster membership as known to a node, and the timeouts a joining node should use.

    `leader` is 0 if it is unknown. `is_settled` is false while a change is in progress.
    """

    cluster: str
    leader: int
    is_settled: bool
    configuration: Configuration
    election_timeout_ms: int
    heartbeat_ms: int


class AddMemberRequest(BaseRequest, frozen=True, tag=10):
    """Add `node` as a learner. It becomes a voter automatically when it has caught up.

    `peer` and `client` are its listener ports. `client` is 0 if it has no client listener.
    """

    node: int
    host: str
    peer: int
    client: int = 0


class PromoteMemberRequest(BaseRequest, frozen=True, tag=11):
    node: int


class RemoveMemberRequest(BaseRequest, frozen=True, tag=12):
    """Remove `node` permanently: its id is never reused."""

    node: int


class TransferRequest(BaseRequest, frozen=True, tag=8):
    """Transfer leadership to `node`."""

    node: int
