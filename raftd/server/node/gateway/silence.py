"""The silence of a client with a session (docs/start/guarantees.md: Silent workers).

Only the client's node can observe its silence. The node reports it through the log, and closes the
connection at the client's limit, or earlier if the client's host does not respond either.
`jobs/sessions/clients.py` applies the rest of the rule.
"""

from typing import Protocol

from raftd.common.limits import (
    DEFAULT_SILENCE_LIMIT_S,
    HOST_TIMEOUT_S,
    LARGE_FLEET_SESSIONS,
    MAX_PATIENCE_MS,
    MAX_SILENCE_S,
    MIN_SILENCE_S,
)
from raftd.common.reporting import format_exact_seconds
from raftd.protocol.schema.levels import SILENCE_LEVEL
from raftd.server.jobs.machine import StateMachine
from raftd.server.node.gateway.session_channel import SessionChannel
from raftd.server.node.node import Node

#: Maximum time in seconds between two checks. A check adds at most this much silence, so a pause of
#: the node itself, in which it reads nothing, does not count.
_CHECK_INTERVAL_S = 2.0


class WatchedConnection(Protocol):
    """The part of a connection that `SilenceTimer` uses."""

    @property
    def is_listening(self) -> bool:
        """Whether the node would notice data from the client."""

    @property
    def is_host_unresponsive(self) -> bool:
        """Whether the client's host has ignored data or probes for `HOST_TIMEOUT_S`."""

    def give_up(self, reason: str) -> None:
        """Close the connection, because its client does not respond."""


def to_limit_s(requested_ms: int) -> float:
    """Return the silence limit for the value in a client's hello."""
    if not requested_ms:
        return DEFAULT_SILENCE_LIMIT_S
    return min(max(requested_ms / 1_000, MIN_SILENCE_S), MAX_SILENCE_S)


def _has_large_fleet(machine: StateMachine) -> bool:
    """Return whether clients may wait longer than the session timeout for a node to admit them."""
    connections = sum(len(gateway.sessions) for gateway in machine.gateways.values())
    return connections + len(machine.clients.sessions) > LARGE_FLEET_SESSIONS


class SilenceTimer:
    """A timer that measures the silence of one connection's client."""

    def __init__(
        self,
        node: Node,
        channel: SessionChannel,
        connection: WatchedConnection,
        requested_ms: int,
        client_level: int,
    ) -> None:
        """Start the timer. The last two arguments come from the client's hello."""
        self._node = node
        self._clock = node.environment.clock
        self._channel = channel
        self._connection = connection
        self._limit_s = to_limit_s(requested_ms)
        self._silent_after_s: float = MIN_SILENCE_S
        self._patience_ms = min(round(self._limit_s * 1_000), MAX_PATIENCE_MS) * bool(requested_ms)
        if client_level < SILENCE_LEVEL:
            # Such a client need not ping before its limit.
            self._silent_after_s = self._limit_s
        self._silent_s = 0.0
        #: The time of the last data, if any has arrived since the last check.
        self._received_s: float | None = None
        self._report()
        self._schedule_check()

    def data_received(self) -> None:
        self._received_s = self._clock.seconds()
        if self._silent_s >= self._silent_after_s:
            self._silent_s = 0.0
            self._report()

    def stop(self) -> None:
        if self._timer.active():
            self._timer.cancel()

    def _schedule_check(self) -> None:
        is_silent = self._silent_s >= self._silent_after_s
        left_s = (self._limit_s if is_silent else self._silent_after_s) - self._silent_s
        interval_s = min(left_s, _CHECK_INTERVAL_S)
        self._timer = self._clock.callLater(interval_s, self._check, interval_s)

    def _check(self, interval_s: float) -> None:
        received_s, self._received_s = self._received_s, None
        if received_s is not None:
            self._silent_s = min(self._clock.seconds() - received_s, interval_s)
        elif self._connection.is_listening:
            self._silent_s += interval_s
        if self._silent_s >= self._limit_s:
            self._channel.is_client_gone = True
            self._connection.give_up(f"no data received for {format_exact_seconds(self._limit_s)}")
        elif self._is_limit_distant and self._connection.is_host_unresponsive:
            # Only the network may have failed, so the client does not count as gone.
            self._connection.give_up(f"its host has not responded for {HOST_TIMEOUT_S:g} s")
        else:
            self._report()
            self._schedule_check()

    @property
    def _is_limit_distant(self) -> bool:
        """Whether the session's patience would end before the silence limit if it began now.

        Otherwise, the connection stays open until the limit, so that the limit alone decides.
        """
        return self._limit_s - self._silent_s > MAX_PATIENCE_MS / 1_000

    def _report(self) -> None:
        """Report any change of the client's silence or patience."""
        machine = self._node.machine
        if not self._patience_ms and _has_large_fleet(machine):
            self._patience_ms = MAX_PATIENCE_MS
        if self._channel.report_liveness(self._silent_s >= self._silent_after_s, self._patience_ms):
            self._node.wake()
