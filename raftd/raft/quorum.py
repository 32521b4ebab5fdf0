"""Majorities.

The voters of a cluster are a set of node ids. A joint configuration has two sets, the old and the
new voters, which are counted separately (R25). With a single count, a candidate could win without a
majority of the old voters, which could elect a second leader in the same term. Votes are counted
in `election.py`.
"""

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
