"""The stacks of threads and tasks that do not return, and the exit status of their process."""

import asyncio
import sys
import threading
from itertools import takewhile
from traceback import StackSummary, walk_stack
from types import FrameType

from raftd.work.tracebacks import is_own_frame

#: Exit status of a process with a function that cannot be stopped (EX_TEMPFAIL).
STUCK_STATUS = 75
RESTART_ADVICE = f"exiting with status {STUCK_STATUS} to be restarted"

CallRunner = threading.Thread | asyncio.Task[object]


def list_frames(runner: CallRunner) -> list[FrameType]:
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


def format_stack(runner: CallRunner) -> str:
    """Return the stack of a thread or task, from the worker function onwards."""
    frames = list_frames(runner)
    shown = list(takewhile(lambda frame: not is_own_frame(frame), frames)) or frames
    stack = StackSummary.extract((frame, frame.f_lineno) for frame in reversed(shown))
    return "".join(["Stack (most recent call last):\n", *stack.format()]).rstrip()
