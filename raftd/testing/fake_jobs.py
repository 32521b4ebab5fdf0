"""Jobs without a cluster, for calling a worker function directly."""

from collections.abc import Callable, Iterable, Mapping
from datetime import datetime
from itertools import count
from typing import Any, cast

from msgspec import UNSET, Struct

from raftd.client.asynchronous import AsyncJob
from raftd.client.blocking import Job
from raftd.client.calls import arguments
from raftd.client.calls.arguments import Body
from raftd.client.calls.base import Call
from raftd.client.calls.puts import PRIORITY, TTR_MS
from raftd.client.core.reservations import Reservation, lost_reservation
from raftd.client.errors import Refused, ResultGone
from raftd.client.results import HasBody, JobResult
from raftd.client.retry import Duration
from raftd.client.verdicts import is_failure
from raftd.protocol.schema import operations as o
from raftd.protocol.schema import replies as r
from raftd.protocol.wire.client import ChildResultsRequest
from raftd.work.outcome import OutcomeName

#: The outcome of a job after each operation that finishes it.
OUTCOMES: dict[type, OutcomeName] = {
    o.Delete: "done",
    o.DeleteAndPut: "done",
    o.Release: "snoozed",
    o.Fail: "failed",
    o.Bury: "buried",
    o.DeadLetter: "dead-lettered",
}

_ids = count(1)


class FakePut(HasBody, Struct, frozen=True):
    """A job that a worker function has put. `delay` is in seconds."""

    tube: str
    body: bytes
    delay: float
    headers: dict[str, str]
    group: str
    parent: int


def _describe_put(put: o.Put) -> FakePut:
    (job,) = put.jobs
    delay = job.delay_ms / 1000
    return FakePut(put.tube, job.body, delay, dict(put.headers), put.group, put.parent)


class _RecordingClient:
    """The stand-in for the client of one job. It stores the operation that finishes the job."""

    def __init__(self) -> None:
        self.operation: o.Operation | None = None
        self.siblings: list[FakePut] = []
        self.child_results: list[JobResult] = []
        #: The number of children that have ended without success.
        self.failures = 0

    def apply(self, call: Call[object]) -> object:
        """Record a call, and return its result."""
        if callable(call.operation):  # the only read of a job
            if self.failures and cast(ChildResultsRequest, call.operation(0)).requires_all:
                raise ResultGone(f"{self.failures} of the children have ended without success")
            return self.child_results, None
        reservation, operation = call.reservation, cast(o.Operation, call.operation)
        if isinstance(operation, o.Put):
            self.siblings.append(_describe_put(operation))
            return call.parse(r.InsertedMany(next(_ids), 1, False))
        assert reservation is not None
        if reservation.lost:
            raise lost_reservation(reservation)
        if self.operation is not None:
            raise Refused(f"job {reservation.job.id} is already finished")
        if type(operation) in OUTCOMES:
            self.operation = operation
            if call.is_background:
                reservation.report_result(None)
        if not isinstance(operation, o.DeleteAndPut):
            return None
        ids = [next(_ids) for _ in operation.puts]
        call.parse(r.InsertedMany(ids[0], len(ids), False))  # this ends its span
        return None if call.is_background else ids

    def _post(self, step: Callable[[], object]) -> None:
        step()

    def _is_failure(self, error: BaseException, id: int) -> bool:
        return is_failure(error)

    def _release_if_held(self, reservation: Reservation) -> None:
        if self.operation is None and not reservation.lost:
            self.operation = o.Release([reservation.key])


class _Fake:
    """The members that both kinds of jobs add."""

    def __init__(self, job: r.Job, child_results: Iterable[JobResult] = ()) -> None:
        self._record = job
        self._recorder = _RecordingClient()
        self._recorder.child_results += child_results
        if job.children is not None:
            self._recorder.failures = job.children.total - job.children.done
        self._reservation = Reservation(job, (job.id, job.token), None, 0)
        cast(Any, super()).__init__(self._recorder, self._reservation)  # Job or AsyncJob

    @property
    def outcome(self) -> OutcomeName | None:
        """The outcome after a method or `with job:` has finished the job, otherwise None."""
        return OUTCOMES.get(type(self._recorder.operation))

    @property
    def result(self) -> bytes:
        """The result that was passed to `delete`."""
        return getattr(self._recorder.operation, "result", b"")

    @property
    def successors(self) -> list[FakePut]:
        """The jobs that were passed to `delete` as `put`."""
        return list(map(_describe_put, getattr(self._recorder.operation, "puts", ())))

    @property
    def siblings(self) -> list[FakePut]:
        """The jobs that were passed to `put_sibling`."""
        return self._recorder.siblings

    @property
    def error(self) -> str:
        """The error with which the job was failed, buried or dead-lettered."""
        return getattr(self._recorder.operation, "error", "")

    @property
    def delay(self) -> float:
        """The delay with which the job was snoozed, released or failed."""
        return getattr(self._recorder.operation, "delay_ms", 0) / 1000

    @property
    def progress(self) -> tuple[float, str] | None:
        """The fraction and the text of the last progress report, or None."""
        return self._reservation.progress

    @property
    def is_held(self) -> bool:
        return self._recorder.operation is None and not self._reservation.lost

    @property
    def expired(self) -> bool:
        return False

    def start(self) -> None:
        """Do nothing, because only `time_out` ends the time limit of this job."""

    def cancel(self) -> None:
        """Set `cancelled`, and call the `on_cancelled` callbacks."""
        self._reservation.report_cancel()

    def time_out(self) -> None:
        """Set `timed_out` and `lost`, and call the `on_lost` callbacks."""
        self._reservation.timed_out = True
        self._reservation.report_loss(0)


class FakeJob(_Fake, Job):
    """A `Job` that records how it was finished. Create it with `make_job`."""

    def _call[T](self, call: Call[T]) -> T:
        return cast(T, self._recorder.apply(call))


class FakeAsyncJob(_Fake, AsyncJob):
    """An `AsyncJob` with the members of `FakeJob`. Create it with `make_async_job`."""

    async def _call[T](self, call: Call[T]) -> T:
        return cast(T, self._recorder.apply(call))


def make_job(
    body: Body | None = None,
    *,
    json: object = UNSET,
    headers: Mapping[str, str] | None = None,
    attempts: int = 0,
    tube: str = "default",
    id: int | None = None,
    time_limit: Duration | None = None,
    group: str = "",
    parent: int = 0,
    children: Mapping[str, int] | None = None,
    child_results: Iterable[Body] = (),
    created_at: datetime | None = None,
    is_last_attempt: bool = False,
) -> FakeJob:
    """Return a job that needs no cluster. `attempts` is the number of earlier failed attempts.

    A parent has `child_results`, or `children`: the numbers by outcome, such as `{"dead": 1}`."""
    results = [
        JobResult(next(_ids), tube, 0, 0.0, result)
        for result in arguments.bodies(child_results, None)
    ]
    counts = None
    if children is not None or results:
        outcomes = {"done": len(results), **(children or {})}
        counts = r.Children(False, sum(outcomes.values()), 0, 0, **outcomes)
    number = next(_ids)
    job = r.Job(
        id=number if id is None else id,
        token=number,
        tube=arguments.tube(tube),
        body=b"" if body is None and json is UNSET else bytes(arguments.body("body", body, json)),
        pri=PRIORITY,
        ttr_ms=TTR_MS,
        failures=attempts,
        reserves=attempts + 1,
        headers=arguments.headers(headers),
        time_limit_ms=arguments.positive_milliseconds("time_limit", time_limit),
        group=arguments.key("group", group),
        parent=parent,
        children=counts,
        created_ms=round((created_at or datetime.now()).timestamp() * 1000),
        is_last_attempt=is_last_attempt,
        traits=arguments.traits(body),
    )
    return FakeJob(job, results)


def make_async_job(body: Body | None = None, **options: Any) -> FakeAsyncJob:
    """Return a job for an `async def` function. The arguments are those of `make_job`."""
    job = make_job(body, **options)
    return FakeAsyncJob(job._record, job._recorder.child_results)
