"""Signal handlers for Celery workers that use raftd.

A task runs in a pool process, but the main process acknowledges it. To keep a task that could not
publish a message, the pool process fails or buries the job with its token, before it reports the
result. The acknowledgement then has no effect.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import suppress
from functools import partial, wraps
from operator import attrgetter
from typing import Any, NamedTuple
from weakref import ref

from celery import signals, states
from celery.concurrency import prefork
from celery.exceptions import SoftTimeLimitExceeded, WorkerShutdown
from kombu.exceptions import EncodeError

from raftd.celery.acknowledgements import add_acknowledgements
from raftd.celery.expiry import add_expiry_check
from raftd.celery.invalid import bury_invalid_messages
from raftd.celery.pools import correct_pool, find_size
from raftd.celery.reports import add_reports, task_retried, task_revoked
from raftd.celery.settings import warn_of_unsafe_settings
from raftd.client import Client, RaftdError, StaleToken
from raftd.client.brokers.early_acks import EarlyAckWarning
from raftd.client.brokers.follow_ups import (
    TaskAttempt,
    current_attempt,
    is_temporary,
    persist,
    report_unpublished,
)
from raftd.client.brokers.support import (
    MAX_PREFETCH,
    celery_worker_created,
    celery_worker_started,
    event_exchanges,
    fail_job,
)
from raftd.client.brokers.versions import describe_mismatch
from raftd.client.calls.puts import is_follow_up
from raftd.client.errors import NO_ROOM_ERRORS

log = logging.getLogger("raftd.celery")

#: The methods of a request that this package overrides. Celery would ignore an outdated override.
_REQUEST_METHODS = (
    *("acknowledge", "cancel", "execute_using_pool", "reject", "revoked"),
    *("on_accepted", "on_failure", "on_success", "on_timeout"),
)
_early_ack_warning = EarlyAckWarning("set task_acks_late")


class _JobKey(NamedTuple):
    """A task's job. A spawned pool process imports this module when it unpickles the key."""

    id: int
    token: int
    #: Whether the task's retry has been stored. Running the task again would duplicate it.
    is_retried: bool = False
    #: See `TaskAttempt.can_postpone`.
    can_postpone: bool = True


def _find_job(request: Any) -> _JobKey | None:
    """Return the job of a task, or None if the task is eager or uses another broker."""
    return (request.get("properties") or {}).get("raftd_job")


def _is_raftd(transport: object) -> bool:
    return getattr(transport, "driver_type", None) == "raftd"


def _has_next_tasks(request: Any) -> bool:
    return any(request.get(name) for name in ("chain", "callbacks", "errbacks", "chord"))


def _completes_chord(task: Any) -> bool:
    """Return whether a task may send the body of a chord. If that fails, Celery fails the chord."""
    return bool(task.request.chord) or task.name == "celery.chord_unlock"


# -- the main process ---------------------------------------------------------------------------


def _stop_on_error(handler: Callable[..., None]) -> Callable[..., None]:
    """Stop the worker if a signal handler fails. Celery would run tasks without its protection."""

    @wraps(handler)
    def handle(**options: Any) -> None:
        try:
            handler(**options)
        except Exception as error:  # Celery would only log it, and run the task unprotected
            log.critical("%s", describe_mismatch("celery", error), exc_info=True)
            raise WorkerShutdown(1) from error

    return handle


@_stop_on_error
def _worker_created(**options: Any) -> None:
    """Extend `inspect scheduled`, and enable mingle, which tells a worker the revoked tasks."""
    from celery.worker.request import Request  # only workers need these modules

    from raftd.celery.mingle import enable_mingle
    from raftd.celery.scheduled import extend_command

    attrgetter(*_REQUEST_METHODS)(Request)
    enable_mingle()
    extend_command()
    celery_worker_created.set()


def _beat_started(**options: Any) -> None:
    is_follow_up.set(False)  # the scheduler is a producer, even if it is embedded in a worker


@_stop_on_error
def _worker_started(sender: Any, **options: Any) -> None:
    event_exchanges.add(sender.app.conf.event_exchange)
    celery_worker_created.set()  # with another broker, this module is imported after `worker_init`
    celery_worker_started.set()
    if _is_raftd(sender.connection.transport):
        warn_of_unsafe_settings(sender.app, isinstance(sender.pool, prefork.TaskPool))
        correct_pool(sender)
        bury_invalid_messages(sender)
        signals.task_revoked.connect(partial(_task_revoked, ref(sender)), weak=False)


def _task_revoked(find_consumer: Callable[[], Any], request: Any, **options: Any) -> None:
    """Handle a revoked or expired task, for which Celery may not have sent `task_received`."""
    if (tasks := getattr(find_consumer(), "task_consumer", None)) is not None:
        task_revoked(tasks.channel, request)


@_stop_on_error
def _task_received(sender: Any, request: Any, **options: Any) -> None:
    channel = request.message.channel
    if not _is_raftd(getattr(channel, "connection", None)):
        return
    request.message.raftd_is_task = True
    # Report the pool size, so that prefetched tasks incur no failed attempt in a crash.
    has_rate_limits = any(sender.task_buckets.values())  # tasks then start out of order
    channel.set_concurrency(MAX_PREFETCH if has_rate_limits else find_size(sender.pool))
    id, token = map(int, request.message.delivery_tag.split("."))
    job = _JobKey(id, token)
    request.request_dict["properties"] = {**request.message.properties, "raftd_job": job}
    # Unlike callbacks in the instance, subclasses create no reference cycle.
    request_class: Any = type(request)
    if held := channel.find_job(request.message.delivery_tag):
        request.raftd_job = held
        request_class = add_reports(request_class)
    request_class = add_acknowledgements(request_class)
    if held and held._reservation.job.ttl_left_ms is not None:
        request_class = add_expiry_check(request_class, sender.pool)
    request.__class__ = request_class
    if held and not request.task.acks_late:
        _early_ack_warning.check(channel.connection.raftd, held.tube)


# -- the pool -----------------------------------------------------------------------------------


def _task_started(sender: Any, **options: Any) -> None:
    if not sender.request.is_eager:  # a task from another broker can also store values in raftd
        is_follow_up.set(True)
    if _find_job(sender.request):
        current_attempt.set(
            TaskAttempt(can_repeat=sender.acks_late and not _completes_chord(sender))
        )


def _task_ended(sender: Any, state: str | None, retval: object, **options: Any) -> None:
    if not sender.request.is_eager:
        is_follow_up.set(None)
    job, attempt = _find_job(sender.request), current_attempt.get()
    if job is None or attempt is None:
        return
    current_attempt.set(None)
    if attempt.retry_id or not attempt.can_postpone:
        job = job._replace(is_retried=bool(attempt.retry_id), can_postpone=False)
        sender.request.properties["raftd_job"] = (
            job  # for `_internal_error_raised`, which can follow
        )
    if isinstance(retval, EncodeError) and _has_next_tasks(sender.request):
        _keep(sender, job, retval)
    # In other states, the task has handled the error, or its retry has been stored.
    elif attempt.error and (state in (states.FAILURE, states.REJECTED) or _completes_chord(sender)):
        _keep(sender, job, attempt.error)


def _internal_error_raised(sender: Any, request: Any, exception: Exception, **options: Any) -> None:
    """Handle an exception outside of a task's body, such as from sending the next task."""
    job = _find_job(request or {})
    if job is not None and (isinstance(exception, RaftdError) or _has_next_tasks(request)):
        _keep(sender, job, exception)


def _keep(task: Any, job: _JobKey, error: BaseException) -> None:
    """Requeue or bury a task's job because of a publish error. Wait until that is committed."""
    if not task.acks_late:
        return
    text = report_unpublished(job.id, error)
    attempt = current_attempt.get()
    can_postpone = job.can_postpone and (attempt is None or attempt.can_postpone)
    fail = partial(fail_job, lacks_room=can_postpone and isinstance(error, NO_ROOM_ERRORS))
    method = fail if is_temporary(error) and not job.is_retried else Client.bury
    previous = current_attempt.set(TaskAttempt())  # so that the calls outlast an outage
    try:
        while True:
            with suppress(SoftTimeLimitExceeded), task.app.connection_for_read() as connection:
                client = connection.connect().raftd
                with suppress(StaleToken):  # the job is no longer reserved
                    persist(client, partial(method, client, job.id, job.token, text))
                return
    finally:
        current_attempt.reset(previous)


signals.worker_init.connect(_worker_created)
signals.beat_init.connect(_beat_started)
signals.worker_ready.connect(_worker_started)
signals.task_received.connect(_task_received)
signals.task_prerun.connect(_task_started)
signals.task_retry.connect(task_retried)
signals.task_postrun.connect(_task_ended)
signals.task_internal_error.connect(_internal_error_raised)
