"""Removal of members whose machines no longer exist.

A stopped or partitioned machine keeps its DNS name. A pod that was scaled down does not.
"""

from __future__ import annotations

from functools import partial
from typing import Any

from raftd.addresses import SLOTS
from raftd.config import Config
from raftd.raft.messages import RemoveMember
from raftd.raft.outcomes import AdminResult
from raftd.server.peer import PeerTransport
from raftd.server.slots.changes import change_membership
from raftd.server.slots.requests import (
    is_name_missing,
)
from raftd.server.timers import PollingService

#: Number of DNS lookups within `remove_after_ms`. All must report that the name does not exist.
_LOOKUPS_BEFORE_REMOVAL = 12


class ScaleDown(PollingService):
    """A leader service that removes members whose host names no longer exist.

    It starts with the highest slot.
    """

    def __init__(self, config: Config, peers: PeerTransport, reactor: Any) -> None:
        assert config.auto_membership is not None
        self._delay_s = config.auto_membership.remove_after_ms / 1000
        super().__init__(reactor, self._delay_s / _LOOKUPS_BEFORE_REMOVAL, self._check)
        self._min_voters = len(config.initial_voters)
        self._host = config.address(peers.node.config.node).host
        self._peers = peers
        self._reactor = reactor
        self._missing_since_s: dict[int, float] = {}

    def _find_candidates(self) -> dict[int, str]:
        """Return the hosts of removable members by node id: those above the highest connected slot,
        as long as the initial number of voters remains."""
        raft = self._peers.node.raft
        configuration = raft.membership.latest
        candidates: dict[int, str] = {}
        for node in sorted(raft.membership.members, key=lambda id: id % SLOTS, reverse=True):
            if (
                not raft.is_leader
                or node in {raft.node, *self._peers.reachable}
                or node not in configuration.addresses
                or len({*configuration.voters} - {node, *candidates}) < self._min_voters
            ):
                break
            candidates[node] = configuration.addresses[node].host
        return candidates

    async def _check(self) -> None:
        missing = []
        for node, host in self._find_candidates().items():
            if not await is_name_missing(self._reactor, host):
                break
            missing.append(node)
        if missing and await is_name_missing(self._reactor, self._host):
            missing = []  # assume a DNS failure, because this node's name is also missing
        now_s = self._reactor.seconds()
        self._missing_since_s = {node: self._missing_since_s.get(node, now_s) for node in missing}
        node = next(iter(self._find_candidates()), 0)  # may have changed during the lookups
        if self.running and now_s - self._missing_since_s.get(node, now_s) >= self._delay_s:
            change_membership(
                self._peers.node, RemoveMember(node), partial(self._removal_finished, node)
            )

    def _removal_finished(self, node: int, result: AdminResult) -> None:
        if result.is_done:
            self._log.info("removed node {old}: its host name no longer exists", old=node)
