"""The Twisted client: each call returns a Deferred.

Generated from `asynchronous.py` by `python -m tools.generate_clients`. Do not edit.

>>> from twisted.internet.task import react
>>> from raftd.client import TwistedClient
>>> async def work(reactor):
...     queue = TwistedClient()  # connects to $RAFTD_URL, or to the node on this machine
...     queue.startService()  # or queue.setServiceParent(application)
...     await queue.put("mail", "hello")
...     job = await queue.reserve("mail", timeout=10)
...     print(job.text)
...     await job.delete()
...     await queue.stopService()
>>> react(work)  # doctest: +IGNORE_EXCEPTION_DETAIL
Traceback (most recent call last):
SystemExit: 0
"""

from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from contextlib import suppress
from functools import partial
from typing import Self, Unpack

from msgspec import UNSET
from twisted.internet.defer import Deferred

from raftd.client.calls import arguments, checkpoints, children, workflows
from raftd.client.calls import jobs as job_calls
from raftd.client.calls import puts as put_calls
from raftd.client.calls import schedules as schedule_calls
from raftd.client.calls import tubes as tube_calls
from raftd.client.calls import workers as worker_calls
from raftd.client.calls.arguments import Body, Key, milliseconds
from raftd.client.calls.attempts import RequestWait, TaskAttempt
from raftd.client.calls.base import Call, Page
from raftd.client.calls.erasure import PAUSE_S, ErasureScans
from raftd.client.calls.put_options import (
    KeyedOptions,
    PutOptions,
    UniqueOptions,
    check_options,
    show_options,
)
from raftd.client.calls.tracing import ProcessSpan, may_trace, trace_put
from raftd.client.calls.tubes import KickState, Policies
from raftd.client.calls.workflows import Successor
from raftd.client.drivers.handles import JobHandle, SubscriptionHandle, raise_error
from raftd.client.drivers.twisted import (
    TwistedDriver,
    TwistedSubscription,
    as_deferred,
    as_deferred_list,
)
from raftd.client.errors import (
    NO_ROOM_ERRORS,
    NotAuthorized,
    OutcomeUnknown,
    TimedOut,
    Unreachable,
)
from raftd.client.results import (
    CheckpointInfo,
    ErrorStats,
    GroupStats,
    JobInfo,
    JobResult,
    ScheduleInfo,
    Stats,
    Step,
    StepValues,
    UniquePutResult,
    WorkerInfo,
)
from raftd.client.retry import Duration
from raftd.client.verdicts import VERDICTS
from raftd.common.errors import RaftdError
from raftd.protocol.schema import operations as o
from raftd.protocol.schema import replies as r
from raftd.protocol.schema.figures import Figures
from raftd.protocol.schema.operations import Action, QueuedState, Selection
from raftd.protocol.schema.search import SearchOutcome, SearchState
from raftd.protocol.schema.worker_ids import NO_WORKER
from raftd.protocol.wire.policy_document import PolicyDocument, TubePolicy
from raftd.protocol.wire.schedule_document import ScheduleDocument


class TwistedJob(JobHandle["TwistedClient"]):
    """A reserved job.

    When used as a context manager, the job is deleted on success, marked as failed on an exception,
    and released if the caller is interrupted. If the same client is interrupted in the job again,
    the attempt fails. `raftd.work.Retry` and the other exceptions of `raftd.work` finish the job as
    in a worker function, and do not propagate.

    Until the job is finished, the client renews its reservation automatically. Methods that modify
    the job raise LostReservation if the reservation has expired.

    With `wait=False`, a method that finishes the job returns without waiting for the commit. The
    client retries until a node replies, and reports the result to `on_finished`."""

    def delete(
        self,
        result: Body = b"",
        *,
        json: object = UNSET,
        put: Iterable[Successor] = (),
        wait: bool = True,
    ) -> Deferred[list[int] | None]:
        """Delete the job to mark it as finished.

        `result`, or `json` encoded as JSON, is stored temporarily, unless `retain_s` of the tube
        is 0. Raises TooLarge, and keeps the job, if the result is larger than a job can
        be. Raises OverQuota or TubeFull if there is no room for the result. The job then stays
        reserved, but with `wait=False`, the attempt fails.

        The successors in `put`, up to 1,000, are created in the same atomic operation, and their
        ids are returned. If it is rejected, the job stays reserved. The attempt then fails if
        `wait` is false, or if the `with` block does not finish the job. The call waits up to 10
        seconds for space or quota before it raises TubeFull or OverQuota, and a failure that
        follows only postpones the job."""
        stored = arguments.result(result, json)
        reservation = self._reservation
        reservation.needs_successors, reservation.lacks_room = bool(put), False
        if put and (puts := workflows.to_puts(put)):
            return self._delete_and_put(puts, stored, wait)
        read = reservation.find_read_signals()
        delete = o.Delete(self._jobs, stored, None, reservation.unsent, read)
        call: Call[list[int] | None] = job_calls.change_reserved(reservation, delete, wait)
        return self._call(call)

    @as_deferred
    async def _delete_and_put(
        self, puts: list[o.Put], result: bytes, wait: bool
    ) -> list[int] | None:
        reservation = self._reservation
        room = RequestWait(TaskAttempt(self.id, reservation.limit_s))
        while True:
            call = trace_put(workflows.delete_and_put(self.key, puts, result, reservation, wait))
            try:
                return await self._call(call)
            except NO_ROOM_ERRORS as error:
                delay_s = room.find_delay_s(error, self._client._now_s)
                if delay_s is None or not workflows.can_wait(reservation, puts, error):
                    reservation.lacks_room = True
                    raise
            except NotAuthorized as error:
                raise NotAuthorized(f"{error}; {workflows.SUCCESSOR_ROLE}") from None
            await self._sleep(delay_s)

    def _sleep(self, seconds: float) -> Deferred[None]:
        return self._client._sleep(seconds)

    def put_sibling(
        self,
        tube: str,
        body: Body | None = None,
        *,
        json: object = UNSET,
        **options: Unpack[KeyedOptions],
    ) -> Deferred[int]:
        """Add a child to this job's parent, and return its id. The arguments are those of `put`.

        Pass a `key`, so that a retry of this job does not add the child again. If this job has no
        parent, for example because that has expired, the new job has none either."""
        body = arguments.body("body", body, json)
        with TaskAttempt(self.id).activate():
            call = children.put(self.parent, tube, body, options)
        return self._call(call)

    @as_deferred
    async def child_results(self, *, partial: bool = False) -> list[JobResult]:
        """Return the results of this job's children, in id order. Raises NotFound.

        Raises ResultGone if a child has ended without success, or if its result is missing. With
        `partial`, such children are omitted."""
        results: list[JobResult] = []
        after: int | None = 0
        while after is not None:
            page, after = await self._call(workflows.child_results(self.id, after, partial))
            results += page
        return results

    def release(
        self, delay: Duration = 0, priority: int | None = None, *, wait: bool = True
    ) -> Deferred[None]:
        """Requeue the job after `delay` seconds, without counting a failed attempt."""
        return self._apply(job_calls.release(self._jobs, delay, priority), wait)

    def snooze(self, delay: Duration, *, wait: bool = True) -> Deferred[None]:
        """Postpone the job by `delay` seconds, without counting a failed attempt.

        Unlike `release(0)`, `snooze(0)` lets other jobs run if the job keeps coming back."""
        return self._apply(job_calls.snooze(self._jobs, delay), wait)

    def fail(
        self,
        error: BaseException | str = "",
        delay: Duration = job_calls.NO_DELAY,
        *,
        unless_backoff: bool = False,
        default_backoff: bool = False,
        traceback: str | None = None,
        wait: bool = True,
    ) -> Deferred[None]:
        """Report a failed attempt, and return the job to the queue after `delay` seconds.

        If `delay` is 0 or `unless_backoff` is true, the tube's backoff policy, if any, overrides
        `delay`. Without `delay`, that policy applies, or else the default backoff: from the second
        failure on, or with `default_backoff` from the first.

        `error` is stored with the job, and so is `traceback`, by default that of the exception."""
        delay_ms = milliseconds("delay", delay)
        operation = o.Fail(
            self._jobs,
            delay_ms,
            arguments.error(error),
            bool(unless_backoff) or (delay is not job_calls.NO_DELAY and not delay_ms),
            bool(default_backoff),
            arguments.traceback(error, traceback),
        )
        return self._apply(operation, wait)

    def bury(
        self,
        error: BaseException | str = "",
        priority: int | None = None,
        *,
        traceback: str | None = None,
        wait: bool = True,
    ) -> Deferred[None]:
        """Bury the job until it is kicked. `error` and `traceback` are stored as in `fail`."""
        failure = arguments.error(error), arguments.traceback(error, traceback)
        return self._apply(o.Bury(self._jobs, arguments.priority(priority), *failure), wait)

    def dead_letter(
        self, error: BaseException | str = "", *, traceback: str | None = None, wait: bool = True
    ) -> Deferred[None]:
        """Move the job to the dead letter tube, or bury it if none is configured."""
        failure = arguments.error(error), arguments.traceback(error, traceback)
        return self._apply(o.DeadLetter(self._jobs, *failure), wait)

    def touch(self) -> Deferred[None]:
        """Renew the reservation, resetting its time to run. The client does this automatically."""
        return self._apply(o.Touch(self._jobs), wait=True)

    def _apply(self, operation: o.Operation, wait: bool) -> Deferred[None]:
        return self._call(job_calls.change_reserved(self._reservation, operation, wait))

    def _call[T](self, call: Call[T]) -> Deferred[T]:
        return self._client._call(call)

    async def __aenter__(self) -> Self:
        try:
            if may_trace():
                self._spans += (span := ProcessSpan(self),)
                span.__enter__()
            return self
        except BaseException:  # the caller was interrupted, and the block will not run
            self._client._release_if_held(self._reservation)
            raise

    async def __aexit__(self, kind: object, error: BaseException | None, trace: object) -> bool:
        try:
            try:
                if (operation := self._end_block(error)) is not None:
                    await self._apply(operation, wait=True)
            except Exception as problem:  # no kind of error may replace that of the block
                if self._must_raise(problem, error):
                    raise
                self._client._release_if_held(self._reservation)
            return isinstance(error, VERDICTS)
        except BaseException:  # the job is not renewed after its block, whatever has happened
            self._client._release_if_held(self._reservation)
            raise


class TwistedJobs(SubscriptionHandle["TwistedClient", TwistedSubscription]):
    """An iterator over a subscription's jobs, in order of arrival. Several consumers can share it.

    After `stop`, or when the object is no longer referenced, jobs that no consumer has received are
    released. If a consumer is interrupted or cancelled, they are released too, and the subscription
    pauses until a consumer asks for the next job."""

    @as_deferred
    async def get(self, timeout: Duration | None = None) -> TwistedJob:
        """Wait for the next job. Raises the built-in TimeoutError after `timeout` seconds.

        Raises Unreachable after `stop` or if the client is closed."""
        timeout_s = None if timeout is None else milliseconds("timeout", timeout) / 1000
        return await self._client._next(self._subscription, TwistedJob, timeout_s) or raise_error(
            Unreachable("the subscription has ended")
        )

    def get_nowait(self) -> TwistedJob | None:
        """Return the next prefetched job, or None. Raises Unreachable if the client is closed."""
        return self._client._take(self._subscription, TwistedJob)

    def __aiter__(self) -> Self:
        return self

    @as_deferred
    async def __anext__(self) -> TwistedJob:
        try:
            return await self._client._next(self._subscription, TwistedJob) or raise_error(
                StopAsyncIteration()
            )
        except BaseException:  # the loop ends, but the traceback still refers to this object
            self._client._suspend(self._subscription)
            raise


class TwistedParentJob(children.ParentHandle["TwistedClient"]):
    """A parent job, as a context manager. Entering the block puts the job, and leaving closes it.

    If the block raises an exception, the parent is not closed: it never runs, and is removed after
    its timeout. Its children still run, unless you cancel the parent."""

    @as_deferred
    async def put(
        self,
        tube: str,
        body: Body | None = None,
        *,
        json: object = UNSET,
        wait: bool = True,
        **options: Unpack[KeyedOptions],
    ) -> int:
        """Put a child, and return its id. See the client's `put` for the arguments.

        With `wait=False`, return 0 without waiting for the commit. If such a put fails, later calls
        and the end of the block raise its error, and the parent is not closed."""
        encoded = arguments.body("body", body, json)
        call = children.put(self._check(), tube, encoded, options)
        if wait:
            return await self._client._call(call)
        self._client._submit(call, self._track(call, len(encoded)))
        if self._is_full:
            await self._wait_for_puts()
        elif self._client._must_yield:
            await self._client._sleep(0)
        return 0

    @as_deferred
    async def put_many(
        self,
        tube: str,
        bodies: Iterable[Body] | None = None,
        *,
        json: Iterable[object] | None = None,
        **options: Unpack[KeyedOptions],
    ) -> list[int]:
        """Put any number of children, in batches of up to 1,000. Return their ids."""
        ids: list[int] = []
        encoded = arguments.bodies(bodies, json)
        for call in children.put_in_batches(self._check(), tube, encoded, options):
            ids += await self._client._call(call)
        return ids

    def parent(
        self,
        tube: str,
        body: Body | None = None,
        *,
        json: object = UNSET,
        timeout: Duration = 3600,
        **options: Unpack[KeyedOptions],
    ) -> TwistedParentJob:
        """Return a context manager for a child that is itself a parent."""
        id = self._check()
        return self._client.parent_job(tube, body, json=json, timeout=timeout, parent=id, **options)

    @as_deferred
    async def _wait_for_puts(self) -> None:
        if self._pending:
            await self._client._call(job_calls.flush())

    async def __aenter__(self) -> Self:
        self.id = await self._client._call(trace_put(self._opening))
        return self

    async def __aexit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        if error is None:
            await self._wait_for_puts()
            await self._client.close_parent(self._check())


class TwistedClient(TwistedDriver):
    """A client for the cluster at `url`, or at `$RAFTD_URL`.

    Each duration is a number of seconds or a timedelta.

    A call times out after `timeout` seconds; a reserve adds its own timeout to this limit.
    The default timeout restarts with each reply to an earlier call.
    Calls raise Unreachable, TimedOut, OutcomeUnknown or Refused, all subclasses of RaftdError.

    If the process is stalled for `silence_limit` seconds (default: 30, minimum: 5), the client is
    disconnected and loses its reservations. A client that sets the limit also has that long, up to
    60 seconds, to reconnect after the loss of its node. The limit does not delay the detection of
    a process that has exited while it was connected."""

    def connect(self, timeout: Duration = 10) -> Deferred[None]:
        """Wait until the client is connected. Raises Unreachable after `timeout` seconds.

        This is optional, because other calls also wait for a connection."""
        return self._call(self._connect_call(timeout))

    @show_options(PutOptions)
    def put(
        self,
        tube: str,
        body: Body | None = None,
        *,
        json: object = UNSET,
        **options: Unpack[PutOptions],
    ) -> Deferred[int]:
        """Put a job whose body is `body`, or `json` encoded as JSON, and return its id.

        The job becomes ready after `delay` seconds or at the time `run_at`. `ttr` and `priority`
        default to the values in the tube's policy, or 60 seconds and 65,536. `key` is an
        idempotency key: repeating the put returns the id of the original job. A key lasts for an
        hour, and for at least five minutes if memory is short.

        `headers` are text that accompanies the job. An attempt fails after running for
        `time_limit` seconds, which defaults to the value in the tube's policy.

        The job expires if it has not started after `ttl` seconds. Each tube in `copy_to` receives
        a copy in the same atomic operation. With `only_existing`, tubes that do not exist are
        skipped, and NotFound is raised if none of them exists.

        The groups of a tube are served in turn, and its policy can limit or order each `group`.
        The job is a child of the job `parent`. Raises NotFound if that job no longer waits."""
        checked = check_options(options, PutOptions)
        body = arguments.body("body", body, json)
        return self._call(trace_put(put_calls.put_one(tube, body, checked)))

    @show_options(UniqueOptions)
    def put_unique(
        self,
        tube: str,
        body: Body | None = None,
        unique: Key = "",
        *,
        json: object = UNSET,
        **options: Unpack[UniqueOptions],
    ) -> Deferred[UniquePutResult]:
        """Put a job, unless the tube has a job with the same `unique` key.

        Return the id of the job and whether it is new. The key prevents duplicates until its job is
        deleted or dead (or first reserved, with `until="reserved"`), but for no longer than
        `unique_for` seconds. See `put` for the other arguments.

        With `replace`, a waiting job keeps its id and receives the body and options of this put.
        Its delay ends at most `max_delay` seconds after the first put. If the job is reserved, a
        new job takes the key, and waits until the reserved job has ended."""
        checked = check_options(options, UniqueOptions)
        checked["unique"] = unique
        body = arguments.body("body", body, json)
        return self._call(trace_put(put_calls.put_unique(tube, body, checked)))

    @show_options(PutOptions)
    @as_deferred
    async def put_many(
        self,
        tube: str,
        bodies: Iterable[Body] | None = None,
        *,
        json: Iterable[object] | None = None,
        **options: Unpack[PutOptions],
    ) -> list[int]:
        """Put up to 1,000 jobs atomically and return their ids. See `put` for the arguments.

        Copies count toward this limit. Raises Refused for more jobs; split them into several calls.
        """
        checked = check_options(options, PutOptions)
        encoded = list(arguments.bodies(bodies, json))
        return await self._call(trace_put(put_calls.put(tube, encoded, checked))) if encoded else []

    def parent_job(
        self,
        tube: str,
        body: Body | None = None,
        *,
        json: object = UNSET,
        timeout: Duration = 3600,
        parent: int = 0,
        **options: Unpack[KeyedOptions],
    ) -> TwistedParentJob:
        """Return a context manager that puts a parent job, to which the block adds children.

        The job becomes ready when the block and all children have ended. It is removed if the block
        has not succeeded within `timeout` seconds. See `put` for the other arguments."""
        body = arguments.optional_body(body, json)
        return TwistedParentJob(self, workflows.open_parent(tube, body, timeout, parent, options))

    def open_parent(
        self,
        tube: str,
        body: Body | None = None,
        *,
        json: object = UNSET,
        timeout: Duration = 3600,
        parent: int = 0,
        **options: Unpack[KeyedOptions],
    ) -> Deferred[int]:
        """Put a parent job without a `with` block, and return its id. See `parent_job`.

        Add children with `put(..., parent=id)`, and then call `close_parent`."""
        body = arguments.optional_body(body, json)
        call = workflows.open_parent(tube, body, timeout, parent, options)
        return self._call(trace_put(call))

    def close_parent(self, id: int) -> Deferred[None]:
        """Let a parent job become ready when its children have ended. Raises NotFound."""
        return self._call(workflows.close_parent(id))

    @as_deferred_list
    async def child_results(self, id: int, *, partial: bool = False) -> AsyncIterator[JobResult]:
        """Return the results of a parent's children in id order, reading in batches.

        Call this before you delete the parent. Raises NotFound. Raises ResultGone if a child has
        ended without success, or if its result is missing. With `partial`, such children are
        omitted."""
        after: int | None = 0
        while after is not None:
            page, after = await self._call(workflows.child_results(id, after, partial))
            for result in page:
                yield result

    def send_signal(
        self,
        id: int,
        name: str,
        *,
        json: object = UNSET,
        repeats: bool = False,
        key: Key | None = None,
    ) -> Deferred[bool]:
        """Send the signal `name` to a job, which may wait for it now or later. Raises NotFound.

        Without the value `json`, the wait ends as at its timeout. Return False if
        another value or the timeout came first, or if the job has ended.

        With `repeats`, the signal is a mailbox, to which each value is appended. A send that
        repeats the `key` of a recent one stores nothing, and returns True."""
        body = arguments.optional_body(None, json)
        return self._call(checkpoints.send_signal(id, name, body, repeats, key))

    def replace_signal(
        self, id: int, name: str, *, json: object, number: int = 1
    ) -> Deferred[None]:
        """Replace the value of a signal of a dead or buried job. Raises NotFound.

        `number` selects a value of a mailbox, and counts from 1."""
        body = arguments.optional_body(None, json)
        return self._call(checkpoints.replace_signal(id, name, body, number))

    @as_deferred
    async def read_step(
        self, id: int, name: str, *, after: int = 0, timeout: Duration | None = 0
    ) -> StepValues[bytes]:
        """Return the values of a job's step after the first `after`, as JSON. Raises NotFound.

        With `after=-1`, return only the newest. If there is none, wait up to `timeout` seconds for
        one. After the job's end, only the last value of a step with `keep=True` remains."""
        timeout_s = None if timeout is None else arguments.milliseconds("timeout", timeout) / 1000
        found = await self._call(checkpoints.read_step(id, name, after))
        if not (found.values or found.has_ended or timeout_s == 0):
            with suppress(TimedOut):
                await self._call(checkpoints.wait_for_step(id, name, after, timeout_s))
            found = await self._call(checkpoints.read_step(id, name, after))
        values, total = list(found.values or ()), found.total
        while found.values and found.after < total:
            found = await self._call(checkpoints.read_step(id, name, found.after))
            values += found.values or ()
        return StepValues(values, found.after, found.has_ended)

    def checkpoints(self, id: int) -> Deferred[list[CheckpointInfo]]:
        """Return the values that the steps of a job have stored, oldest first. Raises NotFound.

        If the job has ended and its tube has a `history`, their names and times remain."""
        return self._paginate(partial(checkpoints.read, id, includes_history=True), 0)

    @as_deferred
    async def reserve(
        self, *tubes: str, timeout: Duration | None = None, takes_turns: bool = False
    ) -> TwistedJob | None:
        """Reserve the ready job with the highest priority.

        Within a priority, the oldest job of the `tubes` comes first. With `takes_turns`, the tubes
        take turns instead.

        If no job is ready, wait up to `timeout` seconds, or indefinitely if `timeout` is None.
        Return None if the timeout expires."""
        reserve = partial(self.reserve_many, count=1, timeout=timeout, takes_turns=takes_turns)
        # One expression, so that no interruption can separate the job from the caller.
        return (*await reserve(*tubes), None)[0]

    @as_deferred
    async def reserve_many(
        self, *tubes: str, count: int, timeout: Duration | None = None, takes_turns: bool = False
    ) -> list[TwistedJob]:
        """Reserve up to `count` ready jobs (at most 1,000), in the order of `reserve`.

        If no job is ready, wait up to `timeout` seconds for one. Fewer jobs are returned if
        their bodies exceed 1 MiB in total."""
        wanted = arguments.tubes(tubes)
        max_jobs = arguments.count("count", count, job_calls.MAX_RESERVE_COUNT)
        jobs: list[r.Job] = []
        batch: list[r.Job] = []
        step: Call[list[r.Job]] | None = job_calls.reserve(wanted, max_jobs, timeout, takes_turns)
        try:
            try:
                while step is not None and (batch := await self._call(step)):
                    jobs += batch
                    step = job_calls.reserve_more(wanted, max_jobs, jobs, takes_turns)
            except RaftdError:
                if not jobs:
                    raise
            return [TwistedJob(self, each) for each in self._claim_reservations(jobs, wanted)]
        except BaseException:
            if batch or jobs:  # the caller was interrupted
                self._return_jobs(jobs + batch)
            raise

    def jobs(
        self,
        *tubes: str,
        prefetch: int = 1,
        concurrency: int = 1,
        auto_start: bool = True,
        takes_turns: bool = True,
    ) -> TwistedJobs:
        """Subscribe to the given tubes.

        The most urgent job comes first, and the tubes take turns within a priority. With
        `takes_turns=False`, they are emptied in the listed order, regardless of priorities.

        Up to `prefetch` jobs are reserved at a time. Finishing a job makes room for the next.

        `concurrency` is the number of jobs that the program processes at the same time. The client
        increases this value if more jobs are in progress. If the program crashes, the cluster
        counts a failed attempt for that many jobs, but not for jobs that were only prefetched.

        The time limit of a job starts when the program receives it. If your program queues jobs
        internally, pass `auto_start=False` and call the job's `start` method. The program receives
        no job whose time to live has elapsed; check `expired` before you start a queued job."""
        valid = job_calls.check_subscription(arguments.tubes(tubes), prefetch, concurrency)
        subscription = self._new_subscription(valid.tubes, valid.credit, valid.concurrency)
        subscription.auto_start, subscription.takes_turns = auto_start, bool(takes_turns)
        try:
            self._invoke(self._subscribe, subscription)
            return TwistedJobs(self, subscription)
        except BaseException:  # the caller was interrupted
            self._unsubscribe(subscription)
            raise

    def delete(
        self,
        id: int,
        token: int = 0,
        result: Body = b"",
        *,
        json: object = UNSET,
        put: Iterable[Successor] = (),
    ) -> Deferred[list[int] | None]:
        """Delete a job that is not reserved, or the job that was reserved with `token`.

        The `result` or `json` of a reserved job is stored unless `retain_s` of its tube is 0.
        If no job matches, raises NotFound, or LostReservation if `token` was given.

        With a token, `put` creates successors atomically, and their ids are returned."""
        (job,), stored = arguments.job(id, token), arguments.result(result, json)
        return self._call(workflows.delete(job, put, stored))

    def release(
        self, id: int, token: int, delay: Duration = 0, priority: int | None = None
    ) -> Deferred[None]:
        """Release the job that was reserved with this token. Raises LostReservation."""
        operation = job_calls.release(arguments.job(id, token), delay, priority)
        return self._call(job_calls.change(operation))

    def bury(
        self, id: int, token: int, error: str = "", priority: int | None = None
    ) -> Deferred[None]:
        """Bury the job that was reserved with this token. Raises LostReservation."""
        operation = o.Bury(
            arguments.job(id, token), arguments.priority(priority), arguments.error(error)
        )
        return self._call(job_calls.change(operation))

    def dead_letter(self, id: int, token: int, error: str = "") -> Deferred[None]:
        """Dead-letter the job that was reserved with this token. Raises LostReservation."""
        operation = o.DeadLetter(arguments.job(id, token), arguments.error(error))
        return self._call(job_calls.change(operation))

    def delete_many(self, ids: Iterable[int | JobInfo]) -> Deferred[int]:
        """Delete the jobs that exist and are not reserved, in batches. Return their number."""
        return self._count_changes(job_calls.delete_many(ids))

    def cancel(self, id: int) -> Deferred[None]:
        """Cancel a job. Raises NotFound.

        A job that is not reserved is removed at once. A reserved job is marked, and its worker is
        notified. If the worker then deletes the job, it counts as done; otherwise it is removed. A
        job whose steps have begun first cleans up, even if it is dead."""
        operation = o.CancelJobs([arguments.whole_number("id", id)])
        return self._call(job_calls.change(operation, "has ended or does not exist"))

    def cancel_many(self, ids: Iterable[int | JobInfo]) -> Deferred[int]:
        """Cancel the jobs that exist, in batches. Return their number. See `cancel`."""
        return self._count_changes(job_calls.cancel_many(ids))

    @as_deferred
    async def _count_changes(self, steps: list[Call[int]]) -> int:
        count = 0
        for step in steps:
            count += await self._call(step)
        return count

    def kick(self, tube: str, count: int = 1, state: KickState = "") -> Deferred[int]:
        """Make up to `count` jobs in the state `buried` or `delayed` ready. Return their number.

        Without a `state`, kick buried jobs, or delayed jobs if no job is buried."""
        return self._call(tube_calls.kick(tube, count, state))

    def kick_job(self, id: int) -> Deferred[None]:
        """Make a buried or delayed job ready. Raises NotFound, also if it waits for other jobs."""
        operation = o.KickJobs([arguments.whole_number("id", id)])
        problem = "is not buried or delayed, waits for other jobs, or does not exist"
        return self._call(job_calls.change(operation, problem))

    def peek(
        self, id: int | None = None, *, tube: str = "", unique: Key | None = None
    ) -> Deferred[JobInfo | None]:
        """Return the job with this `id`, or with the key `unique` in `tube`, or None."""
        return self._call(job_calls.peek_by_id_or_key(id, tube, unique))

    def get_job(self, id: int) -> Deferred[JobInfo | None]:
        """Return a job at any point of its life, or None.

        Unlike `peek`, this also finds a job that has ended, if its tube has a `history`."""
        return self._call(job_calls.peek(id, includes_history=True))

    def get_unique(self, tube: str, key: Key) -> Deferred[JobInfo | None]:
        """Return the job with a unique key, or None.

        A job that has ended is found while its key lasts. If no job has the key now and the tube
        has a `history`, return the newest that had it."""
        return self._call(job_calls.peek_unique(tube, key, includes_history=True))

    def result(self, id: int) -> Deferred[JobResult | None]:
        """Return the result of a job, without waiting. Raises ResultGone if it is missing.

        Return None if the job is unknown or not done. If it has returned nothing, return None
        unless its tube has `retain_s`."""
        return self._call(job_calls.result(id))

    def wait(self, id: int, timeout: Duration | None = None) -> Deferred[JobResult]:
        """Wait until a job has ended, and return its outcome and result.

        Raises TimedOut after `timeout` seconds, and NotFound if the job is unknown. The wait
        continues during a failover. If the result is missing, only reading it raises ResultGone."""
        return self._call(job_calls.wait(id, timeout))

    def find(
        self,
        tube: str,
        *,
        state: SearchState = "",
        body: str = "",
        error: str = "",
        headers: Mapping[str, str] | None = None,
        origin: str = "",
        group: str = "",
        parent: int = 0,
        error_kind: str = "",
        outcome: SearchOutcome = "",
        newest_first: bool = False,
    ) -> Deferred[list[JobInfo]]:
        """Return the jobs in a tube that meet all conditions, in id order, reading in batches.

        A pattern such as `shop.*` selects all matching tubes that the user may read.

        `body` and `error` match a substring in any case. The value of a header must match exactly,
        and must not be empty. `state` is `ready`, `delayed`, `reserved`, `buried` or `dead`, which
        includes the jobs that died in the tube and were moved. `origin` selects the dead letters
        from that tube. `group` must match exactly, and `parent` selects the children of that job
        that have not ended, or its dead children if `state` is `dead`. The state `failed` is like
        `dead`, but includes buried jobs. `error_kind` is an id from `errors`.

        With an `outcome`, such as `done` or `any`, search the tube's `history` instead, in order of
        completion. `newest_first` reverses either order."""
        search = job_calls.check_search(
            tube,
            state,
            body,
            error,
            headers,
            origin,
            group,
            parent,
            error_kind,
            outcome,
            newest_first,
        )
        return self._paginate(partial(job_calls.find, search), 0)

    def peek_next(self, tube: str, state: str = "ready") -> Deferred[JobInfo | None]:
        """Return the next job in the state `ready`, `delayed` or `buried`, or None."""
        return self._call(job_calls.peek_next(tube, state))

    def declare(self, tube: str, *, temporary: bool = False) -> Deferred[bool]:
        """Declare a tube, so that it persists when empty. Return whether the declaration is new.

        A `temporary` tube is removed with its jobs once it is unused and all sessions that declared
        it have ended. Declare it again if `session` changes."""
        return self._call(tube_calls.declare(tube, temporary))

    def undeclare(self, tube: str) -> Deferred[None]:
        """Remove the declaration of a tube. Raises NotFound, or Refused if the tube has jobs."""
        return self._call(tube_calls.undeclare(tube))

    def pause(self, tube: str, seconds: Duration | None = None) -> Deferred[None]:
        """Pause reservations from a tube for `seconds`, or until `resume`. Raises NotFound."""
        return self._call(tube_calls.pause(tube, seconds))

    def resume(self, tube: str) -> Deferred[None]:
        """End the pause of a tube. Do nothing if the tube is not paused or does not exist."""
        return self._call(tube_calls.pause(tube, 0))

    def stats(self, tube: str) -> Deferred[Stats | None]:
        """Return the statistics of a tube, or None if it does not exist."""
        return self._call(tube_calls.stats(tube))

    @as_deferred
    async def figures(self, *tubes: str) -> dict[str, Figures]:
        """Return the figures of the last four to five minutes for each readable tube in `tubes`."""
        found: dict[str, Figures] = {}
        for call in tube_calls.figures(tubes):
            found |= await self._call(call)
        return found

    def errors(self, tube: str) -> Deferred[list[ErrorStats]]:
        """Return the kinds of errors in a tube in the last week, most recent failures first.

        For a pattern such as `shop.*`, return the first 100 kinds in the matching tubes."""
        return self._call(tube_calls.errors(tube))

    def groups(self, tube: str, limit: int = 20) -> Deferred[list[GroupStats]]:
        """Return up to `limit` (at most 100) of a tube's largest groups, the largest first."""
        return self._call(workflows.groups(tube, limit))

    def tubes(self, after: str = "", *, only_declared: bool = False) -> Deferred[list[Stats]]:
        """Return statistics for all tubes in name order, starting after the name `after`."""
        return self._paginate(partial(tube_calls.tubes, only_declared), after)

    def workers(self) -> Deferred[list[WorkerInfo]]:
        """Return the clients that hold jobs or wait for them in the tubes that you can read."""
        return self._paginate(worker_calls.workers, NO_WORKER)

    @as_deferred_list
    async def _paginate[Cursor, T](
        self, read: Callable[[Cursor], Call[Page[T, Cursor]]], after: Cursor
    ) -> AsyncIterator[T]:
        last: Cursor | None = after
        while last is not None:
            items, last = await self._call(read(last))
            for item in items:
                yield item

    def set_policy(
        self,
        tube: str,
        policy: PolicyDocument | Mapping[str, object] | None,
        version: int | None = None,
    ) -> Deferred[int]:
        """Set a tube's policy, or remove it if `policy` is None. Return the new version.

        `version` is the expected version of the current policy, or 0 if it must not exist.
        Raises Conflict on a version mismatch, or Refused if the policy is invalid."""
        tube = arguments.text("tube", tube)
        versions = {} if version is None else {tube: version}
        return self.set_policies({tube: policy}, versions)

    def set_policies(
        self, policies: Policies, versions: Mapping[str, int] | None = None
    ) -> Deferred[int]:
        """Set the policies of several tubes atomically. See `set_policy`."""
        return self._call(tube_calls.set_policies(policies, versions or {}))

    def policy(self, tube: str) -> Deferred[TubePolicy | None]:
        """Return the policy of a tube, or None if the tube has no policy."""
        return self._call(tube_calls.policy(tube))

    def policies(self) -> Deferred[list[TubePolicy]]:
        """Return all policies, sorted by tube name."""
        return self._paginate(tube_calls.policies, "")

    @as_deferred
    async def count_dead(
        self,
        tube: str,
        *,
        error: str = "",
        source_tube: str = "",
        older: Duration = 0,
        newer: Duration | None = None,
    ) -> tuple[int, Selection]:
        """Count the buried jobs and dead letters in a tube.

        A job is counted only if its last error contains `error`, it came from `source_tube`, and it
        has been dead or buried for at least `older` and at most `newer` seconds. Return the count
        and a selection to pass to `replay`. The selection excludes jobs that are dead-lettered or
        buried later."""
        selection = tube_calls.select_dead(tube, error, source_tube)
        part = await self._call(tube_calls.count_dead(selection, older, newer, 0))
        count = part.count
        while not part.is_done:
            part = await self._call(tube_calls.count_dead(part.which, 0, None, part.after))
            count += part.count
        return count, part.which

    @as_deferred
    async def replay(
        self, selection: Selection, action: Action = "move", to: str = ""
    ) -> tuple[int, int]:
        """Move, kick or delete the jobs that `count_dead` selected.

        The `move` action sends each job to the tube `to`, which defaults to the job's source tube.
        Return the number of jobs processed and the number skipped, for example because the
        destination tube is full. The jobs are processed in batches. No job is processed twice."""
        done = skipped = 0
        after: int | None = 0
        while after is not None:
            step = await self.replay_step(selection, action, to, after)
            done, skipped, after = done + step.done, skipped + step.skipped, step.after
        return done, skipped

    def replay_step(
        self, selection: Selection, action: Action = "move", to: str = "", after: int = 0
    ) -> Deferred[Step]:
        """Process one batch of `replay`, with jobs with ids greater than `after`."""
        return self._call(tube_calls.replay(selection, action, to, after))

    def replay_jobs(self, jobs: Iterable[JobInfo], to: str = "") -> Deferred[int]:
        """Make dead letters and buried jobs from `find` or `peek` ready. Return their number.

        Each job moves to the tube `to`, by default its source tube. Other jobs are skipped. Without
        `to`, so are jobs whose failure a parent or a dead letter task has handled."""
        return self._count_changes(tube_calls.replay_jobs(jobs, to))

    @as_deferred
    async def clear(self, tube: str, state: QueuedState) -> int:
        """Delete all `ready`, `delayed` or `buried` jobs in a tube. Return the number deleted.

        The jobs are deleted in batches. Jobs added in the meantime may also be deleted."""
        done = 0
        after: int | None = 0
        while after is not None:
            step = await self.clear_step(tube, state, after)
            done, after = done + step.done, step.after
        return done

    def clear_step(self, tube: str, state: QueuedState, after: int = 0) -> Deferred[Step]:
        """Process one batch of `clear`, with jobs with ids greater than `after`."""
        return self._call(tube_calls.clear(tube, state, after))

    @as_deferred
    async def erase(
        self,
        tubes: str,
        *,
        headers: Mapping[str, str] | None = None,
        ids: Iterable[int] | None = None,
        timeout: Duration = 60,
        dry_run: bool = False,
    ) -> int:
        """Remove jobs in every state, with all that they have left behind. Return their number.

        This selects the jobs of a tube or a pattern that have all `headers` and are among `ids`,
        and their descendants. Running jobs are cancelled first. After it has erased all that it
        can, it raises TimedOut if such a job still runs after `timeout` seconds, NotAuthorized if
        the user lacks `manage` on a tube, or RaftdError with the parents that stay, and can have
        a copy of a result. With `dry_run`, it only counts."""
        scans = ErasureScans(tubes, headers, ids, timeout, dry_run)
        while True:
            for call in scans.list_calls():
                await self._call(call)
            if not scans.must_repeat():
                return scans.done
            await self._sleep(PAUSE_S)

    def set_schedule(
        self,
        name: str,
        schedule: ScheduleDocument | Mapping[str, object] | None,
        version: int | None = None,
    ) -> Deferred[int]:
        """Create or replace a schedule, and return the new version. Pass None to remove it.

        `version` is the expected version of the current schedule, or 0 if it must not exist.
        Changing the tube of a schedule requires `version`. Raises Conflict on a version mismatch,
        or Refused if the schedule is invalid."""
        return self._call(schedule_calls.set_schedule(name, schedule, version))

    def pause_schedule(self, name: str) -> Deferred[None]:
        """Pause a schedule so that it stops creating jobs. Raises NotFound."""
        return self._call(schedule_calls.pause(name, True))

    def resume_schedule(self, name: str) -> Deferred[None]:
        """Resume a schedule from its next occurrence. Raises NotFound."""
        return self._call(schedule_calls.pause(name, False))

    def run_schedule(self, name: str) -> Deferred[int]:
        """Put a schedule's job immediately, and return its id. Raises NotFound."""
        return self._call(schedule_calls.run(name))

    @as_deferred
    async def schedule(self, name: str) -> ScheduleInfo | None:
        """Return a schedule and its state, or None if it does not exist."""
        found, _ = await self._call(schedule_calls.schedules(name, ""))
        return found[0] if found else None

    def schedules(self) -> Deferred[list[ScheduleInfo]]:
        """Return all schedules in name order. Bodies are omitted, and `body_omitted` is True."""
        return self._paginate(partial(schedule_calls.schedules, ""), "")

    @as_deferred
    async def flush(self) -> None:
        """Wait until all earlier calls have taken effect, including those with `wait=False`."""
        if self._needs_flush():
            await self._call(job_calls.flush())

    @as_deferred
    async def detach(self) -> None:
        """End the session, but keep its jobs reserved until their time to run expires.

        Other clients of the same user can finish the jobs with their tokens. Raises OutcomeUnknown
        if no node confirms the request, in which case the jobs may have been released."""
        if not isinstance(await self._end(keeps_jobs=True), r.Ended):
            raise OutcomeUnknown(
                "the detach request was not acknowledged; the jobs may have been released"
            )
