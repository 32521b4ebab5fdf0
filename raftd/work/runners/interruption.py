"""Stop an ordinary function by raising an exception in its thread."""

import threading
from collections.abc import Callable

from raftd.common.system.threads import raise_in_thread

#: Seconds that a function has to end after its interruption, before its process is replaced.
UNWIND_TIMEOUT_S = 1.0


class JobInterrupted(BaseException):
    """The exception that stops a function. It passes `except Exception`."""

    def __str__(self) -> str:
        return "the job was cancelled or has exceeded its time limit"


class InterruptibleCall:
    """A call that another thread can interrupt, once. The exception cannot reach any later code.

    Python raises it at the thread's next instruction, so a call into C must return first.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._thread_id = 0

    def run[T](self, function: Callable[..., T], *arguments: object) -> T:
        try:
            self._thread_id = threading.get_ident()
            return function(*arguments)
        finally:
            self._close()  # an exception that is still pending is raised at the end of this call

    def interrupt(self) -> None:
        with self._lock:
            thread_id, self._thread_id = self._thread_id, 0
            if thread_id:
                raise_in_thread(thread_id, JobInterrupted)

    def _close(self) -> None:
        with self._lock:
            self._thread_id = 0
