"""A `Workload` of beanstalkd clients (greenstalk), which connect to the next node after an
error."""

import itertools
import random
import socket
import threading
import time

import greenstalk

from raftd.lab.workload import Workload
from raftd.protocol.connection.url import HostPort

#: Errors of greenstalk after a lost connection: an incomplete reply fails an assertion.
_LOST = (OSError, AssertionError)
_REPLY_TIMEOUT_S = 20.0
_RECONNECT_S = 0.02
_RESERVE_S = 1


def connect(address: HostPort) -> greenstalk.Client[bytes]:
    """Return a client with a timeout for each reply. Raise OSError if it cannot connect."""
    connection = socket.create_connection(address, timeout=_REPLY_TIMEOUT_S)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return greenstalk.Client(connection, encoding=None)


class LineWorkload(Workload):
    """A workload that uses line listeners."""

    def _connect(self, number: int, stop: threading.Event) -> greenstalk.Client[bytes] | None:
        for index in itertools.count(number):
            if stop.is_set():
                break
            try:
                return connect(self._addresses[index % len(self._addresses)])
            except OSError:
                stop.wait(_RECONNECT_S)
        return None

    def _produce(self, number: int) -> None:
        client, pause = None, random.Random(number)
        for number_of_job in itertools.count(1):
            client = client or self._connect(number, self._stop_putting)
            if client is None or self._stop_putting.is_set():
                return
            body = b"producer %d job %d" % (number, number_of_job)
            try:
                client.put(body)
            except _LOST:
                client.close()
                client = None
                with self._lock:
                    self.unanswered_puts += 1
                continue
            with self._lock:
                self.acknowledged[body] = time.monotonic()
            self._stop_putting.wait(pause.random() * self._pause_s)

    def _run_worker(self, number: int) -> None:
        client = None
        while not self._stop_working.is_set():
            client = client or self._connect(number, self._stop_working)
            if client is None:
                return
            job = None
            try:
                job = client.reserve(_RESERVE_S)
                with self._lock:
                    self.reservation_counts[job.body] += 1
                client.delete(job)
                with self._lock:
                    self.completed[job.body] += 1
            except (
                greenstalk.TimedOutError,
                greenstalk.DeadlineSoonError,
                greenstalk.NotFoundError,
            ):
                pass  # no job is ready, or another worker has reserved the job
            except _LOST:
                client.close()
                client = None
                if job is not None:
                    with self._lock:
                        self.possibly_completed.add(job.body)
