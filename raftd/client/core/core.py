"""I/O-free logic shared by all clients: a session with its reserved jobs and subscriptions.

A driver (`client/drivers`) does the I/O:

| method | the driver |
|---|---|
| `wants_connection` | connects to `nodes.current` if this returns true |
| `connected`, `received`, `lost` | reports connection events |
| `output` | sends the returned bytes, after each call |
| `tick` | calls this no later than `next_tick()` |
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from math import inf
from random import Random

from raftd.client.core.deletes import DeleteBatch, can_batch
from raftd.client.core.link import log
from raftd.client.core.requests import Done, Requests, ignore
from raftd.client.core.reservations import Reservation as Reservation
from raftd.client.core.reservations import Subscription as Subscription
from raftd.client.core.reservations import find_expired_reservations, lost_reservation
from raftd.client.errors import OutcomeUnknown, OverQuota, Refused, TimedOut, Unreachable
from raftd.client.retry import Retry
from raftd.client.url import HostPort
from raftd.errors import RaftdError
from raftd.limits import MAX_JOBS_PER_OPERATION
from raftd.schema import operations
from raftd.schema import replies as r
from raftd.schema.levels import ATTEMPTS_LEVEL

#: Seconds to wait for a node to confirm the end of the session.
END_TIMEOUT_S = 2.0
#: The client confirms pushed jobs once they total this many bytes. Nodes stop pushing at
#: 1 MiB of unconfirmed jobs.
_CONFIRM_BYTES = 256 << 10
#: Minimum time in seconds between two progress reports of a job.
_PROGRESS_INTERVAL_S = 1.0
#: The replies to an operation that has finished a job, unless the reservation was lost.
_APPLIED = (r.UnchangedJobs, r.InsertedMany)


def _stays_reserved(operation: operations.Operation, result: object) -> bool:
    """Return whether the failure `result` is the rejection of a job's result or successors."""
    if isinstance(operation, operations.Delete):
        return bool(operation.result) and isinstance(result, OverQuota | r.OutOfMemory)
    return isinstance(operation, operations.DeleteAndPut) and not isinstance(
        result, OutcomeUnknown | TimedOut
    )


def _batches(keys: list[operations.JobAndToken]) -> Iterator[list[operations.JobAndToken]]:
    for start in range(0, len(keys), MAX_JOBS_PER_OPERATION):
        yield keys[start : start + MAX_JOBS_PER_OPERATION]


class Core(Requests):
    """The state of a client. It has no clock: the driver passes the current time in seconds."""

    def __init__(
        self, addresses: list[HostPort], name: str, random: Random, retry: Retry, cluster: str = ""
    ) -> None:
        super().__init__(addresses, name, random, retry, cluster)
        self._subscriptions: dict[int, Subscription] = {}  # by id
        self._unsent_subscriptions: list[Subscription] = []  # to be sent after the next hello
        self.reservations: dict[operations.JobAndToken, Reservation] = {}
        #: Receives a log message when a worker loses or regains contact with the cluster.
        self.on_outage: Callable[[str], object] = ignore
        self._is_outage_reported = False
        self._is_progress_rejection_logged = False
        self._deletes = DeleteBatch()
        self._cancelling = 0  # number of pending cancel operations
        self._on_cancelled: Callable[[], object] = ignore

    # -- session events -----------------------------------------------------------------------

    def _resend(self, now_s: float) -> None:
        super()._resend(now_s)
        if self._is_outage_reported:
            self._is_outage_reported = False
            self.on_outage("reconnected to a node")
        for subscription in self._subscriptions.values():
            self._send_credit(subscription)
        while self._unsent_subscriptions:
            self._subscribe(self._unsent_subscriptions.pop(0), now_s)
        if self._level >= r.StopNotice.since:  # a touch recovers a notice that was lost
            self._touch(list(self.reservations), now_s)

    def _session_ended(self) -> list[Callable[[], object]]:
        """Discard the session's reservations, and queue its subscriptions for the new session."""
        calls: list[Callable[[], object]] = []
        self._unsent_subscriptions += self._subscriptions.values()
        self._subscriptions = {}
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
        subscriptions, self._unsent_subscriptions = self._unsent_subscriptions, []
        for subscription in subscriptions:
            subscription.fail(error)
        self._enqueue_deletes()
        super()._fail_unsent_requests(error)

    def _jobs_reserved(self, jobs: list[r.Job], now_s: float) -> None:
        for job in jobs:
            reservation = self._add_reservation(job, now_s)
            if job.time_limit_ms:  # the node has started it
                reservation.start_time_limit(now_s)

    def _unclaimed_reply_received(self, id: int, reply: object, now_s: float) -> None:
        if isinstance(reply, r.Pushed):
            self._pushed(id, reply, now_s)
        elif isinstance(reply, r.StopNotice):
            self._stop_notice_received(reply)
        elif isinstance(reply, r.Jobs):
            self._release_unclaimed(reply.jobs)
        elif isinstance(reply, RaftdError) and id in self._subscriptions:
            self._subscriptions.pop(id).fail(reply)  # the permission was revoked

    @property
    def _has_timers(self) -> bool:
        return (
            bool(self.reservations)
            or super()._has_timers
            or any(subscription.unsent_credit > 0 for subscription in self._subscriptions.values())
        )

    @property
    def _is_idle(self) -> bool:
        return not self._subscriptions and super()._is_idle

    def tick(self, now_s: float) -> bool:
        if self.is_attached:
            self._touch(
                [key for key, held in self.reservations.items() if held.touch_s <= now_s], now_s
            )
            self._send_progress(now_s)
            for subscription in self._subscriptions.values():
                if subscription.unsent_credit > 0:  # do not wait for further jobs to finish
                    self._send_credit(subscription)
        elif self._link.has_tried_all and not self._is_outage_reported and self._waits_for_jobs():
            # Other calls raise an error after their timeout, but a worker would wait silently.
            self._is_outage_reported = True
            self.on_outage(f"no node is reachable; retrying: {self.last_error}")
        return super().tick(now_s)

    def _waits_for_jobs(self) -> bool:
        if self._subscriptions or self._unsent_subscriptions or self._waiting:
            return True
        return any(pending.can_wait for pending in self._unsent)

    def _enqueue(
        self, operation: operations.Operation, done: Done = ignore, deadline_s: float = inf
    ) -> None:
        self._enqueue_deletes()  # preserve the order of the calls
        super()._enqueue(operation, done, deadline_s)

    def _send(self, now_s: float) -> None:
        if self._deletes.is_due(len(self._in_flight)):
            self._enqueue_deletes()
        super()._send(now_s)

    def _enqueue_deletes(self) -> None:
        if self._deletes.callbacks:
            super()._enqueue(*self._deletes.take())

    # -- jobs ---------------------------------------------------------------------------------

    def _add_reservation(
        self, job: r.Job, now_s: float, subscription: Subscription | None = None
    ) -> Reservation:
        key = job.id, job.token
        subscription_id = subscription.id if subscription else 0
        reservation = Reservation(job, key, subscription, subscription_id, now_s)
        reservation.cancelled = job.is_cancelled
        reservation.schedule_touch(now_s)
        return self.reservations.setdefault(key, reservation)

    def is_held(self, reservation: Reservation) -> bool:
        """Return whether the job is still reserved: it is neither finished nor lost."""
        return self.reservations.get(reservation.key) is reservation

    def finish(
        self,
        reservation: Reservation,
        operation: operations.Operation,
        now_s: float,
        deadline_s: float,
        done: Done,
    ) -> None:
        """Delete, release, fail or bury a reserved job. Deletes without a deadline are batched."""
        if reservation.lost:
            done(lost_reservation(reservation))
            return
        stored = operation.result if isinstance(operation, operations.Delete) else None
        if stored and (too_large := self._find_result_error(stored)):
            done(too_large)  # the job stays held, so that the program can fail it
            return
        is_first = self.reservations.pop(reservation.key, None) is not None
        if not is_first and not reservation.can_retry:
            done(Refused(f"job {reservation.job.id} is already finished"))
            return
        reservation.can_retry = False

        def reply_received(result: object) -> None:
            reservation.can_retry = not isinstance(result, _APPLIED)
            if isinstance(result, r.UnchangedJobs) and result.jobs:
                reservation.mark_lost(self._link.received_s)
                result = lost_reservation(reservation)
            elif reservation.can_retry and _stays_reserved(operation, result):
                self._hold_again(reservation)
            done(result)

        is_background = deadline_s == inf and not self.is_closed
        if is_background and isinstance(operation, operations.Delete) and can_batch(operation):
            self._deletes.add(operation, reply_received)
        else:
            self.submit(operation, now_s, deadline_s, reply_received)
        if is_first:  # operations are applied in order, so the credit need not wait for the reply
            self._job_finished(reservation)
        self._send(now_s)

    def _hold_again(self, reservation: Reservation) -> None:
        """Undo `finish` after a rejection: renew the job again, and take its credit back."""
        if self.is_closed:
            return
        reservation.can_retry = False
        reservation.touch_s = 0.0  # a touch recovers a notice that has arrived in the meantime
        self.reservations[reservation.key] = reservation
        subscription = reservation.subscription
        if subscription is not None and subscription.id:
            reservation.subscription_id = subscription.id  # `hand_back` may have changed it
            subscription.delivered += 1
            subscription.unsent_credit -= 1

    def update(
        self,
        reservation: Reservation,
        operation: operations.Operation,
        now_s: float,
        deadline_s: float,
        done: Done,
    ) -> None:
        """Apply an operation that leaves the job reserved, such as a touch."""

        def reply_received(result: object) -> None:
            if isinstance(result, r.UnchangedJobs) and result.jobs:
                if not reservation.lost:  # a notice can precede the reply
                    self._reservation_lost(reservation)
                result = lost_reservation(reservation)
            done(result)

        if not self.is_held(reservation):
            done(lost_reservation(reservation))
        else:
            self.submit(operation, now_s, deadline_s, reply_received)

    def _touch(self, due: list[operations.JobAndToken], now_s: float) -> None:
        """Restart the time to run of reserved jobs."""
        for key in due:
            self.reservations[key].schedule_touch(now_s)
        for batch in _batches(due):
            self._enqueue(operations.Touch(batch), partial(self._touched, batch))

    def _touched(self, batch: list[operations.JobAndToken], result: object) -> None:
        for key in find_expired_reservations(batch, result):
            if key in self.reservations:
                self._reservation_lost(self.reservations[key])

    def _reservation_lost(self, reservation: Reservation) -> None:
        self.reservations.pop(reservation.key, None)
        self._job_finished(reservation)
        reservation.report_loss(self._link.received_s)

    def _stop_notice_received(self, notice: r.StopNotice) -> None:
        reservation = self.reservations.get((notice.job, notice.token))
        if reservation is None:
            return
        match notice.reason:
            case "time_limit":
                reservation.timed_out = True
                self._reservation_lost(reservation)
            case "cancelled" if reservation.subscription and not reservation.is_delivered:
                self._discard_cancelled(reservation)
            case "cancelled":
                reservation.report_cancel()

    def _discard_cancelled(self, reservation: Reservation) -> None:
        """Release a cancelled job that the program has not received. The cluster removes it."""
        self._release([reservation.key])
        self._reservation_lost(reservation)

    def _send_progress(self, now_s: float) -> None:
        for key, reservation in self.reservations.items():
            progress = reservation.progress
            if (
                progress
                and progress != reservation.sent_progress
                and now_s >= reservation.progress_s
            ):
                reservation.sent_progress = progress
                reservation.progress_s = now_s + _PROGRESS_INTERVAL_S
                self._enqueue(operations.ReportProgress([key], *progress), self._progress_reported)

    def _progress_reported(self, result: object) -> None:
        if isinstance(result, Refused) and not self._is_progress_rejection_logged:
            self._is_progress_rejection_logged = True
            log.warning("could not report the progress of a job: %s", result)

    def discard_result(self, result: object) -> None:
        """Release the jobs in a result that the caller is no longer waiting for."""
        if isinstance(result, r.Jobs):
            self._release([(job.id, job.token) for job in result.jobs])

    def _release_unclaimed(self, jobs: list[r.Job]) -> None:
        """Release jobs that arrived after their request was cancelled."""
        keys = [(job.id, job.token) for job in jobs]
        self._release([key for key in keys if key not in self.reservations])

    def _release(self, keys: list[operations.JobAndToken]) -> None:
        for key in keys:
            self.reservations.pop(key, None)
        for batch in _batches(keys):
            self._enqueue(operations.Release(batch))

    # -- subscriptions ------------------------------------------------------------------------

    def subscribe(self, subscription: Subscription, now_s: float) -> None:
        if self.is_closed:
            subscription.client_closed()
        elif self.is_attached:
            self._subscribe(subscription, now_s)
        else:
            self._unsent_subscriptions.append(subscription)

    def _subscribe(self, subscription: Subscription, now_s: float) -> None:
        def reply_received(reply: object) -> None:
            # After OutcomeUnknown, the client subscribes again in the next session.
            if not isinstance(reply, r.Subscribed | OutcomeUnknown):
                self._subscriptions.pop(subscription.id, None)
                too_many = Refused("this client has too many subscriptions")
                subscription.fail(reply if isinstance(reply, RaftdError) else too_many)

        credit = max(0, subscription.prefetch - subscription.delivered)
        subscription.unsent_credit = min(0, subscription.prefetch - subscription.delivered)
        subscribe = operations.Subscribe(
            subscription.tubes, credit, subscription.concurrency, reports_start=True
        )
        # The id is needed now, because jobs can arrive before the reply.
        subscription.id = self._send_now(subscribe, now_s, reply_received)
        self._subscriptions[subscription.id] = subscription

    def _pushed(self, id: int, pushed: r.Pushed, now_s: float) -> None:
        subscription = self._subscriptions.get(id)
        if subscription is None or subscription.is_closed:
            self._release_unclaimed([pushed.job])
            return
        if pushed.number <= subscription.received:
            return  # the job already arrived on an earlier connection
        subscription.received = pushed.number
        subscription.unconfirmed_bytes += len(pushed.job.body)
        for name, value in pushed.job.headers:  # nodes count up to four bytes per character
            subscription.unconfirmed_bytes += 4 * (len(name) + len(value))
        reservation = self._add_reservation(pushed.job, now_s, subscription)
        if reservation.cancelled:
            self._discard_cancelled(reservation)
        else:
            subscription.ready.append(reservation)
        if subscription.unconfirmed_bytes >= _CONFIRM_BYTES:
            self._send_credit(subscription)
        subscription.on_arrival()

    def take(self, subscription: Subscription, now_s: float) -> Reservation | None:
        """Return the next job for the program, or None if no job has arrived.

        If the number of jobs in progress reaches a new peak, report it to the cluster. If the
        client fails, the cluster counts a failed attempt for at most that many jobs.
        """
        while subscription.ready:
            reservation = subscription.ready.popleft()
            if reservation.lost:
                continue
            reservation.is_delivered = True
            subscription.delivered += 1
            is_peak = subscription.delivered > subscription.concurrency
            if is_peak and not subscription.is_concurrency_fixed:
                subscription.concurrency = subscription.delivered
                self._send_credit(subscription)
                self._send(now_s)
            if reservation.job.time_limit_ms and subscription.auto_start:
                self.start(reservation, now_s)
            return reservation
        return None

    def start(self, reservation: Reservation, now_s: float) -> None:
        """Start the time limit of a job that has one, unless it is already running."""
        if reservation.limit_s == inf and self.is_held(reservation):
            reservation.start_time_limit(now_s)
            self._enqueue(operations.StartJobs([reservation.key]))
            self._send(now_s)

    def _job_finished(self, reservation: Reservation) -> None:
        """Return one credit to a finished job's subscription.

        Each credit lets the node push one more job. Credits are sent once they reach half the
        prefetch count, or at the next tick. An idle client sends them at once, because they then
        share a commit with the job's outcome.
        """
        subscription = reservation.subscription
        if (
            subscription is None
            or subscription.is_closed
            or subscription.id != reservation.subscription_id
        ):
            return
        subscription.delivered -= reservation.is_delivered
        subscription.unsent_credit += 1
        is_idle = not subscription.ready and not subscription.delivered
        if subscription.unsent_credit >= (1 if is_idle else max(1, subscription.prefetch // 2)):
            self._send_credit(subscription)

    def _send_credit(self, subscription: Subscription) -> None:
        credit = max(0, subscription.unsent_credit)
        subscription.unsent_credit -= credit
        subscription.unconfirmed_bytes = 0
        if subscription.id:
            flow = operations.Flow(
                subscription.id, subscription.received, credit, subscription.concurrency
            )
            self._enqueue(flow)

    def set_prefetch(self, subscription: Subscription, prefetch: int, now_s: float) -> None:
        """Change the maximum number of reserved jobs. Any excess jobs stay reserved."""
        if subscription.id:
            subscription.unsent_credit += prefetch - subscription.prefetch
            if subscription.unsent_credit > 0:
                self._send_credit(subscription)
        subscription.prefetch = prefetch
        self._send(now_s)

    def set_concurrency(self, subscription: Subscription, concurrency: int, now_s: float) -> None:
        """Set the number of jobs in progress, and stop inferring it."""
        subscription.is_concurrency_fixed = True
        if concurrency != subscription.concurrency:
            subscription.concurrency = concurrency
            self._send_credit(subscription)
            self._send(now_s)

    @property
    def spares_prefetched(self) -> bool:
        """Whether the cluster counts no failed attempt for the prefetched jobs of a lost client."""
        return self._level >= ATTEMPTS_LEVEL

    def find_delivered(self, subscription: Subscription) -> list[Reservation]:
        """Return the jobs that the program has received and not finished."""
        return [
            reservation
            for reservation in self.reservations.values()
            if reservation.subscription is subscription and reservation.is_delivered
        ]

    def hand_back(self, subscription: Subscription, concurrency: int, now_s: float) -> bool:
        """Release the prefetched jobs, and reserve only `concurrency` jobs from now on.

        Credit cannot be withdrawn, so this replaces the subscription in the cluster. Its `prefetch`
        is 0 until the jobs in transit have been released too, so that no later job overtakes them.
        Return False and change nothing if the operations cannot be sent now.
        """

        def cancelled(result: object) -> None:
            self._cancelled(result)
            if not subscription.is_closed:
                self.set_prefetch(subscription, concurrency, self._link.received_s)

        if not self.is_attached or self._unsent or self._deletes.callbacks:
            return False
        subscription.unsent_credit = 0
        self._send_credit(subscription)  # confirm the deliveries, or the cancel would list them
        self._send(now_s)
        # Cancel first, so that the released jobs do not return to this subscription.
        del self._subscriptions[subscription.id]
        self._cancelling += 1
        self._send_now(operations.Cancel(subscription.id), now_s, cancelled)
        self._release_ready(subscription)
        self._send(now_s)
        subscription.concurrency = concurrency
        subscription.prefetch = subscription.received = 0
        self._subscribe(subscription, now_s)
        for reservation in self.find_delivered(subscription):
            reservation.subscription_id = subscription.id
        return True

    def _release_ready(self, subscription: Subscription) -> None:
        self._release([held.key for held in subscription.ready if not held.lost])
        subscription.ready.clear()

    def unsubscribe(self, subscription: Subscription, now_s: float) -> None:
        """End a subscription, and release the jobs that the program has not received."""
        subscription.is_closed = True
        self._release_ready(subscription)
        if subscription in self._unsent_subscriptions:
            self._unsent_subscriptions.remove(subscription)
        if self._subscriptions.pop(subscription.id, None) is not None:
            self._cancel(subscription.id)
        self._send(now_s)

    def _cancel(self, id: int) -> None:
        self._cancelling += 1
        self._enqueue(operations.Cancel(id), self._cancelled)

    def _cancelled(self, result: object) -> None:
        if isinstance(result, r.Jobs):
            self._release_unclaimed(result.jobs)
        self._cancelling -= 1
        if not self._cancelling:
            call, self._on_cancelled = self._on_cancelled, ignore
            call()

    # -- close --------------------------------------------------------------------------------

    def close(
        self, now_s: float, done: Done, keeps_jobs: bool = False, timeout_s: float = END_TIMEOUT_S
    ) -> None:
        """End the session after all pending operations. `done` receives the reply or an error.

        Reserved jobs are released. With `keeps_jobs`, they stay reserved and can be finished with
        their tokens.
        """
        subscriptions = [*self._subscriptions.values(), *self._unsent_subscriptions]
        for subscription in subscriptions:
            if keeps_jobs:
                self.unsubscribe(subscription, now_s)
            subscription.client_closed()
        self._unsent_subscriptions.clear()
        end = partial(self.submit, operations.End(keeps_jobs), now_s, now_s + timeout_s, done)
        if not self._session:
            self.is_closed = True  # so that a late hello does not start a session
            done(Unreachable("the client has no session"))
        elif keeps_jobs and self._cancelling:
            self._on_cancelled = end  # first release the jobs that are still arriving
        else:
            end()
