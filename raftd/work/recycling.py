"""The limits after which a worker process is replaced: `--max-jobs` and `--max-memory`."""

from __future__ import annotations

import sys
from itertools import count

from raftd.work.heartbeat import Heartbeat
from raftd.work.options import WorkOptions, log


class Recycling:
    """The jobs and the memory that this process has used. Any thread can call the methods."""

    def __init__(self, options: WorkOptions, heartbeat: Heartbeat) -> None:
        self._options = options
        self._heartbeat = heartbeat
        self._reserves = count(1)
        self._jobs = count(1)
        #: Whether a limit was reached. Running jobs can finish, however long they take.
        self.is_due = False

    def allow_reserve(self) -> bool:
        """Return whether the caller may reserve one more job, and count that job."""
        max_jobs = self._options.max_jobs
        return not self.is_due and (max_jobs is None or next(self._reserves) <= max_jobs)

    def check_jobs(self) -> bool:
        """Count a job that starts. Return `is_due`."""
        if next(self._jobs) == self._options.max_jobs:
            self._retire(f"reached --max-jobs {self._options.max_jobs}")
        return self.is_due

    def check_memory(self) -> bool:
        """Measure the memory after a job, so that each process makes progress. Return `is_due`."""
        max_mib = self._options.max_memory_mib
        if max_mib is not None and (used_mib := _measure_peak_mib()) > max_mib:
            self._retire(f"exceeded --max-memory {max_mib} with {used_mib:.0f} MiB")
        return self.is_due

    def _retire(self, reason: str) -> None:
        if not self.is_due:
            self.is_due = True
            self._heartbeat.retire()
            log.info("this process has %s; it exits when its running jobs have finished", reason)


def _measure_peak_mib() -> float:
    import resource  # Windows lacks this module

    unit_bytes = 1 if sys.platform == "darwin" else 1 << 10
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * unit_bytes / (1 << 20)
