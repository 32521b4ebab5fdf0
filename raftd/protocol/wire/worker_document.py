"""The JSON form of a worker, for HTTP and the command line."""

from typing import Self

from msgspec import Struct

from raftd.protocol.schema.worker_ids import format_worker_id
from raftd.protocol.wire.client import WorkerInfo, WorkerState


class WorkerDocument(Struct):
    """A session that holds jobs or waits for them. Unreadable tubes and their jobs are omitted.

    `name`: chosen by the client; empty for beanstalkd and HTTP clients. `user`: shown only to
    operators and to that user. `node`: null while the worker is disconnected. `reserved`: the
    number of its jobs, including prefetched jobs. `jobs`: the ids of the ten oldest.
    `running_for_s`: the longest running time among them; null if none has started.
    """

    id: str
    name: str
    user: str | None
    node: int | None
    state: WorkerState
    tubes: list[str]
    reserved: int
    jobs: list[int]
    running_for_s: float | None

    @classmethod
    def from_info(cls, info: WorkerInfo) -> Self:
        return cls(
            id=format_worker_id(info.id),
            name=info.name,
            user=info.user or None,
            node=info.node or None,
            state=info.state,
            tubes=info.tubes,
            reserved=info.reserved,
            jobs=info.jobs,
            running_for_s=None if info.running_ms is None else info.running_ms / 1000,
        )
