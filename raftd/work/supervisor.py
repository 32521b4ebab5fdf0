"""Supervise worker processes: start, kill and replace them, and shut them down together."""

from __future__ import annotations

import os
import signal
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from math import inf
from queue import Empty, SimpleQueue
from typing import Any

from raftd.work.child_process import (
    DUMP_SIGNAL,
    EXIT_TIMEOUT_S,
    die_with_parent,
    run_child,
    write_error,
)
from raftd.work.heartbeat import FreezeDetector, Heartbeat
from raftd.work.options import WorkOptions
from raftd.work.signals import STOP_SIGNALS, accept_stop_requests, signal_name
from raftd.work.stuck_calls import STUCK_STATUS

#: Time in seconds before a failed worker process is restarted.
_RESTART_DELAY_S = 1.0
#: Maximum time in seconds that the supervisor blocks. If a signal arrives just before a blocking
#: call, Python does not run the handler until the call returns.
_MAX_WAIT_S = 0.5
#: Seconds after the grace period for a process that is not frozen to release its jobs and exit.
_SHUTDOWN_TIMEOUT_S = 2 * EXIT_TIMEOUT_S
#: Seconds that a process has to print its stacks before it receives SIGKILL.
_DUMP_TIMEOUT_S = 2.0
#: Exit status for a usage error. Restarting would not help, so all workers are stopped.
USAGE_STATUS = 2
#: Signals for which the application may have installed handlers.
_FORWARDED_SIGNALS = (signal.SIGUSR1, signal.SIGUSR2)
_SIGNALS = (*STOP_SIGNALS, *_FORWARDED_SIGNALS, signal.SIGCHLD)


class _Child:
    """A worker process, and the pipe for its stop requests."""

    def __init__(self, pipe: int, heartbeat: Heartbeat, stop_timeout_s: float) -> None:
        self.pipe = pipe
        self.heartbeat = heartbeat
        self.freeze_detector = FreezeDetector(heartbeat, stop_timeout_s)
        #: Time at which it receives SIGKILL, once it has received `DUMP_SIGNAL`.
        self.kill_s: float | None = None


class Processes:
    """A pool of `count` processes, each of which calls `run` and exits with its return value.

    A process that retires, is stuck or was killed by the supervisor is always replaced. Other
    processes are not restarted in a burst. If the only process exits with an error, or the
    supervisor is killed, both end, as if they were one process.
    """

    def __init__(self, count: int, run: Callable[[Heartbeat], int], options: WorkOptions) -> None:
        self._run = run
        self._options = options
        self._is_single = count == 1
        self._signals: SimpleQueue[int] = SimpleQueue()
        self._former_handlers: dict[int, Any] = {}
        self._running: dict[int, _Child] = {}  # by process id
        self._stop_count = 0
        self._grace_end_s = inf
        self._start_times_s = [0.0] * count  # when each pending process is due to start
        self._status = 0

    def run(self) -> int:
        """Run until a stop signal, an error or the end of a burst shuts down all workers.

        Return the highest worker exit status, or 128 plus the signal number if a second signal was
        received.
        """
        if others := [item.name for item in threading.enumerate()][1:]:
            self._log(f"worker processes do not inherit these threads: {', '.join(others)}")
        for signum in _SIGNALS:
            former = signal.signal(signum, lambda number, frame: self._signals.put(number))
            self._former_handlers[signum] = former or signal.SIG_DFL
        while self._running or self._start_times_s:
            now_s = time.monotonic()
            for start_s in [start_s for start_s in self._start_times_s if start_s <= now_s]:
                self._start_times_s.remove(start_s)
                self._start()
            with suppress(Empty):
                self._signal_received(self._signals.get(timeout=_MAX_WAIT_S))
            # Time during which the supervisor was suspended too, as after Ctrl-Z, does not count.
            self._kill_overdue(min(time.monotonic() - now_s, 2 * _MAX_WAIT_S))
        return self._status

    def _signal_received(self, number: int) -> None:
        if number == signal.SIGCHLD:
            self._reap()
        elif number in _FORWARDED_SIGNALS:
            for pid in self._running:
                os.kill(pid, number)
        else:
            self._stop(number)

    def _stop(self, number: int) -> None:
        self._stop_count += 1
        if self._stop_count > 1:
            self._status = 128 + number
        grace_s = self._options.grace_s if self._stop_count == 1 else 0
        self._grace_end_s = min(self._grace_end_s, time.monotonic() + grace_s)
        self._start_times_s.clear()
        for child in self._running.values():
            with suppress(OSError):  # the process has just exited
                os.write(child.pipe, b"s")

    def _kill_overdue(self, elapsed_s: float) -> None:
        now_s = time.monotonic()
        for pid, child in self._running.items():
            child.freeze_detector.poll(elapsed_s)
            if child.kill_s is not None:
                if now_s >= child.kill_s:
                    os.kill(pid, signal.SIGKILL)
            elif problem := self._find_problem(child, now_s):
                self._log(f"worker process {pid} {problem}; killing it")
                os.kill(pid, DUMP_SIGNAL)
                child.kill_s = now_s + _DUMP_TIMEOUT_S

    def _find_problem(self, child: _Child, now_s: float) -> str:
        """Return the reason to kill a process, or ""."""
        if now_s >= self._grace_end_s + _SHUTDOWN_TIMEOUT_S:
            return f"is still running {_SHUTDOWN_TIMEOUT_S:g} s after the grace period"
        return child.freeze_detector.find_problem(now_s, self._grace_end_s)

    def _reap(self) -> None:
        while self._running:
            pid, wait_status = os.waitpid(-1, os.WNOHANG)
            if not pid:
                return
            if (child := self._running.pop(pid, None)) is not None:
                os.close(child.pipe)
                self._process_exited(pid, child, os.waitstatus_to_exitcode(wait_status))

    def _process_exited(self, pid: int, child: _Child, code: int) -> None:
        """Replace a process, or record its status. A negative `code` is a signal number."""
        if self._status == USAGE_STATUS or self._stop_count > 1:
            return
        was_killed = child.kill_s is not None
        status = 1 if was_killed else code if code >= 0 else 128 - code
        event = (
            f"exited with status {code}" if code >= 0 else f"was terminated by {signal_name(-code)}"
        )
        event = f"worker process {pid} {'was killed' if was_killed else event}"
        is_restartable = not self._options.is_burst and (code < 0 or not self._is_single)
        if self._stop_count:
            self._status = max(self._status, status)
        elif code == USAGE_STATUS:
            self._status = code
            self._stop(signal.SIGTERM)
        elif child.heartbeat.is_retiring:
            self._log(f"{event}; replacing it")
            self._start_times_s.append(0.0)
        elif is_restartable or was_killed or code == STUCK_STATUS:
            self._log(f"{event}; restarting it")
            self._start_times_s.append(time.monotonic() + _RESTART_DELAY_S)
        elif code:
            if code < 0 or not self._is_single:
                self._log(event)
            self._status = max(self._status, status)

    @staticmethod
    def _log(text: str) -> None:
        """Print `text` in the log format.

        The parent leaves logging unconfigured so that worker functions can configure it themselves.
        """
        write_error(f"{time.strftime('%Y-%m-%d %H:%M:%S')},000 raftd.work[{os.getpid()}]: {text}")

    def _start(self) -> None:
        heartbeat = Heartbeat(self._options.concurrency)
        with suppress(OSError):
            sys.stdout.flush()  # each process would otherwise repeat the buffered output
        signal.pthread_sigmask(signal.SIG_BLOCK, _SIGNALS)
        reader, writer = os.pipe()
        if pid := os.fork():
            self._running[pid] = _Child(writer, heartbeat, self._options.stop_timeout_s)
            os.close(reader)
            signal.pthread_sigmask(signal.SIG_UNBLOCK, _SIGNALS)
            return
        if self._is_single:
            die_with_parent()
        for pipe in (writer, *(child.pipe for child in self._running.values())):
            os.close(pipe)
        for signum, handler in self._former_handlers.items():
            signal.signal(signum, handler)
        accept_stop_requests(heartbeat.retire)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, _SIGNALS)
        run_child(self._run, heartbeat, reader)
