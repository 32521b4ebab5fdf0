"""A client's session, without I/O: its timers, its resumption after a reconnection, and its end.

A driver (`client/drivers`) does the I/O:

| method | the driver |
|---|---|
| `dial` | opens a TCP connection for each returned dial, and closes those that have left `dials` |
| `dial_answered`, `dial_failed` | reports the end of a dial, and starts TLS if the core agrees |
| `connected`, `received`, `lost` | reports the events of that connection |
| `machine_resumed` | reports a pause that its clock does not show |
| `output` | sends the returned bytes, after each call |
| `tick` | calls this no later than `next_tick()` |

The simulator, whose addresses answer at once, calls `wants_connection` and `connecting` instead of
dialing.
"""

from collections.abc import Callable
from functools import partial
from random import Random

from raftd.client.core.connection import Link
from raftd.client.core.pending_requests import Done, ignore
from raftd.client.core.reservations import Reservation
from raftd.client.core.subscriptions import Subscriptions
from raftd.client.errors import Unreachable
from raftd.client.retry import Retry
from raftd.common.errors import RaftdError
from raftd.protocol.connection.url import HostPort
from raftd.protocol.schema import operations
from raftd.protocol.schema import replies as r

#: Seconds to wait for a node to confirm the end of the session.
END_TIMEOUT_S = 2.0


class Core(Subscriptions):
    """The state of a client. It has no clock: the driver passes the current time in seconds."""

    def __init__(
        self, addresses: list[HostPort], name: str, random: Random, retry: Retry, cluster: str = ""
    ) -> None:
        super().__init__(Link(addresses, random, retry), name, random, cluster)
        #: Receives a log message when a worker loses or regains contact with the cluster.
        self.on_outage: Callable[[str], object] = ignore
        self._is_outage_reported = False

    def _resend(self, now_s: float) -> None:
        super()._resend(now_s)
        if self._is_outage_reported:
            self._is_outage_reported = False
            self.on_outage("reconnected to a node")
        for subscription in self._subscriptions.values():
            self._send_credit(subscription)
        self._touch(list(self.reservations), now_s)  # this recovers a stop notice that was lost
        for reservation in list(self.reservations.values()):
            reservation.report_signal()  # the notice of a signal can be lost too

    def _session_ended(self) -> list[Callable[[], object]]:
        """Discard the session's reservations, and queue its subscriptions for the new session."""
        calls: list[Callable[[], object]] = []
        for subscription in self._subscriptions.values():
            self._enqueue_subscription(subscription)
        self._subscriptions = {}
        for reservation in self.reservations.values():
            reservation.withhold_credit()  # before the client subscribes again
        for subscription in self._unsent_subscriptions:
            subscription.id = subscription.received = subscription.unsent_credit = 0
            subscription.delivered = 0
            subscription.ready.clear()
            calls.append(subscription.on_arrival)
        calls += [
            partial(self._reservation_lost, reservation)
            for reservation in self.reservations.values()
        ]
        self.reservations = {}
        return calls + super()._session_ended()

    def _fail_unsent_requests(self, error: RaftdError) -> None:
        self._enqueue_deletes()
        super()._fail_unsent_requests(error)

    def _unclaimed_reply_received(self, id: int, reply: object, now_s: float) -> None:
        if isinstance(reply, r.Pushed):
            self._pushed(id, reply, now_s)
        elif isinstance(reply, r.StopNotice):
            self._stop_notice_received(reply)
        elif isinstance(reply, r.JournalNotice):
            if reservation := self.reservations.get((reply.job, reply.token)):
                reservation.report_signal()
        elif isinstance(reply, r.Jobs):
            self._release_unclaimed(reply.jobs)
        elif isinstance(reply, RaftdError) and id in self._subscriptions:
            self._subscriptions.pop(id).fail(reply)  # the permission was revoked

    @property
    def _has_timers(self) -> bool:
        if self.reservations or super()._has_timers:
            return True
        return bool(self._subscriptions) and any(
            item.unsent_credit > 0 or item.lost_jobs for item in self._subscriptions.values()
        )

    @property
    def _is_idle(self) -> bool:
        return not self._subscriptions and super()._is_idle

    def tick(self, now_s: float) -> bool:
        if self.stop_ms:
            self._enforce_time_limits(now_s)
        if self.is_attached:
            self._touch_due_jobs(now_s)
            self._send_progress(now_s)
            for subscription in list(self._subscriptions.values()):
                self._discard_expired(subscription, now_s)
                subscription.return_withheld_credit()
                if now_s >= subscription.suspend_s:
                    self._suspend_now(subscription, now_s)
                elif subscription.unsent_credit > 0:  # do not wait for further jobs to finish
                    self._send_credit(subscription)
        elif self._link.has_tried_all and not self._is_outage_reported and self._waits_for_jobs():
            # Other calls raise an error after their timeout, but a worker would wait silently.
            self._is_outage_reported = True
            self.on_outage(f"no node is reachable; retrying: {self.last_error}")
        return super().tick(now_s)

    def _touch_due_jobs(self, now_s: float) -> None:
        due = [key for key, held in self.reservations.items() if held.touch_s <= now_s]
        self._touch(due, now_s)

    def finish(
        self,
        reservation: Reservation,
        operation: operations.Operation,
        now_s: float,
        deadline_s: float,
        done: Done,
        restart_s: float = 0.0,
    ) -> None:
        # An outcome must not overtake earlier calls, and its job is not touched while it waits.
        if self._unsent and reservation.touch_s <= now_s and self.is_attached:
            self._touch_due_jobs(now_s)
            self._send_touches(now_s)
        super().finish(reservation, operation, now_s, deadline_s, done, restart_s)

    def _waits_for_jobs(self) -> bool:
        if self._subscriptions or self._unsent_subscriptions or self._waiting:
            return True
        return any(pending.can_wait for pending in self._unsent)

    def close(
        self, now_s: float, done: Done, keeps_jobs: bool = False, timeout_s: float = END_TIMEOUT_S
    ) -> None:
        """End the session after all pending operations. `done` receives the reply or an error.

        Reserved jobs are released. With `keeps_jobs`, they stay reserved and can be finished with
        their tokens.
        """
        subscriptions = [*self._subscriptions.values(), *self._unsent_subscriptions]
        for subscription in subscriptions:
            self._cancel_if_unsent(subscription)
            if keeps_jobs:
                self.unsubscribe(subscription, now_s)
            subscription.client_closed()
        end = partial(self.submit, operations.End(keeps_jobs), now_s, now_s + timeout_s, done)
        if not self._session:
            self.is_closed = True  # so that a late hello does not start a session
            done(Unreachable("the client has no session"))
        elif keeps_jobs and self._stopping:
            self._on_stopped = end  # first release the jobs that are still arriving
        else:
            end()
