"""The reply to a client's request for the members and the leader."""

from raftd.protocol.wire.client import Members
from raftd.server.node.node import Node


def describe_members(node: Node) -> Members:
    """Return the latest membership known to this node, with the election timeout and heartbeat
    interval."""
    raft = node.raft
    is_committed = (
        raft.membership.index <= raft.log.commit_index and not raft.membership.latest.outgoing
    )
    config = node.config
    timings = (config.election_timeout_ms, config.heartbeat_ms)
    return Members(config.cluster, raft.leader, is_committed, raft.membership.latest, *timings)
