"""Reserve jobs until none is ready."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from raftd.client import AsyncClient, Client
from raftd.work.bridge import resolve
from raftd.work.policies import PolicyReader

#: Seconds to wait for the first connection. A burst must end, even if the URL is wrong.
_CONNECT_TIMEOUT_S = 15.0
#: Seconds that each reserve waits while more jobs can be expected.
_RESERVE_TIMEOUT_S = 0.25


class Burst:
    """The ready jobs of `tubes`, for one caller at a time. No job is prefetched."""

    def __init__(
        self, client: Client | AsyncClient, tubes: Sequence[str], policies: PolicyReader
    ) -> None:
        self._client = client
        self._tubes = tubes
        self._policies = policies
        self._running: list[Any] = []
        self._has_ended = False

    async def reserve(self) -> Any:
        """Return the next job, or None if no job is ready or running. Raises RaftdError.

        A running job can put further jobs, or free a concurrency slot.
        """
        if not self._client.session:
            await resolve(self._client.connect(_CONNECT_TIMEOUT_S))
        timeout_s = 0.0
        while not self._has_ended:
            self._running = [job for job in self._running if job.is_held]
            job = await resolve(self._client.reserve(*self._tubes, timeout=timeout_s))
            if job is not None:
                self._running.append(job)
                return job
            if not self._running and not await self._is_rate_limited():
                self.stop()
            timeout_s = _RESERVE_TIMEOUT_S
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
