"""The system clocks.

The wall clock is compared with the leader's. After a restart, log time is recovered from the
clocks.
"""

from collections.abc import Callable
from math import inf
from typing import NamedTuple

from raftd.common.limits import MAX_CLOCK_SKEW_MS
from raftd.common.note import Note
from raftd.protocol.wire.peer import ClockReply, ClockRequest
from raftd.raft.core import Raft
from raftd.server.storage.vote import ClockReadings

#: Milliseconds after which a clock reply is ignored, because the measurement error is half the
#: round-trip time.
CLOCK_REPLY_TIMEOUT_MS = 500

#: Maximum age of the stored clock readings, in milliseconds. After a restart, log time continues
#: from the stored value or later. If the wall clock is behind at startup, at most this much log
#: time is lost.
READINGS_INTERVAL_MS = 600_000


class BootClock(NamedTuple):
    """Seconds since boot, including time spent suspended.

    `id` changes on every boot. It is empty if the machine has no such clock.
    """

    id: str = ""
    seconds: Callable[[], float] = lambda: 0.0


NO_BOOT_CLOCK = BootClock()


class SystemClocks:
    """The wall clock, and log time derived from the system clocks.

    While the node runs and knows log time, it stores log time together with readings of the wall
    clock and the boot clock (see `follow`). After a process restart, log time is determined from
    the boot clock, which no program can set. After a reboot, only the wall clock is available, and
    it may be wrong. Log time is then capped at the wall clock. Otherwise readings that were stored
    while the wall clock was behind would expire jobs as soon as the clock is corrected.
    """

    def __init__(
        self,
        boot: BootClock,
        stored: ClockReadings | None,
        store: Callable[[ClockReadings], None],
        on_note: Callable[[Note], None],
    ) -> None:
        #: The wall clock in milliseconds since 1970.
        self.wall_ms = 0
        #: How many times the wall clock has jumped by more than `MAX_CLOCK_SKEW_MS`.
        self.jumps = 0
        self._boot = boot
        self._stored = stored
        self._store = store
        self._on_note = on_note
        self._now_ms = 0
        self._wall_base_ms: int | None = None  # the wall clock minus the monotonic clock
        #: Log time minus the monotonic clock, if recovered from the boot clock.
        self._log_base_ms: int | None = None

    @property
    def log_ms(self) -> int:
        """Log time according to the clocks, for elections in which no voter has an estimate."""
        if self._log_base_ms is not None:
            return self._now_ms + self._log_base_ms
        stored = self._stored
        if stored is None:
            return self.wall_ms
        # This runs in each loop iteration, and `min` and `max` are slow.
        lag_ms = stored.wall_ms - stored.log_ms
        by_wall_ms = self.wall_ms - lag_ms if lag_ms > 0 else self.wall_ms
        return by_wall_ms if by_wall_ms > stored.log_ms else stored.log_ms

    def set_time(self, now_ms: int, wall_ms: int) -> None:
        """Record the current monotonic and wall clock times, and log any wall clock jump."""
        self._now_ms, self.wall_ms = now_ms, wall_ms
        base_ms = wall_ms - now_ms
        if self._wall_base_ms is None:
            self._wall_base_ms = base_ms
        elif abs(jump_ms := base_ms - self._wall_base_ms) > MAX_CLOCK_SKEW_MS:
            self._wall_base_ms = base_ms
            self.jumps += 1
            direction = "forward" if jump_ms > 0 else "back"
            self._on_note(
                Note(
                    f"the system clock has jumped {direction} by {abs(jump_ms) / 1000:.1f} s. "
                    f"Schedules use the new time; delays and other durations are not affected"
                )
            )

    def restore(self) -> None:
        """Recover log time after a restart.

        Also report the elapsed time according to each clock.
        """
        stored = self._stored
        if stored is None:
            return
        wall_s = (self.wall_ms - stored.wall_ms) / 1000
        if self._boot.id and self._boot.id == stored.boot_id:
            passed_ms = self._boot_ms - stored.boot_ms
            self._log_base_ms = stored.log_ms + passed_ms - self._now_ms
            if abs(passed_ms - wall_s * 1000) > MAX_CLOCK_SKEW_MS:
                text = (
                    f"this machine's clocks disagree: since this node last saved the time, the "
                    f"system clock has advanced by {wall_s:.1f} s and the boot clock by "
                    f"{passed_ms / 1000:.1f} s. Delays and other durations use the boot clock"
                )
                self._on_note(Note(text, is_warning=True))
            return
        counted_s = (self.log_ms - stored.log_ms) / 1000
        text = (
            f"the system clock has advanced by {wall_s:.1f} s since this node last saved the time; "
            f"delays and other durations advance by {counted_s:.1f} s"
        )
        self._on_note(Note(text, is_warning=abs(counted_s - wall_s) * 1000 > MAX_CLOCK_SKEW_MS))

    def follow(self, log_ms: int | None) -> None:
        """Store new readings if the stored ones are old, or log time has drifted from a clock.

        `log_ms` is None while the node does not know log time.
        """
        stored = self._stored
        if log_ms is not None and (
            stored is None
            or log_ms - stored.log_ms >= READINGS_INTERVAL_MS
            or _drift_ms(stored, self._read(log_ms)) > MAX_CLOCK_SKEW_MS
        ):
            self.save(log_ms)

    def save(self, log_ms: int | None) -> None:
        """Store the current clock readings, for example before a graceful shutdown."""
        if log_ms is not None:
            self._stored = self._read(log_ms)
            self._store(self._stored)

    def _read(self, log_ms: int) -> ClockReadings:
        boot_ms = self._boot_ms if self._boot.id else 0
        return ClockReadings(log_ms, self.wall_ms, boot_ms, self._boot.id)

    @property
    def _boot_ms(self) -> int:
        return int(self._boot.seconds() * 1000)


def _drift_ms(before: ClockReadings, after: ClockReadings) -> float:
    """Return the largest drift of log time from either system clock between two readings.

    The drift is infinite after a reboot.
    """
    if before.boot_id != after.boot_id:
        return inf
    passed_ms = after.log_ms - before.log_ms
    return max(
        abs(after.wall_ms - before.wall_ms - passed_ms),
        abs(after.boot_ms - before.boot_ms - passed_ms) if after.boot_id else 0,
    )


class ClockSkewMonitor:
    """The difference between this node's wall clock and the leader's, which drives schedules.

    The node requests the leader's time regularly and assumes that it was read halfway between
    request and reply, so the error is at most half the round-trip time. A difference of more than
    `MAX_CLOCK_SKEW_MS` is logged once.
    """

    def __init__(
        self,
        raft: Raft,
        clocks: SystemClocks,
        send: Callable[[int, ClockRequest | ClockReply], None],
        on_note: Callable[[Note], None],
    ) -> None:
        #: How far the wall clock is ahead of the leader's in milliseconds, or None if unknown.
        self.ahead_ms: int | None = None
        self._raft = raft
        self._clocks = clocks
        self._send = send
        self._on_note = on_note
        #: Node with which the clock is compared.
        self._leader = 0
        #: Monotonic time at which the pending request was sent, or -1.
        self._requested_ms = -1
        self._is_difference_logged = False

    @property
    def wall_ms(self) -> int:
        """This node's wall clock in milliseconds since 1970."""
        return self._clocks.wall_ms

    def request_time(self) -> None:
        """Request the leader's time."""
        leader = self._raft.leader
        if leader != self._leader:
            self._leader = leader
            self._requested_ms = -1
            self._is_difference_logged = False
            self.ahead_ms = None
        if leader == self._raft.node:
            self.ahead_ms = 0
        elif leader:
            self._requested_ms = self._raft.now_ms
            self._send(leader, ClockRequest(self._requested_ms))

    def receive(self, sender: int, message: ClockRequest | ClockReply) -> None:
        """Process a clock request or reply from another node."""
        if isinstance(message, ClockRequest):
            self._send(sender, ClockReply(message.asked_ms, self._clocks.wall_ms))
        elif sender == self._leader and message.asked_ms == self._requested_ms:
            round_trip_ms, self._requested_ms = self._raft.now_ms - self._requested_ms, -1
            if round_trip_ms <= CLOCK_REPLY_TIMEOUT_MS:
                self._compare(self._clocks.wall_ms - round_trip_ms // 2 - message.wall_ms)

    def _compare(self, ahead_ms: int) -> None:
        self.ahead_ms = ahead_ms
        if not self._is_difference_logged and abs(ahead_ms) > MAX_CLOCK_SKEW_MS:
            self._is_difference_logged = True
            where = f"{abs(ahead_ms) / 1000:.1f} s {'ahead of' if ahead_ms > 0 else 'behind'}"
            text = (
                f"this node's wall clock is {where} that of node {self._leader}, the leader. "
                "Schedules follow the leader's clock: check the time synchronization (NTP)"
            )
            self._on_note(Note(text, is_warning=True))
        # Using half the limit avoids flapping when the difference is near the limit.
        elif self._is_difference_logged and abs(ahead_ms) <= MAX_CLOCK_SKEW_MS // 2:
            self._is_difference_logged = False
            text = f"this node's wall clock is back in sync with node {self._leader}, the leader"
            self._on_note(Note(text))
