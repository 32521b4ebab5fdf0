"""The runner for `async def` functions."""

import asyncio
import threading
from collections.abc import Callable
from contextlib import suppress
from contextvars import copy_context
from functools import partial

from raftd.client.verdicts import Snooze
from raftd.common.errors import RaftdError
from raftd.work.bridge import BridgedJob
from raftd.work.control import start_daemon
from raftd.work.lifecycle import Lifecycle, Phase
from raftd.work.options import EXIT_TIMEOUT_S, CallHook, Functions, exit_later, is_async
from raftd.work.outcome import Attempt
from raftd.work.runners.contexts import WorkerContext
from raftd.work.runners.executor import PoolCalls
from raftd.work.runners.interruption import UNWIND_TIMEOUT_S
from raftd.work.runners.watchdog import Watchdog

#: Seconds between checks whether the threads of a stopped task have ended.
_THREAD_POLL_S = 0.05


class TaskRunner:
    """A task in `loop` for each job. Other threads call the public methods."""

    def __init__(
        self,
        lifecycle: Lifecycle,
        functions: Functions,
        loop: asyncio.AbstractEventLoop,
        hook: CallHook,
    ) -> None:
        self._lifecycle = lifecycle
        self._functions = functions
        self._loop = loop
        self._context = WorkerContext()
        #: The context of the runner's own callbacks, which must not keep a job's variables alive.
        self._own_context = copy_context()
        self._thread_id = threading.get_ident()
        self._is_exiting = self._is_take_pending = False
        self._tubes = {tube for tube, function in functions.items() if is_async(function)}
        self._has_threads = len(self._tubes) < len(functions)
        self.watchdog = Watchdog(loop, lifecycle, not self._has_threads)
        self._pool_calls = PoolCalls(loop, lifecycle.options.concurrency, hook)

    @property
    def has_stuck_calls(self) -> bool:
        return self.watchdog.is_blocked or self._pool_calls.has_interrupted_calls

    def take_jobs(self) -> None:
        """Have the loop start the jobs that have arrived, while slots are free."""
        if not self._is_take_pending:
            self._is_take_pending = True
            self._call_soon(self._take_jobs)

    def start(self, attempt: Attempt) -> None:
        self._call_soon(self._start, attempt)

    def stop(self, attempt: Attempt) -> None:
        """Cancel a task. Its stop timeout starts when the loop has done so."""
        if not self.watchdog.is_blocked:
            self._call_soon(self._stop, attempt)

    def check_pools(self) -> None:
        """Restart the process if a pool is stuck, and end the attempts that wait for that pool."""
        lifecycle, calls = self._lifecycle, self._pool_calls
        if not self.watchdog.is_blocked:  # a call can be waiting for the loop
            jobs = {attempt.job for attempt in lifecycle.find(Phase.RUNNING, Phase.STOPPING)}
            stopping = {attempt.job for attempt in lifecycle.find(Phase.STOPPING, Phase.STUCK)}
            timeout_s = lifecycle.options.stop_timeout_s + UNWIND_TIMEOUT_S
            calls.abandon_leftovers(jobs, timeout_s, stopping)
        if not calls.find_stuck_pools():
            return
        lifecycle.request_restart("all threads of an executor are stuck")
        lifecycle.stop()
        blocked = calls.find_blocked_jobs()
        for attempt in lifecycle.find_tasks():
            if attempt.job in blocked and attempt.job.is_held and not attempt.stop_reason:
                if calls.has_abandoned_call(attempt.job):  # it could block each new process too
                    attempt.error = TimeoutError("a call of the function blocks its thread pool")
                    lifecycle.end(attempt)
                else:
                    lifecycle.release(attempt)
                self._call_soon(self._cancel_at_exit, attempt)

    def cancel_all(self) -> None:
        """Cancel the tasks after the grace period."""
        self._is_exiting = True
        for attempt in self._lifecycle.find_tasks():
            self._call_soon(self._cancel_at_exit, attempt)

    def _cancel_at_exit(self, attempt: Attempt) -> None:
        if attempt.task is not None:
            attempt.state.is_late = True
            attempt.interrupt("the worker is stopping")

    def _call_soon(self, call: Callable[..., object], *arguments: object) -> None:
        is_in_loop = threading.get_ident() == self._thread_id
        schedule = self._loop.call_soon if is_in_loop else self._loop.call_soon_threadsafe
        schedule(call, *arguments, context=self._own_context)

    def _take_jobs(self) -> None:
        self._is_take_pending = False
        try:
            # Take them first: with an eager task factory, each job could free a slot for the next.
            for attempt in list(iter(partial(self._lifecycle.take, wait=False), None)):
                self._start(attempt)
        except RaftdError as error:
            self._lifecycle.errors.append(error)

    def _start(self, attempt: Attempt) -> None:
        task = self._context.copy().run(self._loop.create_task, self._run(attempt))
        task.add_done_callback(partial(self._task_ended, attempt))

    async def _run(self, attempt: Attempt) -> None:
        """Begin and report an attempt in the steps of its function, so no other task intervenes."""
        attempt.prepare(function := self._functions[attempt.job.tube])
        if not self._lifecycle.begin(attempt):
            return
        job = BridgedJob(attempt.job)
        await attempt.call_async(function, job, self._stop)
        attempt.context = copy_context()
        if attempt.error is not None and not isinstance(attempt.error, Snooze):
            self._pool_calls.attempt_failed(attempt)
        # The function may have swallowed the CancelledError, or replaced it with another exception.
        is_cancelled = self._is_exiting and (task := asyncio.current_task()) and task.cancelling()
        is_interrupted = attempt.error is not None and (self._is_exiting or job.lost)
        if attempt.stop_reason:
            self._end_after_threads(attempt)
        elif is_cancelled or is_interrupted:
            self._lifecycle.release(attempt)
        else:
            self._lifecycle.end(attempt, on_slot=self._refill if self._has_threads else None)

    def _refill(self) -> None:
        """Start the next job without the two thread switches of leaving its slot to a thread."""
        if (job := self._lifecycle.source.refill(self._tubes)) is not None:
            self.start(self._lifecycle.open(job))

    def _end_after_threads(self, attempt: Attempt) -> None:
        """Report an attempt that was told to stop, once none of its calls runs in a thread."""
        if self._pool_calls.find_threads(attempt.job):
            self._lifecycle.control.call_later(_THREAD_POLL_S, self._end_after_threads, attempt)
        else:
            self._lifecycle.end(attempt)

    def _task_ended(self, attempt: Attempt, task: asyncio.Task[None]) -> None:
        if not task.cancelled():
            self._lifecycle.errors += filter(None, [task.exception()])
        elif attempt in self._lifecycle.find(Phase.WAITING):  # another function has cancelled it
            self._start(attempt)

    def _stop(self, attempt: Attempt) -> None:
        if not attempt.stop_reason:  # a job that is merely lost has no stop timeout
            attempt.interrupt()
        elif self._lifecycle.move(attempt, Phase.STOPPING):
            attempt.interrupt()
            self._wait(self._lifecycle.options.stop_timeout_s, partial(self._cancel_again, attempt))

    def _wait(self, delay_s: float, then: Callable[[], None]) -> None:
        """Call `then` in the control thread after a delay, which a blocked loop extends."""
        self._lifecycle.control.call_later(
            delay_s,
            lambda: self._wait(delay_s or 1, then) if self.watchdog.is_blocked else then(),
        )

    def _cancel_again(self, attempt: Attempt) -> None:
        attempt.state.is_late = True
        self._call_soon(attempt.interrupt)
        self._pool_calls.interrupt_threads(attempt.job)
        self._wait(UNWIND_TIMEOUT_S, partial(self._abandon, attempt))

    def _abandon(self, attempt: Attempt) -> None:
        """Replace the process if the task or a thread of an attempt is still running."""
        threads = self._pool_calls.find_threads(attempt.job)
        if runner := threads[0] if threads else attempt.task:
            self._lifecycle.abandon(attempt, runner)
            self._pool_calls.abandon_threads(attempt.job)  # this frees the jobs that wait for them


def run_loop(loop: asyncio.AbstractEventLoop, control: Callable[[], int]) -> int:
    """Run `loop` until `control` ends in another thread. Return its result, or raise its error.

    If a task raises SystemExit or KeyboardInterrupt, asyncio also raises it from the loop. After
    the loop has resumed, the function that awaits the task receives it like any other exception.
    """
    result: asyncio.Future[int] = loop.create_future()

    def run_control() -> None:
        try:
            finish = partial(result.set_result, control())
        except BaseException as error:  # the main thread raises it, unless it is blocked
            finish = partial(result.set_exception, error)
            exit_later(EXIT_TIMEOUT_S, 1)
        loop.call_soon_threadsafe(lambda: (finish(), loop.stop()))

    start_daemon(partial(copy_context().run, run_control), "control")
    while not result.done():
        with suppress(SystemExit, KeyboardInterrupt):
            loop.run_forever()
    return result.result()
