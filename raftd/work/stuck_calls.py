"""Threads and tasks whose functions did not return. Python cannot terminate them."""

from __future__ import annotations

import asyncio
import sys
import threading
from collections.abc import Callable
from itertools import takewhile
from traceback import StackSummary, walk_stack
from types import FrameType

from raftd.work.options import log
from raftd.work.outcome import Attempt
from raftd.work.tracebacks import is_own_frame

#: Number of stuck threads and tasks at which the process stops, to free their resources.
MAX_ABANDONED = 16
#: Exit status of such a process (EX_TEMPFAIL).
STUCK_STATUS = 75
RESTART_ADVICE = f"exiting with status {STUCK_STATUS} to be restarted"

_Runner = threading.Thread | asyncio.Task[object]


class AbandonedCalls:
    """The threads and tasks that a worker has replaced."""

    def __init__(self, stop_timeout_s: float) -> None:
        self._detail = f"the function was still running {stop_timeout_s:g} s after"
        #: For each thread or task, a function that returns whether it is still stuck.
        self._checks: dict[_Runner, Callable[[], bool]] = {}
        #: Whether they are too many, or block the event loop or a whole thread pool.
        self.needs_restart = False

    @property
    def is_any_stuck(self) -> bool:
        return any(is_stuck() for is_stuck in self._checks.values())

    def add(self, attempt: Attempt, runner: _Runner, is_stuck: Callable[[], bool]) -> None:
        """Log an attempt with the stack of its `runner`."""
        description = attempt.describe("abandoned", f"{self._detail} {attempt.stop_reason}")
        log.warning("%s\n%s", description, format_stack(runner))
        self._checks = {other: check for other, check in self._checks.items() if check()}
        self._checks[runner] = is_stuck
        if len(self._checks) >= MAX_ABANDONED:
            self.request_restart(f"{MAX_ABANDONED} functions have not returned")

    def request_restart(self, reason: str) -> None:
        if not self.needs_restart:
            self.needs_restart = True
            log.error("%s; %s", reason, RESTART_ADVICE)


def list_frames(runner: _Runner) -> list[FrameType]:
    """Return the frames of a thread or task, the innermost first."""
    if not isinstance(runner, asyncio.Task):  # gevent replaces the class of threads
        innermost = sys._current_frames().get(runner.ident or 0)
        return [frame for frame, _ in walk_stack(innermost)] if innermost else []
    frames: list[FrameType] = []
    coroutine: object = runner.get_coro()
    while (frame := getattr(coroutine, "cr_frame", None)) is not None:
        frames.insert(0, frame)
        coroutine = getattr(coroutine, "cr_await", None)
    return frames


def format_stack(runner: _Runner) -> str:
    """Return the stack of a thread or task, from the worker function onwards."""
    frames = list_frames(runner)
    shown = list(takewhile(lambda frame: not is_own_frame(frame), frames)) or frames
    stack = StackSummary.extract((frame, frame.f_lineno) for frame in reversed(shown))
    return "".join(["Stack (most recent call last):\n", *stack.format()]).rstrip()
