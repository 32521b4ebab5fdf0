"""Removal of members whose machines no longer exist.

A stopped or partitioned machine keeps its DNS name. A pod that was scaled down does not.

Signals cannot distinguish a scale-down from a restart, and a timeout cannot distinguish it from a
network partition. Querying the Kubernetes API would require credentials.
"""

from collections.abc import Callable
from functools import partial

from raftd.common.addresses import SLOTS
from raftd.common.note import Note
from raftd.raft.admin_results import AdminResult
from raftd.raft.messages import RemoveMember
from raftd.server.node.auto_membership.id_assignment import change_membership
from raftd.server.node.auto_membership.join_requests import Lookup, SlotConfig, SlotNetwork
from raftd.server.node.node import Node

#: Number of DNS lookups within `remove_after_ms`. All must report that the name does not exist.
_LOOKUPS_BEFORE_REMOVAL = 12


class ScaleDown:
    """The leader's removal of members whose host names no longer exist, highest slot first."""

    def __init__(
        self, config: SlotConfig, node: Node, network: SlotNetwork, on_note: Callable[[Note], None]
    ) -> None:
        #: Seconds between calls to `poll`.
        self.interval_s = config.remove_after_ms / 1000 / _LOOKUPS_BEFORE_REMOVAL
        self._config = config
        self._node = node
        self._network = network
        self._on_note = on_note
        self._missing_since_ms: dict[int, int] = {}

    def _find_candidates(self) -> dict[int, str]:
        """Return the hosts of removable members by node id: those above the highest connected slot,
        as long as the initial number of voters remains."""
        raft = self._node.raft
        configuration, min_voters = raft.membership.latest, len(self._config.initial_voters)
        candidates: dict[int, str] = {}
        for node in sorted(raft.membership.members, key=lambda id: id % SLOTS, reverse=True):
            if (
                not raft.is_leader
                or self._node.is_connected(node)
                or node not in configuration.addresses
                or len({*configuration.voters} - {node, *candidates}) < min_voters
            ):
                break
            candidates[node] = configuration.addresses[node].host
        return candidates

    def poll(self, done: Callable[[], None]) -> None:
        """Look up the candidates, and remove the first if it has been missing long enough.

        Call this every `interval_s`, but not before the previous call is done.
        """
        remaining = list(self._find_candidates().items())
        missing: list[int] = []

        def candidate_looked_up(result: Lookup) -> None:
            if result is Lookup.MISSING:
                missing.append(remaining.pop(0)[0])
            else:
                remaining.clear()
            look_up_next()

        def own_name_looked_up(result: Lookup) -> None:
            # Assume a DNS failure unless this node's own name resolves.
            self._names_looked_up(missing if result is Lookup.FOUND else [])
            done()

        def look_up_next() -> None:
            if remaining:
                self._network.look_up(remaining[0][1], candidate_looked_up)
            elif missing:
                self._network.look_up(self._config.address.host, own_name_looked_up)
            else:
                self._names_looked_up([])
                done()

        look_up_next()

    def _names_looked_up(self, missing: list[int]) -> None:
        now_ms = self._node.raft.now_ms
        since_ms = {node: self._missing_since_ms.get(node, now_ms) for node in missing}
        self._missing_since_ms = since_ms
        node = next(iter(self._find_candidates()), 0)  # may have changed during the lookups
        if now_ms - since_ms.get(node, now_ms) >= self._config.remove_after_ms:
            change_membership(self._node, RemoveMember(node), partial(self._removal_finished, node))

    def _removal_finished(self, node: int, result: AdminResult) -> None:
        if result.is_done:
            self._on_note(Note(f"removed node {node}: its host name no longer exists"))
