"""Signal handling for worker processes."""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Callable
from types import FrameType

#: Signals that stop a standalone worker. Windows has no SIGHUP.
STOP_SIGNALS = tuple(
    getattr(signal, name) for name in ("SIGTERM", "SIGINT", "SIGHUP") if hasattr(signal, name)
)

_registered: list[int] = []
_fork_state = threading.local()
#: Handles stop requests from the parent process. None in a standalone worker.
_on_stop_request: Callable[[int], object] | None = None


def handle_stop_signals(on_signal: Callable[[int], object]) -> None:
    """Call `on_signal` with the signal number whenever a stop signal arrives.

    `on_signal` must be thread-safe. Forked child processes use the default signal handlers.
    """
    global _on_stop_request
    if _on_stop_request is None:
        _handle(on_signal)
    else:
        _handle(lambda number: None)
        _on_stop_request = on_signal


def ignore_stop_signals() -> None:
    """Ignore stop signals, so that only `request_stop` stops this worker.

    Call this before `handle_stop_signals`. systemd sends SIGTERM to both the parent and its
    workers, so a worker would otherwise count the parent's stop request as a second signal. The
    signals get a no-op handler instead of SIG_IGN, which child processes would inherit.
    """
    global _on_stop_request
    _handle(lambda number: None)
    _on_stop_request = _exit_immediately


def leave_signals_to_main_thread() -> None:
    """Block stop signals in this thread. There, they would not interrupt a blocked main thread."""
    if hasattr(signal, "pthread_sigmask"):  # Windows has no signal masks
        signal.pthread_sigmask(signal.SIG_BLOCK, STOP_SIGNALS)


def _exit_immediately(number: int) -> None:
    os._exit(0)


def request_stop() -> None:
    """Deliver a stop request from the parent process. Any thread can call this.

    A signal would not be reliable: two pending signals of the same kind are merged.
    """
    assert _on_stop_request is not None
    _on_stop_request(signal.SIGTERM)


def _handle(on_signal: Callable[[int], object]) -> None:
    def handler(number: int, frame: FrameType | None) -> None:
        on_signal(number)

    for signum in STOP_SIGNALS:
        signal.signal(signum, handler)
    if not _registered and hasattr(os, "register_at_fork"):
        os.register_at_fork(
            before=_block_signals, after_in_parent=_restore_mask, after_in_child=_reset_handlers
        )
    _registered.extend(STOP_SIGNALS)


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
