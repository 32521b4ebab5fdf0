"""The callbacks that the main thread hands to the I/O thread of the blocking client.

Python runs signal handlers in the main thread, between any two instructions. A handler can raise an
exception, which would leave the core half updated. It can also call the client, which would wait
for a lock that the interrupted code holds. The main thread therefore neither runs the core nor
takes its lock. It appends a callback to a queue, which is atomic, and the callback runs completely
in another thread. Other threads cannot be interrupted, so they call the core directly.
"""

import os
import queue
import sys
import threading
from collections import deque
from collections.abc import Callable
from typing import Any

from raftd.client.errors import Unreachable

#: The reason why a call fails in a finalizer that runs after Python has stopped the I/O thread.
EXITING = "the interpreter is exiting; use the client earlier, for example in an atexit handler"


class Mailbox:
    """A queue of callbacks that run in order, with `lock` held. `wake` wakes the I/O thread."""

    def __init__(self, lock: Any, wake: Callable[[], None]) -> None:
        self._lock = lock
        self._wake = wake
        self._pid = os.getpid()
        #: The thread that must post its callbacks, or None with gevent.
        self.main_ident: int | None = None
        self._is_closed = False
        self.callbacks: deque[Callable[[], object]] = deque()

    @property
    def is_in_core(self) -> bool:
        """Whether this thread holds the lock, as in a finalizer that has interrupted the core."""
        return bool(self._lock._is_owned())

    def is_needed(self) -> bool:
        """Return whether this thread must post callbacks. If not, run the queued ones first."""
        if threading.get_ident() == self.main_ident:
            return not self._lock._is_owned()
        if self.callbacks and not self._lock._is_owned():
            with self._lock:
                self.run()
        return False

    def post(self, callback: Callable[[], object], *, wakes: bool = True) -> None:
        """Queue a callback that never raises. Without `wakes`, it waits for the next event."""
        self.callbacks.append(callback)
        if self._is_closed:
            with self._lock:
                self.run()
        elif wakes:
            self._wake()

    def call[T](self, callback: Callable[[], T]) -> T:
        """Queue a callback, and return its result or raise its exception."""
        # The I/O thread does not run while the interpreter exits, or in a forked process.
        if sys.is_finalizing():
            if not self._lock.acquire(blocking=False):
                raise Unreachable(EXITING)  # a stopped thread holds the lock
            try:
                self.run()
                return callback()
            finally:
                self._lock.release()
        if os.getpid() != self._pid:
            return callback()
        outcomes: queue.SimpleQueue[tuple[Any, Exception | None]] = queue.SimpleQueue()

        def run() -> None:
            try:
                outcomes.put((callback(), None))
            except Exception as error:  # raise it in the waiting thread
                outcomes.put((None, error))

        self.post(run)
        result: T
        result, error = outcomes.get()
        if error is not None:
            raise error
        return result

    def run(self) -> None:
        """Run the queued callbacks. The caller must hold the lock."""
        while self.callbacks:
            self.callbacks.popleft()()

    def close(self) -> None:
        """Let later callbacks run in their own thread, because the I/O thread is ending."""
        self._is_closed = True
        with self._lock:
            self.run()
