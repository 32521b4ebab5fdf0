"""The decision to move a producer to the leader, and back, without I/O.

A follower forwards each put to the leader, and learns of the commit from the leader. A producer
that waits for each reply saves both messages at the leader. But the leader is the busiest node, so
only a producer that makes a large share of all puts moves there. Job ids are consecutive, so the
producer can compute its share from the ids in its replies.
"""

from raftd.client.core.node_choice import Nodes, Target

#: Number of puts over which the share is measured. It doubles after each move, so a client moves
#: rarely even if its share fluctuates or the leader is unreachable.
WINDOW_PUTS = 200
_MAX_WINDOW_PUTS = 100_000
#: The share of all puts from which a client moves to the leader. At most three clients have it.
_MOVE_SHARE = 1 / 3
#: The share below which the client returns to its previous node.
_RETURN_SHARE = _MOVE_SHARE / 2


class Shortcut:
    """The share of a client in the puts of its cluster."""

    def __init__(self) -> None:
        self._window_puts = WINDOW_PUTS
        self._puts = 0
        self._first_id = 0
        self._share: float | None = None  # of the last window, until `choose` has used it
        self._origin: Target | None = None  # the node that the client has left for the leader

    def put_acknowledged(self, id: int) -> bool:
        """Count a put that was the client's only request.

        Return whether the window has ended, so that the client must ask for the current leader.
        """
        if not self._puts or id <= self._first_id:  # ids restart in a new cluster
            self._puts, self._first_id = 0, id
        self._puts += 1
        if self._puts < self._window_puts:
            return False
        self._share, self._puts = self._puts / (id - self._first_id + 1), 0
        return True

    def choose(self, nodes: Nodes) -> Target | None:
        """Return the node to move to after the last window, or None to stay."""
        share, self._share = self._share, None
        if share is None:
            return None
        if share >= _MOVE_SHARE and nodes.leader not in (None, nodes.current):
            target, self._origin = nodes.leader, self._origin or nodes.current
        elif share < _RETURN_SHARE and self._origin not in (None, nodes.current):
            target, self._origin = self._origin, None
        else:
            return None
        self._window_puts = min(2 * self._window_puts, _MAX_WINDOW_PUTS)
        return target
