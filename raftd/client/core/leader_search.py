"""The decision to leave a node that is cut off from the majority, without I/O.

A node without a leader does not know whether the other nodes have one. If they have none either, a
client that leaves cannot attach anywhere, and its session can end when the cluster recovers. The
client therefore stays until a search on separate connections has found a node with a leader.
"""

from collections.abc import Callable
from math import inf

from raftd.client.core.node_choice import Nodes, Target

#: Seconds without a sign of a leader before a search starts. Elections are shorter.
_LEADERLESS_S = 2.0
#: Seconds between a successful search and the move. They include another request for the leader,
#: so the clients stay if their nodes recover together with the others.
_LAST_CHANCE_S = 2.0
#: Minimum time in seconds between the starts of two searches. Each can cost password checks.
_SEARCH_INTERVAL_S = 5.0


class LeaderSearch:
    """A background search among `targets`. The driver sets `found`, then clears `is_running`."""

    def __init__(self, targets: list[Target], cluster_id: bytes) -> None:
        self.targets = targets
        self.cluster_id = cluster_id
        self.is_running = True
        #: The first target that belongs to the cluster and knows a leader.
        self.found: Target | None = None


class LeaderWatch:
    """The time for which the current node has shown no leader, and the search that follows."""

    def __init__(self, nodes: Nodes) -> None:
        self._nodes = nodes
        self._search: LeaderSearch | None = None
        self._search_s = self._move_s = inf
        #: Whether the node has reported that it knows no leader, or has not answered the request.
        self.is_suspicious = False
        #: Starts a search without blocking. The driver sets this.
        self.start_search: Callable[[LeaderSearch], object] = lambda search: None

    def suspect(self, now_s: float) -> None:
        if not self.is_suspicious:
            self.is_suspicious, self._search_s = True, now_s + _LEADERLESS_S

    def reset(self) -> None:
        self.is_suspicious, self._search = False, None
        self._search_s = self._move_s = inf

    def choose(self, now_s: float) -> Target | None:
        """Start a search if one is due. Return the node to move to, or None to stay."""
        if (search := self._search) is not None:
            if search.is_running:
                return None
            if search.found is not None:
                self._move_s = min(self._move_s, now_s + _LAST_CHANCE_S)
                return search.found if now_s >= self._move_s else None
        if now_s >= self._search_s:
            self._search_s = now_s + _SEARCH_INTERVAL_S
            # The current target is included, because it may be a load balancer.
            self._search = LeaderSearch(self._nodes.targets, self._nodes.cluster_id)
            self.start_search(self._search)
        return None
