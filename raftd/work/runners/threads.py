"""The runner for ordinary functions."""

import threading

from raftd.work.control import start_daemon
from raftd.work.lifecycle import Lifecycle, Phase
from raftd.work.options import CallHook, Functions, is_async
from raftd.work.outcome import Attempt
from raftd.work.runners.contexts import WorkerContext
from raftd.work.runners.interruption import UNWIND_TIMEOUT_S
from raftd.work.runners.tasks import TaskRunner


class ThreadRunner:
    """Threads that take jobs. They call ordinary functions, and pass the other jobs to `tasks`."""

    def __init__(
        self, lifecycle: Lifecycle, functions: Functions, tasks: TaskRunner | None, hook: CallHook
    ) -> None:
        self._lifecycle = lifecycle
        self._functions = {tube: item for tube, item in functions.items() if not is_async(item)}
        self._tasks = tasks
        self._hook = hook
        self._context = WorkerContext(for_threads=True)
        self._has_one_thread = lifecycle.options.concurrency == 1
        if tasks is not None and not (self._functions or lifecycle.options.is_burst):
            lifecycle.source.watch(tasks.take_jobs)  # this saves two thread switches for each job
            return
        for number in range(lifecycle.options.concurrency if self._functions else 1):
            start_daemon(self._run_jobs, f"worker {number + 1}")

    def _run_jobs(self) -> None:
        lifecycle = self._lifecycle
        try:
            while (attempt := lifecycle.take()) is not None:
                if self._tasks is not None and attempt.job.tube not in self._functions:
                    self._tasks.start(attempt)
                    continue
                attempt.thread = threading.current_thread()
                attempt.prepare(self._functions[attempt.job.tube])
                if not lifecycle.begin(attempt):
                    continue
                self._call(attempt)
                if not lifecycle.end(attempt):
                    lifecycle.control.post(attempt.forget_call)  # that thread may be reading it
                    break  # the worker is stopping
        except BaseException as error:  # losing a thread is fatal
            lifecycle.errors.append(error)
        lifecycle.control.post()

    def _call(self, attempt: Attempt) -> None:
        context, function = self._context.copy(), self._functions[attempt.job.tube]
        context.run(attempt.call, function, self._hook(self._has_one_thread, False))
        attempt.context = context

    def stop(self, attempt: Attempt) -> None:
        """Start the stop timeout, during which the function can poll its job for the reason."""
        control, timeout_s = self._lifecycle.control, self._lifecycle.options.stop_timeout_s
        if self._lifecycle.move(attempt, Phase.STOPPING):
            control.call_later(timeout_s, self._interrupt, attempt)

    def _interrupt(self, attempt: Attempt) -> None:
        attempt.state.is_late = True
        attempt.thread_call.interrupt()
        lifecycle = self._lifecycle
        lifecycle.control.call_later(UNWIND_TIMEOUT_S, lifecycle.abandon, attempt, attempt.thread)
