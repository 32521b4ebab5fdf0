"""The conclusion that a node draws from its own hashes and those of its peers."""

from collections.abc import Mapping, Set
from typing import NamedTuple

from raftd.raft.quorum import VoterSets, has_majority

#: The hashes of one kind, by node and then by log index.
Hashes = Mapping[int, Mapping[int, bytes]]


class StateVerdict(NamedTuple):
    """The result of a comparison at entry `at_index`, or the default if none had a result.

    `differing` are the peers with another hash than this node. `majority` are the nodes that have
    the hash of a majority of the voters; it is empty if there is no such hash. `is_confirmed` means
    that this majority does not depend on unconfirmed copies, or that all voters agree.
    """

    at_index: int = 0
    differing: frozenset[int] = frozenset()
    majority: frozenset[int] = frozenset()
    is_confirmed: bool = False

    @property
    def has_diverged(self) -> bool:
        """Whether a majority agrees on a state that this node does not have."""
        return bool(self.majority & self.differing)

    @property
    def is_disputed(self) -> bool:
        """Whether states differ, and no majority agrees."""
        return bool(self.differing) and not self.majority


def find_verdict(
    node: int, hashes: Hashes, voter_sets: VoterSets, copies: Mapping[int, int]
) -> StateVerdict:
    """Return the verdict of `node` at the newest index where a majority agrees or a peer differs.

    If no majority agrees there, an earlier index can decide, because a peer may lag behind. An
    earlier agreement of all nodes does not decide a later difference, however. Without a majority,
    a difference lasts until the same peer agrees at a later index.

    `copies` maps each node with an unconfirmed snapshot to the node that has sent it.
    """
    undecided = StateVerdict()
    agreeing: set[int] = set()
    for index, own in sorted(hashes[node].items(), reverse=True):
        groups: dict[bytes, set[int]] = {}
        for member, by_index in hashes.items():
            if index in by_index:
                groups.setdefault(by_index[index], set()).add(member)
        differing = frozenset().union(*(group for key, group in groups.items() if key != own))
        reporting = {member for group in groups.values() for member in group}
        for group in groups.values():
            is_unanimous = all(group.issuperset(voters) for voters in voter_sets)
            witnesses = _find_witnesses(group, reporting - group, copies)
            is_confirmed = is_unanimous or has_majority(voter_sets, witnesses)
            if is_confirmed or (not differing and has_majority(voter_sets, group)):
                decided = StateVerdict(index, differing, frozenset(group), is_confirmed)
                return decided if undecided.differing <= differing else undecided
        if not undecided.differing and differing - agreeing:
            undecided = StateVerdict(index, differing - agreeing)
        agreeing |= groups[own]
    return undecided


def _find_witnesses(group: Set[int], dissenters: Set[int], copies: Mapping[int, int]) -> set[int]:
    """Return the nodes of `group` that have reached its hash independently of each other.

    A copy would side with its source even if that state is wrong. It therefore counts only against
    its source, and several copies of one source count once.
    """
    sources = dissenters - copies.keys()
    by_source = {copies[node]: node for node in sorted(group) if copies.get(node) in sources}
    return {*(group - copies.keys()), *by_source.values()}


def track_differences(
    known: Mapping[int, int], node: int, hashes: Hashes, verdict: StateVerdict
) -> dict[int, int]:
    """Return the peers with which `node` has a dispute, and the entry at which each has differed.

    `known` is the previous result. A dispute outlasts the hashes that have shown it: it ends only
    when the peer agrees at a later entry, or when a majority decides.
    """

    def has_agreed(peer: int, index: int) -> bool:
        return any(at > index and hashes.get(peer, {}).get(at) == own for at, own in own_hashes)

    own_hashes = hashes[node].items()
    if verdict.is_disputed:
        known = {**known, **dict.fromkeys(verdict.differing, verdict.at_index)}
    decided_index = verdict.at_index if verdict.is_confirmed else 0
    return {
        peer: index
        for peer, index in known.items()
        if index > decided_index and not has_agreed(peer, index)
    }
