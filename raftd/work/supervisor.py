"""Supervise worker processes: start, kill and replace them, and shut them down together."""

import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from math import inf
from queue import Empty, SimpleQueue
from types import FrameType

from raftd.client.brokers.death_log import Failure
from raftd.common.exit_signals import STOP_SIGNALS
from raftd.common.system.cgroups import read_cgroup_limits
from raftd.common.system.memory import PROC, measure_machine_bytes, measure_peak_bytes
from raftd.work.child_process import (
    DUMP_SIGNAL,
    IMPORT_STACK_SIGNAL,
    STDERR,
    ChildProcess,
    run_child,
)
from raftd.work.heartbeat import FreezeDetector, Heartbeat
from raftd.work.integrations.health import HealthServer
from raftd.work.options import EXIT_TIMEOUT_S, WorkOptions
from raftd.work.signals import accept_stop_requests, make_handler, signal_name
from raftd.work.startup.lifespans import LIFESPAN_STATUS
from raftd.work.stuck_calls import STUCK_STATUS

#: Time in seconds before a failed worker process is restarted.
_RESTART_DELAY_S = 1.0
#: Seconds that a retiring process has to finish its jobs before its replacement starts anyway.
_OVERLAP_DELAY_S = 1.0
#: Seconds before an early start whose import has failed is repeated. The delay is long because
#: some imports cannot succeed until the predecessor has exited.
_EARLY_RETRY_DELAY_S = 10.0
#: Seconds after which an unfinished import is logged. It is logged again whenever its time doubles.
_SLOW_IMPORT_S = 10.0
#: Maximum time in seconds that the supervisor blocks. If a signal arrives just before a blocking
#: call, Python does not run the handler until the call returns.
_MAX_WAIT_S = 0.5
#: Seconds after the grace period for a process that is not frozen to release its jobs and exit.
_SHUTDOWN_TIMEOUT_S = 2 * EXIT_TIMEOUT_S
#: Seconds that a process has to print its stacks before it receives SIGKILL.
_DUMP_TIMEOUT_S = 2.0
#: Seconds after which a log message is dropped, so that it cannot delay a deadline.
_LOG_TIMEOUT_S = 0.25
#: Exit status for a usage error. Restarting would not help, so all workers are stopped.
USAGE_STATUS = 2
#: Signals for which the application may have installed handlers.
_FORWARDED_SIGNALS = (signal.SIGUSR1, signal.SIGUSR2)
_SIGNALS = (*STOP_SIGNALS, *_FORWARDED_SIGNALS, signal.SIGCHLD)


class _Lineage(list["_Child"]):
    """The running processes that replace one another. They share `--concurrency`."""

    def __init__(self) -> None:
        super().__init__()
        #: Whether a former process has loaded its functions and entered its lifespans.
        self.has_loaded = False


class _Child:
    """A worker process, and the pipe for its stop requests."""

    def __init__(self, pipe: int, lineage: _Lineage, options: WorkOptions) -> None:
        self.pipe = pipe
        self.lineage = lineage
        self.heartbeat = Heartbeat(options)
        self.heartbeat.is_replacement = bool(lineage) or lineage.has_loaded
        self.heartbeat.slots = max(1, options.concurrency - _count_used_slots(lineage))
        self.freeze_detector = FreezeDetector(self.heartbeat, options.stop_timeout_s)
        #: Time at which it receives SIGKILL, once it has received `DUMP_SIGNAL`.
        self.kill_s: float | None = None
        self.importing_s = 0.0
        self.slow_import_s = _SLOW_IMPORT_S
        self.retiring_s = 0.0
        self.is_replaced = False
        #: Whether it has started while a predecessor was still running.
        self.is_early = bool(lineage)


def _time_out(number: int, frame: FrameType | None) -> None:
    raise TimeoutError


def _count_used_slots(children: Iterable[_Child]) -> int:
    """Count the running jobs of retiring processes. Until it exits, a process has at least one."""
    return sum(max(1, len(child.heartbeat.read_calls())) for child in children)


def _fits_in_memory(pid: int, count: int) -> bool:
    """Return whether `count` processes of the peak size of `pid` fit in the machine or container.

    The current size would not do, because a process shrinks while it exits.
    """
    try:
        peak_bytes = measure_peak_bytes(pid)
    except OSError:  # not Linux
        return True
    limits = [measure_machine_bytes(), *read_cgroup_limits(PROC)]
    # A process without a size has exited, and is about to be replaced anyway.
    return peak_bytes is not None and count * peak_bytes <= min(limits)


class Processes:
    """A pool of `count` processes, each of which calls `run` and exits with its return value.

    A process that retires, is stuck or was killed by the supervisor is always replaced. Other
    processes are not restarted in a burst. If the only process exits with an error before its first
    job, or the supervisor is killed, both end, as if they were one process. A lifespan that fails
    ends the worker only at its start.
    """

    def __init__(
        self,
        count: int,
        run: Callable[[ChildProcess], int],
        options: WorkOptions,
        health: HealthServer | None = None,
    ) -> None:
        self._run = run
        self._health = health
        self._options = options
        self._count = count
        self._signals: SimpleQueue[int] = SimpleQueue()
        self._former_handlers: dict[int, Callable[[int, FrameType | None], object] | int] = {}
        self._running: dict[int, _Child] = {}  # by process id
        self._stop_count = 0
        self._grace_end_s = inf
        #: The time at which each pending process is due to start, and its lineage.
        self._starts: list[tuple[float, _Lineage]] = [(0.0, _Lineage()) for _ in range(count)]
        #: The attempts that have ended with their processes, for the next process to log.
        self._failures: list[Failure] = []
        self._status = 0
        self._cannot_start = False

    def run(self) -> int:
        """Run until a stop signal, an error or the end of a burst shuts down all workers.

        Return the highest worker exit status, or 128 plus the signal number if a second signal was
        received.
        """
        if others := [item.name for item in threading.enumerate()][1:]:
            self._log(f"worker processes do not inherit these threads: {', '.join(others)}")
        for signum in _SIGNALS:
            former = signal.signal(signum, make_handler(self._signals.put))
            self._former_handlers[signum] = former or signal.SIG_DFL
        while self._running or self._starts:
            now_s = time.monotonic()
            due = [lineage for start_s, lineage in self._starts if start_s <= now_s]
            self._starts = [start for start in self._starts if start[0] > now_s]
            for lineage in due:
                self._start(lineage)
            with suppress(Empty):
                self._signal_received(self._wait_for_signal())
            # Time during which the supervisor was suspended too, as after Ctrl-Z, does not count.
            elapsed_s = min(time.monotonic() - now_s, 2 * _MAX_WAIT_S)
            for pid, child in self._running.items():
                self._kill_if_overdue(pid, child, elapsed_s)
                self._log_slow_import(pid, child, elapsed_s)
                self._use_idle_slots(pid, child, elapsed_s)
        return self._status

    def _wait_for_signal(self) -> int:
        """Answer the probes of `--health-port` meanwhile. Raises Empty."""
        if self._health is None:
            return self._signals.get(timeout=_MAX_WAIT_S)
        self._health.serve(
            self._find_unready_reason, lambda: not self._signals.empty(), _MAX_WAIT_S
        )
        return self._signals.get_nowait()

    def _find_unready_reason(self) -> str:
        """Return why no process can take jobs, or ""."""
        if self._stop_count:
            return "the worker is stopping"
        reasons = [
            child.heartbeat.unready_reason
            or ("the worker process does not respond" if child.freeze_detector.is_frozen else "")
            for child in self._running.values()
            if not child.heartbeat.is_retiring
        ]
        return min(reasons, key=bool, default="the worker is starting")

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
        self._starts.clear()
        for pid, child in self._running.items():
            with suppress(OSError):  # the process has just exited
                os.write(child.pipe, b"s")
            if not child.heartbeat.has_loaded:  # it does not read the pipe yet
                os.kill(pid, signal.SIGTERM)

    def _kill_if_overdue(self, pid: int, child: _Child, elapsed_s: float) -> None:
        now_s = time.monotonic()
        child.freeze_detector.poll(elapsed_s)
        if child.kill_s is not None:
            if now_s >= child.kill_s:
                os.kill(pid, signal.SIGKILL)
        elif problem := self._find_problem(child, now_s):
            self._log(f"worker process {pid} {problem}; killing it")
            os.kill(pid, DUMP_SIGNAL)
            child.kill_s = now_s + _DUMP_TIMEOUT_S

    def _log_slow_import(self, pid: int, child: _Child, elapsed_s: float) -> None:
        """Log an import that may hang. It is not interrupted, because it can also be just slow."""
        child.importing_s += 0 if child.heartbeat.is_waiting_for_cluster else elapsed_s
        if not child.heartbeat.has_loaded and child.importing_s >= child.slow_import_s:
            child.slow_import_s *= 2
            self._log(
                f"worker process {pid} runs no jobs: it is still importing its functions or "
                f"entering its lifespan after {child.importing_s:.0f} s"
            )
            os.kill(pid, IMPORT_STACK_SIGNAL)

    def _use_idle_slots(self, pid: int, child: _Child, elapsed_s: float) -> None:
        """Give the slots that retiring processes do not use to the last process of a lineage."""
        if child.is_replaced or self._stop_count:
            return
        heartbeat, concurrency = child.heartbeat, self._options.concurrency
        if not heartbeat.is_retiring:
            used = _count_used_slots(child.lineage[:-1])
            heartbeat.slots = max(heartbeat.slots, concurrency - used)
        elif child.retiring_s < _OVERLAP_DELAY_S:
            child.retiring_s += elapsed_s
        elif _count_used_slots(child.lineage) < concurrency and _fits_in_memory(
            pid, len(self._running) + len(self._starts) + 1
        ):
            self._log(f"worker process {pid} is still finishing jobs; starting its replacement")
            child.is_replaced = True
            self._starts.append((0.0, child.lineage))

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
                child.lineage.remove(child)
                child.lineage.has_loaded |= child.heartbeat.has_loaded
                self._process_exited(pid, child, os.waitstatus_to_exitcode(wait_status))

    def _process_exited(self, pid: int, child: _Child, code: int) -> None:
        """Replace a process, or record its status. A negative `code` is a signal number."""
        if self._cannot_start or self._stop_count > 1:
            return
        was_killed, heartbeat = child.kill_s is not None, child.heartbeat
        status = 1 if was_killed else code if code >= 0 else 128 - code
        if heartbeat.read_calls():  # a function can call `os._exit(0)`
            status = status or 1
        event = (
            f"exited with status {code}" if code >= 0 else f"was terminated by {signal_name(-code)}"
        )
        event = f"worker process {pid} {'was killed' if was_killed else event}"
        self._failures += heartbeat.find_failures(event)
        is_alone = self._count == 1 and not child.lineage
        # An import can exit with the same status.
        has_lifespan_failed = code == LIFESPAN_STATUS and heartbeat.has_imported
        # After the first job, any status can come from a function rather than from the worker.
        is_crash = code < 0 or has_lifespan_failed or heartbeat.has_run_jobs or not is_alone
        is_stuck = was_killed or code == STUCK_STATUS
        if self._options.is_burst and heartbeat.is_retiring and not is_stuck:
            self._status = max(self._status, status)  # its replacement must not hide a crash
        if self._stop_count:
            self._status = max(self._status, status)
        elif child.is_early and not heartbeat.has_loaded:
            # The predecessor can hold a port or a lock that the import needs.
            self._log(f"{event} during an early start; retrying")
            if child.lineage:
                child.lineage[-1].is_replaced = False
                child.lineage[-1].retiring_s = _OVERLAP_DELAY_S - _EARLY_RETRY_DELAY_S
            else:
                self._starts.append((0.0, child.lineage))
        elif (code == USAGE_STATUS and not heartbeat.has_run_jobs) or (
            has_lifespan_failed and not child.lineage.has_loaded
        ):
            self._cannot_start, self._status = True, code
            self._stop(signal.SIGTERM)
        elif child.is_replaced:
            self._log(event)
        elif heartbeat.is_retiring:
            self._log(f"{event}; replacing it")
            self._starts.append((0.0, child.lineage))
        elif (is_crash and not self._options.is_burst) or is_stuck:
            self._log(f"{event}; restarting it")
            self._starts.append((time.monotonic() + _RESTART_DELAY_S, child.lineage))
        elif status:
            if is_crash:
                self._log(event)
            self._status = max(self._status, status)

    @staticmethod
    def _log(text: str) -> None:
        """Print `text` in the log format, unless the reader of the log has stalled.

        The parent leaves logging unconfigured so that worker functions can configure it themselves.
        """
        line = f"{time.strftime('%Y-%m-%d %H:%M:%S')},000 raftd.work[{os.getpid()}]: {text}\n"
        # A thread would be unsafe beside `fork`, and O_NONBLOCK would affect the other processes.
        former = signal.signal(signal.SIGALRM, _time_out)
        with suppress(OSError):
            timer = signal.setitimer(signal.ITIMER_REAL, _LOG_TIMEOUT_S)
            try:
                os.write(STDERR, line.encode(errors="backslashreplace"))
            finally:
                signal.setitimer(signal.ITIMER_REAL, *timer)
        signal.signal(signal.SIGALRM, former or signal.SIG_DFL)

    def _start(self, lineage: _Lineage) -> None:
        with suppress(OSError):
            sys.stdout.flush()  # each process would otherwise repeat the buffered output
        signal.pthread_sigmask(signal.SIG_BLOCK, _SIGNALS)
        reader, writer = os.pipe()
        child = _Child(writer, lineage, self._options)
        child.heartbeat.earlier_failures = self._failures
        try:
            pid = os.fork()
        except OSError as error:
            os.close(reader)
            os.close(writer)
            signal.pthread_sigmask(signal.SIG_UNBLOCK, _SIGNALS)
            if not self._running:  # exiting interrupts no job
                raise
            self._log(f"cannot start a worker process: {error}; retrying")
            self._starts.append((time.monotonic() + _RESTART_DELAY_S, lineage))
            return
        if pid:
            self._running[pid], self._failures = child, []
            lineage.append(child)
            os.close(reader)
            signal.pthread_sigmask(signal.SIG_UNBLOCK, _SIGNALS)
            return
        process = ChildProcess(child.heartbeat, reader, self._count == 1)
        if self._health is not None:
            self._health.close()
        for pipe in (writer, *(other.pipe for other in self._running.values())):
            os.close(pipe)
        for signum, handler in self._former_handlers.items():
            signal.signal(signum, handler)
        accept_stop_requests(child.heartbeat.retire)
        signal.pthread_sigmask(signal.SIG_UNBLOCK, _SIGNALS)
        run_child(self._run, process)
