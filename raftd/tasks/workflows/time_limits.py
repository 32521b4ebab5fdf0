"""Call the function of a step within its own time limit."""

import asyncio
import threading
from collections.abc import Callable, Coroutine
from typing import Any

from raftd.common.reporting import format_exact_seconds
from raftd.tasks.workflows.turns import run_now
from raftd.work.runners.interruption import UNWIND_TIMEOUT_S, InterruptibleCall, JobInterrupted

StepCall = Callable[[], Coroutine[Any, Any, bytes]]


def explain_time_limit(limit_s: float) -> TimeoutError:
    return TimeoutError(f"the time limit of {format_exact_seconds(limit_s)} was exceeded")


async def call_in_loop(call: StepCall, limit_s: float) -> bytes:
    """Raises TimeoutError, even if the function returns after its cancellation."""
    try:
        async with asyncio.timeout(limit_s) as timeout:
            body = await call()
    except TimeoutError as error:
        if not timeout.expired():
            raise
        trace = (error.__cause__ or error).__traceback__  # the place at which the step was waiting
        raise explain_time_limit(limit_s).with_traceback(trace) from None
    if timeout.expired():
        raise explain_time_limit(limit_s)
    return body


def call_in_thread(call: StepCall, limit_s: float, on_stuck: Callable[[], None]) -> bytes:
    """Raises TimeoutError. Call `on_stuck` in another thread if the function cannot be stopped."""
    running, has_ended, has_expired = InterruptibleCall(), threading.Event(), threading.Event()

    def watch() -> None:
        if not has_ended.wait(limit_s):
            has_expired.set()
            running.interrupt()
            if not has_ended.wait(UNWIND_TIMEOUT_S):
                on_stuck()

    def run() -> bytes:
        threading.Thread(target=watch, name="time limit", daemon=True).start()
        return run_now(call())

    try:
        body = running.run(run)
    except JobInterrupted as error:
        if not has_expired.is_set():
            raise
        raise explain_time_limit(limit_s).with_traceback(error.__traceback__) from None
    finally:
        has_ended.set()
    if has_expired.is_set():
        raise explain_time_limit(limit_s)
    return body
