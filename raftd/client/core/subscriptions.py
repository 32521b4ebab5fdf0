"""A client's subscriptions: pushed jobs, prefetching, and the credit that limits it."""

from collections.abc import Callable
from random import Random

from raftd.client.core.connection import Link
from raftd.client.core.pending_requests import Done, ignore
from raftd.client.core.reservations import Reservation, ReservedJobs, Subscription
from raftd.client.errors import OutcomeUnknown, Refused
from raftd.common.errors import RaftdError
from raftd.protocol.schema import operations
from raftd.protocol.schema import replies as r

#: The client confirms pushed jobs once they total this many bytes. Nodes stop pushing at
#: 1 MiB of unconfirmed jobs.
_CONFIRM_BYTES = 256 << 10
#: With this many operations in flight, even credit that a handler needs is collected.
_BUSY_OPERATIONS = 16
#: Such credit is sent with the next reply, or at this amount. Otherwise, it would follow all the
#: deletes of a burst, and the next jobs would start and end as a burst again.
_MAX_NEEDED_CREDIT = 32
#: Seconds for which a polling program can pause after a timeout without losing its prefetched jobs.
_POLL_PAUSE_S = 5.0


def _needs_credit(subscription: Subscription) -> bool:
    """Return whether unsent credit leaves no job for the next handler that finishes."""
    credit = subscription.unsent_credit
    return credit > 0 and subscription.prefetch - credit <= subscription.concurrency


class Subscriptions(ReservedJobs):
    """The part of a client that receives jobs without requesting each of them."""

    def __init__(self, link: Link, name: str, random: Random, cluster: str) -> None:
        super().__init__(link, name, random, cluster)
        self._subscriptions: dict[int, Subscription] = {}  # by id
        #: The subscriptions that wait among the unsent operations, with their callbacks.
        self._unsent_subscriptions: dict[Subscription, Done] = {}
        self._stopping = 0  # number of pending operations from `_stop_reserving` and `hand_back`
        self._on_stopped: Callable[[], object] = ignore

    def subscribe(self, subscription: Subscription, now_s: float) -> None:
        subscription.was_resumed |= subscription.is_suspended
        subscription.is_suspended = False
        if self.is_closed:
            subscription.client_closed()
        else:
            self._enqueue_subscription(subscription)
            self._send(now_s)

    def _enqueue_subscription(self, subscription: Subscription) -> None:
        """Subscribe in call order. Before an earlier stop, it could exceed the session's limit."""

        def send(now_s: float) -> None:
            self._subscribe(subscription, now_s)
            del self._unsent_subscriptions[subscription]

        def failed(error: object) -> None:
            assert isinstance(error, RaftdError)
            if self._unsent_subscriptions.pop(subscription, None):
                subscription.fail(error)

        self._unsent_subscriptions[subscription] = failed
        self._enqueue(operations.Subscribe(subscription.tubes, 0), failed)
        self._unsent[-1].send = send

    def _cancel_if_unsent(self, subscription: Subscription) -> None:
        if done := self._unsent_subscriptions.pop(subscription, None):
            self._remove_unsent(lambda pending: pending.done is done)

    def _subscribe(self, subscription: Subscription, now_s: float) -> None:
        def reply_received(reply: object) -> None:
            # After OutcomeUnknown, the client subscribes again in the next session.
            is_rejected = not isinstance(reply, r.Subscribed | OutcomeUnknown)
            if is_rejected and sent_id in self._subscriptions:  # unless it was replaced
                del self._subscriptions[sent_id]
                too_many = Refused("this client has too many subscriptions")
                subscription.fail(reply if isinstance(reply, RaftdError) else too_many)

        earlier = [held for held in self.reservations.values() if held.subscription is subscription]
        subscription.earlier_jobs = earlier
        subscription.delivered = sum(held.is_delivered for held in earlier)
        room = subscription.prefetch - len(earlier) - len(subscription.lost_jobs)
        credit, subscription.unsent_credit = max(0, room), min(0, room)
        subscribe = operations.Subscribe(
            subscription.tubes,
            credit,
            subscription.concurrency,
            reports_start=True,
            takes_turns=subscription.takes_turns and len(subscription.tubes) > 1,
        )
        # The id is needed now, because jobs can arrive before the reply.
        sent_id = subscription.id = self._send_now(subscribe, now_s, reply_received)
        self._subscriptions[subscription.id] = subscription
        for reservation in earlier:
            reservation.subscription_id = subscription.id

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
        subscription.last_key = reservation.key
        if reservation.cancelled and not pushed.job.needs_cleanup:
            self._discard(reservation)
        else:
            subscription.ready.append(reservation)
        if subscription.unconfirmed_bytes >= _CONFIRM_BYTES:
            self._send_credit(subscription)
        subscription.on_arrival()

    def take(self, subscription: Subscription, now_s: float) -> Reservation | None:
        """Return the next job for the program, or None if no job has arrived."""
        while (reservation := subscription.pop()) is not None:
            if self.deliver(subscription, reservation, now_s):
                return reservation
        if subscription.lost_jobs:
            self.claim_credit(subscription, now_s)
        return None

    def claim_credit(self, subscription: Subscription, now_s: float) -> None:
        """Use the credit of lost jobs for a consumer that has found no job.

        The consumer need not be the one that has received a lost job, whose handler may still hang.
        Such a job therefore gives up its slot only if the consumer could not get a job otherwise.
        """
        subscription.return_withheld_credit()
        if subscription.ready:
            return  # the credit can be collected
        for lost in subscription.lost_jobs.copy():
            if not subscription.is_blocked:
                break
            lost.free_assumed_slot()
            subscription.return_withheld_credit()
        if subscription.unsent_credit > 0 and subscription.id in self._subscriptions:
            self._send_credit(subscription)
            self._send(now_s)

    def deliver(self, subscription: Subscription, reservation: Reservation, now_s: float) -> bool:
        """Record that the program receives a job from `ready`. Return False if it must not.

        If the number of jobs in progress reaches a new peak, report it to the cluster. If the
        client fails, the cluster counts a failed attempt for at most that many jobs.
        """
        if not self.is_held(reservation):
            return False
        if reservation.has_expired(now_s):
            self._discard(reservation)
            self._send(now_s)
            return False
        is_new_peak = subscription.is_at_peak
        reservation.is_delivered = True
        subscription.delivered += 1
        if is_new_peak:
            subscription.concurrency = subscription.delivered
            self.has_urgent_output = True
            self._send_credit(subscription)
            self._send(now_s)
        if reservation.job.time_limit_ms and subscription.auto_start:
            self.start(reservation, now_s)
        return True

    def _discard_expired(self, subscription: Subscription, now_s: float) -> None:
        """Release the expired jobs that are prefetched, even if the program remains busy."""
        for held in subscription.ready.copy():
            if held.has_expired(now_s) and subscription.withdraw(held) and self.is_held(held):
                self._discard(held)

    def _job_finished(self, reservation: Reservation) -> None:
        """Return one credit to a finished job's subscription.

        Each credit lets the node push one more job. Credits are sent once they reach half the
        prefetch count, or at the next tick. They are sent sooner if a handler needs them. An idle
        client sends them at once, because they then share a commit with the job's outcome.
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
        if is_idle and (last := self.reservations.get(subscription.last_key)):
            is_idle = last.is_delivered  # otherwise, it has left `ready` for a pending `deliver`
        threshold = 1 if is_idle else max(1, subscription.prefetch // 2)
        if _needs_credit(subscription):
            is_busy = len(self._in_flight) >= _BUSY_OPERATIONS
            threshold = min(threshold, _MAX_NEEDED_CREDIT if is_busy else 1)
        if subscription.unsent_credit >= threshold:
            self._send_credit(subscription)

    def _replies_received(self, now_s: float) -> None:
        for subscription in self._subscriptions.values():
            if _needs_credit(subscription):
                self._send_credit(subscription)
        self._send(now_s)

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

    def has_earlier_jobs(self, subscription: Subscription) -> bool:
        """Return whether a job from before `hand_back` is still reserved.

        The cluster no longer counts such a job toward the concurrency. After a crash, a job that
        was prefetched in the meantime would therefore fail in its place.
        """
        subscription.earlier_jobs = list(filter(self.is_held, subscription.earlier_jobs))
        return bool(subscription.earlier_jobs)

    def hand_back(self, subscription: Subscription, concurrency: int, now_s: float) -> bool:
        """Release the prefetched jobs, and reserve only `concurrency` jobs from now on.

        Credit cannot be withdrawn, so this replaces the subscription in the cluster. Its `prefetch`
        is 0 until the jobs in transit have been released too, so that no later job overtakes them.
        Return False and change nothing if the operations cannot be sent now.
        """

        def stopped(result: object) -> None:
            self._reserving_stopped(result)
            if not subscription.is_closed:
                self.set_prefetch(subscription, concurrency, self._link.received_s)

        if not (self.is_attached and subscription.id) or self._unsent or self._deletes.count:
            return False
        subscription.unsent_credit = 0
        self._send_credit(subscription)  # confirm the deliveries, or the reply would list them
        self._send(now_s)
        # Stop first, so that the released jobs do not return to this subscription.
        del self._subscriptions[subscription.id]
        self._stopping += 1
        self._send_now(operations.StopReserving(subscription.id), now_s, stopped)
        self._release_ready(subscription)
        self._send(now_s)
        subscription.concurrency = concurrency
        subscription.prefetch = subscription.received = 0
        self._subscribe(subscription, now_s)
        return True

    def _release_ready(self, subscription: Subscription) -> None:
        self._release([held.key for held in iter(subscription.pop, None) if not held.lost])

    def unsubscribe(self, subscription: Subscription, now_s: float) -> None:
        """End a subscription, and release the jobs that the program has not received."""
        subscription.is_closed = True
        self._stop_subscription(subscription, now_s)

    def suspend(self, subscription: Subscription, now_s: float) -> None:
        """Reserve no jobs until `subscribe` is called again, because a consumer was interrupted.

        The jobs that the program has not received are released, also if they have left `ready`.

        A timeout around a wait also interrupts the consumer. If it is shorter than a round trip,
        each new subscription would end before its first job. A program that has continued after an
        interruption therefore has time to continue again.
        """
        if subscription.was_resumed:
            subscription.suspend_s = now_s + _POLL_PAUSE_S
        else:
            self._suspend_now(subscription, now_s)
        ready = {held.key for held in subscription.ready.copy()}
        for key, held in list(self.reservations.items()):
            if held.subscription is subscription and not held.is_delivered and key not in ready:
                self.release_if_held(held, now_s)

    def _suspend_now(self, subscription: Subscription, now_s: float) -> None:
        self._stop_subscription(subscription, now_s)
        subscription.id = subscription.received = 0
        subscription.is_suspended = subscription.error is None and not subscription.is_closed
        subscription.on_arrival()  # a consumer that is still waiting subscribes again

    def _stop_subscription(self, subscription: Subscription, now_s: float) -> None:
        self._release_ready(subscription)
        self._cancel_if_unsent(subscription)
        if self._subscriptions.pop(subscription.id, None) is not None:
            self._stop_reserving(subscription.id)
        self._send(now_s)

    def _stop_reserving(self, id: int) -> None:
        self._stopping += 1
        self._enqueue(operations.StopReserving(id), self._reserving_stopped)

    def _reserving_stopped(self, result: object) -> None:
        if isinstance(result, r.Jobs):
            self._release_unclaimed(result.jobs)
        self._stopping -= 1
        if not self._stopping:
            call, self._on_stopped = self._on_stopped, ignore
            call()
