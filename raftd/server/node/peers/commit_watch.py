"""Prompt notice of commits for the followers whose clients wait for a job or a result record.

The leader sends a new commit index at once only to the nodes that have replies to deliver, because
each message costs both nodes a loop iteration. Waits are not replicated, so a follower that has
some must ask for the same. It repeats its request while the waits last, so a lost request only
delays them until a heartbeat.
"""

from raftd.protocol.wire.peer import WatchCommits
from raftd.raft.core import Raft
from raftd.server.node.environment import Transport

#: Time for which the leader honors a request, and after which the follower repeats it.
_WATCH_MS, _RENEW_MS = 1_000, 500


class CommitWatch:
    """The request of this node as a follower, and the requests that it has received."""

    def __init__(self, raft: Raft, transport: Transport) -> None:
        self._raft = raft
        self._transport = transport
        #: The time until which each follower watches the commits of this node.
        self.watchers: dict[int, int] = {}
        self._requested_term = 0
        self._renew_ms = 0

    def renew(self) -> None:
        """Watch the leader's commits. Call this in each loop iteration while clients wait."""
        raft = self._raft
        if raft.is_leader or (raft.term == self._requested_term and raft.now_ms < self._renew_ms):
            return
        if raft.leader:
            self._requested_term, self._renew_ms = raft.term, raft.now_ms + _RENEW_MS
            self._transport.send(raft.leader, WatchCommits())

    def request_received(self, sender: int) -> None:
        self.watchers[sender] = self._raft.now_ms + _WATCH_MS
        self.notify()  # the job may have ended while the request was in transit

    def notify(self) -> None:
        """Send the commit index to the watchers that have not received it."""
        now_ms = self._raft.now_ms
        self.watchers = {node: end_ms for node, end_ms in self.watchers.items() if now_ms < end_ms}
        self._raft.notify_commit(self.watchers)
