"""Reports of how tasks have ended, for the figures of their tubes (docs/reference/alerts.md).

The frameworks acknowledge a task that has failed, and send a retry as a new message, so the cluster
sees only deleted jobs. A report is therefore part of the delete. If a task is acknowledged before
it ends, the delete announces a separate report. No worker waits for a reply to a report.
"""

from raftd.client import internal
from raftd.client.calls import arguments
from raftd.client.calls.base import Call
from raftd.client.core.pending_requests import ignore
from raftd.client.drivers.base import Driver
from raftd.client.drivers.handles import JobHandle
from raftd.common.limits import MAX_TASK_NAME_LENGTH
from raftd.protocol.schema import operations
from raftd.protocol.schema import replies as r
from raftd.protocol.schema.operations import AttemptReport as AttemptReport
from raftd.protocol.schema.operations import ReportedOutcome as ReportedOutcome

#: The report for a task that is acknowledged before it has ended.
STARTED = AttemptReport("started")
_MAX_RETRIES = 1 << 30


def describe_attempt(
    outcome: ReportedOutcome,
    task: object,
    retries: object,
    run_s: float | None = None,
    error: BaseException | str = "",
    traceback: str | None = None,
    retry_id: int = 0,
) -> AttemptReport:
    """Return a valid report, even if `task` and `retries` come from an invalid message.

    The default `traceback` is that of `error`. `retry_id` is the job of the task's retry.
    """
    return AttemptReport(
        outcome,
        arguments.error(str(task))[:MAX_TASK_NAME_LENGTH],
        1 + (retries if isinstance(retries, int) and 0 < retries < _MAX_RETRIES else 0),
        None if run_s is None else max(0, round(run_s * 1_000)),
        arguments.error(error),
        arguments.traceback(error, traceback),
        retry_id,
    )


def delete_reported[T](
    job: internal.ChangeableJob[T], report: AttemptReport, wait: bool = False
) -> T:
    """Delete a job with a report. For an AsyncJob, return an awaitable."""
    id, _ = key = job.key
    return internal.apply(job, operations.Delete([key], reports={id: report}), wait=wait)


def send_report(job: JobHandle[Driver], report: AttemptReport) -> None:
    """Send the report for a job that is deleted with `STARTED`. Errors are ignored."""
    if not internal.is_closed(client := internal.find_client(job)):
        operation = operations.ReportAttempt(job.tube, job.id, report)
        internal.submit(client, Call(operation, r.UnchangedJobs, ignore), ignore)
