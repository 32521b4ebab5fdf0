"""Signal handling for worker processes."""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Callable
from types import FrameType

#: Signals that stop a standalone worker.
STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP)
#: The only signal that stops a supervised worker. systemd sends SIGTERM to every process, which
#: would otherwise count as a second signal and make the worker exit immediately.
PARENT_STOP_SIGNAL = signal.SIGUSR1

_registered: list[int] = []
_fork_state = threading.local()
_has_parent = False


def handle_stop_signals(on_signal: Callable[[int], object]) -> None:
    """Call `on_signal` with the signal number whenever a stop signal arrives.

    Forked child processes use the default signal handlers.
    """
    if _has_parent:
        _handle(STOP_SIGNALS, lambda number: None)
        _handle((PARENT_STOP_SIGNAL,), on_signal)
    else:
        _handle(STOP_SIGNALS, on_signal)


def stop_only_by_parent() -> None:
    """Ignore all stop signals except PARENT_STOP_SIGNAL.

    Call this before `handle_stop_signals`. The other signals get a no-op handler instead of
    SIG_IGN, which child processes would inherit.
    """
    global _has_parent
    _has_parent = True
    _handle(STOP_SIGNALS, lambda number: None)
    # Until `handle_stop_signals` replaces this handler, the worker has no jobs to finish.
    signal.signal(PARENT_STOP_SIGNAL, lambda number, frame: os._exit(0))


def _handle(numbers: tuple[signal.Signals, ...], on_signal: Callable[[int], object]) -> None:
    def handler(number: int, frame: FrameType | None) -> None:
        on_signal(number)

    for signum in numbers:
        signal.signal(signum, handler)
    if not _registered:
        os.register_at_fork(
            before=_block_signals, after_in_parent=_restore_mask, after_in_child=_reset_handlers
        )
    _registered.extend(numbers)


def _block_signals() -> None:
    """Block stop signals during a fork.

    A signal that reached the child before it reset its handlers would otherwise be lost.
    """
    _fork_state.masks = [
        *getattr(_fork_state, "masks", []),
        signal.pthread_sigmask(signal.SIG_BLOCK, _registered),
    ]


def _restore_mask() -> None:
    signal.pthread_sigmask(signal.SIG_SETMASK, _fork_state.masks.pop())


def _reset_handlers() -> None:
    for number in _registered:
        signal.signal(number, signal.SIG_DFL)
    signal.set_wakeup_fd(-1)
    _restore_mask()


def signal_name(number: int) -> str:
    """Return the name of a signal, such as SIGKILL, or its number if it has no name."""
    try:
        return signal.Signals(number).name
    except ValueError:
        return f"signal {number}"
