"""Log dead jobs, and suggest a limit for tubes whose jobs keep failing."""

from __future__ import annotations

from functools import partial

from raftd.client import Client, Job, PolicyDocument, internal
from raftd.client.brokers.policy_reader import find_unreadable, request_policy
from raftd.work.control import ControlLoop
from raftd.work.options import log

#: Number of failed attempts of a job after which the log suggests a limit.
_HINT_ATTEMPTS = 3


class FailureLog:
    """The log messages that follow failed attempts. Use it in the control thread."""

    def __init__(self, client: Client, control: ControlLoop) -> None:
        self._client = client
        self._control = control
        #: Tubes for which a hint was logged.
        self._hinted: set[str] = set()
        #: The failed jobs of each tube whose policy is being read.
        self._pending: dict[str, list[Job]] = {}

    def add(self, job: Job) -> None:
        self._pending.setdefault(job.tube, []).append(job)
        if len(self._pending[job.tube]) == 1:
            on_read = partial(self._control.post, self._policy_received, job.tube)
            request_policy(self._client, job.tube, on_read)

    def _policy_received(self, tube: str, policy: PolicyDocument | None) -> None:
        """Log the jobs that have used their last attempt, or suggest a limit for their tube."""
        for job in self._pending.pop(tube):
            count = job.attempts + 1
            lacks_room = internal.find_reservation(job).lacks_room
            if lacks_room and (policy is None or policy.max_attempts != 1):
                continue  # the job is only postponed
            if policy is None:
                if tube in find_unreadable(self._client):
                    text = f"without the read right on tube {tube}, this log cannot show dead jobs"
                    self._hint_once(tube, text)
            elif policy.max_attempts is None:
                if count >= _HINT_ATTEMPTS:
                    self._hint_once(
                        tube,
                        f"job {job.id} has failed {count} times, and tube {tube} does not limit "
                        f"attempts; to set a limit, run `raftd tube set {tube} --update "
                        "max_attempts=5`",
                    )
            elif count >= policy.max_attempts:
                log.warning(
                    f"job {job.id} in tube {tube}: dead after attempt {count} "
                    f"(max_attempts is {policy.max_attempts})"
                )

    def _hint_once(self, tube: str, text: str) -> None:
        if tube not in self._hinted:
            self._hinted.add(tube)
            log.warning(text)
