"""The outcomes of tasks, which the main process of a worker reports to the cluster.

Celery acknowledges a message without a reason, and its signals for outcomes are sent in the pool.
The callbacks of the task's request therefore prepare the report that the acknowledgement sends.
"""

from __future__ import annotations

from functools import lru_cache
from time import monotonic
from typing import Any

from billiard.einfo import ExceptionWithTraceback
from celery.exceptions import Ignore, Retry, Terminated, TimeLimitExceeded
from celery.utils.serialization import get_pickled_exception

from raftd.client import Job
from raftd.client.brokers.follow_ups import current_attempt
from raftd.client.brokers.reports import STARTED, describe_attempt, send_report

_CHAINED = "\nDuring handling of the above exception, another exception occurred:"


def task_retried(einfo: Any, **options: Any) -> None:
    """Pass the job of a retry from the pool to the main process. This is a signal handler."""
    if (attempt := current_attempt.get()) is not None:
        einfo.raftd_retry_id = attempt.retry_id


def task_revoked(channel: Any, request: Any) -> None:
    """Report a task as cancelled. Celery has scheduled its acknowledgement, but not sent it."""
    report = describe_attempt("cancelled", request.get("task"), request.get("retries"))
    channel.set_report((request.get("properties") or {}).get("delivery_tag"), report)


def _report_end(request: Any, outcome: Any, run_s: float | None = None, **failure: Any) -> None:
    if request.raftd_has_ended:  # a time limit causes two callbacks
        return
    request.raftd_has_ended = True
    started_s, retries = request.raftd_started_s, request.request_dict.get("retries")
    if not run_s and started_s is not None:
        run_s = monotonic() - started_s
    report = describe_attempt(outcome, request.type, retries, run_s, **failure)
    if request.task.acks_late or started_s is None:
        request.message.channel.set_report(request.message.delivery_tag, report)
    else:
        send_report(request.raftd_job, report)


def _report_failure(request: Any, info: Any) -> None:
    error = info.exception
    error = error.exc if isinstance(error, ExceptionWithTraceback) else error
    outcome, traceback = "failed", str(info.traceback)
    if isinstance(error, Ignore | Terminated):
        _report_end(request, "done" if isinstance(error, Ignore) else "cancelled")
        return
    retry_id = getattr(info, "raftd_retry_id", 0)
    if isinstance(error, Retry):
        if error.exc is None:
            _report_end(request, "retried", retry_id=retry_id)
            return
        # Report the cause, as for the last attempt.
        outcome, error = "retried", error.exc
        traceback = traceback.rpartition(_CHAINED)[0] or traceback
    _report_end(
        request, outcome, error=get_pickled_exception(error), traceback=traceback, retry_id=retry_id
    )


@lru_cache(4_096)
def add_reports(base: Any) -> type:
    """Return a subclass of a task's request class whose callbacks prepare the reports."""

    class Request(base):
        raftd_job: Job
        raftd_started_s: float | None = None
        raftd_has_ended = False

        def on_accepted(self, pid: int, time_accepted: float) -> Any:
            self.raftd_started_s = time_accepted
            if not self.task.acks_late:
                self.message.channel.set_report(self.message.delivery_tag, STARTED)
            return super().on_accepted(pid, time_accepted)

        def on_success(self, result: tuple[int, Any, float | None], **options: Any) -> Any:
            has_failed, _, run_s = result
            if not has_failed:  # otherwise Celery calls `on_failure`
                _report_end(self, "done", run_s)
            return super().on_success(result, **options)

        def on_failure(self, exc_info: Any, *arguments: Any, **options: Any) -> Any:
            _report_failure(self, exc_info)
            return super().on_failure(exc_info, *arguments, **options)

        def on_timeout(self, soft: bool, timeout: float) -> Any:
            if not soft:
                _report_end(self, "failed", error=TimeLimitExceeded(timeout))
            return super().on_timeout(soft, timeout)

    return Request
