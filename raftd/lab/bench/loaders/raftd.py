"""A client for raftd's client protocol that uses batches and pushed jobs."""

import os
from collections.abc import Sequence

from raftd.common.errors import LoadError
from raftd.common.limits import MAX_JOBS_PER_OPERATION, SESSION_TOKEN_BYTES
from raftd.lab.bench.loaders.connection import LoadConnection, unexpected_reply
from raftd.protocol.connection.tls import TlsFiles
from raftd.protocol.schema import operations
from raftd.protocol.schema import replies as r
from raftd.protocol.wire import client as w
from raftd.protocol.wire.frames import FrameDecoder

_TTR_MS = 3_600_000
#: Number of jobs in a batch.
BATCH = 100
#: Maximum body size. Larger bodies could hit the limit on unconfirmed bytes and stall pushes before
#: this client sends its next `Flow`.
MAX_BODY_BYTES = 4_096


class RaftdConnection(LoadConnection):
    """A connection that puts jobs in batches, and receives jobs from a subscription.

    Jobs that arrive together are deleted together, as by a busy Python client. The first call to
    `reserve` sets the prefetch limit.
    """

    def __init__(
        self, address: tuple[str, int], tube: str, body: bytes, tls: TlsFiles | None = None
    ) -> None:
        super().__init__(address, tube, body, tls)
        if len(body) > MAX_BODY_BYTES:
            raise LoadError(f"the body must be at most {MAX_BODY_BYTES} bytes")
        self._tube = tube
        self._job = operations.NewJob(0, 0, _TTR_MS, body)
        self._last_id = 0
        #: Maps each pending request ID to its number of puts, or to its negated number of deletes.
        self._pending: dict[int, int] = {}
        self._subscription = 0
        self._received = self._prefetch = self._credit = 0
        self._decoder = FrameDecoder()
        self.socket.sendall(
            w.encode_hello(w.SessionHello("", os.urandom(SESSION_TOKEN_BYTES), "bench"))
        )
        while (hello_body := self._decoder.next_frame()) is None:
            self._decoder.feed(self._read())
        self._decoder.raise_size_limit()
        w.decode_attached_hello(hello_body)

    def _request(self, operation: operations.Operation, count: int = 0) -> bytes:
        self._last_id = id = self._last_id + 1
        self._pending[id] = count
        return w.encode_request(w.OperationRequest(id, next(iter(self._pending)), [], operation))

    def perform(self, batch: Sequence[operations.Operation]) -> list[object]:
        """Send puts, reserves or deletes, and return their replies. Do not mix with `receive`."""
        self.socket.sendall(b"".join(map(self._request, batch)))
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
        batches = [BATCH] * (count // BATCH) + [count % BATCH] * (count % BATCH > 0)
        self.socket.sendall(
            b"".join(
                self._request(operations.Put(self._tube, [self._job] * size), size)
                for size in batches
            )
        )

    def reserve(self, count: int) -> None:
        if not self._subscription:
            self._prefetch = count
            request = self._request(operations.Subscribe([self._tube], count))
            self._subscription = self._last_id
            self.socket.sendall(request)
            return
        self._credit += count
        if self._credit * 2 >= self._prefetch:
            self.socket.sendall(
                self._request(operations.Flow(self._subscription, self._received, self._credit))
            )
            self._credit = 0

    def receive(self) -> None:
        self._decoder.feed(self._read())
        jobs = []
        while (body := self._decoder.next_frame()) is not None:
            answer = w.decode_response(body)
            reply = answer.reply
            if type(reply) is r.Pushed:
                self._received = reply.number
                jobs.append((reply.job.id, reply.job.token))
                continue
            count = self._pending.pop(answer.id, 0)
            if type(reply) is r.InsertedMany and count > 0:
                self.puts_done += count
            elif type(reply) is r.UnchangedJobs and not reply.jobs:
                self.deletes_done -= count
            elif not isinstance(reply, r.Subscribed | r.Flowing):
                raise unexpected_reply(body)
        for start in range(0, len(jobs), MAX_JOBS_PER_OPERATION):
            batch = jobs[start : start + MAX_JOBS_PER_OPERATION]
            self.socket.sendall(self._request(operations.Delete(batch), -len(batch)))
