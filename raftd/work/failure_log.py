"""Log dead jobs, and suggest a limit for tubes whose jobs keep failing."""

from __future__ import annotations

from collections.abc import Iterable

from raftd.client import AsyncClient, Client, PolicyDocument
from raftd.client.brokers.policy_reader import find_unreadable, read_policy
from raftd.work.options import log
from raftd.work.outcome import Attempt

#: Number of failed attempts of a job after which the log suggests a limit.
_HINT_ATTEMPTS = 3


class FailureLog:
    """The log messages that follow failed attempts. With a blocking client, use `run_blocking`."""

    def __init__(self, client: Client | AsyncClient) -> None:
        self._client = client
        #: Tubes for which a hint was logged.
        self._hinted: set[str] = set()

    async def log_consequences(self, failures: Iterable[Attempt]) -> None:
        """Log the jobs that have used their last attempt, or suggest a limit for their tube."""
        policies: dict[str, PolicyDocument | None] = {}
        for attempt in failures:
            job, count = attempt.job, attempt.job.attempts + 1
            if job.tube not in policies:
                policies[job.tube] = await read_policy(self._client, job.tube)
            if (policy := policies[job.tube]) is None:
                if job.tube in find_unreadable(self._client):
                    self._hint_once(
                        job.tube,
                        f"without the read right on tube {job.tube}, "
                        "this log cannot show dead jobs",
                    )
            elif policy.max_attempts is None:
                if count >= _HINT_ATTEMPTS:
                    self._hint_once(
                        job.tube,
                        f"job {job.id} has failed {count} times, and tube {job.tube} does not "
                        "limit attempts; to set a limit, run "
                        f"`raftd tube set {job.tube} --update max_attempts=5`",
                    )
            elif count >= policy.max_attempts:
                log.warning(
                    f"job {job.id} in tube {job.tube}: dead after attempt {count} "
                    f"(max_attempts is {policy.max_attempts})"
                )

    def _hint_once(self, tube: str, text: str) -> None:
        if tube not in self._hinted:
            self._hinted.add(tube)
            log.warning(text)
