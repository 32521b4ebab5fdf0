"""The records that all programs of the shop append to one file in the current directory.

| event | subject | meaning |
|---|---|---|
| `placing` | order | the storefront starts to put its jobs |
| `placed` | order | all were acknowledged; `steps` must run, and the waiter expects `outcomes` |
| `not placed` | order | a put was rejected, or its outcome is unknown |
| `told` | order | its waiter has received `outcome` |
| `started` | step | a worker runs it |
| `done`, `failed` | step | the run has ended; it fails only on purpose or because a put failed |
| `lost` | step | the worker has noticed that its reservation has ended |
| `killed` | worker | it has received SIGKILL |
| `revoked` | workers | from `since_s` until now, they have lost each reservation that they used |
| `given up` | order | a condition has destroyed `steps`; the waiter now expects `outcomes` |
"""

from __future__ import annotations

import json
import os
import time
from contextlib import contextmanager
from pathlib import Path

FILE = "records.jsonl"


def record(event, subject, directory=Path(), **details):
    fields = {"event": event, "subject": subject, "time_s": time.time(), **details}
    with open(directory / FILE, "ab", buffering=0) as file:
        file.write(json.dumps(fields).encode() + b"\n")


@contextmanager
def running(step):
    """Record a run of a step, whose name is `ORDER/STEP`."""
    record("started", step, worker=os.environ["SHOP_WORKER"])
    try:
        yield
    except Exception as error:
        record("failed", step, error=repr(error))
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
