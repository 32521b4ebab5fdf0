"""Batching and pipelining of the children of a parent job.

A put that waits for its commit takes about as long for 1,000 jobs as for one.
"""

from collections.abc import Iterable, Iterator

from msgspec.structs import replace

from raftd.client.calls import arguments, puts
from raftd.client.calls.base import Call
from raftd.client.calls.put_options import KeyedOptions, check_options
from raftd.client.calls.tracing import trace_put
from raftd.client.core.pending_requests import Done
from raftd.common.errors import RaftdError
from raftd.common.limits import MAX_JOBS_PER_PUT

#: A batch ends when its bodies have this size in total.
_BATCH_BYTES = 1 << 20


class ParentHandle[T]:
    """The base class of a client's parent jobs. It tracks the puts with `wait=False`."""

    #: The id of the parent job, or 0 before the block.
    id = 0

    def __init__(self, client: T, opening: Call[int]) -> None:
        self._client = client
        self._opening = opening
        #: The callbacks of the puts that have no reply yet. Replies can arrive in another thread.
        self._pending: set[Done] = set()
        self._size_bytes = 0  # since no put was pending
        self._error: RaftdError | None = None

    @property
    def _is_full(self) -> bool:
        return len(self._pending) >= MAX_JOBS_PER_PUT or self._size_bytes >= _BATCH_BYTES

    def _track(self, call: Call[int], size_bytes: int) -> Done:
        """Register a put, and return the callback for its reply."""

        def reply_received(reply: object) -> None:
            if isinstance(outcome := call.to_outcome(reply), RaftdError):
                self._error = self._error or outcome
            self._pending.discard(reply_received)

        self._size_bytes = size_bytes + (self._size_bytes if self._pending else 0)
        self._pending.add(reply_received)
        return reply_received

    def _check(self) -> int:
        """Return the id of the parent. Raises the error of the first put that has failed."""
        if self._error is not None:
            raise self._error
        if not self.id:
            raise RuntimeError("the parent job does not exist until its `with` block is entered")
        return self.id


def put(parent: int, tube: str, body: bytes, options: KeyedOptions) -> Call[int]:
    call = puts.put_one(tube, body, check_options(options, KeyedOptions) | {"parent": parent})
    if not parent and (run_at := options.get("run_at")) is not None:
        # For a replayed child, the node computes the fingerprint again with the former parent.
        call = replace(call, run_at_ms=round(run_at.timestamp() * 1000))
    return trace_put(call)


def put_in_batches(
    parent: int, tube: str, bodies: Iterable[bytes], options: KeyedOptions
) -> Iterator[Call[list[int]]]:
    """Yield the calls that put any number of children, reading `bodies` only as needed."""
    checked = check_options(options, KeyedOptions) | {"parent": parent}
    key = options.get("key")
    for number, batch in enumerate(_split(bodies)):
        if number and key is not None and key != "":
            checked["key"] = f"{arguments.key('key', key)}/{number}"
        yield trace_put(puts.put(tube, batch, checked))


def _split(bodies: Iterable[bytes]) -> Iterator[list[bytes]]:
    batch: list[bytes] = []
    size_bytes = 0
    for body in bodies:
        job_bytes = len(body) + len(arguments.traits(body))
        if batch and (len(batch) == MAX_JOBS_PER_PUT or size_bytes + job_bytes > _BATCH_BYTES):
            yield batch
            batch, size_bytes = [], 0
        batch.append(body)
        size_bytes += job_bytes
    if batch:
        yield batch
