"""Threads and tasks whose functions did not return. Python cannot terminate them."""

from __future__ import annotations

import asyncio
import sys
import threading
from collections.abc import Callable, Iterator
from itertools import dropwhile
from traceback import StackSummary, walk_stack
from types import FrameType
from typing import Any

from raftd.work.options import log
from raftd.work.tracebacks import is_own_frame

#: Number of stuck threads and tasks at which the process stops, to free their resources.
MAX_ABANDONED = 16
#: Exit status of such a process (EX_TEMPFAIL).
STUCK_STATUS = 75
RESTART_ADVICE = f"exiting with status {STUCK_STATUS} to be restarted"

_Runner = threading.Thread | asyncio.Task[Any]


class AbandonedCalls:
    """The threads and tasks that a worker has replaced."""

    def __init__(self) -> None:
        #: For each thread or task, a function that returns whether it is still stuck.
        self._checks: dict[_Runner, Callable[[], bool]] = {}
        #: Whether `MAX_ABANDONED` of them were running at the same time.
        self.is_full = False

    @property
    def is_any_stuck(self) -> bool:
        return any(is_stuck() for is_stuck in self._checks.values())

    def add(self, runner: _Runner, description: str, is_stuck: Callable[[], bool]) -> None:
        """Log `description` with the stack of `runner`."""
        log.warning("%s\n%s", description, format_stack(runner))
        self._checks = {other: check for other, check in self._checks.items() if check()}
        self._checks[runner] = is_stuck
        if len(self._checks) >= MAX_ABANDONED and not self.is_full:
            self.is_full = True
            log.error("%d functions have not returned; %s", MAX_ABANDONED, RESTART_ADVICE)


def format_stack(runner: _Runner) -> str:
    """Return the stack of a thread or task, from the worker function onwards."""
    if isinstance(runner, threading.Thread):
        innermost = sys._current_frames().get(runner.ident or 0)
        frames = [frame for frame, _ in walk_stack(innermost)][::-1] if innermost else []
    else:
        frames = list(_walk_coroutine(runner.get_coro()))
    shown = list(dropwhile(is_own_frame, dropwhile(lambda frame: not is_own_frame(frame), frames)))
    stack = StackSummary.extract((frame, frame.f_lineno) for frame in shown or frames)
    return "".join(["Stack (most recent call last):\n", *stack.format()]).rstrip()


def _walk_coroutine(coroutine: Any) -> Iterator[FrameType]:
    while (frame := getattr(coroutine, "cr_frame", None)) is not None:
        yield frame
        coroutine = coroutine.cr_await
