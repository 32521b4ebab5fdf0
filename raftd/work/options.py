"""Options and helpers shared by all workers."""

from __future__ import annotations

import logging
import os
import sys
from typing import NoReturn

import msgspec

log = logging.getLogger("raftd.work")

#: How long a worker keeps trying to report a result while no node is reachable. The timeout is
#: generous because the job runs again if its result is never reported.
REPORT_TIMEOUT_S = 86_400.0


class WorkOptions(msgspec.Struct, frozen=True):
    """Options for `raftd work`.

    `retry_delay_s` is the delay before a failed job is retried, and `grace_s` is the grace period
    after a stop signal. `concurrency` limits the number of running jobs. `prefetch` limits the
    number of reserved jobs and must be at least `concurrency`.
    """

    url: str | None
    tubes: tuple[str, ...]
    retry_delay_s: float
    concurrency: int
    prefetch: int
    grace_s: float
    log_tracebacks: bool

    def log_start(self) -> None:
        log.info(
            "running jobs from %s, up to %d at a time", ", ".join(self.tubes), self.concurrency
        )

    def log_stop(self, running: int) -> None:
        if running:
            log.warning("stopping: waiting up to %g s for %d running jobs", self.grace_s, running)


def exit_now(status: int) -> NoReturn:
    """Exit without waiting for running threads and tasks."""
    logging.shutdown()
    sys.stdout.flush()
    os._exit(status)
