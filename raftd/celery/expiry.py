"""Prefetched tasks whose job's time to live elapses before they start.

Such a task does not run. Its job is released, so that the cluster applies the tube's `on_expire`.
"""

from __future__ import annotations

from functools import lru_cache
from typing import Any

from celery.concurrency import prefork
from celery.exceptions import TaskRevokedError
from celery.worker.state import task_ready

from raftd.client import Job


@lru_cache(4_096)
def add_expiry_check(base: Any, pool: Any) -> type:
    """Return a subclass that checks at the last moment at which `pool` can still skip the task."""

    class ProcessRequest(base):
        """Celery calls `revoked` when a process is free, and `on_accepted` after the start."""

        __slots__ = ()

        def revoked(self) -> bool:
            return super().revoked() or _release_if_expired(self)

    class ThreadRequest(base):
        """A task waits within the pool, and the thread that runs it calls `on_accepted` first."""

        __slots__ = ()

        def on_accepted(self, *arguments: Any) -> Any:
            if not _release_if_expired(self):
                return super().on_accepted(*arguments)
            if pool.is_green:  # a greenlet would log any other exception
                from greenlet import GreenletExit  # type: ignore[import-untyped]

                raise GreenletExit
            raise TaskRevokedError(self.id)

    return ProcessRequest if isinstance(pool, prefork.TaskPool) else ThreadRequest


def _release_if_expired(request: Any) -> bool:
    channel, tag = request.message.channel, request.message.delivery_tag
    if (job := channel.find_job(tag)) is None or not job.expired:
        return False
    channel.finish(tag, Job.release)
    request.acknowledge()  # the channel still counts the message toward its prefetch limit
    task_ready(request)
    return True
