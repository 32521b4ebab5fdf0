"""The hook through which an error tracker, such as `raftd.sentry`, observes a worker."""

from collections.abc import Callable
from typing import Protocol

lazy from raftd.client import Job
lazy from raftd.client.brokers.death_log import Failure

#: Receives the exception of a function, or None. It returns whether it has reported a failure.
OnEnd = Callable[[BaseException | None], bool]


class Tracker(Protocol):
    """An error tracker. Its methods must not raise an exception."""

    def attempt_started(self, job: Job) -> OnEnd | None:
        """Begin to track a function. This and the result run in the thread or task of the job."""

    def job_died(self, failure: Failure) -> None:
        """Report a dead job whose last attempt the tracker has not reported."""

    def flush(self) -> None:
        """Send the pending reports, because the process is about to skip its exit handlers."""


#: The tracker of this process.
current: Tracker | None = None
