"""Make all nodes compute the digest of their state at the same entry.

A node that wants a comparison reports a log time in the near future. Each node computes its digest
just before it applies the first entry at or after that time, and the leader appends such an entry
if there is none. A node misses the digest if it learns of the time too late, or is writing a
snapshot. The comparison is then repeated with a longer notice.
"""

from collections.abc import Callable, Collection
from dataclasses import dataclass
from functools import partial

from raftd.common.limits import TICK_MS
from raftd.protocol.wire.peer import StateReport
from raftd.server.jobs.snapshot.hashes import compute_digest
from raftd.server.node.leader.proposals import try_propose
from raftd.server.node.state import NodeState

#: Milliseconds from each attempt's announcement to its digest. Together, the attempts take less
#: than the minute for which `raftd scrub` waits without progress.
_NOTICES_MS = (250, 1_000, 2_000, 4_000, 8_000, 12_000)
#: Milliseconds after the announced time until an attempt ends, unless a digest is in progress. A
#: node that has just started needs this time to connect to all peers and receive their reports.
_GRACE_MS = 5_000
#: Number of digests that a node reports. A slow peer may still be at the previous one.
_KEPT_DIGESTS = 2


@dataclass(slots=True)
class _Request:
    #: Digests at earlier entries do not answer the request.
    min_index: int
    attempts: int = 0
    until_tick: int = 0


class Digests:
    """This node's digests, and its request for a comparison.

    `on_change` is called when the peers need a new report.
    """

    def __init__(self, node: NodeState, on_change: Callable[[], None]) -> None:
        #: The newest digests by log index.
        self.by_index: dict[int, bytes] = {}
        #: The log time of the next digest, or 0.
        self.due_ms = 0
        self._node = node
        self._on_change = on_change
        self._request: _Request | None = None

    @property
    def is_requested(self) -> bool:
        """Whether this node waits for a comparison."""
        return self._request is not None

    def request(self) -> None:
        """Start a comparison of the current or a later state."""
        self._request = _Request(self._node.machine.applied_index)

    def clear(self) -> None:
        """Forget the digests of a state that is no longer used."""
        self.by_index, self.due_ms = {}, 0

    def cancel_request(self) -> None:
        self._request = None

    def plan(self, due_ms: int) -> None:
        """Compute a digest at this log time, unless it has passed or an earlier one is planned."""
        if due_ms > self._node.machine.now_ms and not 0 < self.due_ms <= due_ms:
            self.due_ms = due_ms
            self._on_change()

    def start(self) -> None:
        """Compute the digest that is due, unless another child process is using memory."""
        node, machine = self._node, self._node.machine
        self.due_ms = 0
        if not node.is_hashing and not node.store.snapshots.is_writing:
            node.is_hashing = True
            done = partial(node.run_guarded, self._computed, self.by_index, machine.applied_index)
            node.environment.compute(partial(compute_digest, machine), done)
        self._on_change()

    def _computed(self, by_index: dict[int, bytes], index: int, digest: bytes | None) -> None:
        self._node.is_hashing = False
        if digest is not None:
            by_index[index] = digest
            for old in sorted(by_index)[:-_KEPT_DIGESTS]:
                del by_index[old]
        self._on_change()

    def poll(self, reports: Collection[StateReport | None]) -> None:
        """Advance the comparison. `reports` has the recent report of each peer, or None."""
        raft = self._node.raft
        if raft.is_leader and raft.log.last_time_ms < self.due_ms <= (raft.clock_ms() or 0):
            try_propose(raft, b"")
        if self._request is not None and self._advance(self._request, reports):
            self._request = None

    def _advance(self, request: _Request, reports: Collection[StateReport | None]) -> bool:
        """Start the next attempt if that is necessary. Return whether the request has ended."""
        raft, index = self._node.raft, max(self.by_index, default=0)
        has_own = index >= max(1, request.min_index)
        lacking = [report for report in reports if report is None or index not in report.digests]
        if not reports or (has_own and not lacking):
            return True
        is_hashing = self._node.is_hashing or any(each and each.is_hashing for each in reports)
        if is_hashing or raft.tick_count < request.until_tick:
            return False
        # Another attempt would not help a peer that is down or lags behind. Before the first
        # attempt, the digest is one that a peer has announced, and no peer has had its grace time.
        is_missed = any(each and max(each.summaries, default=0) > index for each in lacking)
        if (has_own and request.attempts and not is_missed) or request.attempts == len(_NOTICES_MS):
            return True
        notice_ms = _NOTICES_MS[request.attempts]
        request.attempts += 1
        request.until_tick = raft.tick_count + (notice_ms + _GRACE_MS) // TICK_MS
        self.plan((raft.clock_ms() or 0) + notice_ms)
        return False
