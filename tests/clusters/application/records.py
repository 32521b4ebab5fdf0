"""The records that all programs of the shop append to one file in the current directory.

| event | subject | meaning |
|---|---|---|
| `placing` | order | the storefront starts to put its jobs |
| `placed` | order | all were acknowledged; the details are the fields of `storefront.Order` |
| `partly placed` | order | `steps` may run even if a later put of the order is rejected |
| `not placed` | order | a put has raised `error`, which is an instance of the classes in `kinds` |
| `told` | order | its waiter has received `outcome` and `result` |
| `started` | step | a worker runs it |
| `done` | step | the run has ended, and the worker will delete the job |
| `deleted` | step | the delete was acknowledged; not all workers can observe this |
| `unanswered` | step | a worker without raftd's client has received no answer to its delete |
| `failed` | step | the run has raised `error`, with `kinds` as above |
| `lost` | step | its reservation has ended; a worker may know `reserving_s` or `time_limit_s` |
| `killed`, `terminated` | worker | it has received SIGKILL or SIGTERM |
| `exited` | worker | its process has run from `since_s`, and ended with `status` and `error` |
| `revoked` | workers | from `since_s` until now, they have lost each reservation that they used |
| `suspended` | nodes | from `since_s` until now, some did not run, so sessions can have expired |
| `given up` | order | a condition has destroyed `steps`; the waiter now expects `outcomes` |
"""

import json
import os
import time
from contextlib import contextmanager
from pathlib import Path

from raftd.client import RaftdError

FILE = "records.jsonl"


def record(event, subject, directory=Path(), **details):
    fields = {"event": event, "subject": subject, "time_s": time.time(), **details}
    with open(directory / FILE, "ab", buffering=0) as file:
        file.write(json.dumps(fields).encode() + b"\n")


def find_cause(error):
    """Return the error that a framework has wrapped in its own."""
    is_cause = isinstance(error, RaftdError) or error.__cause__ is None
    return error if is_cause else find_cause(error.__cause__)


def record_error(event, subject, error):
    cause = find_cause(error)
    record(event, subject, error=repr(cause), kinds=[kind.__name__ for kind in type(cause).mro()])


@contextmanager
def running(step):
    """Record a run of a step, whose name is `ORDER/STEP`."""
    record("started", step, worker=os.environ["SHOP_WORKER"])
    try:
        yield
    except Exception as error:
        record_error("failed", step, error)
        raise
    record("done", step)


class RecordReader:
    """Reads the records that have been added since the last call."""

    def __init__(self, directory):
        self._path = directory / FILE
        self._path.touch()
        self._offset = 0

    def read(self):
        with self._path.open("rb") as file:
            file.seek(self._offset)
            data = file.read()
        # The last line may be incomplete. Iterating over the file could return its end as a line.
        complete = data[: data.rfind(b"\n") + 1]
        self._offset += len(complete)
        return [json.loads(line) for line in complete.splitlines()]
