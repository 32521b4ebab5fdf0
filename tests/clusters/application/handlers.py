"""The handlers of `raftd work`. A body starts with a line that names its step."""

import functools
import time
import zlib

from raftd.client import RaftdError, Successor
from raftd.work import Retry, Snooze
from tests.clusters.application.records import record, running

#: Seconds after which a handler tries a rejected put again.
SNOOZE_S = 1.0


def read_step(body):
    return body.partition(b"\n")[0].decode()


def handler(function, name_step=lambda job: read_step(job.body)):
    """Record the runs of `function`, which receives a job and the name of its order."""

    @functools.wraps(function)
    def run(job):
        step = name_step(job)
        job.on_lost(lambda: record("lost", step, time_limit_s=job.time_limit))
        try:
            with running(step):
                return function(job, step.partition("/")[0])
        except RaftdError:  # the rules judge the error, which has been recorded
            raise Snooze(SNOOZE_S) from None

    return run


def _finish(job, result, successors):
    """Delete a job and put its successors, whose own records show whether that has succeeded.

    The step is recorded first, because the worker can be killed after the delete.
    """
    record("done", read_step(job.body))
    job.delete(result, put=successors)
    record("deleted", read_step(job.body))


@handler
def pay(job, order):
    card = job.headers["card"]
    if card == "declined" or (card == "flaky" and not job.attempts):
        raise Retry(0.3, "the bank has declined the card")
    if card == "slow" and not job.attempts:
        while not job.lost:
            time.sleep(0.05)  # the attribute is all that an ordinary function can see
        raise Retry(0, "the bank did not answer")
    successors = [Successor(tube, f"{order}/{tube}", ttr=5) for tube in ("mail", "webhooks")]
    _finish(job, f"receipt for {order}", successors)


def _check_file(job, order):
    assert str(zlib.crc32(job.body)) == job.headers["crc"]


@handler
def resize(job, order):
    _check_file(job, order)
    step = read_step(job.body)
    _finish(job, f"resized {step}", [Successor("chores", f"{step}-published", parent=job.parent)])


@handler
def publish_album(job, order):
    return b", ".join(sorted(child.body for child in job.child_results()))


@handler
def chore(job, order):
    _idle(job, order)
    return job.body


def _idle(job, order):
    time.sleep(0.005)


archive = handler(_check_file)
refund = handler(_idle, lambda job: read_step(job.body).replace("/pay", "/refund"))
report = handler(_idle, lambda job: f"report-{job.id}/write")

#: The handler of each tube.
TUBES = {
    "payments": "pay",
    "payments.dead": "refund",
    "images": "resize",
    "albums": "publish_album",
    "documents": "archive",
    "ledger": "chore",
    "chores": "chore",
    "reports": "report",
}
