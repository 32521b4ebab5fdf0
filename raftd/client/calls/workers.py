"""Calls that list workers and end their sessions."""

from raftd.client.calls.base import Call, Page
from raftd.client.results import WorkerInfo
from raftd.protocol.schema import operations
from raftd.protocol.schema import replies as r
from raftd.protocol.schema.worker_ids import WorkerId
from raftd.protocol.wire import client as w


def workers(after: WorkerId) -> Call[Page[WorkerInfo, WorkerId]]:
    def convert(reply: w.WorkersFound) -> Page[WorkerInfo, WorkerId]:
        found = list(map(WorkerInfo.from_info, reply.workers))
        return found, reply.after if reply.has_more else None

    return Call(lambda id: w.WorkersRequest(id, after), w.WorkersFound, convert)


def read_page(after: WorkerId) -> Call[w.WorkersFound]:
    """Return a page of workers as the node sends it, with ids that can be compared."""
    return Call(lambda id: w.WorkersRequest(id, after), w.WorkersFound, lambda reply: reply)


def end_worker(id: WorkerId) -> Call[bool]:
    """End the session of a worker. The result is whether the session existed."""
    return Call(
        operations.EndWorker(id), (r.Ended, r.NotFound), lambda reply: isinstance(reply, r.Ended)
    )
