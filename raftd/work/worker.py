"""A worker process: its parts, its periodic checks and its exit."""

import asyncio
import os
from collections.abc import Callable
from functools import partial
from math import inf

from raftd.client import Client, internal
from raftd.client.core.core import Core
from raftd.common.reporting import format_exact_seconds
from raftd.work.control import CHECK_INTERVAL_S, ControlLoop, start_daemon
from raftd.work.heartbeat import Heartbeat
from raftd.work.lifecycle import Lifecycle, Phase
from raftd.work.options import REPORT_TIMEOUT_S, CallHook, Functions, WorkOptions, log, no_hook
from raftd.work.runners.log_writer import LogRunner
from raftd.work.runners.tasks import TaskRunner
from raftd.work.runners.threads import ThreadRunner
from raftd.work.signals import handle_stop_signals
from raftd.work.stuck_calls import STUCK_STATUS

#: Seconds for each step of the exit after the grace period, and after a second signal.
_EXIT_STEP_S = 3.0
_FORCED_EXIT_STEP_S = 0.5
#: Seconds beyond the stop timeout and the grace period for which a job that has timed out can stay
#: reserved. They cover the interruption of its function and all steps of the exit.
_STOP_MARGIN_S = 30.0


def _configure_core(options: WorkOptions, core: Core, now_s: float) -> None:
    core.stop_ms = round((options.stop_timeout_s + options.grace_s + _STOP_MARGIN_S) * 1000)
    core.on_outage = partial(_log_outage, core.on_outage)


def _log_outage(warn: Callable[[str], object], message: str) -> None:
    """Add a leak of descriptors to `message`, which names the error of only one node."""
    try:
        for descriptor in os.pipe():  # a connection needs a socket, and a file for TLS
            os.close(descriptor)
    except OSError as error:
        message += f"; this process cannot open files: {error.strerror}"
    warn(message)


class JobWorker:
    """A worker with a function for each tube. Create it in the main thread, which runs `loop`."""

    def __init__(
        self,
        options: WorkOptions,
        functions: Functions,
        heartbeat: Heartbeat,
        loop: asyncio.AbstractEventLoop | None,
        logs_in_loop: bool = False,
        hook: CallHook = no_hook,
    ) -> None:
        self._log_writer = LogRunner(loop if logs_in_loop else None)
        self._heartbeat = heartbeat
        self._is_log_stalled = False
        self._signals: list[int] = []
        self._control = control = ControlLoop()
        handle_stop_signals(lambda number: control.post(self._signals.append, number))
        tubes = ", ".join(options.tubes)
        log.info("running jobs from %s, up to %d at a time", tubes, options.concurrency)
        # A function that holds the GIL also stops the client. The supervisor limits that time.
        self.client = Client(
            options.url, name=options.name, timeout=REPORT_TIMEOUT_S, silence_limit=inf
        )
        internal.run_in_core(self.client, partial(_configure_core, options))
        if loop is not None:  # like an AsyncClient, the loop calls the core without a thread switch
            internal.trust_main_thread(self.client)
        lifecycle = Lifecycle(self.client, options, heartbeat, control, self._log_writer)
        self._lifecycle = lifecycle
        self._tasks = TaskRunner(lifecycle, functions, loop, hook) if loop else None
        self._threads = ThreadRunner(lifecycle, functions, self._tasks, hook)

    @property
    def has_stuck_calls(self) -> bool:
        """Whether a function, a cancelled task's thread or the log can prevent a normal exit."""
        is_stuck = bool(self._lifecycle.find(Phase.STUCK)) or self._is_log_stalled
        return is_stuck or (self._tasks is not None and self._tasks.has_stuck_calls)

    @property
    def has_running_calls(self) -> bool:
        """Whether a function is still running."""
        return self.has_stuck_calls or bool(self._lifecycle.find(Phase.RUNNING, Phase.STOPPING))

    @property
    def _has_failed(self) -> bool:
        return bool(self._lifecycle.errors) or self._lifecycle.needs_restart

    @property
    def _exit_step_s(self) -> float:
        return _FORCED_EXIT_STEP_S if len(self._signals) > 1 else _EXIT_STEP_S

    def run(self, until: Callable[[], bool]) -> int:
        """Run the control thread until a stop signal, the last expected job, or `until`.

        Return the exit status. Raises RaftdError, or the exception that has ended a runner.
        """
        lifecycle = self._lifecycle
        try:
            self._adjust()
            self._check()
            self._control.run_until(
                lambda: self._signals or self._has_failed or lifecycle.is_drained or until()
            )
            if lifecycle.errors:
                raise lifecycle.errors[0]
            return self._stop()
        except BaseException as error:  # gevent raises the SystemExit of any greenlet here
            lifecycle.stop()
            for attempt in lifecycle.find(Phase.RUNNING, Phase.STOPPING):
                attempt.error = error
                lifecycle.end(attempt)  # the end of the session would release the job
            raise
        finally:
            self._close()

    def _adjust(self) -> None:
        self._control.call_later(self._lifecycle.source.adjust(), self._adjust)

    def _check(self) -> None:
        self._control.call_later(CHECK_INTERVAL_S, self._check)
        is_connected = internal.is_connected(self.client)
        self._heartbeat.record_state(is_connected, self._lifecycle.source.has_ended)
        if self._tasks is not None:
            (watchdog := self._tasks.watchdog).check()
            self._tasks.check_pools()
            if watchdog.is_blocked_for_long or (watchdog.is_blocked and self._signals):
                self._log_writer.use_thread()
        for attempt in self._lifecycle.find(Phase.RUNNING):
            if attempt.stop_reason:
                (self._tasks if self._tasks and not attempt.thread else self._threads).stop(attempt)

    def _stop(self) -> int:
        """Wait for the open attempts during the grace period, then cancel the remaining tasks."""
        lifecycle, signals = self._lifecycle, self._signals
        grace_s = lifecycle.options.grace_s
        lifecycle.stop()
        if (tasks := self._tasks) is not None:
            self._control.run_until(lambda: signals or not tasks.watchdog.delays_restart)
        if count := lifecycle.count_unstuck():
            log.warning(
                "stopping: waiting up to %s for %d running jobs",
                format_exact_seconds(grace_s),
                count,
            )
        self._control.run_until(lambda: len(signals) > 1 or not lifecycle.count_unstuck(), grace_s)
        if len(signals) > 1:
            status = 128 + signals[1]
        elif lifecycle.needs_restart:
            status = 1 if signals else STUCK_STATUS
        else:
            status = 1 if lifecycle else 0
        if self._tasks is not None:
            # The second cancellation kills the commands that have ignored SIGTERM.
            for timeout_s in (self._exit_step_s, _FORCED_EXIT_STEP_S):
                self._tasks.cancel_all()
                self._control.run_until(lambda: not lifecycle.find_tasks(), timeout_s)
        return status

    def _close(self) -> None:
        """Release the unfinished jobs, and log them."""
        self._lifecycle.source.close()
        running = self._lifecycle.find(Phase.RUNNING, Phase.STOPPING, Phase.STUCK)
        if any(attempt.stop_reason for attempt in running):
            # The end of the session would let these jobs end or run again before the process has
            # ended. The cluster ends it when the connection has closed.
            for attempt in running:
                if not attempt.stop_reason:
                    self._lifecycle.release(attempt)
            self._call_at_exit(internal.flush)
            has_ended = False
        else:
            has_ended = self._call_at_exit(internal.close)
        self._lifecycle.log_unfinished(has_ended)
        if not has_ended and not self._lifecycle and internal.has_unconfirmed_outcomes(self.client):
            log.warning("could not finish all jobs at exit, so they may run again")
        written: list[bool] = []
        self._log_writer.post(self._control.post, written.append, True)
        self._wait_at_exit(written)
        self._log_writer.use_thread()  # in case the loop is blocked
        self._control.run_until(lambda: written, _FORCED_EXIT_STEP_S)
        self._is_log_stalled = not written
        self._log_writer.close()

    def _call_at_exit(self, call: Callable[[Client], bool]) -> bool:
        """Wait for a call that follows those with `wait=False`. Return whether it has succeeded."""
        replies: list[bool] = []
        # Post the reply, so that the outcomes that precede it are logged first.
        start_daemon(lambda: self._control.post(replies.append, call(self.client)))
        self._wait_at_exit(replies)
        return any(replies)

    def _wait_at_exit(self, results: list[bool]) -> None:
        """Wait for a result. Only a worker that has finished its work has unlimited time."""
        if self._lifecycle.is_drained and not self._has_failed:
            self._control.run_until(lambda: results or self._signals)
        self._control.run_until(lambda: results, self._exit_step_s)
