"""Telling the other members that a user has signed out of the dashboard.

Each node keeps its own browser sessions, so they must end on all nodes. This does not use the log,
because a user must be able to sign out without a majority. A sign-out is sent to each member until
that member confirms it.
"""

from collections.abc import Callable

from raftd.protocol.wire.peer import SignedOut, SignedOutReply
from raftd.server.node.state import NodeState

#: The number of users whose last sign-out is remembered.
_MAX_USERS = 1_000
_RESEND_MS = 1_000


class SignOuts:
    """The sign-outs on this node. Call `raft.set_time` before calling any method."""

    def __init__(self, node: NodeState) -> None:
        self._node = node
        #: Called with a user's identity, and the seconds since they signed out on any node.
        self.on_sign_out: Callable[[str, float], None] = lambda identity, age_s: None
        self._count = 0
        #: The number and the monotonic time of each user's last sign-out, oldest first.
        self._latest: dict[str, tuple[int, int]] = {}
        #: The last number that each member has confirmed.
        self._confirmed: dict[int, int] = {}
        self._resend_ms = 0

    def announce(self, identity: str) -> None:
        """Report a sign-out to this node and to the other members."""
        self._count += 1
        self._latest.pop(identity, None)
        self._latest[identity] = self._count, self._node.raft.now_ms
        if len(self._latest) > _MAX_USERS:
            del self._latest[next(iter(self._latest))]
        self.on_sign_out(identity, 0)
        self._resend_ms = 0
        self.poll()

    def poll(self) -> None:
        """Send each member the sign-outs that it has not confirmed."""
        node, now_ms = self._node, self._node.raft.now_ms
        if not self._count or now_ms < self._resend_ms or not node.machine.rules.shares_sign_outs:
            return
        self._resend_ms = now_ms + _RESEND_MS
        for member in node.raft.membership.members:
            confirmed = self._confirmed.get(member, 0)
            if member != node.config.node and confirmed < self._count:
                ages_ms = {
                    identity: now_ms - time_ms
                    for identity, (number, time_ms) in self._latest.items()
                    if number > confirmed
                }
                node.transport.send(member, SignedOut(self._count, ages_ms))

    def receive(self, sender: int, message: SignedOut | SignedOutReply) -> None:
        if isinstance(message, SignedOutReply):
            self._confirmed[sender] = message.number
            return
        for identity, age_ms in message.ages_ms.items():
            self.on_sign_out(identity, age_ms / 1000)
        self._node.transport.send(sender, SignedOutReply(message.number))
