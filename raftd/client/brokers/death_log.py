"""The error that a worker logs for each job that dies, so that an error tracker reports it.

A job dies if its worker buries it, or if its last attempt fails. The cluster's reply does not show
whether an attempt was the last, so the worker reads the tube's policy after each failure.
"""

import logging
from collections.abc import Callable
from functools import partial
from math import inf
from operator import call
from typing import NamedTuple

from raftd.client import internal
from raftd.client.brokers.policy_reader import find_unreadable, request_policy
from raftd.client.core.reservations import Reservation, describe_time_limit
from raftd.client.drivers.base import Driver
from raftd.common.reporting import format_command, printable
from raftd.protocol.schema import operations
from raftd.protocol.wire.policy_document import PolicyDocument

#: Number of failed attempts of a job after which the log suggests a limit.
_HINT_ATTEMPTS = 3


class Failure(NamedTuple):
    """An attempt that has not succeeded. `number` is 1 for the first attempt of the job `id`."""

    id: int
    tube: str
    number: int
    error: str
    traceback: str = ""
    lacks_room: bool = False
    level: int = logging.ERROR
    #: Whether an error tracker has already reported the attempt.
    is_tracked: bool = False
    #: Whether the worker itself limits the attempts.
    has_limit: bool = False

    @property
    def suggests_limit(self) -> bool:
        return self.number >= _HINT_ATTEMPTS and not self.has_limit


class DeathLog:
    """The log of a worker's dead jobs. `post` runs a call in the thread that uses this object."""

    def __init__(
        self,
        client: Driver,
        log: logging.Logger,
        post: Callable[..., None] = call,
        on_death: Callable[[Failure], None] = lambda failure: None,
    ) -> None:
        self._client = client
        self._log = log
        self._post = post
        self._on_death = on_death
        #: Tubes for which a hint was logged.
        self._hinted: set[str] = set()
        #: The failures in each tube whose policy is being read.
        self._pending: dict[str, list[Failure]] = {}

    def attempt_ended(self, reservation: Reservation, is_tracked: bool = False) -> None:
        """Log the job if it has died in an attempt whose end is committed."""
        job, operation = reservation.job, reservation.failure
        is_cancelled = reservation.cancelled and not job.needs_cleanup
        if is_cancelled or (operation is None and not reservation.timed_out):
            return  # the job is done or handed back, or the cluster removes it
        if reservation.until and (operation is None or isinstance(operation, operations.Fail)):
            return  # the job is suspended until its step is tried again
        level = logging.WARNING if reservation.is_death_handled else logging.ERROR
        has_limit = reservation.default_max_attempts is not None
        describe = partial(Failure, job.id, job.tube, job.failures + 1, level=level)
        describe = partial(describe, is_tracked=is_tracked, has_limit=has_limit)
        if reservation.timed_out:
            self.add(describe(describe_time_limit(job)))
        elif isinstance(operation, operations.Fail):
            lacks_room = operation.lacks_room or reservation.lacks_room
            self.add(describe(operation.error, operation.traceback, lacks_room))
        elif operation is not None:
            cause = "buried" if isinstance(operation, operations.Bury) else "dead-lettered"
            self._log_death(describe(operation.error, operation.traceback), cause)

    def add(self, failure: Failure) -> None:
        """Log the job if this attempt was its last."""
        tube = failure.tube
        self._pending.setdefault(tube, []).append(failure)
        if len(self._pending[tube]) == 1:
            request_policy(self._client, tube, partial(self._post, self._policy_received, tube))

    def _policy_received(self, tube: str, policy: PolicyDocument | None) -> None:
        for failure in self._pending.pop(tube):
            if failure.lacks_room and (policy is None or policy.max_attempts != 1):
                continue  # the job is only postponed
            if policy is None:
                if tube in find_unreadable(self._client):
                    text = f"without the read right on tube {tube}, this log cannot show dead jobs"
                    self._hint_once(tube, text)
            elif failure.number >= (policy.max_attempts or inf):
                self._log_death(failure, f"max_attempts is {policy.max_attempts}")
            elif policy.max_attempts is None and failure.suggests_limit:
                command = format_command("tube", "set", tube, "max_attempts=5")
                self._hint_once(
                    tube,
                    f"job {failure.id} has failed {failure.number} times, and tube {tube} does not "
                    f"limit attempts; to set a limit, run `{command}`",
                )

    def _log_death(self, failure: Failure, cause: str) -> None:
        # Error trackers group records by their format string, so that includes only the tube.
        text = f"job %d in tube {failure.tube}: dead after attempt %d (%s)%s"
        detail = f": {printable(failure.error)}" if failure.error else ""
        extra = {"dead_job": failure.id, "job_traceback": failure.traceback}
        self._log.log(failure.level, text, failure.id, failure.number, cause, detail, extra=extra)
        self._on_death(failure)

    def _hint_once(self, tube: str, text: str) -> None:
        if tube not in self._hinted:
            self._hinted.add(tube)
            self._log.warning(text)


def log_deaths(client: Driver) -> None:
    """Log the jobs of a broker's client that die from now on. Further calls have no effect."""
    if not internal.has_failure_listener(client):
        deaths = DeathLog(client, logging.getLogger("raftd.client"))
        internal.set_failure_listener(client, deaths.attempt_ended)
