"""The jobs that a client has reserved: their state, renewal, progress and completion."""

from abc import abstractmethod
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from math import inf
from random import Random

import msgspec
from msgspec.structs import replace

from raftd.client.core.connection import Link, log
from raftd.client.core.deletes import SEPARATE_DELETES, DeleteBatch
from raftd.client.core.pending_requests import Done, Requests, find_expired_reservations, ignore
from raftd.client.errors import (
    LostReservation,
    OutcomeUnknown,
    OverQuota,
    Refused,
    TimedOut,
    TooLarge,
    Unreachable,
)
from raftd.common.errors import RaftdError
from raftd.common.limits import MAX_JOBS_PER_OPERATION, MAX_READ_SIGNALS_BYTES
from raftd.common.reporting import format_exact_seconds
from raftd.protocol.schema import operations
from raftd.protocol.schema import replies as r
from raftd.protocol.schema.checkpoint_names import to_step_error

#: Fraction of the time to run after which a reserved job is touched.
_TOUCH_FRACTION = 1 / 3
#: Seconds by which a time limit can expire earlier in the cluster than in the client.
_TIME_LIMIT_SLACK_S = 0.05
#: Minimum time in seconds between two progress reports of a job.
_PROGRESS_INTERVAL_S = 1.0
#: The replies to an operation that has finished a job, unless the reservation was lost.
_APPLIED = (r.UnchangedJobs, r.InsertedMany)
_FAILURES = (operations.Fail, operations.Bury, operations.DeadLetter)

Callbacks = tuple[Callable[[], object], ...]


def lost_reservation(reservation: Reservation) -> LostReservation:
    """Return the exception for a job whose reservation has ended."""
    job = reservation.job
    if reservation.timed_out:
        return LostReservation(
            f"job {job.id} has exceeded its time limit of "
            f"{format_exact_seconds(job.time_limit_ms / 1000)}, so the attempt has failed"
        )
    return LostReservation(
        f"the reservation of job {job.id} has expired; another worker may have reserved it"
    )


def describe_time_limit(job: r.Job) -> str:
    """Return the error of an attempt that has exceeded its time limit."""
    return f"the time limit of {format_exact_seconds(job.time_limit_ms / 1000)} was exceeded"


def notify(callback: Callable[..., object], *arguments: object) -> None:
    """Invoke an application callback. An exception is logged and does not stop the client."""
    try:
        callback(*arguments)
    except Exception:  # application code can raise any exception
        log.exception("callback %r failed", callback)


class Reservation(msgspec.Struct, eq=False):
    """A job that this client has reserved."""

    job: r.Job
    key: operations.JobAndToken
    subscription: Subscription | None
    #: The id of the subscription that receives the job's credit. A new session has other ids.
    subscription_id: int
    arrived_s: float = 0.0
    #: Time of the next automatic touch.
    touch_s: float = 0.0
    #: Whether the reservation ended unexpectedly.
    lost: bool = False
    #: Whether the program has received the job. Until then, it waits in `Subscription.ready`.
    is_delivered: bool = False
    #: Whether a handler occupies one of the program's slots with the job. Any thread can set this.
    #: With None, the program does not report it, and the job has a slot from its delivery.
    has_slot: bool | None = None
    #: Whether the program has deleted the job with a call that has not reached the core yet.
    is_deleted: bool = False
    #: Whether the last attempt to finish the job was rejected or had an unknown outcome.
    can_retry: bool = False
    #: Whether the program has tried a delete with successors, which a plain delete would lose.
    needs_successors: bool = False
    #: Whether they were rejected for space or quota, so that a failure only postpones the job.
    lacks_room: bool = False
    #: Why a worker deletes the job without the value that its handler has returned.
    unsent: operations.UnsentResult = ""
    #: The signals that the job's steps have read. A delete reports them.
    read_signals: operations.ReadSignals | None = None
    #: The operation with which the program has finished the job, if that reports an error.
    failure: operations.Fail | operations.Bury | operations.DeadLetter | None = None
    #: Whether the job's death is no error to log: its framework has logged it, or expects it.
    is_death_handled: bool = False
    #: The worker's own limit on attempts and delay before a retry, for a policy that sets none.
    default_max_attempts: int | None = None
    default_delay_s: float | None = None
    #: The tubes of the reserve that has received the job. A subscription has its own.
    reserved_from: Sequence[str] = ()
    #: Whether `on_finished` repeats a delete whose result lacks room. A worker sets this.
    repeats_delete: bool = False
    #: Called when the reservation is lost, unless a call that finishes the job detects the loss.
    on_lost: Callbacks = ()
    #: Time at which the time limit expires, once it has started.
    limit_s: float = inf
    #: Whether the reservation was lost because of the time limit.
    timed_out: bool = False
    cancelled: bool = False
    on_cancelled: Callbacks = ()
    #: Whether a task cleans up after the cancellation. The program then does not see `cancelled`.
    is_cleaning_up: bool = False
    #: Called in the client's thread when a signal may have arrived for the job.
    on_signal: Callable[[], object] | None = None
    #: The wait and the delay with which any failure suspends the job, instead of counting.
    until: operations.Wakeup | None = None
    until_ms: int = 0
    #: The step that the error names if the attempt exceeds its time limit.
    failed_step: str = ""
    #: The program's last progress report, which any thread can replace, and the last one sent.
    progress: tuple[float, str] | None = None
    sent_progress: tuple[float, str] | None = None
    #: Earliest time at which the next progress report is sent.
    progress_s: float = -inf
    #: Whether a call with `wait=False` has completed. `on_finished` receives its `error`.
    has_result: bool = False
    error: RaftdError | None = None
    on_finished: Callable[[RaftdError | None], object] | None = None

    def schedule_touch(self, now_s: float) -> None:
        self.touch_s = now_s + self.job.ttr_ms / 1000 * _TOUCH_FRACTION

    def has_expired(self, now_s: float) -> bool:
        """Return whether the time to live has elapsed. The cluster's timer is then due as well."""
        left_ms = self.job.ttl_left_ms
        return left_ms is not None and now_s >= self.arrived_s + left_ms / 1000

    def start_time_limit(self, now_s: float) -> None:
        self.limit_s = now_s + self.job.time_limit_ms / 1000

    def mark_lost(self, now_s: float) -> None:
        """Record the loss. The time shows its cause if the node's stop notice has not arrived."""
        self.lost = True
        self.timed_out |= now_s >= self.limit_s - _TIME_LIMIT_SLACK_S

    @property
    def may_be_running(self) -> bool:
        return self.is_delivered if self.has_slot is None else self.has_slot

    def free_assumed_slot(self) -> None:
        """Record that the program has left a lost job, unless it reports its slots itself."""
        if self.has_slot is None:
            self.has_slot = False

    def withhold_credit(self) -> None:
        """Keep the credit of a finished or lost job until its handler has ended."""
        subscription = self.subscription
        if self.may_be_running and subscription and self not in subscription.lost_jobs:
            subscription.lost_jobs.append(self)
            subscription.unsent_credit -= 1

    def report_loss(self, now_s: float) -> None:
        self.mark_lost(now_s)
        callbacks, self.on_lost = self.on_lost, ()
        for callback in callbacks:
            notify(callback)

    @property
    def must_stop(self) -> bool:
        """Whether a cancellation asks the program to stop working on the job."""
        return self.cancelled and not self.is_cleaning_up

    def complete(self, operation: operations.Operation) -> operations.Operation:
        """Return the operation that finishes the job, with what its steps have recorded here."""
        if type(operation) is operations.Fail and self.until and not operation.lacks_room:
            return replace(operation, delay_ms=self.until_ms, until=self.until)
        if type(operation) is operations.Release and self.is_cleaning_up:
            return replace(operation, is_unfinished=True)
        return operation

    def find_read_signals(
        self, puts: Sequence[operations.Put] = ()
    ) -> operations.ReadSignals | None:
        """Return `read_signals` for a delete with the successors `puts`. Raises TooLarge.

        Counts that do not fit are omitted, unless a successor could then lose unread signals.
        """
        read = self.read_signals
        if not read or operations.measure_read_signals(read) <= MAX_READ_SIGNALS_BYTES:
            return read
        if any(put.unique for put in puts):
            raise TooLarge(
                f"the job has read {len(read):,} differently named signals, which are too many to "
                "continue in a successor; use one mailbox for a series of values"
            )
        return None

    def report_signal(self) -> None:
        if self.on_signal is not None:
            notify(self.on_signal)

    def report_cancel(self) -> None:
        if self.is_cleaning_up:
            return
        self.cancelled = True
        callbacks, self.on_cancelled = self.on_cancelled, ()
        for callback in callbacks:
            notify(callback)

    def report_result(self, error: RaftdError | None) -> None:
        """Pass the result of a background call to the program, or log the error."""
        self.has_result, self.error = True, error
        if self.on_finished is not None:
            notify(self.on_finished, error)
        elif error is not None:
            log.warning("could not finish job %d, so it may run again: %s", self.job.id, error)


class Subscription:
    """A stream of jobs from `tubes`, with up to `prefetch` reserved jobs at a time.

    `on_arrival` is called whenever a job is added to `ready`, when a running job is lost, when the
    subscription ends, and when the client subscribes again because the cluster has ended the
    session. `concurrency` is the number of jobs that the program is expected to process at a time.
    """

    def __init__(
        self, tubes: list[str], prefetch: int, on_arrival: Callable[[], None], concurrency: int = 1
    ) -> None:
        self.tubes = tubes
        self.prefetch = prefetch
        self.on_arrival = on_arrival
        #: The driver's weak reference to the object through which the program receives jobs.
        self.iterator: object = None
        #: The expected number of concurrent jobs, or the observed peak if that is larger.
        self.concurrency = concurrency
        #: Whether the program queues jobs itself, so that the observed peak is ignored.
        self.is_concurrency_fixed = False
        #: Number of jobs that the program has received and not finished.
        self.delivered = 0
        #: Jobs that have lost their reservations, for any reason, and still have their slots. A job
        #: that replaced them could not start.
        self.lost_jobs: list[Reservation] = []
        #: The jobs that were reserved when the subscription was last replaced in the cluster.
        self.earlier_jobs: list[Reservation] = []
        #: Whether the time limit of a job starts when the program receives it.
        self.auto_start = True
        #: Whether the tubes take turns. Otherwise, they are emptied in the listed order.
        self.takes_turns = True
        #: Jobs that have arrived, but have not been passed to the program yet. The main thread
        #: removes jobs without a lock, so a job belongs to the caller that has removed it.
        self.ready: deque[Reservation] = deque()
        #: Reason why the subscription has ended.
        self.error: RaftdError | None = None
        self.is_closed = False
        #: Whether no jobs are reserved until the program asks for the next job.
        self.is_suspended = False
        #: Whether the program has asked for a job after an interruption, as a polling loop does.
        self.was_resumed = False
        #: Time at which the subscription is suspended, unless the program asks for a job first.
        self.suspend_s = inf
        self.id = 0  # subscribe request id, or 0 before it is sent
        self.received = 0  # sequence number of the last pushed job
        self.last_key: operations.JobAndToken = (0, 0)  # of the last pushed job
        self.unconfirmed_bytes = 0  # size of pushed jobs since the last confirmation
        #: Number of finished jobs since credit was last sent. Reducing `prefetch` can make this
        #: negative until enough jobs finish.
        self.unsent_credit = 0

    @property
    def is_at_peak(self) -> bool:
        """Whether another job in progress would increase `concurrency`."""
        return self.delivered >= self.concurrency and not self.is_concurrency_fixed

    @property
    def is_blocked(self) -> bool:
        """Whether no job can arrive, although a lost job is only assumed to be running."""
        is_full = self.delivered + len(self.lost_jobs) >= self.prefetch
        return is_full and any(lost.has_slot is None for lost in self.lost_jobs)

    def pop(self) -> Reservation | None:
        """Remove and return the first job in `ready`, or return None."""
        self.suspend_s = inf
        try:
            return self.ready.popleft() if self.ready else None
        except IndexError:
            return None

    def withdraw(self, reservation: Reservation) -> bool:
        """Remove a job from `ready`. Return False if the program has already taken it."""
        try:
            self.ready.remove(reservation)
        except ValueError:
            return False
        return True

    def return_withheld_credit(self) -> None:
        still_running = [lost for lost in self.lost_jobs if lost.may_be_running]
        self.unsent_credit += len(self.lost_jobs) - len(still_running)
        self.lost_jobs = still_running

    def fail(self, error: RaftdError) -> None:
        """End the subscription with an error, and wake its consumers."""
        self.id = 0
        self.error = error
        self.on_arrival()

    def client_closed(self) -> None:
        self.is_closed = True
        self.ready.clear()
        self.error = Unreachable("the client is closed")
        self.on_arrival()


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


class ReservedJobs(Requests):
    """The part of a client that renews, finishes and releases its reserved jobs."""

    def __init__(self, link: Link, name: str, random: Random, cluster: str) -> None:
        super().__init__(link, name, random, cluster)
        self.reservations: dict[operations.JobAndToken, Reservation] = {}
        #: The jobs whose delete is in flight, and that stay reserved if the cluster rejects it.
        self._undecided: set[operations.JobAndToken] = set()
        self._is_progress_rejection_logged = False
        self._deletes = DeleteBatch()
        self._outcome_count = 0
        #: The time that the program needs to stop a handler after its time limit. If it is set, the
        #: client enforces the limits. It renews a job that has timed out, until `fail_overdue`.
        self.stop_ms = 0
        #: Called when the cluster has ended an attempt with an error, or at its time limit.
        self.on_failure: Callable[[Reservation], object] | None = None
        #: Whether the output must reach the socket before the next handler, which can block or
        #: crash. A driver that buffers its writes clears this.
        self.has_urgent_output = False

    @property
    def _has_jobs(self) -> bool:
        return bool(self.reservations)

    def _enqueue(
        self, operation: operations.Operation, done: Done = ignore, deadline_s: float = inf
    ) -> None:
        self._enqueue_deletes()  # preserve the order of the calls
        super()._enqueue(operation, done, deadline_s)

    def _send(self, now_s: float) -> None:
        if self._deletes.count and self._deletes.is_due(len(self._in_flight)):
            self._enqueue_deletes()
        super()._send(now_s)

    def _enqueue_deletes(self) -> None:
        if self._deletes.count:
            for delete, done in self._deletes.take():
                super()._enqueue(delete, done)

    def _jobs_reserved(self, jobs: list[r.Job], now_s: float) -> None:
        for job in jobs:
            reservation = self._add_reservation(job, now_s)
            if job.time_limit_ms:  # the node has started it
                reservation.start_time_limit(now_s)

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
        return self.reservations.get(reservation.key) is reservation and not reservation.lost

    @property
    def batches_deletes(self) -> bool:
        """Whether background deletes may be sent later, instead of before the next job starts."""
        return self._deletes.has_started

    @property
    def expects_reply(self) -> bool:
        return bool(self._in_flight)

    def start(self, reservation: Reservation, now_s: float) -> None:
        """Start the time limit of a job that has one, unless it is already running."""
        if (reservation.limit_s == inf or self.stop_ms) and self.is_held(reservation):
            if reservation.limit_s == inf:
                reservation.start_time_limit(now_s)
            self._enqueue(operations.StartJobs([reservation.key], self.stop_ms))
            self.has_urgent_output = True
            self._send(now_s)

    def _enforce_time_limits(self, now_s: float) -> None:
        for reservation in list(self.reservations.values()):
            if now_s >= reservation.limit_s and not reservation.lost:
                reservation.report_loss(now_s)

    def fail_overdue(
        self, reservation: Reservation, traceback: str, done: Done, now_s: float
    ) -> None:
        """Fail a job that has timed out, now that its handler has ended."""
        if self.reservations.pop(reservation.key, None) is None:  # the cluster has done so
            done(lost_reservation(reservation))
            return
        error = describe_time_limit(reservation.job)
        if reservation.failed_step:
            error = to_step_error(reservation.failed_step, error)
        failure = operations.Fail([reservation.key], error=error, traceback=traceback)
        self._enqueue(reservation.complete(failure), done)
        self._job_finished(reservation)
        self._send(now_s)

    def finish(
        self,
        reservation: Reservation,
        operation: operations.Operation,
        now_s: float,
        deadline_s: float,
        done: Done,
        restart_s: float = 0.0,
    ) -> None:
        """Delete, release, fail or bury a reserved job. Deletes without a deadline are batched."""
        if reservation.lost:
            reservation.free_assumed_slot()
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
        if reservation.until or reservation.is_cleaning_up:
            operation = reservation.complete(operation)
        reservation.failure = operation if isinstance(operation, _FAILURES) else None
        self._outcome_count += 1
        if self._outcome_count <= SEPARATE_DELETES or type(operation) is not operations.Delete:
            self.has_urgent_output = True  # later deletes may share a write; see `deletes.py`
        if stored or type(operation) is operations.DeleteAndPut:
            self._undecided.add(reservation.key)

        def reply_received(result: object) -> None:
            self._undecided.discard(reservation.key)
            reservation.can_retry = not isinstance(result, _APPLIED)
            if isinstance(result, r.UnchangedJobs) and result.jobs:
                reservation.mark_lost(self._link.received_s)
                result = lost_reservation(reservation)
            elif reservation.can_retry and _stays_reserved(operation, result):
                self._hold_again(reservation)
            if self.on_failure is not None:
                self._report_failure(reservation)
            done(result)

        is_background = deadline_s == inf and not self.is_closed
        if not (
            is_background
            and isinstance(operation, operations.Delete)
            and self._deletes.add(operation, reply_received, self.cluster_level)
        ):
            self.submit(operation, now_s, deadline_s, reply_received, restart_s=restart_s)
        if is_first:  # operations are applied in order, so the credit need not wait for the reply
            if reservation.has_slot:
                reservation.withhold_credit()
            self._job_finished(reservation)
        self._send(now_s)

    def _report_failure(self, reservation: Reservation) -> None:
        is_applied = reservation.failure and not (reservation.lost or reservation.can_retry)
        if self.on_failure is not None and (is_applied or reservation.timed_out):
            notify(self.on_failure, reservation)

    def release_if_held(self, reservation: Reservation, now_s: float) -> None:
        """Release a job that the program can no longer finish, because it was interrupted."""
        if self.is_held(reservation):
            release = operations.Release([reservation.key], is_unfinished=True)
            self.finish(reservation, release, now_s, inf, ignore)

    @abstractmethod
    def _job_finished(self, reservation: Reservation) -> None:
        """Handle the end of a reservation, which lets its subscription receive another job."""

    def _hold_again(self, reservation: Reservation) -> None:
        """Undo `finish` after a rejection: renew the job again, and take its credit back."""
        if self.is_closed:
            return
        reservation.can_retry = False
        reservation.touch_s = 0.0  # a touch recovers a stop notice that has arrived in the meantime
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
        restart_s: float = 0.0,
    ) -> None:
        """Apply an operation that leaves the job reserved, such as a touch."""

        def reply_received(result: object) -> None:
            if isinstance(result, r.UnchangedJobs) and result.jobs:
                if not reservation.lost:  # a stop notice can precede the reply
                    self._reservation_lost(reservation)
                result = lost_reservation(reservation)
            done(result)

        if not self.is_held(reservation):
            done(lost_reservation(reservation))
        else:
            self.submit(operation, now_s, deadline_s, reply_received, restart_s=restart_s)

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
        reservation.withhold_credit()
        self._job_finished(reservation)
        reservation.report_loss(self._link.received_s)
        self._report_failure(reservation)
        if reservation.subscription is not None and reservation.may_be_running:
            reservation.subscription.on_arrival()  # a waiting consumer can claim the credit

    def _stop_notice_received(self, notice: r.StopNotice) -> None:
        """Handle the stop notice that a reserved job was cancelled, or has exceeded its time limit.

        A cancelled job stays reserved until the program finishes it. After a time limit, the
        reservation has already ended. A stop notice can be lost with a connection, so the client
        touches its jobs after it has reconnected (`core.py`).
        """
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
        keys = [(job.id, job.token) for job in jobs if (job.id, job.token) not in self._undecided]
        self._release([key for key in keys if key not in self.reservations])

    def _release(self, keys: list[operations.JobAndToken]) -> None:
        for key in keys:
            self.reservations.pop(key, None)
        for batch in _batches(keys):
            self._enqueue(operations.Release(batch, is_unfinished=True))
