"""Calls on the result records in which the frameworks store results (`brokers/result_store.py`)."""

from typing import TypedDict

from raftd.client.calls import arguments
from raftd.client.calls.base import AwaitedJob, Call
from raftd.client.errors import TubeFull
from raftd.protocol.schema import operations
from raftd.protocol.schema import replies as r
from raftd.protocol.wire import client as w

#: Seconds after which a reader reads a record again. Shortly after an upgrade, a record can still
#: be an ordinary job, whose changes end no wait.
_MAX_WAIT_S = 60


class RecordOptions(TypedDict, total=False):
    """The fields of `StoreResultRecord` that a writer can choose."""

    is_final: bool
    set_name: str
    replaces_id: int


def store_result_record(
    tube: str,
    key: str,
    body: bytes,
    ttl: float | None,
    *,
    if_absent: bool = False,
    is_final: bool = True,
    set_name: str = "",
    replaces_id: int = 0,
) -> Call[r.ResultRecordStored | r.InsertedMany]:
    """Store a record. If an ordinary job has the key, the reply is that of a put."""
    tube, key = arguments.text("tube", tube), arguments.key("unique", key)
    ttl_ms = arguments.positive_milliseconds("ttl", ttl)
    record = operations.StoreResultRecord(
        tube, key, body, ttl_ms, if_absent, is_final and not set_name, set_name, replaces_id
    )

    def reject(reply: object) -> None:
        if isinstance(reply, r.TubeFull):
            raise TubeFull(f"tube {tube!r} is full (policy limit reached); nothing was stored")

    return Call(record, (r.ResultRecordStored, r.InsertedMany), lambda reply: reply, reject)


def wait_for_record(
    tube: str, key: str, after: int = 0, wait_s: float = _MAX_WAIT_S
) -> Call[w.Waited]:
    """Wait until a record exists whose id is not `after`. The call raises TimedOut.

    The outcome is `done` if there is such a record. Its `result` is None if the value is on disk.
    """
    awaited = AwaitedJob((tube, key, after))
    return Call(awaited, w.Waited, lambda reply: reply, wait_s=wait_s)
