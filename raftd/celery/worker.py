"""The start of a worker, and its handling of each received message, including invalid ones.

The job of a message that the worker cannot read is buried. Celery acknowledges a message that it
cannot decode, although another version of the program may be able to. A message with another defect
would stop each worker that receives it.
"""

import logging
import os
from collections.abc import Callable
from functools import partial, wraps
from operator import attrgetter
from weakref import ref

from celery import signals
from celery.app.task import Context
from celery.concurrency import ALIASES, prefork
from celery.exceptions import WorkerShutdown
from celery.worker.request import Request
from kombu import Message
lazy from celery.worker import WorkController
lazy from celery.worker.consumer import Consumer

from raftd.celery import early_jobs
from raftd.celery.pools import correct_pool, find_size
from raftd.celery.request import extend_request
from raftd.celery.settings import (
    apply_late_acknowledgements,
    warn_of_overriding_variables,
    warn_of_unsafe_settings,
    warn_of_unused_default_queue,
)
from raftd.client import Job
from raftd.client.brokers.early_acks import EarlyAckWarning
from raftd.client.brokers.reports import describe_attempt
from raftd.client.brokers.support import (
    MAX_PREFETCH,
    celery_worker_created,
    celery_worker_started,
    event_exchanges,
    supervising_pids,
)
from raftd.client.brokers.versions import describe_mismatch

log = logging.getLogger("raftd.celery")

#: The names of a request that this package overrides. Celery would ignore an outdated override.
_REQUEST_NAMES = (
    *("cancel", "execute_using_pool", "terminate", "_on_ack", "on_reject"),
    *("on_accepted", "on_failure", "on_success", "on_timeout"),
)
_early_ack_warning = EarlyAckWarning("set task_acks_late")


def _is_raftd(transport: object) -> bool:
    return getattr(transport, "driver_type", None) == "raftd"


def _stop_on_error(handler: Callable[..., None]) -> Callable[..., None]:
    """Stop the worker if a signal handler fails. Celery would run tasks without its protection."""

    @wraps(handler)
    def handle(**options: object) -> None:
        try:
            handler(**options)
        except Exception as error:  # Celery would only log it
            log.critical("%s", describe_mismatch("celery", error), exc_info=True)
            raise WorkerShutdown(1) from error

    return handle


@_stop_on_error
def _worker_created(sender: WorkController, **_: object) -> None:
    from raftd.celery.remote_control import extend_remote_control  # only workers need its imports

    attrgetter(*_REQUEST_NAMES)(Request)
    if _is_raftd(sender.app.connection_for_read().get_transport_cls()):
        apply_late_acknowledgements(sender.app)
    extend_remote_control()
    early_jobs.open_sockets()
    celery_worker_created.set()
    if _is_prefork(sender.pool_cls):
        supervising_pids.add(os.getpid())


def _is_prefork(pool: str | type) -> bool:
    """Return whether a pool is `prefork`. Importing another pool now would precede its patches."""
    if isinstance(pool, str):
        return ALIASES.get(pool, pool) == ALIASES["prefork"]
    return issubclass(pool, prefork.TaskPool)


@_stop_on_error
def _worker_started(sender: Consumer, **_: object) -> None:
    event_exchanges.add(sender.app.conf.event_exchange)
    celery_worker_created.set()  # with another broker, this module is imported after `worker_init`
    celery_worker_started.set()
    warn_of_overriding_variables(sender.app)
    if _is_raftd(sender.connection.transport):
        warn_of_unsafe_settings(sender.app, isinstance(sender.pool, prefork.TaskPool))
        warn_of_unused_default_queue(sender.app, [q.name for q in sender.task_consumer.queues])
        _bury_invalid_messages(sender)
        signals.task_revoked.connect(partial(_task_revoked, ref(sender)), weak=False)


def _task_revoked(consumer: ref[Consumer], request: Context, **_: object) -> None:
    """Report a revoked or expired task, for which Celery may not have sent `task_received`."""
    if (tasks := getattr(consumer(), "task_consumer", None)) is not None:
        report = describe_attempt("cancelled", request.get("task"), request.get("retries"))
        tasks.channel.set_report((request.get("properties") or {}).get("delivery_tag"), report)


@_stop_on_error
def _task_received(sender: Consumer, request: Request, **_: object) -> None:
    channel = request.message.channel
    if not _is_raftd(getattr(channel, "connection", None)):
        return
    request.message.raftd_is_valid = True
    correct_pool(sender.pool)  # an embedded worker, as in tests, does not send `worker_ready`
    # Report the pool size, so that prefetched tasks incur no failed attempt in a crash.
    has_rate_limits = any(sender.task_buckets.values())  # tasks then start out of order
    channel.set_concurrency(MAX_PREFETCH if has_rate_limits else find_size(sender.pool))
    if isinstance(sender.pool, prefork.TaskPool):
        early_jobs.listen(sender)
    job = extend_request(request).job
    if job is not None and not request.task.acks_late:
        _early_ack_warning.check(channel.connection.raftd, job.tube)


def _bury_invalid_messages(consumer: Consumer) -> None:
    """Extend the handlers of a worker's consumer, for its current and later connections."""
    tasks, create_handler = consumer.task_consumer, consumer.create_task_handler
    for owner in consumer, tasks:
        owner.on_decode_error = partial(_decoding_failed, owner.on_decode_error)
    tasks.on_message = partial(_receive, tasks.on_message)
    consumer.create_task_handler = lambda: partial(_receive, create_handler())


def _receive(handle: Callable[[Message], object], message: Message) -> None:
    message.raftd_is_valid = False  # until Celery sends `task_received`
    try:
        handle(message)
    except (AttributeError, LookupError, TypeError, ValueError) as error:
        if message.raftd_is_valid or message.acknowledged:
            raise
        log.warning("could not read a message; its job is buried", exc_info=True)
        message.channel.finish(message.delivery_tag, Job.bury, error)
        message.ack()  # the channel still counts the message toward its prefetch limit


def _decoding_failed(handle: Callable[..., None], message: Message, error: Exception) -> None:
    """Bury the job first, so that the acknowledgement in Celery's handler has no effect."""
    message.channel.finish(message.delivery_tag, Job.bury, error)
    handle(message, error)


signals.worker_init.connect(_worker_created)
signals.worker_ready.connect(_worker_started)
signals.task_received.connect(_task_received)
