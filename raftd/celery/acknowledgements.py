"""The acknowledgement of a task, which is sent as soon as Celery has handled its start or end.

Celery leaves acknowledgements to its event loop, and most pools start the next task first. If that
task killed the worker, the cluster would count the failure against a task that has finished.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import lru_cache, partial
from threading import get_native_id
from typing import Any

from celery.exceptions import TimeLimitExceeded

from raftd.client import Job

#: The result that the gevent pool reports for a task that it has killed. It denotes a success.
_KILLED = (False, None, None)


@lru_cache(4_096)
def add_acknowledgements(base: Any) -> type:
    """Return a subclass of a task's request class that acknowledges at once."""

    class Request(base):
        """Celery's own acknowledgement follows later, and has no effect on the job."""

        #: Sends the acknowledgement or rejection on which Celery has decided.
        raftd_send: Callable[[], None] | None = None
        #: Whether the worker has cancelled the task. Celery records this only after the kill.
        raftd_is_cancelled = False
        #: The thread of the event loop, once it has passed the task to the pool.
        raftd_loop_thread: int | None = None

        def acknowledge(self) -> None:
            if not self.acknowledged:
                _decide(self, partial(self.message.channel.basic_ack, self.message.delivery_tag))
            super().acknowledge()

        def reject(self, requeue: bool = False) -> None:
            if not self.acknowledged:
                channel, tag = self.message.channel, self.message.delivery_tag
                _decide(self, partial(channel.basic_reject, tag, requeue))
            super().reject(requeue)

        def cancel(self, *arguments: Any, **options: Any) -> None:
            """Kill the task, or let it finish if its pool cannot kill tasks."""
            self.raftd_is_cancelled = True
            # With the solo pool, a signal handler would raise this error within the task.
            with suppress(NotImplementedError):
                super().cancel(*arguments, **options)

        def execute_using_pool(self, *arguments: Any, **options: Any) -> Any:
            """Pass the task to the pool. An error, such as from pickling, stops the worker."""
            self.raftd_loop_thread = get_native_id()
            try:
                return super().execute_using_pool(*arguments, **options)
            except Exception:  # a released job would stop the next worker at once
                _send_decision(self)
                raise

        def on_accepted(self, *arguments: Any) -> None:
            if job := self.message.channel.find_job(self.message.delivery_tag):
                job.start()
            super().on_accepted(*arguments)
            if self.raftd_send is not None:
                self.raftd_send()

        def on_success(self, result: Any, **options: Any) -> Any:
            """Handle the return of a task from the pool, even if the task has failed."""
            if self.raftd_is_cancelled and result == _KILLED:
                return None  # the job is released when the channel closes
            try:
                return super().on_success(result, **options)
            finally:
                _send_decision(self)

        def on_failure(self, *arguments: Any, **options: Any) -> Any:
            """Handle a failure. The prefork pool can also call this without `on_success`."""
            try:
                return super().on_failure(*arguments, **options)
            except Exception:  # Celery raises a MemoryError again
                _send_decision(self)
                raise

        def _success_was_stored(self) -> Any:
            """Return a true value if Celery 5.7 may acknowledge a task whose process has died.

            A member of a chord stores its result first, and may not have sent the callback yet.
            """
            if self.chord and getattr(self.task.backend, "counts_members_once", False):
                return False
            return super()._success_was_stored()

        def on_timeout(self, soft: bool, timeout: float) -> Any:
            if soft:
                return super().on_timeout(soft, timeout)
            _bury_after_time_limit(self, timeout)
            try:
                return super().on_timeout(soft, timeout)
            finally:
                _send_decision(self)

    return Request


def _decide(request: Any, send: Callable[[], None]) -> None:
    """Record a decision, before Celery passes it to the event loop.

    A thread of the pool sends it now. Otherwise, the loop could take the job, and still be sending
    when that thread starts the next task.
    """
    request.raftd_send = send
    if request.raftd_loop_thread not in (None, get_native_id()):
        send()


def _send_decision(request: Any) -> None:
    """Send the decision that Celery has made. Without one, record a failed attempt.

    The job would otherwise stay reserved, and occupy the place of another task in the prefetch.
    """
    request.reject(requeue=True)  # no effect after a decision
    if request.raftd_send is not None:
        request.raftd_send()


def _bury_after_time_limit(request: Any, timeout_s: float) -> None:
    """Bury a task that Celery would acknowledge: it may have been waiting to publish.

    Celery's signals are too late for this: it sends none if it cannot store the failure.
    """
    task, message = request.task, request.message
    # Celery 5.7 has introduced a separate setting for timeouts.
    if getattr(task, "acks_on_timeout", task.acks_on_failure_or_timeout):
        message.channel.finish(message.delivery_tag, Job.bury, TimeLimitExceeded(timeout_s))
