"""Messages that a worker cannot read. Their jobs are buried.

Celery acknowledges a message that it cannot decode, although another version of the program may be
able to. Other defects stop the worker, and would stop each worker that receives the message next.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from functools import partial
from typing import Any

from raftd.client import Job

log = logging.getLogger("raftd.celery")


def bury_invalid_messages(consumer: Any) -> None:
    """Extend the handlers of a worker's consumer, for its current and later connections."""
    tasks, create_handler = consumer.task_consumer, consumer.create_task_handler
    for owner in consumer, tasks:
        owner.on_decode_error = partial(_decoding_failed, owner.on_decode_error)
    tasks.on_message = partial(_receive, tasks.on_message)
    consumer.create_task_handler = lambda: partial(_receive, create_handler())


def _receive(handle: Callable[[Any], Any], message: Any) -> None:
    message.raftd_is_task = False  # until Celery sends `task_received`
    try:
        handle(message)
    except (AttributeError, LookupError, TypeError, ValueError) as error:
        if message.raftd_is_task or message.acknowledged:
            raise
        log.exception("could not read a message; its job is buried")
        message.channel.finish(message.delivery_tag, Job.bury, error)
        message.ack()  # the channel still counts the message toward its prefetch limit


def _decoding_failed(handle: Callable[..., Any], message: Any, error: Exception) -> None:
    """Bury the job first, so that the acknowledgement in Celery's handler has no effect."""
    message.channel.finish(message.delivery_tag, Job.bury, error)
    handle(message, error)
