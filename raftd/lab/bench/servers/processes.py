"""Run server processes, and read their resource usage."""

import os
import signal
import subprocess
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, Self

from raftd.common import exit_signals
from raftd.testing.local_cluster import check_running


class ProcessGroup:
    """A server's processes, each with its own log file in `directory`.

    As a context manager, it sends `stop_signal` to the processes on exit. Their children receive it
    too, because RabbitMQ is launched by a wrapper script.
    """

    def __init__(self, name: str, directory: Path, stop_signal: int = signal.SIGKILL) -> None:
        self._name = name
        self._directory = directory
        self._stop_signal = stop_signal
        self._launchers: list[Callable[[], subprocess.Popen[bytes]]] = []
        self.running: list[subprocess.Popen[bytes]] = []

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        with exit_signals.delay_signals():
            for process in self.running:
                with suppress(ProcessLookupError):
                    os.killpg(process.pid, self._stop_signal)
            for process in self.running:
                process.wait()

    def start(self, *command: str | Path, **popen: Any) -> None:
        """Start a process. `popen` contains additional arguments for subprocess.Popen."""
        log = self._directory / f"{len(self.running)}.log"

        def launch() -> subprocess.Popen[bytes]:
            with log.open("ab") as output:
                return subprocess.Popen(
                    command,
                    stdin=subprocess.DEVNULL,
                    stdout=output,
                    stderr=subprocess.STDOUT,
                    cwd=self._directory,
                    start_new_session=True,
                    **popen,
                )

        with exit_signals.delay_signals():
            self.running.append(launch())
            self._launchers.append(launch)

    def restart(self) -> None:
        """Restart the processes that have exited."""
        with exit_signals.delay_signals():
            for number, process in enumerate(self.running):
                if process.poll() is not None:
                    self.running[number] = self._launchers[number]()

    def check(self) -> None:
        """Raise LocalError if a process has exited."""
        for number, process in enumerate(self.running):
            check_running(self._name, process, self._directory / f"{number}.log")


def cpu_time_s(pid: int) -> float:
    """Return the CPU time of a process and its descendants. Raises OSError if it has exited."""
    return _sum_over_tree(_read_cpu_time_s, pid)


def written_bytes(pid: int) -> int:
    """Return the number of bytes that a process and its descendants have written to disk."""
    return int(_sum_over_tree(_read_written_bytes, pid))


def _sum_over_tree(read: Callable[[int], float], pid: int) -> float:
    total = read(pid)
    for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split():
        with suppress(OSError):  # the child has just exited
            total += _sum_over_tree(read, int(child))
    return total


def _read_cpu_time_s(pid: int) -> float:
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    exited_children_ticks = int(fields[13]) + int(fields[14])  # cutime and cstime, see proc(5)
    # Compute the clock ID as clock_getcpuclockid(3) does. The tick counts in /proc are too coarse
    # to sum over hundreds of processes.
    clock = ~pid << 3 | 2
    return time.clock_gettime(clock) + exited_children_ticks / os.sysconf("SC_CLK_TCK")


def _read_written_bytes(pid: int) -> int:
    words = Path(f"/proc/{pid}/io").read_text().split()
    return int(words[words.index("write_bytes:") + 1])
