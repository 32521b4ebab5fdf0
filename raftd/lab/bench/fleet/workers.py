"""Thousands of light workers in one thread.

Each worker has the `Link` of the Python client, so it follows the real rules for timeouts, pings
and reconnection. It does not search for a leader, and all workers share one TLS context.
"""

import selectors
import socket
import ssl
import threading
import time
from collections import Counter, deque
from collections.abc import Callable
from contextlib import suppress
from math import inf
from random import Random
from typing import Self

from raftd.client.core.connection import Link
from raftd.client.retry import Retry
from raftd.common.errors import RaftdError
from raftd.common.limits import SESSION_TOKEN_BYTES
from raftd.protocol.connection.url import HostPort
from raftd.protocol.schema import operations
from raftd.protocol.schema import replies as r
from raftd.protocol.schema.levels import FEATURE_LEVEL
from raftd.protocol.wire import client as w

TUBE = "bench-fleet"
#: Seconds between two checks of the workers' timers.
_TICK_S = 0.1
#: Seconds per iteration for opening connections, and again for handshakes. Real workers have their
#: own processors, so those that connect must not delay the pings of the others.
_BUDGET_S = 0.005
#: The number of handshakes that wait for this thread, at which it stops opening connections.
_MAX_HANDSHAKES = 1_000
_RECEIVE_BYTES = 16 << 10


class LightWorker:
    """A client that reserves one job, and holds it until it is stopped."""

    def __init__(self, fleet: Fleet) -> None:
        self._fleet = fleet
        self.link = Link(fleet.addresses, fleet.random, Retry())
        self._token = fleet.random.randbytes(SESSION_TOKEN_BYTES)
        self._session = self._last_id = 0
        self._unanswered: dict[int, w.OperationRequest] = {}
        self._socket: ssl.SSLSocket | None = None
        self._job: operations.JobAndToken | None = None
        #: The time of the next `tick`.
        self.due_s = 0.0

    def connect(self, now_s: float) -> None:
        self.link.connecting(now_s)
        plain = socket.socket()
        plain.setblocking(False)
        plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._socket = self._fleet.context.wrap_socket(plain, do_handshake_on_connect=False)
        self._socket.connect_ex(self.link.address)
        self.continue_handshake(now_s)

    def continue_handshake(self, now_s: float) -> None:
        assert self._socket is not None
        selector = self._fleet.selector
        selector.register(self._socket, selectors.EVENT_READ, self)
        try:
            self._socket.do_handshake()
            hello = w.SessionHello("", self._token, level=FEATURE_LEVEL)
            self.link.connected(now_s, hello, has_jobs=self._job is not None)
        except ssl.SSLWantWriteError:  # the node's backlog of connections is full
            selector.modify(self._socket, selectors.EVENT_WRITE, self)
        except ssl.SSLWantReadError:
            pass
        except OSError:
            self._disconnect(now_s)
            return
        self._flush(now_s)

    def socket_changed(self, now_s: float) -> None:
        """Read from the node, or queue the next step of the TLS handshake."""
        assert self._socket is not None
        if not self.link.is_open:
            self._fleet.selector.unregister(self._socket)
            self.due_s = inf  # the wait for this thread does not count toward the timeout
            self._fleet.handshakes.append(self)
            return
        try:
            self._read(self._socket, now_s)
        except ssl.SSLWantReadError:
            pass
        except OSError, RaftdError:
            self._disconnect(now_s)
        else:
            self._flush(now_s)

    def tick(self, now_s: float) -> None:
        if self._socket is None:
            if self.link.wants_connection(now_s):
                self.due_s = inf
                self._fleet.ready_to_connect.append(self)
        elif self.link.tick(now_s):
            self._flush(now_s)
        else:
            self._disconnect(now_s)

    def stop(self, now_s: float) -> None:
        """Finish the job and end the session. A new worker then takes this worker's place."""
        if self._job is not None:
            self._submit(operations.Delete([self._job]), now_s)
        self._submit(operations.End(), now_s)
        self._flush(now_s)

    def close(self) -> None:
        if self._socket is not None:
            with suppress(KeyError):  # its handshake is queued
                self._fleet.selector.unregister(self._socket)
            self._socket.close()
            self._socket = None

    def _read(self, connection: ssl.SSLSocket, now_s: float) -> None:
        if not (data := connection.recv(_RECEIVE_BYTES)):
            raise ConnectionError
        for message in self.link.received(data, now_s):
            if isinstance(message, w.AttachedHello):
                self._attached(message, now_s)
            elif (request := self._unanswered.pop(message.id, None)) is None:
                continue
            elif isinstance(request.what, operations.End):
                self._fleet.worker_ended(self)
                return
            elif isinstance(message.reply, r.Jobs) and message.reply.jobs:
                job = message.reply.jobs[0]
                self._job = job.id, job.token
                self._fleet.reserved.append(job.id)

    def _attached(self, hello: w.AttachedHello, now_s: float) -> None:
        self._fleet.connected[self.link.address] += 1
        if hello.session != self._session:
            self._session, self._job, self._unanswered = hello.session, None, {}
            self._submit(operations.Reserve([TUBE], timeout_ms=None), now_s)
            return
        for request in self._unanswered.values():
            self.link.write(request, now_s)
        if self._job is not None:
            self._submit(operations.Touch([self._job]), now_s)

    def _submit(self, operation: operations.Operation, now_s: float) -> None:
        self._last_id += 1
        answered = min(self._unanswered, default=self._last_id)
        request = w.OperationRequest(self._last_id, answered, [], operation)
        self._unanswered[request.id] = request
        if self.link.is_attached:
            self.link.write(request, now_s)

    def _flush(self, now_s: float) -> None:
        self.due_s = self.link.next_tick() if self.link.is_attached else now_s
        if self._socket is not None and (data := self.link.output()):
            try:
                self._socket.send(data)  # a few bytes, which fit into the socket's buffer
            except OSError:
                self._disconnect(now_s)

    def _disconnect(self, now_s: float) -> None:
        if self.link.is_attached:
            self._fleet.connected[self.link.address] -= 1
            self._fleet.disconnects.append(self.link.address)
        self.close()
        self.link.lost(now_s, "")
        self.due_s = now_s
        self.tick(now_s)


class Fleet:
    """Workers at `addresses`. As a context manager, it runs their thread.

    Other threads can call `start` and `deploy`, and read the counters.
    """

    def __init__(self, addresses: list[HostPort], context: ssl.SSLContext) -> None:
        self.addresses = addresses
        self.context = context
        self.random = Random()
        self.selector = selectors.DefaultSelector()
        self.ready_to_connect: deque[LightWorker] = deque()
        self.handshakes: deque[LightWorker] = deque()
        #: The number of workers that have a connection and a session, by address.
        self.connected = Counter(dict.fromkeys(addresses, 0))
        #: The number of workers that have ended.
        self.ended = 0
        #: The address of each connection that a worker has lost.
        self.disconnects: list[HostPort] = []
        #: The id of each job that a worker has received.
        self.reserved: list[int] = []
        self._workers: set[LightWorker] = set()
        self._calls: deque[Callable[[], object]] = deque()
        self._stopping: deque[LightWorker] = deque()
        self._is_running = True
        self._thread = threading.Thread(target=self._run, name="fleet", daemon=True)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *exception: object) -> None:
        self._is_running = False
        self._thread.join()
        for worker in self._workers:
            worker.close()
        self.selector.close()

    def start(self, count: int) -> None:
        """Start `count` workers at once."""
        self._calls.append(lambda: self._workers.update(LightWorker(self) for _ in range(count)))

    def deploy(self) -> None:
        """Replace all workers at once."""
        self._calls.append(lambda: self._stopping.extend(self._workers))

    def worker_ended(self, worker: LightWorker) -> None:
        worker.close()
        self.connected[worker.link.address] -= 1
        self.ended += 1
        self._workers.remove(worker)
        self._workers.add(LightWorker(self))

    def _run(self) -> None:
        tick_s = 0.0
        while self._is_running:
            while self._calls:
                self._calls.popleft()()
            while self._stopping:
                self._stopping.popleft().stop(time.monotonic())
            wait_s = 0 if self.ready_to_connect or self.handshakes else tick_s - time.monotonic()
            for key, _ in self.selector.select(wait_s):
                key.data.socket_changed(time.monotonic())
            if (now_s := time.monotonic()) >= tick_s:
                tick_s = now_s + _TICK_S
                for worker in [worker for worker in self._workers if worker.due_s <= now_s]:
                    worker.tick(time.monotonic())
            _serve(self.handshakes, LightWorker.continue_handshake)
            if len(self.handshakes) < _MAX_HANDSHAKES:
                _serve(self.ready_to_connect, LightWorker.connect)


def _serve(workers: deque[LightWorker], step: Callable[[LightWorker, float], None]) -> None:
    until_s = time.monotonic() + _BUDGET_S
    while workers and (now_s := time.monotonic()) < until_s:
        step(workers.popleft(), now_s)
