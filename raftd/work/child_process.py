"""Run a supervised worker process: its heartbeats, stop requests and exit."""

from __future__ import annotations

import ctypes
import faulthandler
import os
import select
import signal
import sys
import threading
import traceback
from collections.abc import Callable
from contextlib import suppress
from typing import NoReturn

from raftd.work.heartbeat import Heartbeat
from raftd.work.options import exit_later, exit_now
from raftd.work.signals import STOP_SIGNALS, leave_signals_to_main_thread, request_stop

#: The signal that makes a process print the stacks of its threads and die, even without the GIL.
DUMP_SIGNAL = signal.SIGVTALRM
#: Maximum time in seconds for the exit handlers and remaining threads of a worker process.
EXIT_TIMEOUT_S = 10.0
#: Seconds between heartbeats.
_BEAT_INTERVAL_S = 0.5
_PR_SET_PDEATHSIG = 1
_STDERR = 2


def run_child(run: Callable[[Heartbeat], int], heartbeat: Heartbeat, pipe: int) -> NoReturn:
    """Call `run`, and exit with its return value. Each byte from `pipe` is a stop request."""
    try:
        faulthandler.register(DUMP_SIGNAL, _STDERR, chain=True)
        threading.Thread(target=_serve_supervisor, args=(heartbeat, pipe), daemon=True).start()
        status = run(heartbeat)
    except SystemExit as exiting:
        if not isinstance(exiting.code, int | None):
            write_error(str(exiting.code))
        status = exiting.code if isinstance(exiting.code, int) else int(exiting.code is not None)
    except BaseException:  # a child process must never return to the supervisor's loop
        write_error(traceback.format_exc().rstrip())
        status = 1
    if status:
        exit_now(status)
    # Python restores the default action of handled signals before it exits. A stop signal for the
    # whole process group would then make a process that has finished its jobs count as failed.
    for number in STOP_SIGNALS:
        signal.signal(number, signal.SIG_IGN)
    # Exit normally, so that exit handlers run, such as the one that exports spans.
    exit_later(EXIT_TIMEOUT_S, 0)
    raise SystemExit(0)


def write_error(text: str) -> None:
    """Write `text` and a line end to standard error, which all processes of a worker share.

    With unbuffered output, `print` writes twice, and another process can write in between.
    """
    with suppress(OSError):  # the workers do not depend on a reader of the log
        sys.stderr.write(f"{text}\n")
        sys.stderr.flush()


def die_with_parent() -> None:
    """Have the kernel kill this process when its parent dies. Only Linux supports this."""
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(_PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)


def _serve_supervisor(heartbeat: Heartbeat, pipe: int) -> None:
    """Send heartbeats, and deliver stop requests until the supervisor exits."""
    leave_signals_to_main_thread()
    is_repeated = False
    while True:
        heartbeat.beat()
        if select.select([pipe], [], [], _BEAT_INTERVAL_S)[0]:
            if not os.read(pipe, 1):
                request_stop(is_repeated=False)
                return
            request_stop(is_repeated)
            is_repeated = True
