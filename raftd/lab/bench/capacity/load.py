"""Put a backlog of distinct jobs, and check each body while draining it.

Each node has one connection with two batches in flight, for raftd and for NATS.
"""

import socket
import threading
from array import array
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import closing
from queue import SimpleQueue
from random import Random

from raftd.common.errors import LoadError
from raftd.lab.bench.loaders.connection import unexpected_reply
from raftd.lab.bench.loaders.nats import NatsConnection

Address = tuple[str, int]

#: Seconds to wait for a reply or for a step of the benchmark.
TIMEOUT_S = 600.0
#: Number of jobs that each connection puts before it deletes them, with `--churn`.
CHURN_JOBS = 10_000
_BATCH_JOBS = 50
#: Bodies are slices of random data, which is longer than the window of common compressors.
_POOL_BYTES = 16 << 20
_RESERVE = b"reserve-with-timeout 0\r\n"
_NO_JOB = -1


class _PipelinedClient:
    """A connection to a line listener. Raises LoadError for an unexpected reply."""

    def __init__(self, address: Address) -> None:
        self._socket = socket.create_connection(address, timeout=TIMEOUT_S)
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._replies = self._socket.makefile("rb", 64 << 10)
        self.send = self._socket.sendall

    def expect(self, prefix: bytes) -> bytes:
        """Read a reply that must start with `prefix`, and return the rest."""
        reply = self._replies.readline()
        if not reply.startswith(prefix):
            raise unexpected_reply(reply)
        return reply[len(prefix) :]

    def read_job(self) -> tuple[int, bytes] | None:
        """Read the reply to a reserve. Return the ID and the body, or None if no job is ready."""
        reply = self._replies.readline()
        match reply.split():
            case [b"RESERVED", id, size]:
                return int(id), self._replies.read(int(size) + 2)[:-2]
            case [b"TIMED_OUT"]:
                return None
        raise unexpected_reply(reply)

    def close(self) -> None:
        self._replies.close()
        self._socket.close()


class Backlog:
    """`jobs` jobs of `size` bytes for a new cluster. Methods can raise OSError or LoadError."""

    def __init__(self, jobs: int, size: int) -> None:
        self.jobs = jobs
        self.size = size
        self._pool = Random(0).randbytes(min(_POOL_BYTES, jobs * size) + size)
        #: The number of each stored job's body, by job ID. IDs are consecutive and start at 1.
        self._numbers = array("i", [_NO_JOB]) * (jobs + 1)

    def make_body(self, number: int) -> bytes:
        """Return a body that starts with `number` and continues with random bytes."""
        head = number.to_bytes(4, "little")[: self.size]
        start = number * self.size % _POOL_BYTES
        return head + self._pool[start + len(head) : start + self.size]

    def put(self, addresses: list[Address], churn: bool, on_halfway: Callable[[], None]) -> None:
        """Put all jobs into raftd. With `churn`, also delete them.

        `on_halfway` is called in another thread when half of the jobs are put.
        """

        def put_share(address: Address, numbers: range) -> None:
            with closing(_PipelinedClient(address)) as client:
                for group in _split(numbers, CHURN_JOBS) if churn else [numbers]:
                    ids = self._put(client, group, on_halfway)
                    if churn:
                        _delete(client, ids)

        self._share(addresses, put_share)

    def _put(
        self, client: _PipelinedClient, numbers: range, on_halfway: Callable[[], None]
    ) -> array[int]:
        ids = array("i")
        put = b"put 0 0 3600 %d\r\n%%b\r\n" % self.size

        def read_replies(until: int) -> None:
            for number in numbers[len(ids) : until]:
                ids.append(int(client.expect(b"INSERTED ")))
                self._numbers[ids[-1]] = number
                if ids[-1] == self.jobs // 2:
                    on_halfway()

        for count, batch in enumerate(_split(numbers, _BATCH_JOBS)):
            client.send(b"".join(put % self.make_body(number) for number in batch))
            read_replies(count * _BATCH_JOBS)
        read_replies(len(numbers))
        return ids

    def publish(self, addresses: list[Address], subject: str) -> None:
        """Put all jobs into a NATS stream."""

        def publish_share(address: Address, numbers: range) -> None:
            with closing(NatsConnection(address, subject, b"")) as connection:
                connection.socket.settimeout(TIMEOUT_S)
                for count, batch in enumerate(_split(numbers, _BATCH_JOBS)):
                    connection.publish(map(self.make_body, batch))
                    while connection.puts_done < count * _BATCH_JOBS:
                        connection.receive()
                while connection.puts_done < len(numbers):
                    connection.receive()

        self._share(addresses, publish_share)

    def reserve_one(self, address: Address) -> None:
        """Reserve a job if there is one, check it, and release it."""
        with closing(_PipelinedClient(address)) as client:
            client.send(_RESERVE)
            if job := client.read_job():
                self.check(*job)
                client.send(b"release %d 0 0\r\n" % job[0])
                client.expect(b"RELEASED")

    def drain(self, addresses: list[Address]) -> None:
        """Reserve, check and delete all jobs. Raises LoadError if a job is wrong or missing."""
        self._share(addresses, lambda address, numbers: self._drain(address))
        if missing := len(self._numbers) - self._numbers.count(_NO_JOB):
            raise LoadError(f"{missing:,} of {self.jobs:,} jobs were not delivered")

    def _drain(self, address: Address) -> None:
        with closing(_PipelinedClient(address)) as client:
            client.send(_RESERVE * _BATCH_JOBS * 2)
            deletes_by_batch = deque([0, 0])
            while deletes_by_batch:
                for _ in range(deletes_by_batch.popleft()):
                    client.expect(b"DELETED")
                jobs = [job for _ in range(_BATCH_JOBS) if (job := client.read_job())]
                for id, body in jobs:
                    self.check(id, body)
                    self._numbers[id] = _NO_JOB
                if jobs:
                    deletes = b"".join(b"delete %d\r\n" % id for id, _ in jobs)
                    client.send(deletes + _RESERVE * _BATCH_JOBS)
                    deletes_by_batch.append(len(jobs))

    def check(self, id: int, body: bytes) -> None:
        """Raise LoadError unless the job is stored and has the body that was put."""
        if id > self.jobs or self._numbers[id] == _NO_JOB:
            raise LoadError(f"job {id} was delivered, but was never put or is already deleted")
        if body != self.make_body(self._numbers[id]):
            raise LoadError(f"the body of job {id} differs from the body that was put")

    def _share(self, addresses: list[Address], work: Callable[[Address, range], None]) -> None:
        """Run `work` in one thread per address, with a share of the job numbers."""
        outcomes: SimpleQueue[Exception | None] = SimpleQueue()

        def run(position: int) -> None:
            try:
                work(addresses[position], range(position, self.jobs, len(addresses)))
            except Exception as error:  # raised again in the calling thread
                outcomes.put(error)
            else:
                outcomes.put(None)

        # Unlike those of an executor, daemon threads do not delay the exit after Ctrl-C.
        for position in range(len(addresses)):
            threading.Thread(target=run, args=[position], daemon=True).start()
        for _ in addresses:
            if error := outcomes.get():
                raise error


def _split(numbers: range, count: int) -> Iterator[range]:
    return (numbers[start : start + count] for start in range(0, len(numbers), count))


def _delete(client: _PipelinedClient, ids: array[int]) -> None:
    for batch in _split(range(len(ids)), 2 * _BATCH_JOBS):
        client.send(b"".join(b"delete %d\r\n" % ids[position] for position in batch))
        for _ in batch:
            client.expect(b"DELETED")
