"""The disconnection of the clients of a node that cannot keep up (`monitoring/lag.py`).

Clients of every protocol and version react to a closed connection as they do to a dead node: they
continue on another node, with one handshake and without a search. Connections that only ask for the
node's status stay open.
"""

from collections import deque

from raftd.protocol.schema.commands import Detach
from raftd.server.node.gateway.job_waits import JobWaits
from raftd.server.node.gateway.ordered_channel import ChannelState, CommandQueue, OrderedChannel
from raftd.server.node.gateway.session_channel import SessionChannel
from raftd.server.node.state import NodeState


class Evacuation:
    """Abandons the sessions of `node` that depend on the log."""

    def __init__(self, node: NodeState, job_waits: JobWaits) -> None:
        self._node = node
        self._gateway = node.gateway
        self._job_waits = job_waits
        #: The commands that detach abandoned client sessions, and the times at which they are due.
        self._detaches: deque[tuple[int, Detach]] = deque()

    def advance(self, now_ms: int) -> None:
        """Abandon the sessions. Call this in each loop iteration, before batches are made.

        A new session is abandoned at once, so its first command has no effect.
        """
        for session in list(self._gateway.sessions.values()):
            if session.state is ChannelState.REPLICATED:
                self._abandon(session, now_ms)
            elif self._is_waiting(session):
                self._gateway.abandon(session)

    def _abandon(self, session: CommandQueue, now_ms: int) -> None:
        """Abandon an established session.

        A client session expires soon after it is detached. That is delayed, so that its client has
        as much time to return as after the failure of a node.
        """
        if isinstance(session, SessionChannel):
            due_ms = now_ms + self._node.machine.settings.session_timeout_ms
            self._detaches.append((due_ms, session.close_command))
            self._gateway.forget(session, None)
            self._gateway.abandoned.append(session)
        else:
            self._gateway.abandon(session)

    def poll(self, now_ms: int) -> None:
        """Detach the client sessions that are due. Call this several times per second."""
        while self._detaches and self._detaches[0][0] <= now_ms:
            self._gateway.submit_own(self._detaches.popleft()[1])

    def _is_waiting(self, session: CommandQueue) -> bool:
        """Return whether a session waits for its first command, for a read, or for a job's end."""
        return session.state is ChannelState.USED or (
            isinstance(session, OrderedChannel)
            and (session.is_blocked or self._job_waits.has_waits(session))
        )
