"""Two uses of Celery's remote control: `inspect scheduled`, and mingle.

For `inspect scheduled`, Celery lists only the delayed tasks that wait in the worker. With raftd,
they wait in the queue. Mingle is the step in which a starting worker asks the other workers for the
revoked tasks. Celery enables it only for the transports that it knows.

A control message that the cluster rejects must neither stop a worker nor cost it other commands.
"""

import logging
from collections.abc import Iterator
from contextlib import suppress
from math import inf
from time import monotonic
from typing import Any

from celery.utils.collections import AttributeDict
from celery.worker import control
from celery.worker.consumer import Consumer, Mingle
from celery.worker.request import Request
from kombu import Consumer as TaskConsumer
from kombu.pidbox import Node
from kombu.utils.json import loads

from raftd.client import Client, JobInfo, RaftdError, internal
from raftd.client.calls import jobs as job_calls
from raftd.client.errors import Refused, TooLarge

log = logging.getLogger("raftd.celery")

#: Seconds after which the search ends. It blocks the worker, and `inspect` waits for one second.
_SEARCH_S = 0.5
#: Seconds after which a request fails.
_TIMEOUT_S = 5
#: Maximum total size of the listed jobs. The reply must fit in one job.
_MAX_BYTES = 500_000
#: The priority that Celery's timer gives to all delayed tasks.
_TIMER_PRIORITY = 6
_send_hello = Mingle.send_hello
_reply = Node.reply


def extend_remote_control() -> None:
    """Extend all workers of this process. A command that the program has replaced is kept."""
    Mingle.compatible_transports.add("raftd")
    Mingle.send_hello = _try_hello
    Node.reply = _try_reply
    for name in ("scheduled", "dump_schedule"):
        if control.Panel.data[name] is control.scheduled:
            control.Panel.data[name] = _list_scheduled


def _try_hello(step: Mingle, consumer: Consumer) -> dict[str, Any]:
    """Return the replies of the other workers, or none if the cluster rejects the request.

    Celery would exit on the error, and the backlog would remain without a worker.
    """
    try:
        replies: dict[str, Any] = _send_hello(step, consumer)
    except Refused as error:
        log.warning("could not ask other workers for revoked tasks: %s", error)
        return {}
    for name, reply in replies.items():
        if reply and "error" in reply:
            log.warning("could not get the revoked tasks of %r: %r", name, reply["error"])
    return replies


def _try_reply(node: Node, data: dict[str, object], *arguments: Any, **options: Any) -> None:
    """Send the reply to a command. After an error, Celery would drop the waiting commands."""
    try:
        _reply(node, data, *arguments, **options)
    except Refused as error:
        log.warning("could not reply to a remote control command: %s", error)
        if isinstance(error, TooLarge):
            with suppress(Refused):
                _reply(node, {node.hostname: {"error": repr(error)}}, *arguments, **options)


def _list_scheduled(state: AttributeDict, **options: Any) -> list[dict[str, object]]:
    tasks, consumer = control.scheduled(state, **options), state.consumer.task_consumer
    if consumer is None or state.consumer.connection.transport.driver_type != "raftd":
        return tasks
    client = consumer.channel.connection.raftd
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
        first = internal.call(client, job_calls.peek_next(tube, "delayed"), _TIMEOUT_S)
        if first is None:
            continue
        yield first
        search = job_calls.check_search(tube, "delayed")
        # A search scans all tubes, so leave the older jobs, which are mostly results, until last.
        after: int | None
        for after, end in (first.id, inf), (0, first.id):
            while after is not None and after < end and monotonic() < until_s:
                jobs, after = internal.call(client, job_calls.find(search, after), _TIMEOUT_S)
                yield from (job for job in jobs if job.id < end)


def _describe(state: AttributeDict, consumer: TaskConsumer, job: JobInfo) -> dict[str, object]:
    channel = consumer.channel
    message = channel.Message(loads(job.body), channel=channel, accept=consumer.accept)
    request = Request(message, app=state.app, hostname=state.hostname)
    return {"eta": request.eta.isoformat(), "priority": _TIMER_PRIORITY, "request": request.info()}
