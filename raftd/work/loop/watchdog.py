"""Detect an event loop that a function keeps blocking after its time limit."""

from __future__ import annotations

import asyncio
import threading
import time
from collections.abc import Callable, Collection
from contextlib import suppress

from raftd.work.options import log
from raftd.work.outcome import Attempt
from raftd.work.stuck_calls import RESTART_ADVICE, format_stack

#: Seconds between checks for a blocked event loop, and the minimum time that it has to respond.
_CHECK_INTERVAL_S = 1.0


def watch_loop(
    loop: asyncio.AbstractEventLoop,
    thread: threading.Thread,
    calls: Collection[Attempt],
    stop_timeout_s: float,
    on_blocked: Callable[[], object],
) -> None:
    """Call `on_blocked` once if `loop` stays blocked while one of its `calls` is overdue.

    `thread` runs the loop. Call this function in another thread.
    """
    timeout_s = max(stop_timeout_s, _CHECK_INTERVAL_S)
    while not loop.is_closed():
        time.sleep(_CHECK_INTERVAL_S)  # a blocked loop sends no event
        if any(attempt.is_overdue for attempt in list(calls)):
            responded = threading.Event()
            with suppress(RuntimeError):  # the loop has just been closed
                loop.call_soon_threadsafe(responded.set)
                if not responded.wait(timeout_s):
                    log.error(
                        f"the event loop is still blocked {timeout_s:g} s after a time limit; "
                        f"{RESTART_ADVICE}\n{format_stack(thread)}"
                    )
                    on_blocked()
                    return
