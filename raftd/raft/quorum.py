"""Majorities and election results.

The voters of a cluster are a set of node ids. A joint configuration has two sets, the old and the
new voters, which are counted separately (R25). With a single count, a candidate could win without a
majority of the old voters, which could elect a second leader in the same term. All votes and
replicas are counted here.

**Uncertain log tails.** A node whose last log batch was corrupted may have lost entries that it had
acknowledged. Its vote does not count towards an ordinary majority, because the candidate may lack
those entries too. A candidate wins with a majority of votes from voters with an intact log, or with
n - majority + 2 votes from any voters. This suffices because at most one voter's disk is damaged at
a time. A committed entry remains on at least majority - 1 other voters, and at most majority - 2
voters have not voted for the candidate, so at least one vote for the candidate comes from a voter
that has the entry.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from itertools import repeat

VoterSets = Sequence[Collection[int]]


def majority(voters: Collection[int]) -> int:
    """Return the number of voters in the smallest majority."""
    return len(voters) // 2 + 1


def majority_value(voter_sets: VoterSets, values: Mapping[int, int]) -> int:
    """Return the highest value that a majority of each set has reached.

    Missing values count as 0.
    """
    reached = []
    for voters in voter_sets:
        ranked = sorted(map(values.get, voters, repeat(0)))
        reached.append(ranked[-majority(voters)])
    return min(reached)


def has_majority(voter_sets: VoterSets, members: Collection[int]) -> bool:
    """Return whether `members` include a majority of each set."""
    return all(
        sum(voter in members for voter in voters) >= majority(voters) for voters in voter_sets
    )


class Tally:
    """The votes in an election or pre-vote. A candidate must win in every voter set."""

    def __init__(self, voter_sets: VoterSets) -> None:
        self._voter_sets = [frozenset(voters) for voters in voter_sets]
        self._certain: set[int] = set()
        self._uncertain: set[int] = set()
        self._rejected: set[int] = set()

    def count(self, voter: int, granted: bool, uncertain: bool = False) -> None:
        """Count the vote of `voter`. Only its first vote counts."""
        if voter in self._certain | self._uncertain | self._rejected:
            return
        if not granted:
            self._rejected.add(voter)
        elif uncertain:
            self._uncertain.add(voter)
        else:
            self._certain.add(voter)

    @property
    def won(self) -> bool:
        return all(self._has_won(voters) for voters in self._voter_sets)

    def _has_won(self, voters: frozenset[int]) -> bool:
        required = majority(voters)
        certain = len(voters & self._certain)
        granted = certain + len(voters & self._uncertain)
        return certain >= required or granted >= len(voters) - required + 2

    @property
    def lost(self) -> bool:
        """Whether the candidate can no longer win."""
        return any(len(voters - self._rejected) < majority(voters) for voters in self._voter_sets)
