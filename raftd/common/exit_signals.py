"""Termination signal handling for commands.

SIGINT (Ctrl-C), SIGTERM and SIGHUP raise SystemExit with status 128 plus the signal number, so that
`finally` blocks run and stop any child processes.
"""

import signal
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

_HANGUP = getattr(signal, "SIGHUP", None)  # Windows has no SIGHUP
#: The termination signals. SIGHUP stays ignored in a process that `nohup` has started.
STOP_SIGNALS: tuple[int, ...] = (signal.SIGINT, signal.SIGTERM)
if _HANGUP is not None and signal.getsignal(_HANGUP) != signal.SIG_IGN:
    STOP_SIGNALS += (_HANGUP,)
_RETRY_DELAY_S = 0.01
#: Number of active `delay_signals` contexts, and the last signal that arrived while one was active.
_delay_depth = 0
_delayed_signal: int | None = None


def exit_on_signals() -> None:
    """Raise SystemExit in the main thread when a termination signal arrives."""

    def handle(number: int, frame: object) -> None:
        global _delayed_signal
        if _delay_depth:
            _delayed_signal = number
            return
        # Cleaning up is fast, and a second Ctrl-C must not interrupt it.
        for ignored in STOP_SIGNALS:
            signal.signal(ignored, signal.SIG_IGN)
        raise SystemExit(128 + number)

    for number in STOP_SIGNALS:
        signal.signal(number, handle)
    sys.unraisablehook = _raise_again


def _raise_again(unraisable: Any) -> None:
    """Re-raise SystemExit after a short delay if Python swallowed it.

    Python ignores exceptions in destructors and garbage collector callbacks.
    """
    if not isinstance(unraisable.exc_value, SystemExit) or not hasattr(signal, "setitimer"):
        sys.__unraisablehook__(unraisable)
        return
    status = unraisable.exc_value.code

    def handle(number: int, frame: object) -> None:
        raise SystemExit(status)

    signal.signal(signal.SIGALRM, handle)
    signal.setitimer(signal.ITIMER_REAL, _RETRY_DELAY_S)


@contextmanager
def delay_signals() -> Iterator[None]:
    """Defer termination signals until the end of the `with` block.

    Otherwise, a signal that arrives while a child process is starting could orphan the child.
    """
    global _delay_depth, _delayed_signal
    _delay_depth += 1
    try:
        yield
    finally:
        _delay_depth -= 1
    if not _delay_depth and _delayed_signal is not None:
        number, _delayed_signal = _delayed_signal, None
        signal.raise_signal(number)
