"""The state that the listeners of a node share."""

import os
import time
from collections import Counter
from collections.abc import Callable

import raftd
from raftd.common.limits import STOP_INTENT_S
from raftd.protocol.wire.client import StopIntent
from raftd.server.listeners.runtime.reactor import Pauses
lazy from raftd.server.listeners.attention.concerns import Attention
lazy from raftd.server.listeners.client_limits import ConnectionLimiter
lazy from raftd.server.listeners.observation_service import ObservationService
lazy from raftd.server.listeners.peer.protocol import PeerTransport
lazy from raftd.server.pki.certificate_loader import Certificates


class Counters:
    """Per-process counters for `stats` and the metrics."""

    def __init__(self) -> None:
        self.commands: Counter[str] = Counter()
        self.connections = 0
        self.producers = 0
        self.workers = 0
        self.total_connections = 0
        self.elections = 0
        self.leader_changes = 0
        self.http_replies: Counter[int] = Counter()


class ServerContext:
    """The state of a process that its listeners share, and that is not part of the node."""

    def __init__(self) -> None:
        self.counters = Counters()
        self.started_s = time.monotonic()
        self.draining = False
        #: This node's certificates, or None without TLS.
        self.certificates: Certificates | None = None
        #: Whether other machines can reach this node without TLS.
        self.is_insecure = False
        #: Whether TLS is enabled but client certificates are optional. If so, access is
        #: unrestricted until a user is created.
        self.needs_users = False
        #: Statistics on reactor pauses, excluding those caused by forks. None if another reactor
        #: was selected with `twistd --reactor`.
        self.pauses: Pauses | None = None
        #: Returns the connection error for each unreachable peer while no leader is known.
        self.find_peer_problems: Callable[[], dict[int, str]] = dict
        #: The client and peer connections. The service sets both.
        self.limiter: ConnectionLimiter | None = None
        self.peers: PeerTransport | None = None
        #: Finds what needs attention. None until the node has started.
        self.attention: Attention | None = None
        #: Saves the node's observations. None until the node has started.
        self.observations: ObservationService | None = None
        self.id = os.urandom(8).hex()
        self.version = raftd.__version__
        self._stop_intent: StopIntent = ""
        self._stop_intent_end_s = 0.0

    @property
    def stop_intent(self) -> StopIntent:
        """The intent that `raftd member wait-safe` has recently announced for this node."""
        return self._stop_intent if time.monotonic() < self._stop_intent_end_s else ""

    @stop_intent.setter
    def stop_intent(self, intent: StopIntent) -> None:
        self._stop_intent, self._stop_intent_end_s = intent, time.monotonic() + STOP_INTENT_S

    @property
    def uptime_s(self) -> int:
        return int(time.monotonic() - self.started_s)
