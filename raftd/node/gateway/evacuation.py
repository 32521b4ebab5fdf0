"""The disconnection of the clients of a node that cannot keep up (`monitoring/lag.py`).

Clients of every protocol and version react to a closed connection as they do to a dead node: they
continue on another node, with one handshake and without a search. Connections that only ask for the
node's status stay open.
"""

from __future__ import annotations

from raftd.node.gateway.batches import Gateway
from raftd.node.gateway.job_waits import JobWaits
from raftd.node.gateway.ordered_channel import ChannelState, CommandQueue, OrderedChannel

#: Established sessions to abandon per second. A detached session expires within seconds, so its
#: client must not queue behind all others for a handshake with another node.
_SESSIONS_PER_S = 400
#: Maximum time in milliseconds whose share of sessions is abandoned at once.
_MAX_BURST_MS = 250


class Evacuation:
    """Abandons the sessions that depend on the log."""

    def __init__(self, gateway: Gateway, job_waits: JobWaits) -> None:
        self._gateway = gateway
        self._job_waits = job_waits
        #: The time at which the next established session may be abandoned.
        self._due_ms = 0.0

    def advance(self, now_ms: int) -> None:
        """Abandon the next sessions. Call this in each loop iteration, before batches are made.

        A new session is abandoned at once, so its first command has no effect.
        """
        self._due_ms = max(self._due_ms, now_ms - _MAX_BURST_MS)
        for session in list(self._gateway.sessions.values()):
            if session.state is not ChannelState.REPLICATED:
                if self._is_waiting(session):
                    self._gateway.abandon(session)
            elif self._due_ms <= now_ms:
                self._due_ms += 1_000 / _SESSIONS_PER_S
                self._gateway.abandon(session)

    def _is_waiting(self, session: CommandQueue) -> bool:
        """Return whether a session waits for its first command, for a read, or for a job's end."""
        return session.state is ChannelState.USED or (
            isinstance(session, OrderedChannel)
            and (session.is_blocked or self._job_waits.has_waits(session))
        )
