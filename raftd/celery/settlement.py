"""The state of a received task, and the finishing of its job, which *settles* the task.

Celery's `acknowledge` and `reject` only record a wish here. The worker's main process carries out
the wish when the task leaves its pool, unless a *verdict* keeps the job that Celery would delete.
Celery itself leaves acknowledgements to its event loop, and most pools start the next task first.
If that task killed the worker, the cluster would count a failure against a task that has finished.

Celery acknowledges a message without a reason. For the figures and errors of the tube, the task's
outcome is therefore left in the channel as a *report*, which is sent with the acknowledgement.
"""

from collections.abc import Callable
from functools import partial
from time import monotonic
from typing import Any, Protocol

from celery.concurrency.base import BasePool
from celery.exceptions import Ignore, Retry, Terminated
from celery.utils.serialization import get_pickled_exception
from celery.worker.request import Request

from raftd.client import Job
from raftd.client.brokers.follow_ups import apply_verdict
from raftd.client.brokers.reports import (
    STARTED,
    AttemptReport,
    ReportedOutcome,
    describe_attempt,
    send_report,
)
from raftd.client.calls.attempts import Verdict

_CHAINED = "\nDuring handling of the above exception, another exception occurred:"


class JobChannel(Protocol):
    """The channel of `raftd.kombu`. It finishes each job once, and ignores further calls."""

    def find_job(self, tag: str) -> Job | None: ...
    def set_report(self, tag: str, report: AttemptReport) -> None: ...
    def finish(self, tag: str, method: Callable[..., None]) -> None: ...
    def basic_ack(self, tag: str) -> None: ...
    def basic_reject(self, tag: str, requeue: bool) -> None: ...


class Settlement:
    """The state of the task of `request`. It takes over the acknowledgement of the request."""

    def __init__(self, request: Request) -> None:
        self._channel: JobChannel = request.message.channel
        self._tag: str = request.message.delivery_tag
        #: None if the job was deleted on delivery, as in a queue with `no_ack`.
        self.job = self._channel.find_job(self._tag)
        #: The pool, once Celery passes the task to it. Until then, a wish is carried out at once.
        self.pool: BasePool | None = None
        #: Whether the worker has cancelled the task. Celery records this only after the kill.
        self.is_cancelled = False
        #: Whether the pool has returned the task's result, which includes any verdict.
        self.has_returned = False
        #: The job of the task's retry, or 0.
        self.retry_id = 0
        self.verdict: Verdict | None = None
        self._wish: tuple[Callable[[], None], Callable[[], None]] | None = None
        self._started_s: float | None = None
        self._is_reported = False
        request._on_ack = partial(self._record, self._channel.basic_ack, request.on_ack)
        request.on_reject = partial(self._record, self._channel.basic_reject, request.on_reject)

    @property
    def is_withdrawn(self) -> bool:
        """Whether the job has expired or was cancelled, for example while it was prefetched."""
        return self.job is not None and (self.job.expired or self.job.cancelled)

    def _record(self, send: Callable[..., None], notify: Callable[..., None], *args: Any) -> None:
        """Record a wish. Celery passes a logger, a list of errors and, to reject, `requeue`."""
        self._wish = partial(send, self._tag, *args[2:]), partial(notify, *args)
        if self.pool is None:
            self.settle()

    def settle(self) -> None:
        """Finish the job if Celery has decided. This does not wait for the cluster."""
        wish, self._wish = self._wish, None
        if wish is None:
            return
        send, notify = wish
        if self.verdict is not None:
            self._channel.finish(self._tag, partial(apply_verdict, self.verdict))
        send()  # after a verdict, this only frees the message's place in the prefetch
        notify()  # Celery's own callback restores its prefetch count after a reconnection

    def start(self, request: Request, started_s: float) -> None:
        """Record the start of the task, and start its tube's time limit."""
        self._started_s = started_s
        if self.job is not None:
            self.job.start()
        if not request.task.acks_late:
            self._channel.set_report(self._tag, STARTED)

    def report(
        self, request: Request, outcome: ReportedOutcome, run_s: float | None = None, **failure: Any
    ) -> None:
        """Report the first outcome of the task. A time limit causes two callbacks."""
        if self._is_reported or self.job is None:
            return
        self._is_reported = True
        if not run_s and self._started_s is not None:
            run_s = monotonic() - self._started_s
        retries = request.request_dict.get("retries")
        report = describe_attempt(outcome, request.type, retries, run_s, **failure)
        if request.task.acks_late or self._started_s is None:
            self._channel.set_report(self._tag, report)
        else:  # the job was deleted when the task started
            send_report(self.job, report)

    def report_failure(self, request: Request, error: BaseException, traceback: str) -> None:
        if isinstance(error, Ignore | Terminated):
            self.report(request, "done" if isinstance(error, Ignore) else "cancelled")
        elif not isinstance(error, Retry):
            self.report(request, "failed", error=get_pickled_exception(error), traceback=traceback)
        elif error.exc is None:
            self.report(request, "retried", retry_id=self.retry_id)
        else:  # report the cause, as for the last attempt
            cause = get_pickled_exception(error.exc)
            text = traceback.rpartition(_CHAINED)[0] or traceback
            self.report(request, "retried", error=cause, traceback=text, retry_id=self.retry_id)
