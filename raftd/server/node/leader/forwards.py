"""Propose the batches that gateways forward to the leader.

Each round of replication costs every node a loop iteration, a write and a message, regardless of
its size. Therefore, while entries are being replicated, the leader collects the batches that
arrive, and proposes them together when all entries are committed. All disks then begin each write
at the same time, and a put waits for the rest of one write and for its own.

A slow network must not add a round trip, so a tick proposes the batches too, but only if the disk
is idle. Otherwise they would wait in the store, and later batches would wait for their commit.

A gateway resends batches that are merely slow, too. The leader drops such copies, which would make
the cluster slower still: its own entries are lost only with its term, and gateways then resend.
"""

from collections import defaultdict
from collections.abc import Callable

import msgspec

from raftd.common.errors import UNDECODABLE, NotLeader, Overloaded
from raftd.protocol.wire.peer import Forward, ForwardRefused
from raftd.raft.core import Raft
from raftd.raft.messages import EntryKind


class _Header(msgspec.Struct, array_like=True, gc=False):
    """The first fields of a `Batch`, or an `OpenGateway`, which precedes the first batch."""

    tag: int
    node: int
    incarnation: int
    seq: int = 0


_header_decoder = msgspec.msgpack.Decoder(_Header)


def _read_header(payload: bytes) -> _Header:
    """Return the header of a payload. Invalid payloads have no effect, and share one header."""
    try:
        return _header_decoder.decode(payload)
    except UNDECODABLE:
        return _Header(0, 0, 0)


class _Sequence:
    """The latest batches of a gateway that were appended with consecutive numbers.

    A batch that follows a gap has no effect, and must be appended again. The gateway first resends
    the missing batch, which starts a new sequence.
    """

    def __init__(self) -> None:
        self._incarnation = 0
        self._numbers = range(0)

    def __contains__(self, header: _Header) -> bool:
        return header.incarnation == self._incarnation and header.seq in self._numbers

    def add(self, header: _Header) -> None:
        is_next = header.incarnation == self._incarnation and header.seq == self._numbers.stop
        self._numbers = range(self._numbers.start if is_next else header.seq, header.seq + 1)
        self._incarnation = header.incarnation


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
        #: For each node, its batches that were appended in this term.
        self._appended: defaultdict[int, _Sequence] = defaultdict(_Sequence)
        #: Batches that wait for a commit or a tick, with their senders.
        self.delayed: list[tuple[int, Forward]] = []

    def leader_changed(self) -> None:
        """Discard all batches after a leader or term change. The gateways resend them."""
        self._refused_attempts.clear()
        self._appended.clear()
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

    def tick(self) -> None:
        """Propose the delayed batches if the commit waits only for other nodes."""
        if not self._raft.writes.last_in_flight:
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
                self._append_once(sender, forward.payload)
                return
            except NotLeader, Overloaded:
                self._refused_attempts[sender] = attempt
        self._refuse(sender, ForwardRefused(*attempt))

    def _append_once(self, sender: int, payload: bytes) -> None:
        """Append a batch, unless it was appended in this term. Raises as `Raft.propose` does."""
        header, appended = _read_header(payload), self._appended[sender]
        if header not in appended:
            self._raft.propose([(EntryKind.BATCH, payload)])
            appended.add(header)
