"""Signal handling for worker processes."""

import os
import signal
import threading
import time
from collections.abc import Callable
from math import inf
from types import FrameType

from raftd.common.exit_signals import STOP_SIGNALS

#: Seconds within which a repeated stop signal is a copy. Programs such as `timeout` signal both a
#: process and its group.
_COPY_S = 0.1

_registered: list[int] = []
_fork_state = threading.local()
#: Handles the stop requests of a supervised process.
_on_stop_request: Callable[[int], object] | None = None
#: Handles the stop signals of a supervised process.
_on_signal: Callable[[int], object] | None = None
#: Acquired by the first stop request.
_first_request = threading.Lock()


def handle_stop_signals(on_signal: Callable[[int], object]) -> None:
    """Call `on_signal` with the signal number whenever a stop signal or request arrives.

    `on_signal` must be thread-safe. Forked child processes use the default signal handlers.
    """
    global _on_stop_request
    _handle(_on_signal or on_signal)  # the application's import may have replaced the handlers
    _on_stop_request = on_signal


def accept_stop_requests(on_signal: Callable[[], object]) -> None:
    """Treat each stop signal as a first stop request, after calling `on_signal`.

    A supervised process calls this before `handle_stop_signals`. systemd sends SIGTERM to both the
    supervisor and its workers, which must not count the supervisor's request as a second signal.
    """
    global _on_stop_request, _on_signal

    def signal_received(number: int) -> None:
        on_signal()
        request_stop(is_repeated=False)

    _on_stop_request, _on_signal = lambda number: os._exit(0), signal_received
    _handle(signal_received)


def request_stop(is_repeated: bool) -> None:
    """Stop a supervised process. Any thread can call this. Only a repeated request counts twice.

    A signal would not be reliable: two pending signals of the same kind are merged.
    """
    assert _on_stop_request is not None
    if _first_request.acquire(blocking=False) or is_repeated:
        _on_stop_request(signal.SIGTERM)


def make_handler(on_signal: Callable[[int], object]) -> Callable[[int, FrameType | None], None]:
    """Return a signal handler that calls `on_signal`, except for the copy of a stop signal."""
    received_s: dict[int, float] = {}

    def handler(number: int, frame: FrameType | None) -> None:
        now_s = time.monotonic()
        if number not in STOP_SIGNALS or now_s - received_s.get(number, -inf) >= _COPY_S:
            received_s[number] = now_s
            on_signal(number)

    return handler


def _handle(on_signal: Callable[[int], object]) -> None:
    for signum in STOP_SIGNALS:
        signal.signal(signum, make_handler(on_signal))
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
