"""Calls that list workers and end their sessions. Only `raftd workers` uses them."""

from __future__ import annotations

from raftd.client.calls.base import Call
from raftd.schema import operations
from raftd.schema import replies as r
from raftd.schema.worker_ids import WorkerId
from raftd.wire import client as w


def workers(after: WorkerId) -> Call[w.WorkersFound]:
    return Call(lambda id: w.WorkersRequest(id, after), w.WorkersFound, lambda reply: reply)


def end_worker(id: WorkerId) -> Call[bool]:
    """End the session of a worker. The result is whether the session existed."""
    return Call(
        operations.EndWorker(id), (r.Ended, r.NotFound), lambda reply: isinstance(reply, r.Ended)
    )
