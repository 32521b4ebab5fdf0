"""Client-side state of reserved jobs and subscriptions."""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator
from math import inf

import msgspec

from raftd.client.core.link import log
from raftd.client.errors import LostReservation, Unreachable
from raftd.errors import RaftdError
from raftd.schema import operations
from raftd.schema import replies as r

#: Fraction of the time to run after which a reserved job is touched.
_TOUCH_FRACTION = 1 / 3
#: Seconds by which a time limit can expire earlier in the cluster than in the client.
_TIME_LIMIT_SLACK_S = 0.05

Callbacks = tuple[Callable[[], object], ...]


def lost_reservation(reservation: Reservation) -> LostReservation:
    """Return the exception for a job whose reservation has ended."""
    job = reservation.job
    if reservation.timed_out:
        return LostReservation(
            f"job {job.id} has exceeded its time limit of {job.time_limit_ms / 1000:g} s, "
            "so the attempt has failed"
        )
    return LostReservation(
        f"the reservation of job {job.id} has expired; another worker may have reserved it"
    )


def find_expired_reservations(
    keys: Iterable[operations.JobAndToken], reply: object
) -> Iterator[operations.JobAndToken]:
    """Yield the reservations that have expired according to `reply`.

    The reply lists only job ids. If `keys` contains several tokens for a job, the oldest are
    treated as expired, one for each occurrence of the id.
    """
    if isinstance(reply, r.UnchangedJobs) and reply.jobs:
        counts = Counter(reply.jobs)
        for id, token in sorted(keys):
            if counts[id]:
                counts[id] -= 1
                yield id, token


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
    #: Whether the last attempt to finish the job was rejected or had an unknown outcome.
    can_retry: bool = False
    #: Whether the program has tried a delete with successors, which a plain delete would lose.
    needs_successors: bool = False
    #: Whether `on_finished` repeats a delete for whose result the cluster has no room.
    repeats_delete: bool = False
    #: Called when the reservation is lost, unless a call that finishes the job detects the loss.
    on_lost: Callbacks = ()
    #: Time at which the time limit expires, once it has started.
    limit_s: float = inf
    #: Whether the reservation was lost because of the time limit.
    timed_out: bool = False
    cancelled: bool = False
    on_cancelled: Callbacks = ()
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

    def start_time_limit(self, now_s: float) -> None:
        self.limit_s = now_s + self.job.time_limit_ms / 1000

    def mark_lost(self, now_s: float) -> None:
        """Record the loss. The time shows its cause if the node's notice has not arrived."""
        self.lost = True
        self.timed_out |= now_s >= self.limit_s - _TIME_LIMIT_SLACK_S

    def report_loss(self, now_s: float) -> None:
        self.mark_lost(now_s)
        callbacks, self.on_lost = self.on_lost, ()
        for callback in callbacks:
            notify(callback)

    def report_cancel(self) -> None:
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

    `on_arrival` is called whenever a job is added to `ready`, when the subscription ends, and
    when the client subscribes again because the cluster has ended the session. `concurrency` is the
    number of jobs that the program is expected to process at the same time.
    """

    def __init__(
        self, tubes: list[str], prefetch: int, on_arrival: Callable[[], None], concurrency: int = 1
    ) -> None:
        self.tubes = tubes
        self.prefetch = prefetch
        self.on_arrival = on_arrival
        #: The expected number of concurrent jobs, or the observed peak if that is larger.
        self.concurrency = concurrency
        #: Whether the program queues jobs itself, so that the observed peak is ignored.
        self.is_concurrency_fixed = False
        #: Number of jobs that the program has received and not finished.
        self.delivered = 0
        #: Whether the time limit of a job starts when the program receives it.
        self.auto_start = True
        #: Jobs that have arrived, but have not been passed to the program yet.
        self.ready: deque[Reservation] = deque()
        #: Reason why the subscription has ended.
        self.error: RaftdError | None = None
        self.is_closed = False
        self.id = 0  # subscribe request id, or 0 before it is sent
        self.received = 0  # sequence number of the last pushed job
        self.unconfirmed_bytes = 0  # size of pushed jobs since the last confirmation
        #: Number of finished jobs since credit was last sent. Reducing `prefetch` can make this
        #: negative until enough jobs finish.
        self.unsent_credit = 0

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
