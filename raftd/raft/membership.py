"""Membership: the configurations in the log, including joint ones (paper §6, thesis §4.3).

A configuration takes effect when it is appended, and is undone if its entry is truncated (R24).
Changing the voters first creates a joint configuration, in which the old and the new voters are
counted separately (R25). Once that is committed, the leader appends the configuration with only the
new voters. Learners receive the log but do not vote (R26). Otherwise a new node with an empty log
would enlarge the quorum, and could block commits until it has caught up.
"""

import re
from collections.abc import Iterable

import msgspec
from msgspec.structs import replace

from raftd.common.addresses import format_address
from raftd.common.errors import UNDECODABLE
from raftd.raft.admin_results import AdminOutcome, AdminRefused
from raftd.raft.messages import Configuration, Entry, EntryKind, MemberAddress

_CONFIG = EntryKind.CONFIG  # avoids a slow enum lookup
#: A host name, or an IPv4 or IPv6 address.
_HOST = re.compile(r"[A-Za-z0-9_.:%-]{1,255}")
encode = msgspec.msgpack.Encoder().encode
decode = msgspec.msgpack.Decoder(Configuration).decode


def is_valid_sequence(prev: int, entries: Iterable[Entry]) -> bool:
    """Return whether `entries` can follow entry `prev`.

    They must be numbered without gaps, and every configuration must have a voter.
    """
    for index, entry in enumerate(entries, prev + 1):
        if entry.index != index:
            return False
        if entry.kind is _CONFIG:
            try:
                if not decode(entry.data).voters:
                    return False
            except UNDECODABLE:
                return False
    return True


class Membership:
    """The configurations in the log, starting with the last one known to be committed."""

    def __init__(self, configuration: Configuration, index: int, entries: Iterable[Entry]) -> None:
        """`configuration` is in effect at `index`, and `entries` follow it.

        The configuration comes from the snapshot, or from the configuration file before the cluster
        is bootstrapped.
        """
        self._configurations = [(index, configuration)]
        self._update()
        self.appended(entries)

    def _update(self) -> None:
        #: The current configuration and the index of its entry (0 for the initial configuration).
        self.index, self.latest = self._configurations[-1]
        configuration = self.latest
        #: Sets of voters that are counted separately: the voters, and the old voters in a joint
        #: configuration.
        self.voter_sets = configuration.voter_sets
        self.voters: frozenset[int] = frozenset().union(*self.voter_sets)
        self.members = self.voters | frozenset(configuration.learners)

    def configuration_at(self, index: int) -> Configuration:
        """Return the configuration that was in effect after entry `index`."""
        return next(
            configuration
            for start, configuration in reversed(self._configurations)
            if start <= index
        )

    def is_voter(self, node: int, index: int) -> bool:
        """Return whether `node` was a voter, incoming or outgoing, as of entry `index`."""
        configuration = self.configuration_at(index)
        return node in configuration.voters or node in configuration.outgoing

    def can_be_voter(self, node: int, commit_index: int) -> bool:
        """Return whether `node` is a voter in any configuration that may be in effect.

        That means the configuration at `commit_index`, or any later one: after a restart, this
        node's commit index may be out of date.
        """
        later = [index for index, _ in self._configurations if index > commit_index]
        return any(self.is_voter(node, index) for index in (commit_index, *later))

    def is_removed(self, node: int, commit_index: int) -> bool:
        """Return whether the removal of `node` has been committed.

        A joint configuration only begins the removal: the old voters are needed until the
        configuration without them is committed.
        """
        return (
            node in self.latest.removed  # a fast check: ids are never deleted from this list
            and node in self.configuration_at(commit_index).removed
            and not self.is_voter(node, commit_index)
        )

    def appended(self, entries: Iterable[Entry]) -> bool:
        """Record entries that were appended to the log.

        Return whether the configuration has changed.
        """
        has_changed = False
        for entry in entries:
            if entry.kind is _CONFIG:
                self._configurations.append((entry.index, decode(entry.data)))
                self._update()
                has_changed = True
        return has_changed

    def truncated(self, index: int) -> None:
        """Undo the configurations at `index` and later, because the log was truncated."""
        while self.index >= index:
            self._configurations.pop()
            self._update()

    def applied(self, index: int) -> None:
        """Discard the configurations before the one that was in effect at `index`."""
        while len(self._configurations) > 1 and self._configurations[1][0] <= index:
            del self._configurations[0]


# -- changes: each function returns a new configuration or raises Refused ---------------------


def format_nodes(nodes: Iterable[int]) -> str:
    """Format node ids for a message."""
    return ", ".join(map(str, sorted(nodes)))


def add_learner(configuration: Configuration, node: int, address: MemberAddress) -> Configuration:
    """Add `node` as a learner. It receives the log but does not vote until it is promoted."""
    if node < 1:
        raise AdminRefused(AdminOutcome.INVALID, f"invalid node id {node}: must be 1 or greater")
    if (
        not _HOST.fullmatch(address.host)
        or not 0 < address.peer < 65_536
        or not 0 <= address.client < 65_536
    ):
        raise AdminRefused(
            AdminOutcome.INVALID,
            f"invalid node address {address.host!a}:{address.peer} (client port {address.client})",
        )
    # R28: a node with a reused id would lack the votes and entries of its predecessor. It could
    # vote twice in one term, or be counted for entries that it never stored.
    if node in configuration.removed:
        raise AdminRefused(
            AdminOutcome.ID_USED_BEFORE,
            f"node {node} has been removed from the cluster, and its id cannot be used again",
        )
    if node in configuration.voters or node in configuration.learners:
        raise AdminRefused(AdminOutcome.ALREADY_MEMBER, f"node {node} is already a member")
    others = {
        other
        for other, known in configuration.addresses.items()
        if (known.host, known.peer) == (address.host, address.peer)
        and other not in configuration.removed
    }
    if others:
        raise AdminRefused(
            AdminOutcome.ADDRESS_IN_USE,
            f"the address {format_address(address.host, address.peer)} is already used by "
            f"node {format_nodes(others)}",
        )
    return replace(
        configuration,
        learners=tuple(sorted((*configuration.learners, node))),
        addresses={**configuration.addresses, node: address},
    )


def promote(configuration: Configuration, node: int, is_caught_up: bool) -> Configuration:
    """Make the learner `node` a voter. The result is a joint configuration."""
    if node in configuration.voters:
        raise AdminRefused(AdminOutcome.ALREADY_VOTER, f"node {node} is already a voter")
    if node not in configuration.learners:
        raise AdminRefused(AdminOutcome.NOT_MEMBER, f"node {node} is not a member; add it first")
    if not is_caught_up:
        raise AdminRefused(
            AdminOutcome.NOT_CAUGHT_UP,
            f"node {node} is not up to date yet; it will be promoted automatically",
        )
    return replace(
        configuration,
        voters=tuple(sorted((*configuration.voters, node))),
        outgoing=configuration.voters,
        learners=tuple(learner for learner in configuration.learners if learner != node),
    )


def remove(configuration: Configuration, node: int) -> Configuration:
    """Remove `node` permanently. If it is a voter, the result is a joint configuration.

    A voter's address is kept until the cluster leaves the joint configuration. The other nodes must
    still reach that voter, because they might be unable to commit without it (R27).
    """
    removed = tuple(sorted((*configuration.removed, node)))
    if node in configuration.learners:
        learners = tuple(learner for learner in configuration.learners if learner != node)
        return _without_old_addresses(replace(configuration, learners=learners, removed=removed))
    if node not in configuration.voters:
        members = (*configuration.voters, *configuration.learners)
        raise AdminRefused(
            AdminOutcome.NOT_MEMBER,
            f"node {node} is not a member; the members are {format_nodes(members)}",
        )
    if len(configuration.voters) == 1:
        raise AdminRefused(
            AdminOutcome.LAST_VOTER, f"node {node} is the only voter and cannot be removed"
        )
    voters = tuple(voter for voter in configuration.voters if voter != node)
    return replace(configuration, voters=voters, outgoing=configuration.voters, removed=removed)


def leave_joint(configuration: Configuration) -> Configuration:
    """Return the configuration with only the new voters."""
    return _without_old_addresses(replace(configuration, outgoing=()))


def _without_old_addresses(configuration: Configuration) -> Configuration:
    addresses = {
        node: address
        for node, address in configuration.addresses.items()
        if node not in configuration.removed
    }
    return replace(configuration, addresses=addresses)
