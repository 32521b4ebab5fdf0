"""Log a blocked event loop, and decide when the function that blocks it has hung."""

import asyncio
import threading
import time
from math import inf

from raftd.client.calls.attempts import current_attempt
from raftd.work.control import CHECK_INTERVAL_S
from raftd.work.lifecycle import Lifecycle, Phase
from raftd.work.options import log
from raftd.work.outcome import Attempt, FunctionAttempt
from raftd.work.stuck_calls import RESTART_ADVICE, format_stack, list_frames

#: Seconds after which a blocked loop is logged.
_WARNING_S = 5.0
#: Seconds for which a job without a time limit may block the loop, if its time to run is shorter.
_MAX_STEP_S = 60.0


def _must_not_be_interrupted(attempt: Attempt) -> bool:
    return attempt.limit_s == inf and not attempt.job.is_held and not attempt.job.lost


class Watchdog:
    """The control thread's view of the event loop in the main thread.

    The loop is *blocked* while it has not answered a ping. Many short calls can block it for any
    time, so it is *hung* only if one step of a task outlasts the limit of that task's own job.
    Beside ordinary functions, which a restart would interrupt, only a time limit counts. Times are
    counted in checks, so that a suspension of the whole process does not count.
    """

    def __init__(
        self, loop: asyncio.AbstractEventLoop, lifecycle: Lifecycle, is_alone: bool
    ) -> None:
        self._loop = loop
        self._lifecycle = lifecycle
        self._timeout_s = max(lifecycle.options.stop_timeout_s, 1.0)
        self._max_step_s = _MAX_STEP_S if is_alone else inf
        self._responded = threading.Event()
        self._responded.set()
        #: The task that blocks the loop, the duration of its step, and that of the whole block.
        self._task: asyncio.Task[object] | None = None
        self._step_s = self._blocked_s = 0.0
        self._logged_stacks: set[str] = set()
        self._has_hung = False
        self._spared: list[Attempt] = []

    @property
    def delays_restart(self) -> bool:
        """Whether a function that the restart must not interrupt is still running."""
        return any(attempt in self._spared for attempt in self._lifecycle.find_tasks())

    @property
    def is_blocked(self) -> bool:
        return self._blocked_s > 0 and not self._responded.is_set()

    @property
    def is_blocked_for_long(self) -> bool:
        return self.is_blocked and (self._has_hung or self._blocked_s >= _WARNING_S)

    def check(self) -> None:
        if self._responded.is_set():
            self._step_s = self._blocked_s = 0.0
            self._responded.clear()
            self._loop.call_soon_threadsafe(self._responded.set)
        elif not self._has_hung:
            if self._blocked_s < _WARNING_S <= self._blocked_s + CHECK_INTERVAL_S:
                self._warn()
            self._blocked_s += CHECK_INTERVAL_S
            previous, self._task = self._task, asyncio.current_task(self._loop)
            self._step_s = self._step_s + CHECK_INTERVAL_S if self._task is previous else 0.0
            suspects, is_long = self._find_suspects(), self._step_s >= self._max_step_s
            if (suspects or is_long) and all(map(self._is_past_limit, suspects)):
                self._give_up(suspects)

    def _warn(self) -> None:
        if (stack := format_stack(threading.main_thread())) not in self._logged_stacks:
            self._logged_stacks.add(stack)
            log.warning(
                f"the event loop has been blocked for {_WARNING_S:g} s by this call\n{stack}"
            )

    def _give_up(self, suspects: list[Attempt]) -> None:
        """Fail the jobs that have hung the loop, and release the others.

        A job that is cancelled or has timed out ends with the process instead.

        A function that has finished its own job would not run again. If only such functions block
        the loop, the restart waits for them.
        """
        lifecycle, stack = self._lifecycle, format_stack(threading.main_thread())
        log.error("the event loop is still blocked; %s\n%s", RESTART_ADVICE, stack)
        if suspects and all(map(_must_not_be_interrupted, suspects)):
            self._spared = list(filter(_must_not_be_interrupted, lifecycle.find_tasks()))
            log.warning("waiting for the functions that have finished their own jobs")
        self._has_hung = lifecycle.needs_restart = True
        lifecycle.stop()
        for attempt in lifecycle.find_tasks():
            if attempt in self._spared:
                continue
            if attempt.stop_reason:
                lifecycle.move(attempt, Phase.STUCK)
            elif attempt in suspects:
                lifecycle.end(attempt, has_returned=False)
            else:
                lifecycle.release(attempt)
            self._loop.call_soon_threadsafe(attempt.interrupt)  # in case the loop resumes

    def _is_past_limit(self, attempt: Attempt) -> bool:
        if attempt.limit_s == inf:
            return self._step_s >= max(self._max_step_s, attempt.job.ttr)
        return min(self._step_s, time.monotonic() - attempt.limit_s) >= self._timeout_s

    def _find_suspects(self) -> list[Attempt]:
        """Return the running attempt whose code blocks the loop, or all if that is unknown."""
        running = self._lifecycle.find_tasks()
        for frame in list_frames(threading.main_thread()):
            # Tasks and callbacks inherit the context of the function that has started them.
            if frame.f_code is asyncio.Handle._run.__code__:
                owner = frame.f_locals["self"]._context.get(current_attempt)
                job = owner.job if isinstance(owner, FunctionAttempt) else None
                if owners := [attempt for attempt in running if attempt.job is job]:
                    return owners
        return [attempt for attempt in running if attempt.task is self._task] or running
