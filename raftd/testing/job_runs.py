"""Run the ready jobs of a tube in the thread of a test."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import Any, cast

import msgspec

from raftd.client import internal
from raftd.client.blocking import Client, Job
from raftd.client.calls.base import Call, T
from raftd.client.verdicts import VERDICTS
from raftd.errors import RaftdError
from raftd.testing.fake_jobs import OUTCOMES
from raftd.work.bridge import BridgedJob
from raftd.work.options import JobFunction, is_async
from raftd.work.outcome import Attempt, OutcomeName
from raftd.work.reserving.burst import Burst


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

    def _call(self, call: Call[T]) -> T:
        result = super()._call(call)
        self.outcome = OUTCOMES.get(type(call.operation), self.outcome)
        return result


class _ObservedAsyncJob(BridgedJob):
    """The job of an `async def` function. It records the outcome in its `_ObservedJob`."""

    _job: _ObservedJob

    async def _call(self, call: Call[T]) -> T:
        result = await super()._call(call)
        self._job.outcome = OUTCOMES.get(type(call.operation), self._job.outcome)
        return result


def run_jobs(
    url: str, tube: str, handler: Callable[[Any], Any], *, raise_errors: bool = True
) -> list[JobRun]:
    """Call `handler` once for each ready job of `tube`, and finish the jobs as `raftd work` does.

    This includes the jobs that `handler` puts into the tube. A failed job is ready for the next
    call, unless it has a delay from `Retry` or from the tube's backoff. An unexpected exception
    fails its job and is then raised, unless `raise_errors` is false.

    An `async def` handler runs in a new event loop. In a running loop, use `run_async_jobs`.
    """
    runs = run_async_jobs(url, tube, handler, raise_errors=raise_errors)
    if not is_async(handler):
        return _run_blocking(runs)
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        pass  # run outside of this block, which would become the context of all errors
    else:
        runs.close()
        raise RuntimeError("an event loop is running; use `await run_async_jobs(...)`")
    return asyncio.run(runs)


def _run_blocking(coroutine: Coroutine[object, None, T]) -> T:
    """Run a coroutine that uses the blocking client, and therefore needs no event loop."""
    try:
        coroutine.send(None)
    except StopIteration as end:
        return cast(T, end.value)
    raise AssertionError("the coroutine needs an event loop")


async def run_async_jobs(
    url: str, tube: str, handler: Callable[[Any], Any], *, raise_errors: bool = True
) -> list[JobRun]:
    """Run jobs as `run_jobs` does, in the running event loop."""
    runs: dict[int, JobRun] = {}
    with Client(url) as client:
        burst = Burst(client, [tube], trusts_others=False)
        while (job := burst.reserve()) is not None:
            if job.id in runs:
                burst.set_aside(job)  # closing the client releases it
            else:
                observed = _ObservedJob(client, internal.find_reservation(job))
                runs[job.id] = await _run_job(observed, handler, raise_errors)
    return list(runs.values())


async def _run_job(job: _ObservedJob, handler: JobFunction, raise_errors: bool) -> JobRun:
    attempt = Attempt(job)
    if is_async(handler):
        await _call_in_task(attempt, handler, _ObservedAsyncJob(job))
    else:
        attempt.call(handler)
    attempt.conclude(retry_delay_s=0)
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
    return JobRun(job.id, outcome or attempt.outcome.name, attempt.value, error)


async def _call_in_task(attempt: Attempt, handler: JobFunction, job: BridgedJob) -> None:
    """Run `handler` in its own task, so that a cancellation that it causes spares the caller."""
    try:
        await asyncio.create_task(attempt.call_async(handler, job, Attempt.interrupt))
    except asyncio.CancelledError:  # it arrived before or after the handler
        if (caller := asyncio.current_task()) is not None and caller.cancelling():
            raise


def _commit(attempt: Attempt) -> RaftdError | None:
    """Report the outcome. Return the error that has prevented its commit."""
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
