"""Propose the batches that gateways forward to the leader.

Each round of replication costs every node a loop iteration, a write and a message, regardless of
its size. Therefore, while entries are being replicated, the leader collects the batches that
arrive. It proposes them together when all entries are committed, or at the next tick, so a slow
network adds a delay of at most one tick.
"""

from __future__ import annotations

from collections.abc import Callable

from raftd.errors import NotLeader, Overloaded
from raftd.raft.core import Raft
from raftd.raft.messages import EntryKind
from raftd.wire.peer import Forward, ForwardRefused


class ForwardProposals:
    """Batches that the leader has received from gateways.

    `refuse` is called with a node and a refusal for its gateway. The leader then refuses that
    gateway's later batches until the gateway starts a new attempt by resending them.
    """

    def __init__(self, raft: Raft, refuse: Callable[[int, ForwardRefused], None]) -> None:
        self._raft = raft
        self._refuse = refuse
        #: For each node, the (incarnation, attempt) whose remaining batches are refused.
        self._refused_attempts: dict[int, tuple[int, int]] = {}
        #: Batches that wait for a commit or a tick, with their senders.
        self.delayed: list[tuple[int, Forward]] = []

    def leader_changed(self) -> None:
        """Discard all batches after a leader or term change. The gateways resend them."""
        self._refused_attempts.clear()
        self.delayed.clear()

    def add(self, sender: int, forward: Forward) -> None:
        """Propose a batch from `sender`, now or once the pending entries commit."""
        if self._raft.is_leader and (self.delayed or self._has_uncommitted):
            self.delayed.append((sender, forward))
        else:
            self._propose(sender, forward)

    @property
    def _has_uncommitted(self) -> bool:
        return self._raft.log.last_index > self._raft.log.commit_index

    def propose_delayed(self) -> None:
        """Propose the delayed batches if all entries are committed."""
        if not self._has_uncommitted:
            self.propose_all()

    def propose_all(self) -> None:
        """Propose the delayed batches, even if entries are still being replicated."""
        delayed, self.delayed = self.delayed, []
        for sender, forward in delayed:
            self._propose(sender, forward)

    def _propose(self, sender: int, forward: Forward) -> None:
        """Propose a batch. If that fails, refuse the rest of the attempt to preserve ordering."""
        attempt = (forward.incarnation, forward.attempt)
        if self._refused_attempts.get(sender) != attempt:
            try:
                self._raft.propose([(EntryKind.BATCH, forward.payload)])
                return
            except (NotLeader, Overloaded):
                self._refused_attempts[sender] = attempt
        self._refuse(sender, ForwardRefused(*attempt))
