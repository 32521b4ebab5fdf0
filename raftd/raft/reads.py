"""ReadIndex on the leader (thesis §6.4).

A read records the current commit index. It may be served at that index once a majority confirms
that this node was still the leader after the read was requested.

Confirmations are counted in rounds. Every AppendEntries contains the current round number, which
the reply echoes. The number only increases, so a late reply cannot confirm a newer read (R21).
A follower's request counts as its confirmation, so with three voters it needs no round
(`Leader.read_index_received`). There are no leases: reads do not depend on clocks (R22). With a
lease, a deposed leader whose clock was slow or paused would serve stale reads.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping

from raftd.raft.quorum import VoterSets, majority_value


class PendingReads:
    """Reads waiting for their round to be confirmed. `requester` is a node id."""

    def __init__(self) -> None:
        self.round = 0
        #: Number of unconfirmed reads.
        self.count = 0
        # (requester, context)
        self._unsent: list[tuple[int, int]] = []
        # (round, index, requester, context)
        self._waiting: deque[tuple[int, int, int, int]] = deque()

    def add(self, requester: int, context: int) -> None:
        self._unsent.append((requester, context))
        self.count += 1

    def start_round(self, commit_index: int) -> bool:
        """Start a round for all new reads. Return whether there are any."""
        if not self._unsent:
            return False
        self.round += 1
        self._waiting.extend(
            (self.round, commit_index, requester, context) for requester, context in self._unsent
        )
        self._unsent.clear()
        return True

    def take_confirmed(
        self, voter_sets: VoterSets, rounds: Mapping[int, int]
    ) -> list[tuple[int, int, int]]:
        """Remove and return the reads whose round has been confirmed by a majority.

        Each item is (requester, context, index).
        """
        if not self._waiting:
            return []
        confirmed = majority_value(voter_sets, rounds)
        done = []
        while self._waiting and self._waiting[0][0] <= confirmed:
            _, index, requester, context = self._waiting.popleft()
            done.append((requester, context, index))
        self.count -= len(done)
        return done
