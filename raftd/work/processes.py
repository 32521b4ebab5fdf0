"""Supervise worker processes: restart them on failure and shut them down together."""

from __future__ import annotations

import os
import signal
import sys
import threading
import time
import traceback
from collections.abc import Callable
from contextlib import suppress
from queue import Empty, SimpleQueue

from raftd.work.abandoned import STUCK_STATUS
from raftd.work.options import exit_later, exit_now
from raftd.work.signals import STOP_SIGNALS, ignore_stop_signals, request_stop, signal_name

#: Time in seconds before a worker process is restarted.
_RESTART_DELAY_S = 1.0
#: Maximum time in seconds that the supervisor blocks. If a signal arrives just before a blocking
#: call, Python does not run the handler until the call returns.
_MAX_WAIT_S = 1.0
#: Maximum time in seconds for the exit handlers and remaining threads of a worker process.
_EXIT_TIMEOUT_S = 10.0
#: Exit status for a usage error. Restarting would not help, so all workers are stopped.
USAGE_STATUS = 2
_SIGNALS = (*STOP_SIGNALS, signal.SIGCHLD)


class Processes:
    """A pool of `count` processes, each of which calls `run` and exits with its return value.

    With `is_burst`, only a process with stuck functions is restarted. The calling process forks, so
    it must be single-threaded.
    """

    def __init__(self, count: int, run: Callable[[], int], is_burst: bool) -> None:
        self._run = run
        self._is_burst = is_burst
        self._signals: SimpleQueue[int] = SimpleQueue()
        self._running: dict[int, int] = {}  # pipes for stop requests, by process id
        self._stop_count = 0
        self._start_times_s = [0.0] * count  # when each pending process is due to start
        self._status = 0

    def run(self) -> int:
        """Run until a stop signal, a usage error or the end of a burst shuts down all workers.

        Return the highest worker exit status, or 128 plus the signal number if a second signal was
        received.
        """
        for signum in _SIGNALS:
            signal.signal(signum, lambda number, frame: self._signals.put(number))
        while self._running or self._start_times_s:
            now_s = time.monotonic()
            for start_s in [start_s for start_s in self._start_times_s if start_s <= now_s]:
                self._start_times_s.remove(start_s)
                self._start()
            wake_s = min(self._start_times_s, default=now_s + _MAX_WAIT_S)
            try:
                number = self._signals.get(timeout=wake_s - now_s)
            except Empty:
                continue
            if number == signal.SIGCHLD:
                self._reap()
            else:
                self._stop(number)
        return self._status

    def _stop(self, number: int) -> None:
        self._stop_count += 1
        if self._stop_count > 1:
            self._status = 128 + number
        self._start_times_s.clear()
        for pipe in self._running.values():
            with suppress(OSError):  # the process has just exited
                os.write(pipe, b"s")

    def _reap(self) -> None:
        while self._running:
            pid, wait_status = os.waitpid(-1, os.WNOHANG)
            if not pid:
                return
            if pid not in self._running:
                continue
            os.close(self._running.pop(pid))
            code = os.waitstatus_to_exitcode(wait_status)
            status = code if code >= 0 else 128 - code
            if self._status == USAGE_STATUS or self._stop_count > 1:
                continue
            if self._stop_count:
                self._status = max(self._status, status)
            elif code == USAGE_STATUS:
                self._status = code
                self._stop(signal.SIGTERM)
            else:
                reason = (
                    f"exited with status {code}"
                    if code >= 0
                    else f"was terminated by {signal_name(-code)}"
                )
                if not self._is_burst or code == STUCK_STATUS:
                    self._log(f"worker process {pid} {reason}; restarting it")
                    self._start_times_s.append(time.monotonic() + _RESTART_DELAY_S)
                elif code:
                    self._log(f"worker process {pid} {reason}")
                    self._status = max(self._status, status)

    @staticmethod
    def _log(text: str) -> None:
        """Print `text` in the log format.

        The parent leaves logging unconfigured so that worker functions can configure it themselves.
        """
        print(
            f"{time.strftime('%Y-%m-%d %H:%M:%S')},000 raftd.work[{os.getpid()}]: {text}",
            file=sys.stderr,
            flush=True,
        )

    def _start(self) -> None:
        signal.pthread_sigmask(signal.SIG_BLOCK, _SIGNALS)
        reader, writer = os.pipe()
        pid = os.fork()
        if pid:
            self._running[pid] = writer
            os.close(reader)
            signal.pthread_sigmask(signal.SIG_UNBLOCK, _SIGNALS)
            return
        try:
            for pipe in (writer, *self._running.values()):
                os.close(pipe)
            status = self._run_worker(reader)
        except BaseException:  # a child process must never return to the supervisor's loop
            traceback.print_exc()
            status = 1
        if status:
            exit_now(status)
        # Exit normally, so that exit handlers run, such as the one that exports spans.
        exit_later(_EXIT_TIMEOUT_S, 0)
        raise SystemExit(0)

    def _run_worker(self, reader: int) -> int:
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        ignore_stop_signals()
        signal.pthread_sigmask(signal.SIG_UNBLOCK, _SIGNALS)

        stopping = threading.Event()

        def forward_stop_requests() -> None:
            while os.read(reader, 1):
                stopping.set()
                request_stop()
            if not stopping.is_set():  # the parent process has exited
                request_stop()

        threading.Thread(target=forward_stop_requests, daemon=True).start()
        try:
            status = self._run()
        except SystemExit as exiting:
            if not isinstance(exiting.code, int | None):
                print(exiting.code, file=sys.stderr)
            status = (
                exiting.code if isinstance(exiting.code, int) else int(exiting.code is not None)
            )
        return status
