"""Decide whether a node is ready for clients, as `/readyz` reports."""

from raftd.protocol.schema.levels import MIN_LEVEL
from raftd.server.node.node import Node
from raftd.server.node.peers.comparison.rebuild import DIVERGED
from raftd.server.node.snapshots.disk_space import DISK_FULL


def find_unready_reason(node: Node, is_draining: bool, needs_leader: bool = True) -> str:
    """Return why clients should not use the node, or "" if it is ready.

    With `auto_membership`, a restarted node can rejoin as a learner. It is not ready until it is a
    voter, so that a rolling restart preserves the quorum.
    """
    raft = node.raft
    if is_draining:
        return "the node is draining"
    if node.overload.is_disk_full:
        return DISK_FULL
    if node.is_diverged:
        return DIVERGED
    if needs_leader and not raft.leader:
        return "no leader is known"
    is_joining = node.config.has_slots and raft.node not in raft.voters
    if node.is_lagging or node.catch_up.is_behind() or is_joining:
        return "the node is catching up"
    if needs_leader and not node.is_at_min_level:
        return f"the cluster has not reached feature level {MIN_LEVEL}"
    return ""
