"""Run a supervised worker process: its heartbeats, stop requests, subprocesses and exit."""

import faulthandler
import os
import select
import signal
import time
import traceback
from collections.abc import Callable
from functools import partial
from typing import NoReturn

from raftd.client import Client, internal
from raftd.common.exit_signals import STOP_SIGNALS
from raftd.common.system import IS_LINUX
from raftd.common.system.processes import signal_at_death_of_parent
from raftd.work.commands.guard import Guard
from raftd.work.control import start_daemon
from raftd.work.heartbeat import Heartbeat
from raftd.work.options import EXIT_TIMEOUT_S, exit_later, exit_now, write_error
from raftd.work.signals import request_stop

#: The signal that makes a process print the stacks of its threads and die, even without the GIL.
DUMP_SIGNAL = signal.SIGVTALRM
#: The signal that makes a process print its stacks and continue.
IMPORT_STACK_SIGNAL = signal.SIGURG
#: Seconds between heartbeats.
_BEAT_INTERVAL_S = 0.5
STDERR = 2


class ChildProcess:
    """A worker process. Each byte from `pipe` is a stop request of its supervisor.

    If the supervisor is killed, a process finishes its jobs, unless it `is_single`.
    """

    def __init__(self, heartbeat: Heartbeat, pipe: int, is_single: bool) -> None:
        self.heartbeat = heartbeat
        self._pipe = pipe
        self._is_single = is_single
        #: Lets the subprocesses of the functions outlive this process.
        self.spare_subprocesses: Callable[[], None] = lambda: None
        signal_at_death_of_parent(signal.SIGKILL)
        faulthandler.register(DUMP_SIGNAL, STDERR, chain=True)
        faulthandler.register(IMPORT_STACK_SIGNAL, STDERR)

    def guard_subprocesses(self) -> None:
        """Have the subprocesses of the functions killed when this process ends. Linux only."""
        if IS_LINUX:
            guard = Guard()
            self.spare_subprocesses = partial(guard.forget, guard.watch_descendants())

    def functions_loaded(self) -> None:
        """Start the first thread. gevent's `patch_all` breaks an import if another thread runs."""
        if not self._is_single:
            signal_at_death_of_parent(0)
        self.heartbeat.functions_loaded()
        start_daemon(self._serve_supervisor)

    def send_heartbeats(self, client: Client) -> NoReturn:
        while True:
            # A job's callback that blocks the client must also stop the heartbeats.
            internal.run_in_core(client, lambda core, now_s: self.heartbeat.beat())
            time.sleep(_BEAT_INTERVAL_S)

    def _serve_supervisor(self) -> None:
        """Deliver stop requests until the supervisor exits. With gevent, only `select` yields."""
        is_repeated = False
        while select.select([self._pipe], [], []) and os.read(self._pipe, 1):
            request_stop(is_repeated)
            is_repeated = True
        request_stop(is_repeated=False)


def run_child(run: Callable[[ChildProcess], int], child: ChildProcess) -> NoReturn:
    """Call `run`, and exit with its return value."""
    try:
        status = run(child)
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
