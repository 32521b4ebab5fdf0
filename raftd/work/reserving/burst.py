"""Reserve jobs until none is ready."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from raftd.client import AsyncClient, Client
from raftd.work.bridge import resolve
from raftd.work.options import log
from raftd.work.policy_reader import PolicyReader
from raftd.work.reserving.dependencies import DependentJobs

#: Seconds to wait for the first connection. A burst must end, even if the URL is wrong.
_CONNECT_TIMEOUT_S = 15.0
#: Seconds that each reserve waits while more jobs can be expected.
_RESERVE_TIMEOUT_S = 0.25
#: Maximum of that time while waiting for other workers, because each check can search for jobs.
_MAX_RESERVE_TIMEOUT_S = 2.0


class Burst:
    """The ready jobs of `tubes`, for one caller at a time. No job is prefetched.

    With `trusts_others`, the burst also waits for jobs that depend on other workers.
    """

    def __init__(
        self,
        client: Client | AsyncClient,
        tubes: Sequence[str],
        policies: PolicyReader,
        trusts_others: bool = True,
    ) -> None:
        self._client = client
        self._tubes = tubes
        self._policies = policies
        self._running: list[Any] = []
        self._dependents = DependentJobs(client, tubes, trusts_others)
        self._has_ended = False

    async def reserve(self) -> Any:
        """Return the next job, or None if no further job is expected. Raises RaftdError.

        A running job can put further jobs, or free a concurrency slot.
        """
        if not self._client.session:
            await resolve(self._client.connect(_CONNECT_TIMEOUT_S))
        timeout_s, is_last_try, logged = 0.0, False, ""
        while not self._has_ended:
            self._running = [job for job in self._running if job.is_held]
            job = await resolve(self._client.reserve(*self._tubes, timeout=timeout_s))
            if job is not None:
                self._running.append(job)
                return job
            if is_last_try:
                self.stop()
            elif self._running or await self._is_rate_limited():
                timeout_s = _RESERVE_TIMEOUT_S
            elif expected := await self._dependents.find_expected(self._policies.unreadable):
                if timeout_s and expected != logged:
                    log.info("waiting for %s", logged := expected)
                timeout_s = min(max(_RESERVE_TIMEOUT_S, 2 * timeout_s), _MAX_RESERVE_TIMEOUT_S)
            else:  # a job can have become ready during the checks
                timeout_s, is_last_try = 0.0, True
        return None

    def set_aside(self, job: Any) -> None:
        """Do not wait for a job that stays reserved."""
        self._running.remove(job)

    def stop(self) -> None:
        self._has_ended = True

    async def _is_rate_limited(self) -> bool:
        """Return whether a ready job waits only for the rate limit of its tube."""
        for tube in self._tubes:
            policy = await self._policies.read(tube)
            if policy is None or not policy.rate:
                continue
            stats = await resolve(self._client.stats(tube))
            if stats is None or stats.pause_left:
                continue
            if stats.ready and (policy.concurrency is None or stats.reserved < policy.concurrency):
                return True
        return False
