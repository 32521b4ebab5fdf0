"""Report the failures of typed tasks and handlers to Sentry.

    sentry_sdk.init(integrations=[RaftdIntegration()])

This module implements the hook in `raftd/work/integrations/tracker.py`, for versions 2 and 3 of
Sentry's SDK.
"""

import asyncio
from contextlib import AbstractContextManager, ExitStack
from typing import Any, cast

import sentry_sdk
from sentry_sdk.integrations import Integration
from sentry_sdk.scope import add_global_event_processor
from sentry_sdk.utils import capture_internal_exceptions, event_from_exception
lazy from sentry_sdk.types import Event, Hint

from raftd.client import Job, internal
from raftd.client.brokers.death_log import Failure
from raftd.client.calls.attempts import current_attempt
from raftd.client.core.reservations import describe_time_limit
from raftd.common.sentry_filter import hide_variables_from_sentry
from raftd.work import Bury, Retry, Snooze
from raftd.work.integrations import tracker
from raftd.work.outcome import FunctionAttempt
from raftd.work.runners.interruption import JobInterrupted

__all__ = ["RaftdIntegration"]

_OPERATION = "queue.process"
_ORIGIN = "auto.queue.raftd"
#: Maximum number of bytes of a job's body in an event.
_MAX_BODY_BYTES = 10_000
#: The loggers to which Django writes the exception of each failed task.
_DJANGO_LOGGERS = ("django.tasks", "django_tasks")


class RaftdIntegration(Integration):
    """An integration for `sentry_sdk.init`, for `raftd work` and Django's `raftd_worker`.

    Each job has its own isolation scope and trace. The exception of each failed attempt is
    reported, except for `Retry` and `Snooze`. A job that dies without such a report, as after a
    crash, is reported as a message.
    """

    identifier = "raftd"

    @staticmethod
    def setup_once() -> None:
        tracker.current = _Tracker()
        add_global_event_processor(_drop_duplicate)
        hide_variables_from_sentry()
        _hide_waits(sentry_sdk.monitor)
        _hide_waits((_sdk.tracing if _IS_VERSION_2 else _sdk.traces).Span)


def _hide_waits(class_: Any) -> None:
    """Let a context manager of the SDK see a normal end if a task is unwound for a wait."""
    end = class_.__exit__

    def end_without_wait(self: object, kind: object, error: object, traceback: object) -> object:
        attempt = current_attempt.get()
        is_wait = isinstance(attempt, FunctionAttempt) and attempt.is_waiting()
        if is_wait and not isinstance(error, Exception):
            kind = error = traceback = None
        return end(self, kind, error, traceback)

    class_.__exit__ = end_without_wait


def _is_enabled() -> bool:
    return sentry_sdk.get_client().get_integration(RaftdIntegration) is not None


class _Tracker:
    def attempt_started(self, job: Job) -> tracker.OnEnd | None:
        with capture_internal_exceptions():
            if _is_enabled():
                return _TrackedAttempt(job).end
        return None

    def job_died(self, failure: Failure) -> None:
        if not _is_enabled():
            return
        with capture_internal_exceptions(), sentry_sdk.isolation_scope() as scope:
            scope.clear_breadcrumbs()
            _describe_job(scope, failure.tube, failure.id, failure.number)
            scope.fingerprint = ["raftd dead job", failure.tube]  # the error can name a process
            sentry_sdk.capture_message(f"a job in {failure.tube} is dead: {failure.error}", "error")

    def flush(self) -> None:
        with capture_internal_exceptions():
            sentry_sdk.flush()


class _TrackedAttempt:
    """The scope and the span of a running function."""

    def __init__(self, job: Job) -> None:
        self._job = job
        with ExitStack() as stack:
            scope = stack.enter_context(sentry_sdk.isolation_scope())
            scope.clear_breadcrumbs()
            for each in scope, sentry_sdk.get_current_scope():
                each.set_new_propagation_context()
            self._span = _create_span(job)
            self._span.__enter__()
            body = job.body[:_MAX_BODY_BYTES].decode(errors="replace") if _sends_bodies() else None
            _describe_job(scope, job.tube, job.id, job.attempts + 1, body)
            self._scopes = stack.pop_all()

    def end(self, error: BaseException | None) -> bool:
        is_reported = False
        with capture_internal_exceptions(), self._scopes:
            if (failure := _find_failure(self._job, error)) is None:
                self._span.__exit__(None, None, None)
            else:
                assert error is not None
                details = type(failure), failure, failure.__traceback__ or error.__traceback__
                event, hint = _create_event(details, mechanism={"type": "raftd", "handled": False})
                sentry_sdk.capture_event(event, hint)
                is_reported = True
                self._span.__exit__(*details)
        return is_reported


def _find_failure(job: Job, error: BaseException | None) -> BaseException | None:
    """Return the exception to report for a function that has raised `error`, if any."""
    if job.cancelled or internal.find_reservation(job).lacks_room:  # no attempt has failed
        return None
    match error:
        case asyncio.CancelledError() | JobInterrupted() if job.timed_out:
            timeout = TimeoutError(describe_time_limit(internal.find_reservation(job).job))
            return timeout.with_traceback(error.__traceback__)
        case Retry() | Snooze() | asyncio.CancelledError() | GeneratorExit():
            return None
        case Bury(error=BaseException() as original):
            return original
    return error


def _describe_job(
    scope: sentry_sdk.Scope, tube: str, id: int, attempt: int, body: str | None = None
) -> None:
    job: dict[str, object] = {"tube": tube, "job": id, "attempt": attempt}
    scope.set_tags({f"raftd.{name}": str(value) for name, value in job.items()})
    scope.set_context("raftd", job if body is None else job | {"body": body})
    sentry_sdk.get_current_scope().set_transaction_name(tube, source="task")


def _drop_duplicate(event: Event, hint: Hint) -> Event | None:
    """Drop the event that `LoggingIntegration` creates for a failure that this module reports."""
    if (record := hint.get("log_record")) is None or not _is_enabled():
        return event
    is_death = record.name == "raftd.work" and hasattr(record, "dead_job")
    is_task_failure = record.name in _DJANGO_LOGGERS and current_attempt.get() is not None
    return None if is_death or is_task_failure else event


# -- the differences between versions 2 and 3 of the SDK ------------------------------------------

_sdk: Any = sentry_sdk
_IS_VERSION_2 = sentry_sdk.VERSION.startswith("2.")


def _create_event(details: Any, mechanism: dict[str, object]) -> tuple[Event, Hint]:
    options: Any = {"client_options": sentry_sdk.get_client().options} if _IS_VERSION_2 else {}
    return event_from_exception(details, mechanism=mechanism, **options)


def _sends_bodies() -> bool:
    options = sentry_sdk.get_client().options
    if (collection := options.get("data_collection")) and "queues" in collection:
        return bool(collection["queues"])
    return bool(options.get("send_default_pii"))


def _create_span(job: Job) -> AbstractContextManager[Any]:
    """Return the root span of a job. The SDK sends it only if tracing is enabled."""
    attributes = {
        "messaging.system": "raftd",
        "messaging.destination.name": job.tube,
        "messaging.message.id": str(job.id),
        "messaging.message.retry.count": job.attempts,
    }
    span: Any
    if _IS_VERSION_2 and sentry_sdk.get_client().options.get("trace_lifecycle") != "stream":
        transaction = _sdk.start_transaction(
            name=job.tube, op=_OPERATION, source="task", origin=_ORIGIN
        )
        transaction.set_status("ok")
        for name, value in attributes.items():
            transaction.set_data(name, value)
        span = transaction
    else:
        own = {"sentry.op": _OPERATION, "sentry.origin": _ORIGIN}
        attributes |= own | {"sentry.segment.name.source": "task"}
        span = _sdk.traces.start_span(name=job.tube, attributes=attributes, parent_span=None)
    return cast("AbstractContextManager[Any]", span)
