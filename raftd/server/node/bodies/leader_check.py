"""The check of the leader's files that precedes a full follower's removal of its own (I60).

A full follower must give up body files before it can receive their replacements, and may have the
last intact copy of a job. It therefore asks the leader to scrub first. The leader repairs any
damage, also with this follower's copies, and replies when that repair is durable.
"""

from raftd.protocol.wire.peer import FileCheckReply, FileCheckRequest
from raftd.server.node.bodies.scrub import Scrub
from raftd.server.node.state import NodeState

#: Number of election timeouts for which a reply is valid. The leader offers its snapshot sooner.
_VALID_TIMEOUTS = 10


class LeaderCheck:
    """Both sides of the check."""

    def __init__(self, node: NodeState, scrub: Scrub) -> None:
        self._raft = node.raft
        self._scrub = scrub
        self._transport = node.transport
        #: The followers that wait for this node's scrub.
        self._waiting: set[int] = set()
        #: The node that has confirmed its files, and the tick at which the confirmation expires.
        self._confirmed_by = self._until_tick = 0

    def confirm(self) -> bool:
        """Return whether the leader has just confirmed its files. If not, ask it to do so."""
        raft = self._raft
        if not raft.leader:
            return False
        if raft.leader == self._confirmed_by and raft.tick_count < self._until_tick:
            return True
        self._transport.send(raft.leader, FileCheckRequest())
        return False

    def receive(self, sender: int, message: FileCheckRequest | FileCheckReply) -> None:
        """Process a message from another node."""
        raft = self._raft
        if isinstance(message, FileCheckReply):
            self._confirmed_by = sender
            self._until_tick = raft.tick_count + _VALID_TIMEOUTS * raft.election_ticks
        elif raft.is_leader and sender not in self._waiting:
            self._waiting.add(sender)
            self._scrub.start()

    def tick(self) -> None:
        """Reply to the waiting followers once their copies are no longer needed."""
        if not self._raft.is_leader:
            self._waiting.clear()
        elif self._waiting and self._scrub.is_repair_complete:
            for follower in sorted(self._waiting):
                self._transport.send(follower, FileCheckReply())
            self._waiting.clear()
