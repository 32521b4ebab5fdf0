"""The subclass of Celery's request that settles a task's job at each way out of the pool.

Celery creates a request for each received task, and the pool reports to it through callbacks. They
run in the worker's main process: in the event loop with `prefork`, else in the task's thread.
"""

from contextlib import suppress
from functools import lru_cache
from typing import Any

from billiard.einfo import ExceptionInfo, ExceptionWithTraceback
from celery.concurrency import prefork
from celery.concurrency.base import BasePool
from celery.exceptions import (
    Reject,
    SoftTimeLimitExceeded,
    TaskRevokedError,
    TimeLimitExceeded,
    WorkerLostError,
)
from celery.worker.request import Request
from celery.worker.state import task_ready

from raftd.celery.follow_ups import AttemptEnd, TraceResult, judge_lost_task
from raftd.celery.settlement import Settlement
from raftd.client.calls.attempts import Verdict

#: The result that the gevent pool reports for a task that it has killed. It denotes a success.
_KILLED = (False, None, None)
#: The errors with which `prefork` reports that the process of a task has died.
_PROCESS_ERRORS = (WorkerLostError, SystemExit)


def extend_request(request: Request) -> Settlement:
    """Turn a request into a `JobRequest`, and return its state."""
    request.raftd = Settlement(request)
    # Unlike callbacks in the instance, a subclass creates no reference cycle.
    request.__class__ = _create_subclass(request.__class__)
    return request.raftd


@lru_cache(4_096)
def _create_subclass(base: type[Request]) -> type[Request]:
    """Extend the class that Celery has generated for a task, which can include a program's own."""
    return type(base.__name__, (JobRequest, base), {})


class JobRequest(Request):
    """The request of a task that is a job in raftd."""

    raftd: Settlement

    def execute_using_pool(self, pool: BasePool, **options: Any) -> object:
        """Pass the task to the pool. An error, such as from pickling, stops the worker."""
        self.raftd.pool = pool
        try:
            is_withdrawn = isinstance(pool, prefork.TaskPool) and self.raftd.is_withdrawn
            if is_withdrawn and not self.revoked():
                self._release()
                raise TaskRevokedError(self.id)
            return super().execute_using_pool(pool, **options)
        except Exception:  # a released job would stop the next worker at once
            self._settle_or_requeue()
            raise

    def on_accepted(self, pid: int, time_accepted: float) -> None:
        """Handle the start of a task. Except with `prefork`, an exception prevents the start."""
        state = self.raftd
        try:
            if not isinstance(state.pool, prefork.TaskPool) and state.is_withdrawn:
                self._release()
                if state.pool and state.pool.is_green:  # a greenlet would log any other exception
                    # greenlet is optional, and has no type annotations.
                    from greenlet import GreenletExit  # type: ignore[import-untyped]

                    raise GreenletExit
                raise TaskRevokedError(self.id)
            state.start(self, time_accepted)
            super().on_accepted(pid, time_accepted)
        finally:
            state.settle()  # without `acks_late`, Celery has acknowledged the task

    def on_success(self, result: AttemptEnd | TraceResult, **options: Any) -> None:
        """Handle the return of a task from the pool, even if the task has failed."""
        state = self.raftd
        state.has_returned = True
        if isinstance(result, AttemptEnd):
            state.retry_id, state.verdict, result = result.retry_id, result.verdict, result.result
        if state.is_cancelled and result == _KILLED:
            return  # the job is released when the channel closes
        try:
            if isinstance(result, ExceptionInfo):
                self.on_failure(result)
                return
            has_failed, _, run_s = result
            if not has_failed:  # otherwise Celery calls `on_failure`
                state.report(self, "done", run_s)
            super().on_success(result, **options)
        finally:
            self._settle_or_requeue()

    def on_failure(self, exc_info: ExceptionInfo, *arguments: Any, **options: Any) -> None:
        """Handle a failure. If `prefork` has lost or killed the process, there is no `on_success`.

        Celery does not decide about a task that it has cancelled, so that job is later released.
        """
        error = exc_info.exception
        error = error.exc if isinstance(error, ExceptionWithTraceback) else error
        # Raised outside the task, this exception has replaced its result, and possibly a verdict.
        is_interrupted = isinstance(error, SoftTimeLimitExceeded) and not self.raftd.has_returned
        if is_interrupted and self.task.acks_on_failure_or_timeout:
            self.raftd.verdict = Verdict.from_error("bury", error)
        elif isinstance(error, _PROCESS_ERRORS) and not self.task.reject_on_worker_lost:
            self.raftd.verdict = judge_lost_task(self.raftd.job, error)
        try:
            self.raftd.report_failure(self, error, str(exc_info.traceback))
            # The backend may have failed after the retry was sent. A kept job would duplicate it.
            if self.raftd.retry_id and not isinstance(error, Reject):
                self.acknowledge()
            super().on_failure(exc_info, *arguments, **options)
        except Exception:  # Celery raises a MemoryError again
            self.reject(requeue=True)
            raise
        finally:
            if not isinstance(error, TimeLimitExceeded):  # `on_timeout` follows
                self.raftd.settle()

    def on_timeout(self, soft: bool, timeout: float) -> None:
        """Bury a task that Celery would delete at its hard limit: it may be waiting to publish."""
        if soft:
            super().on_timeout(soft, timeout)
            return
        error = TimeLimitExceeded(timeout)
        # Celery 5.7 has introduced a separate setting for timeouts.
        if getattr(self.task, "acks_on_timeout", self.task.acks_on_failure_or_timeout):
            self.raftd.verdict = Verdict.from_error("bury", error)
        try:
            self.raftd.report(self, "failed", error=error)
            super().on_timeout(soft, timeout)
        finally:
            if not hasattr(self.task, "acks_on_timeout"):
                self.reject(requeue=False)  # with gevent, older versions make no decision
            self._settle_or_requeue()

    def terminate(self, *arguments: Any, **options: Any) -> None:
        """Kill a revoked task. Its job is deleted now, because the task can ignore the signal."""
        super().terminate(*arguments, **options)
        self.raftd.settle()

    def cancel(self, *arguments: Any, **options: Any) -> None:
        """Kill the task in a shutdown, or let it finish if its pool cannot kill tasks."""
        self.raftd.is_cancelled = True
        # With the solo pool, a signal handler would raise this error within the task.
        with suppress(NotImplementedError):
            super().cancel(*arguments, **options)

    def _success_was_stored(self) -> object:
        """Return a true value if Celery 5.7 may acknowledge a task whose process has died.

        A member of a chord stores its result first, and may not have sent the callback yet.
        """
        if self.chord and getattr(self.task.backend, "counts_members_once", False):
            return False
        return super()._success_was_stored()

    def _settle_or_requeue(self) -> None:
        """Settle the job. Without a decision, it would stay reserved, so record a failure."""
        self.reject(requeue=True)  # no effect after a decision
        self.raftd.settle()

    def _release(self) -> None:
        """Skip a withdrawn task. The cluster then ends its job as expired or cancelled."""
        self.raftd.verdict = Verdict("release")
        self.acknowledge()
        task_ready(self)
