"""A transactional outbox: a job is put if, and only if, its transaction commits."""

import logging
from dataclasses import dataclass
from typing import Any
from uuid import UUID, uuid4

from asyncpg import Pool, Record
from asyncpg.pool import PoolConnectionProxy

from raftd.client import AsyncClient, Refused
from raftd.tasks import Task, TaskBody

log = logging.getLogger(__name__)


@dataclass
class Outbox:
    pool: Pool[Record]
    queue: AsyncClient

    async def add[**P](
        self,
        connection: PoolConnectionProxy[Record],
        task: Task[P, Any],
        /,
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> UUID:
        """Store a call of `task` in the connection's transaction. Return the key for `send`."""
        key, body = uuid4(), task.encode(*args, **kwargs)
        row = key, task.tube, body, body.traits  # the traits keep unset fields and time zones
        await connection.execute("INSERT INTO outbox VALUES ($1, $2, $3, $4)", *row)
        return key

    async def send(self, key: UUID) -> None:
        """Put the job of a row, and delete the row. For an hour, the key prevents a second job."""
        row = await self.pool.fetchrow("SELECT tube, body, traits FROM outbox WHERE key = $1", key)
        if row is None:  # another process was faster
            return
        try:
            await self.queue.put(row["tube"], TaskBody(row["body"], row["traits"]), key=key)
        except Refused as error:  # for example, it is too large; it must not block the other rows
            log.error("row %s stays in the outbox: %s", key, error)
        else:
            await self.pool.execute("DELETE FROM outbox WHERE key = $1", key)

    async def send_all(self) -> None:
        for row in await self.pool.fetch("SELECT key FROM outbox ORDER BY created"):
            await self.send(row["key"])
