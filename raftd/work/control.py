"""The events and timers of the control thread."""

import queue
import sched
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from math import inf

#: Seconds between the periodic checks of a worker.
CHECK_INTERVAL_S = 0.2


class ControlLoop:
    """Calls that the control thread runs. Any thread can add calls."""

    def __init__(self) -> None:
        self.events: queue.SimpleQueue[Callable[[], object]] = queue.SimpleQueue()
        self._timers = sched.scheduler(time.monotonic, delayfunc=lambda delay_s: None)

    def post(self, call: Callable[..., object] = lambda: None, *arguments: object) -> None:
        """Run `call` soon, or only wake the thread. A signal handler can use this method."""
        self.events.put(partial(call, *arguments))

    def call_later(self, delay_s: float, call: Callable[..., object], *arguments: object) -> None:
        self._timers.enter(delay_s, 0, call, arguments)

    def run_until(self, is_over: Callable[[], object], timeout_s: float = inf) -> None:
        end_s = time.monotonic() + timeout_s
        while not is_over() and (left_s := end_s - time.monotonic()) > 0:
            wait_s = min(self._timers.run(blocking=False) or inf, left_s, CHECK_INTERVAL_S)
            with suppress(queue.Empty):
                for _ in range(max(1, self.events.qsize())):  # a batch shares the checks above
                    self.events.get(timeout=wait_s)()


def start_daemon(target: Callable[[], object], name: str | None = None) -> None:
    threading.Thread(target=target, name=name, daemon=True).start()
