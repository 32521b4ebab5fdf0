"""A node's notice that a reserved job was cancelled, or has exceeded its time limit.

A cancelled job stays reserved until the program finishes it. At its time limit, the reservation has
already ended. A notice can be lost with a connection, so the client touches its jobs after it has
reconnected (`core.py`).
"""

from __future__ import annotations

from raftd.client.core.reservations import Reservation, ReservedJobs
from raftd.schema import replies as r


class CancelNotices(ReservedJobs):
    """The part of a client that notifies the program to stop working on a job."""

    def _stop_notice_received(self, notice: r.StopNotice) -> None:
        reservation = self.reservations.get((notice.job, notice.token))
        if reservation is None:
            return
        subscription = reservation.subscription
        match notice.reason:
            case "time_limit":
                reservation.timed_out = True
                self._reservation_lost(reservation)
            case "cancelled" if subscription and subscription.withdraw(reservation):
                self._discard(reservation)
            case "cancelled":
                reservation.report_cancel()

    def _discard(self, reservation: Reservation) -> None:
        """Release a prefetched job that was cancelled or has expired. The cluster then ends it."""
        self._release([reservation.key])
        self._reservation_lost(reservation)
