"""A broker for Taskiq.

    broker = RaftdBroker("raftd://a,b,c:11301")

Tasks can have the labels `delay` (seconds) and `priority` (lower numbers run first; the default is
65,536).
"""

from __future__ import annotations

from collections.abc import AsyncGenerator
from functools import partial
from uuid import uuid4

from taskiq import AckableMessage, AsyncBroker, BrokerMessage

from raftd.client import AsyncClient
from raftd.client.brokers import TASK_TTR_S


class RaftdBroker(AsyncBroker):
    """A broker for the cluster at `url`, or at `$RAFTD_URL`.

    Each worker process reserves up to `prefetch` tasks, including those that are running.
    """

    def __init__(
        self, url: str | None = None, *, tube: str = "taskiq", prefetch: int = 100
    ) -> None:
        super().__init__()
        self._url = url
        self._tube = tube
        self._prefetch = prefetch

    async def startup(self) -> None:
        self._client = AsyncClient(self._url)
        await super().startup()

    async def shutdown(self) -> None:
        await super().shutdown()
        await self._client.close()

    async def kick(self, message: BrokerMessage) -> None:
        """Put a task into the queue."""
        labels = message.labels
        await self._client.put(
            self._tube,
            message.message,
            delay=float(labels.get("delay", 0)),
            priority=int(labels["priority"]) if "priority" in labels else None,
            ttr=TASK_TTR_S,
            key=str(uuid4()),
        )

    async def listen(self) -> AsyncGenerator[AckableMessage, None]:
        async for job in self._client.jobs(self._tube, prefetch=self._prefetch):
            yield AckableMessage(data=job.body, ack=partial(job.delete, wait=False))
