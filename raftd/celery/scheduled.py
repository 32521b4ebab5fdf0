"""The delayed tasks that a worker reports for `inspect scheduled`.

Celery lists only the tasks that wait in the worker. With raftd, they wait in the queue.
"""

from __future__ import annotations

import logging
from collections.abc import Iterator
from contextlib import suppress
from math import inf
from time import monotonic
from typing import Any

from celery.worker import control
from celery.worker.request import Request
from kombu.utils.json import loads

from raftd.client import Client, JobInfo, RaftdError
from raftd.client.brokers.bounded_client import BoundedClient
from raftd.client.calls import jobs as job_calls

log = logging.getLogger("raftd.celery")

#: Seconds after which the search ends. It blocks the worker, and `inspect` waits for one second.
_SEARCH_S = 0.5
#: Maximum total size of the listed jobs. The reply must fit in one job.
_MAX_BYTES = 500_000
#: The priority that Celery's timer gives to all delayed tasks.
_TIMER_PRIORITY = 6


def extend_command() -> None:
    """Replace Celery's command for all workers of this process, unless the program has done so."""
    for name in ("scheduled", "dump_schedule"):
        if control.Panel.data[name] is control.scheduled:
            control.Panel.data[name] = _list_scheduled


def _list_scheduled(state: Any, **options: Any) -> list[dict[str, Any]]:
    tasks, consumer = control.scheduled(state, **options), state.consumer.task_consumer
    if consumer is None or state.consumer.connection.transport.driver_type != "raftd":
        return tasks
    client = BoundedClient(consumer.channel.connection.raftd, timeout_s=5)
    tubes = [consumer.channel.find_tube(queue.name) for queue in consumer.queues]
    size_bytes = 0
    try:
        for job in _find_delayed(client, tubes):
            if (size_bytes := size_bytes + len(job.body)) > _MAX_BYTES:
                break
            with suppress(Exception):  # the worker reports an invalid message when it is due
                tasks.append(_describe(state, consumer, job))
    except RaftdError as error:
        log.warning("could not list the delayed tasks: %s", error)
    return tasks


def _find_delayed(client: Client, tubes: list[str]) -> Iterator[JobInfo]:
    """Yield the delayed jobs of each tube, starting with the next one that is due."""
    until_s = monotonic() + _SEARCH_S
    for tube in tubes:
        if (first := client.peek_next(tube, "delayed")) is None:
            continue
        yield first
        search = job_calls.check_search(tube, "delayed")
        # A search scans all tubes, so leave the older jobs, which are mostly results, until last.
        after: int | None
        for after, end in (first.id, inf), (0, first.id):
            while after is not None and after < end and monotonic() < until_s:
                jobs, after = client._call(job_calls.find(search, after))
                yield from (job for job in jobs if job.id < end)


def _describe(state: Any, consumer: Any, job: JobInfo) -> dict[str, Any]:
    channel = consumer.channel
    message = channel.Message(loads(job.body), channel=channel, accept=consumer.accept)
    request = Request(message, app=state.app, hostname=state.hostname)
    return {"eta": request.eta.isoformat(), "priority": _TIMER_PRIORITY, "request": request.info()}
