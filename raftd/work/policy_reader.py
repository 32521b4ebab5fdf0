"""Reading the policies of a worker's tubes, if its user has the permission."""

from __future__ import annotations

from collections.abc import Iterable

from raftd.client import AsyncClient, Client, NotAuthorized, PolicyDocument
from raftd.errors import RaftdError
from raftd.work.bridge import resolve
from raftd.work.options import log
from raftd.work.outcome import Attempt

#: Number of failed attempts of a job after which the log suggests a limit.
_HINT_ATTEMPTS = 3


class PolicyReader:
    """A reader of current policies. With the blocking client, use `run_blocking`."""

    def __init__(self, client: Client | AsyncClient) -> None:
        self._client = client
        #: Tubes that are not read again, because the node logs each rejected request.
        self.unreadable: set[str] = set()
        self._hinted: set[str] = set()

    async def read(self, tube: str) -> PolicyDocument | None:
        """Return the policy of a tube, which is empty if it has none, or None if it is unknown."""
        if tube in self.unreadable:
            return None
        try:
            found = await resolve(self._client.policy(tube))
        except NotAuthorized:
            if tube not in self.unreadable:
                self.unreadable.add(tube)
                log.info("without the read right on tube %s, this log cannot show dead jobs", tube)
            return None
        except RaftdError:
            return None
        return found.policy if found is not None else PolicyDocument()

    async def log_consequences(self, failures: Iterable[Attempt]) -> None:
        """Log the jobs that have used their last attempt, or suggest a limit for their tube."""
        policies: dict[str, PolicyDocument | None] = {}
        for attempt in failures:
            job, count = attempt.job, attempt.job.attempts + 1
            if job.tube not in policies:
                policies[job.tube] = await self.read(job.tube)
            if (policy := policies[job.tube]) is None:
                continue
            if policy.max_attempts is None:
                if count >= _HINT_ATTEMPTS and job.tube not in self._hinted:
                    self._hinted.add(job.tube)
                    log.warning(
                        f"job {job.id} has failed {count} times, and tube {job.tube} does not "
                        "limit attempts; to set a limit, run "
                        f"`raftd tube set {job.tube} --update max_attempts=5`"
                    )
            elif count >= policy.max_attempts:
                log.warning(
                    f"job {job.id} in tube {job.tube}: dead after attempt {count} "
                    f"(max_attempts is {policy.max_attempts})"
                )
