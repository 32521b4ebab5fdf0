"""Detect peers that run on an outdated copy of their data directory (R36).

A node cannot detect that its disk was rolled back or cloned, but its peers can. Each node reports
its *position* to all peers: its process, its incarnation, and the committed entries that it has on
disk. The peers store the position, and compare it with the hello of the node's next process.

A peer detects a copy only if it was connected to the node after the copy was made.

A position also contains the node's limits, which peers must know even while the node is down.
"""

from msgspec.structs import replace

from raftd.protocol.schema.commands import MemoryLimit
from raftd.protocol.wire.peer import Hello, Refusal, RefusalCode
from raftd.raft.messages import Position
from raftd.raft.quorum import majority_value
from raftd.server.node.state import NodeState


class Positions:
    """The positions of this node and its peers."""

    def __init__(self, node: NodeState) -> None:
        self._node = node
        self._started_us = int(node.environment.wall_s() * 1e6)  # identifies this process
        #: The latest position of each peer.
        self.known = dict(node.store.identity.positions)
        self._is_reporting = node.store.identity.reports_position
        self._report_at_ms = self._store_at_ms = 0

    def complete(self, hello: Hello) -> Hello:
        """Return this node's hello with the fields that peers compare with its position."""
        if not self._is_reporting:
            return hello
        raft = self._node.raft
        return replace(
            hello,
            started_us=self._started_us,
            last_index=raft.log.last_index,
            uncertain=raft.uncertain,
        )

    def check(self, hello: Hello) -> Refusal | None:
        """Return a refusal if the sender of `hello` runs on a copy of its data directory."""
        node, known = hello.node, self.known.get(hello.node)
        if known is None or hello.started_us == known.started_us:
            return None
        if loss := _describe_loss(hello, known):
            text = f"the disk of node {node} was rolled back or cloned: {loss}"
            return Refusal(RefusalCode.ROLLED_BACK, text)
        if self._node.transport.is_connected(node):
            # If the earlier process has ended, the next report closes its connection.
            text = f"another process is still connected as node {node}: stop one of them"
            return Refusal(RefusalCode.OTHER_NODE, text)
        return None

    def admitted(self, hello: Hello) -> None:
        """Record the process of a peer that has passed `check`."""
        if hello.started_us:
            self.received(hello.node, Position(hello.started_us, hello.incarnation, 0))
        known = self.known.get(hello.node)
        if known is not None and hello.uncertain and hello.last_index < known.index:
            # The node knows of this loss, and its vote is restricted (`raft/election.py`).
            self.known[hello.node] = replace(known, index=hello.last_index)

    def received(self, node: int, position: Position) -> None:
        """Record the position of a member."""
        known = self.known.get(node, position)
        if node in self._node.raft.membership.members and position.incarnation >= known.incarnation:
            # The commit index starts low after a restart, but the entries are still on disk.
            self.known[node] = replace(
                position,
                index=max(position.index, known.index),
                max_memory_bytes=position.max_memory_bytes or known.max_memory_bytes,
                disk_limit_bytes=position.disk_limit_bytes or known.disk_limit_bytes,
            )

    def find_memory_limit(self) -> MemoryLimit:
        """Return the smallest known memory limit of a member, or a limit of size 0.

        It includes the members that are down, which could otherwise not catch up when they return.
        """
        config, space = self._node.config, self._node.machine.space
        # An earlier leader may have known the limit of a member that has been down since.
        limits = {space.limit_node: space.limit_bytes}
        for node, known in self.known.items():
            limits[node] = known.max_memory_bytes or limits.get(node, 0)
        limits[config.node] = config.max_memory_bytes
        members = {config.node, *self._node.raft.membership.members}
        found = [(size, node) for node, size in limits.items() if size and node in members]
        return MemoryLimit(*min(found, default=(0, 0)))

    def find_disk_limit(self) -> int:
        """Return the disk limit that a majority of the voters have, or 0 if it is unknown."""
        limits = {node: known.disk_limit_bytes for node, known in self.known.items()}
        limits[self._node.config.node] = self._node.disk_limit_bytes
        return majority_value(self._node.raft.membership.voter_sets, limits)

    def find_low_disks(self) -> tuple[int, ...]:
        """Return the members that are known to be low on disk space."""
        raft = self._node.raft
        is_low = {node: known.is_low_on_disk for node, known in self.known.items()}
        is_low[raft.node] = raft.is_low_on_disk
        return tuple(sorted(node for node in raft.membership.members if is_low.get(node)))

    def poll(self, now_ms: int) -> None:
        """Report and store positions if that is due. Call this several times per second."""
        node, limits = self._node, self._node.config.limits
        if self._is_reporting:
            if now_ms >= self._report_at_ms:
                self._report_at_ms = now_ms + limits.position_report_ms
                self._report()
        elif not node.store.identity.reports_position:
            # After the first report, peers expect the complete hello from all later processes.
            node.store.update_identity(self._start_reporting, reports_position=True)
        if now_ms >= self._store_at_ms:
            self._store_at_ms = now_ms + limits.position_store_ms
            self.store()

    def _start_reporting(self) -> None:
        self._is_reporting = True

    def _report(self) -> None:
        node, raft = self._node, self._node.raft
        index = min(raft.log.commit_index, raft.log.durable_index)
        limits = node.config.max_memory_bytes, node.disk_limit_bytes, raft.is_low_on_disk
        position = Position(self._started_us, raft.incarnation, index, *limits)
        for peer in raft.peers:
            self._node.transport.send(peer, position)

    def store(self) -> None:
        """Write the positions to the vote file if they have changed."""
        raft, store = self._node.raft, self._node.store
        self.known = {
            node: position
            for node, position in self.known.items()
            if not raft.membership.is_removed(node, raft.log.commit_index)
        }
        if self.known != store.identity.positions:
            store.record(positions=dict(self.known))


def _describe_loss(hello: Hello, known: Position) -> str:
    """Return why a new process is behind the node's known position, or "" if it is not."""
    if not hello.started_us or hello.incarnation <= known.incarnation:
        return f"it has no record of its incarnation {known.incarnation}"
    if hello.last_index < known.index and not hello.uncertain:
        return f"its log ends at entry {hello.last_index}, but it had stored entry {known.index}"
    return ""
