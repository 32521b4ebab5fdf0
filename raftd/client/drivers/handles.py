"""The base classes of the objects through which a program holds a job or a subscription.

Their methods never wait for the cluster, so they are the same for all three clients. The subclasses
in `asynchronous.py`, and the files that are generated from it, add the methods that wait.
"""

from collections.abc import Callable
from typing import NoReturn

from raftd.client.calls import arguments
from raftd.client.calls import jobs as job_calls
from raftd.client.calls.tracing import ProcessSpan
from raftd.client.calls.workflows import SUCCESSORS_REJECTED
from raftd.client.core.connection import log
from raftd.client.core.reservations import Reservation, Subscription, lost_reservation, notify
from raftd.client.drivers.base import Driver
from raftd.client.errors import LostReservation, RaftdError, Refused
from raftd.client.results import JobView
from raftd.client.verdicts import VERDICTS
from raftd.protocol.schema import operations


def raise_error(error: Exception) -> NoReturn:
    """Raise in an expression, so that no statement separates taking a job from returning it."""
    raise error


class JobHandle[ClientT: Driver](JobView):
    """The state and the callbacks of a reserved job."""

    #: The spans of the open `with` blocks.
    _spans: tuple[ProcessSpan, ...] = ()

    def __init__(self, client: ClientT, reservation: Reservation) -> None:
        super().__init__(reservation.job)
        self._client = client
        self._reservation = reservation
        self._jobs = [reservation.key]  # the `jobs` field of its operations

    @property
    def lost(self) -> bool:
        """Whether the reservation has expired. Another worker may have reserved the job."""
        return self._reservation.lost

    @property
    def timed_out(self) -> bool:
        """Whether the attempt has failed because of its time limit. The job is then also `lost`."""
        return self._reservation.timed_out

    @property
    def cancelled(self) -> bool:
        """Whether the job was cancelled. Unless you delete it, it ends as `cancelled`."""
        return self._reservation.must_stop

    @property
    def expired(self) -> bool:
        """Whether the time to live has elapsed. If the job has not started, release it."""
        return self._reservation.has_expired(self._client._now_s)

    @property
    def is_held(self) -> bool:
        """Whether the job is still reserved: neither finished nor lost."""
        return self._client.core.is_held(self._reservation) and not self._reservation.is_deleted

    def on_lost(self, call: Callable[[], object]) -> None:
        """Register a callback to run once if the reservation expires. It must not block."""
        reservation = self._reservation

        def add() -> None:
            if reservation.lost:
                notify(call)
            else:
                reservation.on_lost += (call,)

        if reservation.lost:
            call()
        else:
            self._client._post(add)

    def on_cancelled(self, call: Callable[[], object]) -> None:
        """Register a callback to run once if the job is cancelled. It must not block."""
        reservation = self._reservation

        def add() -> None:
            if reservation.must_stop:
                notify(call)
            else:
                reservation.on_cancelled += (call,)

        if reservation.must_stop:
            call()
        else:
            self._client._post(add)

    def start(self) -> None:
        """Start the time limit of a job from `jobs(auto_start=False)`. This does not block."""
        if self.time_limit is not None:
            self._client._invoke(self._client.core.start, self._reservation)

    def report_progress(self, fraction: float, text: str = "") -> None:
        """Report the completed `fraction` of the work, from 0 to 1, and up to 200 characters.

        This never blocks, and any thread can call it. The client sends the latest report about
        once per second."""
        self._reservation.progress = arguments.progress(fraction, text)

    def on_finished(self, call: Callable[[RaftdError | None], object]) -> None:
        """Register a callback for the outcome of a `wait=False` call: None or an exception.

        The callback must not block. Without a callback, errors are logged."""
        reservation = self._reservation

        def store() -> None:
            reservation.on_finished = call
            if reservation.has_result:
                notify(call, reservation.error)

        if reservation.has_result:
            reservation.on_finished = call
            call(reservation.error)
        else:
            self._client._post(store)

    def _end_block(self, error: BaseException | None) -> operations.Operation | None:
        """Return the operation that finishes the job after a `with` block, if one is needed."""
        if self._spans:
            span, self._spans = self._spans[-1], self._spans[:-1]
            span.__exit__(None, error, None)
        # A node can reject the call that finishes the job, for example because of its result.
        was_rejected = self._reservation.can_retry and isinstance(error, Refused)
        if not self.is_held and not was_rejected:
            if self.lost:
                self._reservation.free_assumed_slot()
                raise lost_reservation(self._reservation)
            return None
        if error is None and self._reservation.needs_successors:
            return operations.Fail(self._jobs, error=SUCCESSORS_REJECTED, default_backoff=True)
        if error is None:
            return operations.Delete(self._jobs)
        if self._client._is_failure(error, self.id):
            return job_calls.conclude(self._reservation.job, error)
        return job_calls.snooze(self._jobs, 0)  # the worker is stopping, so the job has not failed

    def _must_raise(self, problem: Exception, error: BaseException | None) -> bool:
        """Return whether a block that has ended with `error` raises `problem` instead."""
        is_loss = isinstance(problem, LostReservation)
        if is_loss and self.timed_out:
            log.warning("%s", problem)  # the cluster has already recorded the failure
            return False
        if error is None or isinstance(error, VERDICTS):
            return True
        if not is_loss:
            log.warning("could not finish job %d after its block: %s", self.id, problem)
        return False


class SubscriptionHandle[ClientT: Driver, SubscriptionT: Subscription]:
    """The settings of a subscription, which ends when this object is freed."""

    def __init__(self, client: ClientT, subscription: SubscriptionT) -> None:
        self._client = client
        self._subscription = subscription
        client._end_with(self, subscription)

    def on_arrival(self, call: Callable[[], object]) -> None:
        """Invoke `call` now, whenever a job arrives, and when the subscription or the session ends.

        Use it to wake an event loop that calls `get_nowait`. It is also invoked when a job is lost,
        so that the loop asks for a replacement. `call` must not block."""
        wake_consumers = self._subscription.on_arrival

        def arrived() -> None:
            wake_consumers()
            notify(call)

        self._subscription.on_arrival = arrived
        call()

    def set_prefetch(self, prefetch: int) -> None:
        """Set the maximum number of jobs reserved at a time."""
        prefetch = arguments.count("prefetch", prefetch)
        self._client._invoke(self._client.core.set_prefetch, self._subscription, prefetch)

    def set_concurrency(self, concurrency: int) -> None:
        """Declare that only the oldest `concurrency` unfinished jobs are in progress.

        Call this if your program queues jobs internally, because the client then cannot determine
        how many jobs are running."""
        concurrency = arguments.count("concurrency", concurrency)
        self._client._invoke(self._client.core.set_concurrency, self._subscription, concurrency)

    def stop(self) -> None:
        """End the subscription and wake any waiting consumers."""
        try:
            self._client._unsubscribe(self._subscription)
        except BaseException:  # the caller was interrupted
            self._client._unsubscribe(self._subscription)
            raise
