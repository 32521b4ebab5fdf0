"""Calls that list workers and end their sessions. They are not part of the API."""

from __future__ import annotations

from raftd.client.calls.base import Call
from raftd.protocol.schema import operations
from raftd.protocol.schema import replies as r
from raftd.protocol.schema.worker_ids import WorkerId
from raftd.protocol.wire import client as w


def workers(after: WorkerId) -> Call[w.WorkersFound]:
    return Call(lambda id: w.WorkersRequest(id, after), w.WorkersFound, lambda reply: reply)


def end_worker(id: WorkerId) -> Call[bool]:
    """End the session of a worker. The result is whether the session existed."""
    return Call(
        operations.EndWorker(id), (r.Ended, r.NotFound), lambda reply: isinstance(reply, r.Ended)
    )
