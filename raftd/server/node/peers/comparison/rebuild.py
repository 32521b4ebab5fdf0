"""Replace the state of a diverged node with the leader's.

    diverged ──▶ recorded in the vote file ──▶ own snapshot written ──▶ directory kept
             ──▶ leader's snapshot received and installed

The own snapshot is for inspection: the state in memory may be the only one with some jobs. The node
is rebuilt as soon as it has a snapshot after `diverged_index`, so a crash can occur at any step.
"""

from collections.abc import Callable
from functools import partial
from math import inf

from raftd.raft.membership import format_nodes
from raftd.server.node.peers.comparison.verdict import StateVerdict
from raftd.server.node.snapshots.compaction import Compaction
from raftd.server.node.state import NodeState

DIVERGED = "the state differs from that of the other nodes, and is being rebuilt"

#: Ticks between attempts to keep the directory (10 s).
_RETRY_TICKS = 1_000


class Rebuild:
    """The rebuild of this node and, while it is the leader, of its followers."""

    def __init__(
        self, node: NodeState, compaction: Compaction, disconnect_clients: Callable[[], None]
    ) -> None:
        #: Number of times that this process has found that its state has diverged.
        self.count = 0
        self._node = node
        self._compaction = compaction
        self._disconnect_clients = disconnect_clients
        self._keep_tick: float = 0 if node.is_diverged else inf
        self._is_rebuilding = node.is_diverged
        if node.is_diverged:
            node.note(DIVERGED, is_warning=True)

    def start(self, verdict: StateVerdict) -> None:
        """Stop using the state, which differs from that of a majority."""
        node = self._node
        index = node.raft.diverged_index = node.machine.applied_index
        self.count += 1
        node.is_keeping_copy = self._is_rebuilding = True
        text = (
            f"the state of this node at entry {verdict.at_index} differs from that of nodes "
            f"{format_nodes(verdict.majority)}: it serves no clients until it has been rebuilt "
            "(see `raftd docs repairs states`)"
        )
        self._node.note(text, is_warning=True)
        self._disconnect_clients()
        # If the snapshot fails, the previous one and the log are kept.
        take_snapshot = partial(self._compaction.backups.request, index, lambda *_: self._keep())
        node.store.update_identity(partial(node.run_guarded, take_snapshot), diverged_index=index)

    def poll(self) -> None:
        """Continue the rebuild of this node. Call this several times per second."""
        if self._node.raft.tick_count >= self._keep_tick:
            self._keep()
        if self._is_rebuilding and not self._node.raft.diverged_index:
            self._is_rebuilding = False
            self._node.note("the state has been rebuilt: this node serves clients again")

    def _keep(self) -> None:
        self._keep_tick = inf
        self._node.store.keep_copy(partial(self._node.run_guarded, self._kept))

    def _kept(self, result: str | OSError) -> None:
        if isinstance(result, OSError):
            self._keep_tick = self._node.raft.tick_count + _RETRY_TICKS
            text = f"the rebuild waits, because the data directory could not be kept: {result}"
        else:
            self._node.is_keeping_copy = False
            text = f"kept the diverged state in {result}; remove it when you no longer need it"
        self._node.note(text, is_warning=True)

    def peer_reported(self, peer: int, diverged_index: int) -> None:
        """Send a snapshot to `peer` if this node is the leader and `diverged_index` is not 0."""
        raft = self._node.raft
        if raft.replication is None or raft.diverged_index:
            return
        raft.replication.divergence_reported(peer, diverged_index)
        newest_index = raft.snapshot.index if raft.snapshot is not None else 0
        # The peer has reopened its gateway, so a later entry arrives in an idle cluster too.
        if diverged_index and newest_index <= diverged_index < self._node.machine.applied_index:
            self._compaction.backups.request(diverged_index + 1, lambda *_: None)
