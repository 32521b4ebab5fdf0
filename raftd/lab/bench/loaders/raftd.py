"""A client for raftd's client protocol that uses batches and pushed jobs."""

import os
from collections.abc import Sequence
from itertools import batched

from raftd.common.limits import MAX_JOBS_PER_OPERATION, MAX_PUT_BYTES, SESSION_TOKEN_BYTES
from raftd.lab.bench.loaders.connection import LoadConnection, unexpected_reply
from raftd.protocol.connection.tls import TlsFiles
from raftd.protocol.schema import operations
from raftd.protocol.schema import replies as r
from raftd.protocol.wire import client as w
from raftd.protocol.wire.frames import FrameDecoder

_TTR_MS = 3_600_000
#: Number of jobs in a batch.
BATCH = 100


class RaftdConnection(LoadConnection):
    """A connection that puts jobs in batches, and receives jobs from a subscription.

    As in the Python client, jobs that arrive together are deleted together, and their credit is
    sent with the delete. The first call to `reserve` sets the prefetch limit.
    """

    def __init__(
        self, address: tuple[str, int], tube: str, body: bytes, tls: TlsFiles | None = None
    ) -> None:
        super().__init__(address, tube, body, tls)
        self._batch = max(1, min(BATCH, MAX_PUT_BYTES // max(1, len(body))))
        self._tube = tube
        self._job = operations.NewJob(0, 0, _TTR_MS, body)
        self._last_id = 0
        #: Maps each pending request ID to its number of puts, or to its negated number of deletes.
        self._pending: dict[int, int] = {}
        self._subscription = 0
        self._received = self._requested = 0
        self._pushed: list[operations.JobAndToken] = []
        self._unsent = bytearray()
        self._decoder = FrameDecoder()
        self.socket.sendall(
            w.encode_hello(w.SessionHello("", os.urandom(SESSION_TOKEN_BYTES), "bench"))
        )
        while (hello_body := self._decoder.next_frame()) is None:
            self._decoder.feed(self._read())
        self._decoder.raise_size_limit()
        w.decode_attached_hello(hello_body)

    def _send(self, operation: operations.Operation, count: int = 0) -> None:
        """Add a request to those that `_flush` writes. `count` is its value in `_pending`."""
        self._last_id = id = self._last_id + 1
        self._pending[id] = count
        request = w.OperationRequest(id, next(iter(self._pending)), [], operation)
        self._unsent += w.encode_request(request)

    def _flush(self) -> None:
        if self._unsent:
            self.socket.sendall(bytes(self._unsent))
            self._unsent.clear()

    def perform(self, batch: Sequence[operations.Operation]) -> list[object]:
        """Send puts, reserves or deletes, and return their replies. Do not mix with `receive`."""
        for operation in batch:
            self._send(operation)
        self._flush()
        replies: list[object] = []
        while self._pending:
            while (body := self._decoder.next_frame()) is None:
                self._decoder.feed(self._read())
            answer = w.decode_response(body)
            reply = answer.reply
            is_deleted = type(reply) is r.UnchangedJobs and not reply.jobs
            if not is_deleted and not isinstance(reply, r.InsertedMany | r.Jobs):
                raise unexpected_reply(body)
            del self._pending[answer.id]
            replies.append(reply)
        return replies

    def put(self, count: int) -> None:
        while count:
            size = min(count, self._batch)
            self._send(operations.Put(self._tube, [self._job] * size), size)
            count -= size
        self._flush()

    def reserve(self, count: int) -> None:
        self._requested += count
        if not self._subscription:
            self._send(operations.Subscribe([self._tube], count))
            self._subscription = self._last_id
        self._delete_requested()

    def _delete_requested(self) -> None:
        """Delete the jobs that are both requested and pushed, and return their credit."""
        if count := min(self._requested, len(self._pushed)):
            for jobs in batched(self._pushed[:count], MAX_JOBS_PER_OPERATION, strict=False):
                self._send(operations.Delete(list(jobs)), -len(jobs))
            self._send(operations.Flow(self._subscription, self._received, count))
            del self._pushed[:count]
            self._requested -= count
        self._flush()

    def receive(self) -> None:
        self._decoder.feed(self._read())
        while (body := self._decoder.next_frame()) is not None:
            answer = w.decode_response(body)
            reply = answer.reply
            if type(reply) is r.Pushed:
                self._received = reply.number
                self._pushed.append((reply.job.id, reply.job.token))
                continue
            count = self._pending.pop(answer.id, 0)
            if type(reply) is r.InsertedMany and count > 0:
                self.puts_done += count
            elif type(reply) is r.UnchangedJobs and not reply.jobs:
                self.deletes_done -= count
            elif not isinstance(reply, r.Subscribed | r.Flowing):
                raise unexpected_reply(body)
        self._delete_requested()
