"""Run the ready jobs of a tube or an application in the thread of a test."""

import asyncio
import atexit
import logging
import os
import threading
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import Executor, Future, ThreadPoolExecutor
from contextlib import contextmanager, suppress
from contextvars import Context, ContextVar, copy_context
from functools import partial
from math import inf
from queue import SimpleQueue
from typing import Any, cast

import msgspec

from raftd.client import JobInfo, NotFound, internal
from raftd.client.blocking import Client, Job
from raftd.client.calls.attempts import current_attempt
from raftd.client.calls.base import Call
from raftd.client.verdicts import VERDICTS
from raftd.common.errors import RaftdError
from raftd.common.limits import MIN_ENDLESS_PAUSE_MS
from raftd.protocol.schema import checkpoint_names as names
from raftd.tasks import App
from raftd.testing.fake_jobs import OUTCOMES
from raftd.work.bridge import BridgedJob
from raftd.work.options import Functions, JobFunction, is_async
from raftd.work.outcome import Attempt, AttemptOutcome, OutcomeName
from raftd.work.reserving.burst import Burst
from raftd.work.runners.contexts import WorkerContext, call_with_variables
from raftd.work.runners.executor import runs_threads
from raftd.work.startup.lifespans import Lifespans

log = logging.getLogger("raftd.work")

#: A delay that overrides the tube's backoff, unlike 0. It elapses before the next call connects.
_SHORTEST_DELAY_S = 0.001
#: Seconds for which a run waits for threads. A thread can itself wait for the rest of the test.
_MAX_THREAD_WAIT_S = 10.0
#: Runs of one job after which its waits are assumed to be an endless loop.
_MAX_RUNS = 1_000
#: Repetitions of a step that snoozes, after which it is assumed to wait for something else.
_MAX_POLLS = 20
#: The outcomes after which a job runs again in the same pass, if it is ready.
_CONTINUED = "suspended", "cancelled"
#: Time for which a job that has exceeded its time limit stays reserved while its handler ends.
_STOP_MS = 60_000
#: The runners of `async def` handlers, by process and thread.
_runners: dict[tuple[int, int], asyncio.Runner] = {}
#: The calls that the handlers of the current `_Run` have passed to the threads of the event loop.
_thread_calls: ContextVar[list[Future[Any]]] = ContextVar("raftd_thread_calls")


class JobRun(msgspec.Struct, frozen=True):
    """An attempt of the job `id`, with the function's return value or its exception.

    After a time limit, `error` is a TimeoutError.
    """

    id: int
    outcome: OutcomeName
    result: Any
    error: BaseException | None


class _ObservedJob(Job):
    """A job that remembers how it was finished, because the function can finish it itself."""

    outcome: OutcomeName | None = None

    def _call[T](self, call: Call[T]) -> T:
        result = super()._call(call)
        self.outcome = OUTCOMES.get(type(call.operation), self.outcome)
        return result


class _ObservedAsyncJob(BridgedJob):
    """The job of an `async def` function. It records the outcome in its `_ObservedJob`."""

    _job: _ObservedJob

    async def _call[T](self, call: Call[T]) -> T:
        result = await super()._call(call)
        self._job.outcome = OUTCOMES.get(type(call.operation), self._job.outcome)
        return result


class _Executor(ThreadPoolExecutor):
    """The default executor of a shared event loop. It outlives each run, as the loop does."""

    def submit[T](self, function: Callable[..., T], /, *args: Any, **kwargs: Any) -> Future[T]:
        future = super().submit(function, *args, **kwargs)
        _thread_calls.get([]).append(future)
        return future


def run_jobs(
    url: str,
    tube: str,
    handler: Callable[[Any], Any],
    *,
    raise_errors: bool = True,
    skip_backoff: bool = False,
) -> list[JobRun]:
    """Call `handler` once for each ready job of `tube`, and finish the jobs as `raftd work` does.

    This includes the jobs that `handler` puts into the tube. A failed job is ready for the next
    call, unless it has a delay from `raftd.work.Retry` or from the tube's backoff, and
    `skip_backoff` is false. An unexpected exception fails its job and is then raised, unless
    `raise_errors` is false.

    The `async def` handlers of all calls share an event loop, so they can share a pool of
    connections. The function waits up to 10 seconds for the calls that they have left in the loop's
    threads, as with `asyncio.to_thread`. In a running loop, use `run_async_jobs`.
    """
    if is_async(handler):
        _reject_running_loop("run_async_jobs")
    return _Run(url, {tube: handler}, raise_errors, skip_backoff).run()


async def run_async_jobs(
    url: str,
    tube: str,
    handler: Callable[[Any], Any],
    *,
    raise_errors: bool = True,
    skip_backoff: bool = False,
) -> list[JobRun]:
    """Run jobs as `run_jobs` does, in the running event loop."""
    return await _Run(url, {tube: handler}, raise_errors, skip_backoff).run_async()


def run_tasks(
    url: str,
    app: App[Any],
    *,
    raise_errors: bool = True,
    skip_backoff: bool = False,
    skip_waits: bool = False,
) -> list[JobRun]:
    """Run the ready jobs of all tasks of `app`, including their successors, as `run_jobs` does.

    Like a worker, this first applies the policies and schedules, and enters the lifespan.

    A job that waits between its steps runs again if its wait ends during the call, and only its
    last run is returned. With `skip_waits`, each sleep and each timeout ends once no job is ready,
    and a step that snoozes is first repeated up to 20 times.
    """
    _reject_running_loop("run_async_tasks")
    with _connect(app, url), Lifespans(_find_runner()) as lifespans:
        app.enter_lifespan(lifespans)
        return _Run(url, app.list_handlers(), raise_errors, skip_backoff, skip_waits).run()


async def run_async_tasks(
    url: str,
    app: App[Any],
    *,
    raise_errors: bool = True,
    skip_backoff: bool = False,
    skip_waits: bool = False,
) -> list[JobRun]:
    """Run tasks as `run_tasks` does, in the running event loop."""
    with _connect(app, url):
        async with app.lifespan():
            run = _Run(url, app.list_handlers(), raise_errors, skip_backoff, skip_waits)
            return await run.run_async()


@contextmanager
def _connect(app: App[Any], url: str) -> Iterator[None]:
    """Apply the declarations of `app`, and send the puts of its tasks to `url` too."""
    app.test_url = url
    try:
        app.apply()
        yield
    finally:
        vars(app).pop("test_url", None)


def _reject_running_loop(alternative: str) -> None:
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return
    raise RuntimeError(f"an event loop is running; use `await {alternative}(...)`")


def _find_runner() -> asyncio.Runner:
    """Return the runner of this thread. It does not replace the thread's current event loop."""
    if (key := (os.getpid(), threading.get_ident())) not in _runners:
        _runners[key] = asyncio.Runner(loop_factory=asyncio.new_event_loop)
        _runners[key].get_loop().set_default_executor(_Executor(thread_name_prefix="asyncio"))
    return _runners[key]


@contextmanager
def _join_threads() -> Iterator[None]:
    """Wait for the calls that the handlers in the block have left in the loop's threads.

    The loop runs meanwhile, because a call can need it. The threads of a lifespan can run for as
    long as the lifespan is open, so they are not included.
    """
    calls: list[Future[Any]] = []
    previous = _thread_calls.set(calls)
    try:
        yield
    finally:
        _thread_calls.reset(previous)
        if not all(call.done() for call in calls):
            _find_runner().run(_wait_for_calls(calls))


async def _wait_for_calls(calls: list[Future[Any]]) -> None:
    ended = asyncio.gather(*map(asyncio.wrap_future, calls), return_exceptions=True)
    await asyncio.wait([ended], timeout=_MAX_THREAD_WAIT_S)
    if not ended.done():
        log.warning("calls of handlers are still running in threads after %g s", _MAX_THREAD_WAIT_S)


@atexit.register
def _close_runners() -> None:
    for (pid, _), runner in _runners.items():
        if pid == os.getpid():
            runner.close()


class _Run:
    """A single pass over the ready jobs of the tubes in `handlers`."""

    def __init__(
        self,
        url: str,
        handlers: Functions,
        raise_errors: bool,
        skip_backoff: bool,
        skip_waits: bool = False,
    ) -> None:
        self._url = url
        self._handlers = handlers
        self._raise_errors = raise_errors
        self._skip_backoff = skip_backoff
        self._skip_waits = skip_waits
        self._runs: dict[int, JobRun] = {}
        self._run_counts: Counter[int] = Counter()
        #: The jobs that wait for a step that has snoozed, and their fruitless runs in a row.
        self._polls: Counter[int] = Counter()

    def run(self) -> list[JobRun]:
        with _join_threads(), Client(self._url) as client:
            for attempt, handler in self._reserve(client):
                if is_async(handler):
                    call = _call_in_task(attempt, handler, WorkerContext().copy())
                    _find_runner().run(call, context=copy_context())
                else:
                    WorkerContext().copy().run(attempt.call, handler)
                self._runs[attempt.job.id] = self._finish(attempt)
        return list(self._runs.values())

    async def run_async(self) -> list[JobRun]:
        with Client(self._url) as client:
            for attempt, handler in self._reserve(client):
                if is_async(handler):
                    await _call_in_task(attempt, handler, WorkerContext().copy())
                else:
                    WorkerContext().copy().run(attempt.call, handler)
                self._runs[attempt.job.id] = self._finish(attempt)
        return list(self._runs.values())

    def _reserve(self, client: Client) -> Iterator[tuple[Attempt, JobFunction]]:
        """Yield each ready job once, and again after each of its waits and for its cleanup."""
        internal.run_in_core(client, lambda core, _: setattr(core, "stop_ms", _STOP_MS))
        while True:
            burst = Burst(client, list(self._handlers), trusts_others=False)
            while (job := burst.reserve()) is not None:
                has_run = job.id in self._runs and self._runs[job.id].outcome not in _CONTINUED
                if has_run and not 0 < self._polls[job.id] <= _MAX_POLLS:
                    burst.set_aside(job)  # closing the client releases it
                    continue
                self._run_counts[job.id] += not self._polls[job.id]
                if self._run_counts[job.id] > _MAX_RUNS:
                    raise RuntimeError(f"job {job.id} has not ended after {_MAX_RUNS:,} waits")
                observed = _ObservedJob(client, internal.find_reservation(job))
                (attempt := Attempt(observed, self._handlers)).prepare(self._handlers[job.tube])
                yield attempt, self._handlers[job.tube]
            if not (self._skip_waits and (self._end_polls(client) or self._end_first_wait(client))):
                break
        self._end_polls(client, inf)  # for the next pass

    def _end_polls(self, client: Client, limit: float = _MAX_POLLS) -> bool:
        """Make the jobs that wait for a poll ready. Return False if there are none."""
        ids = [id for id, count in self._polls.items() if count <= limit]
        for id in ids:
            with suppress(NotFound):
                client.kick_job(id)
        return bool(ids)

    def _end_first_wait(self, client: Client) -> bool:
        """End the sleep or timeout that is due first. Return False if there is none."""
        waits = [
            (job.left, job.id, name)
            for tube in self._handlers
            for job in client.find(tube, state="delayed")
            if job.left * 1000 < MIN_ENDLESS_PAUSE_MS and (name := _find_timer(job))
        ]
        if waits:
            client.send_signal(*min(waits)[1:])
            for id, count in self._polls.items():  # they may be waiting for that job
                self._polls[id] = min(count, _MAX_POLLS)
        return bool(waits)

    def _finish(self, attempt: Attempt) -> JobRun:
        attempt.conclude(retry_delay_s=0)
        if self._skip_waits and attempt.state.is_polling:
            self._polls[attempt.job.id] += 1
        else:
            del self._polls[attempt.job.id]
        if self._skip_backoff and attempt.outcome.name == "failed":
            attempt.outcome = AttemptOutcome("failed", attempt.outcome.error, _SHORTEST_DELAY_S)
        try:
            return _report(attempt, self._raise_errors)
        finally:
            if self._skip_backoff and attempt.reservation.until_ms:  # a step has its own backoff
                with suppress(NotFound):
                    internal.find_client(attempt.job).kick_job(attempt.job.id)


def _find_timer(job: JobInfo) -> str:
    """Return the name of the sleep or timeout that ends the job's delay, or ""."""
    awaited = map(names.parse, (job.awaits, *job.other_awaits))
    timers = {names.DEADLINE, names.SIGNAL}
    for each in awaited:
        if each.prefix == names.STEP:  # the delay is a poll's, so a signal may have no timeout
            timers.discard(names.SIGNAL)
        elif each.prefix != names.RESULT:
            return each.name if each.prefix in timers else ""
    return ""


def _report(attempt: Attempt, raise_errors: bool) -> JobRun:
    job = cast(_ObservedJob, attempt.job)
    attempt.log_outcome(_commit(attempt))
    error = attempt.error
    is_stopped = isinstance(error, asyncio.CancelledError) and (job.lost or job.cancelled)
    is_expected = is_stopped or isinstance(error, VERDICTS)
    # Exceptions such as KeyboardInterrupt and those of `pytest.fail` always end the test.
    is_tolerated = not raise_errors and isinstance(error, Exception | SystemExit)
    if error is not None and not (is_expected or is_tolerated):
        raise error
    if job.timed_out and attempt.outcome.name == "failed":
        error = TimeoutError(attempt.outcome.error)
    outcome = job.outcome if attempt.is_job_finished and attempt.error is None else None
    if attempt.reservation.is_cleaning_up and attempt.outcome.name == "done":
        outcome = "cancelled"
    return JobRun(job.id, outcome or attempt.outcome.name, attempt.value, error)


async def _call_in_task(attempt: Attempt, handler: JobFunction, context: Context) -> None:
    """Run `handler` in its own task, so that a cancellation that it causes spares the caller."""
    job, loop = _ObservedAsyncJob(attempt.job), asyncio.get_running_loop()
    vars(loop).setdefault("run_in_executor", partial(_run_in_executor, loop.run_in_executor))
    try:
        await asyncio.create_task(
            attempt.call_async(handler, job, Attempt.interrupt), context=context
        )
    except asyncio.CancelledError:  # it arrived before or after the handler
        if (caller := asyncio.current_task()) is not None and caller.cancelling():
            raise


def _run_in_executor[T](
    submit: Callable[..., T], executor: Executor | None, func: Callable[..., object], *args: object
) -> T:
    """Let the calls of a handler see its context variables, as in a worker."""
    if current_attempt.get() is None or not (executor is None or runs_threads(executor)):
        return submit(executor, func, *args)
    return submit(executor, call_with_variables, copy_context(), partial(func, *args))


def _commit(attempt: Attempt) -> RaftdError | None:
    """Report the outcome. Return the error that has prevented its commit."""
    if attempt.job.timed_out:
        replies: SimpleQueue[object] = SimpleQueue()
        internal.fail_overdue(attempt.job, attempt.traceback, replies.put)
        replies.get()
        return None
    try:
        try:
            attempt.report(wait=True)
        except RaftdError as problem:
            if attempt.needs_room(problem) or not attempt.drop_result(problem):
                raise
            attempt.job.delete()
    except RaftdError as problem:
        if attempt.needs_room(problem):
            with suppress(RaftdError):
                attempt.job.release()
        return problem
    return None
