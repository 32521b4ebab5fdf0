"""Decide whether a long message arrives too slowly to count as contact (R40).

A leader with slow links delays every commit, even if the other nodes have fast links between them.
Only an election can show whether they do, so nodes ignore such a message for a while: a *trial*.
The election succeeds only if a majority does so, and a follower whose own link is slow therefore
does not depose the leader. If all links are slow, the next leader is as slow, and the election
has wasted the data in transit. Trials are therefore rare.
"""

from math import inf

from raftd.common.limits import TICK_MS
from raftd.raft.core import Raft

#: The size from which a message is long. Shorter messages can also arrive in parts, but a node
#: sends them even if it receives nothing (pre-votes and reports), so they must not count (R7).
_LONG_MESSAGE_BYTES = 1_024
#: The rate below which a link is faulty: 2 Mbit/s, or 4 s for a job of the default maximum size.
_MIN_BYTES_PER_MS = 250
#: The time from which the rate of a message counts. It exceeds the slow start of TCP.
_MEASURED_MS = 1_000
#: The length of a follower's trial in election timeouts, which allows for a split vote. A leader's
#: trial lasts for its term: the followers' data in transit would hide that it has been replaced.
_TRIAL_TIMEOUTS = 6
#: The time between the starts of two trials. The largest job arrives within it at 0.25 Mbit/s.
_TRIAL_INTERVAL_MS = 600_000


class SlowLinks:
    """The long messages that are arriving, and this node's last trial."""

    def __init__(self, raft: Raft) -> None:
        self._raft = raft
        #: The time at which each peer's incomplete message began. The caller removes a peer when
        #: its message or its connection ends.
        self.began_ms: dict[int, int] = {}
        self._trial_term = 0
        self._trial_ms = -inf

    def is_contact(self, peer: int, size_bytes: float, now_ms: int) -> bool:
        """Record that `size_bytes` of a message have arrived. Return whether Raft may count it."""
        raft = self._raft
        elapsed_ms = now_ms - self.began_ms.setdefault(peer, now_ms)
        if size_bytes < _LONG_MESSAGE_BYTES:
            return False
        if elapsed_ms < _MEASURED_MS or size_bytes >= elapsed_ms * _MIN_BYTES_PER_MS:
            return True
        if now_ms >= self._trial_ms + _TRIAL_INTERVAL_MS:
            self._trial_term, self._trial_ms = raft.term, now_ms
        end_ms = self._trial_ms + _TRIAL_TIMEOUTS * raft.election_ticks * TICK_MS
        return raft.term != self._trial_term or (now_ms >= end_ms and not raft.is_leader)
