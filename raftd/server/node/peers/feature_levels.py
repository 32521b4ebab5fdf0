"""Node feature levels, and requests waiting for the cluster's level to be known."""

from collections.abc import Callable
from typing import NamedTuple

from raftd.common.limits import MAX_UNKNOWN_PEERS
from raftd.server.node.state import NodeState

#: Maximum ticks to wait for the cluster's level to be known (4 s). This is longer than an election
#: but shorter than the request timeouts.
LEVEL_WAIT_TICKS = 400


class _Waiting(NamedTuple):
    level: int
    on_known: Callable[[], None]
    until_tick: int


class FeatureLevels:
    """The feature level that each node reported in its last Hello message."""

    def __init__(self, node: NodeState) -> None:
        self._node = node
        self._levels = {node.config.node: node.config.level}
        self._waiting: list[_Waiting] = []

    def hello_received(self, node: int, level: int) -> None:
        """Store the feature level of a node that has connected."""
        if len(self._levels) > MAX_UNKNOWN_PEERS:
            members = self._node.raft.membership.members
            self._levels = {
                member: known for member, known in self._levels.items() if member in members
            }
        self._levels[node] = level

    def find_common(self) -> int:
        """Return the level to which the leader raises the cluster, or 0 if that is not known yet.

        It is the highest level that all members support. Below `MIN_LEVEL`, the cluster serves
        no clients, so it does not wait for the members that have not connected.
        """
        known = self._list_known()
        is_incomplete = len(known) < len(self._node.raft.membership.members)
        if is_incomplete and self._node.is_at_min_level:
            return 0
        return min([self._node.config.level, *known])

    def _list_known(self) -> list[int]:
        """Return the levels of the members that have connected."""
        members = self._node.raft.membership.members
        return [level for node, level in self._levels.items() if node in members]

    def wait(self, level: int, on_known: Callable[[], None]) -> None:
        """Call `on_known` once it is known whether the cluster supports `level`.

        After a start, this node may not have applied the entry with the cluster's level yet. If
        that takes too long, `on_known` is called after `LEVEL_WAIT_TICKS`.
        """
        until_tick = self._node.raft.tick_count + LEVEL_WAIT_TICKS
        self._waiting.append(_Waiting(level, on_known, until_tick))
        self.poll()

    def poll(self) -> None:
        """Run the callbacks that are ready. Called in each loop iteration."""
        if not self._waiting:
            return
        raft, used = self._node.raft, self._node.machine.level
        known = self._list_known()
        waiting, self._waiting = self._waiting, []
        for wait in waiting:
            is_possible = wait.level <= min(known, default=wait.level)
            if used < wait.level and is_possible and raft.tick_count < wait.until_tick:
                self._waiting.append(wait)
            else:
                self._node.environment.call_soon(wait.on_known)
