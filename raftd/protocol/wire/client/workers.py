"""Messages that list workers."""

from typing import Literal

from raftd.protocol.schema.worker_ids import NO_WORKER, WorkerId
from raftd.protocol.wire.client.base import BaseMessage, BaseRequest

WorkerState = Literal["connected", "silent", "disconnected"]


class WorkersRequest(BaseRequest, frozen=True, tag=46):
    """Request up to `limit` workers with ids after `after`. The reply is a `WorkersFound`."""

    since = 11

    after: WorkerId = NO_WORKER
    limit: int = 1_000


class WorkerInfo(BaseMessage, frozen=True):
    """A session that holds jobs or waits for them, as far as the client may read their tubes.

    `user` is "" if it is unknown or hidden, and `node` is 0 while the worker is disconnected.
    `jobs` has the ids of the oldest of its `reserved` jobs. `running_ms` is the longest running
    time among them, or None if none has started.
    """

    since = 11

    id: WorkerId
    name: str
    user: str
    node: int
    state: WorkerState
    tubes: list[str]
    reserved: int
    jobs: list[int]
    running_ms: int | None


class WorkersFound(BaseMessage, frozen=True, tag=70):
    """A page of workers, which can be empty. If `has_more`, the next page starts after `after`."""

    since = 11

    workers: list[WorkerInfo]
    after: WorkerId
    has_more: bool
