"""The `raftd bench` load generator, a separate process that uses raw sockets and epoll.

In a *closed loop*, each connection keeps `in_flight` operations outstanding. In an *open loop*,
operations are issued round-robin at a fixed rate, and latency is measured from the scheduled start
time.

| work | operation |
|---|---|
| put | a put |
| cycle | a put, a reserve and a delete on the same connection |
| handoff | a put at one node, then a reserve and a delete at another |
| backlog | a reserve and a delete of a job that was put before, in batches of half of `in_flight` |

Individual jobs are not tracked, so handoff latency is measured from the oldest outstanding put to
the next completed delete.
"""

import resource
import select
import sys
import time
from collections import Counter, deque
from collections.abc import Callable
from typing import Literal

import msgspec

from raftd.common.errors import LoadError
from raftd.lab.bench.loaders.amqp import AmqpConnection
from raftd.lab.bench.loaders.beanstalkd import BeanstalkdConnection
from raftd.lab.bench.loaders.connection import REPLY_TIMEOUT_S, LoadConnection
from raftd.lab.bench.loaders.http import HttpConnection
from raftd.lab.bench.loaders.nats import NatsConnection
from raftd.lab.bench.loaders.postgresql import PostgresqlConnection
from raftd.lab.bench.loaders.raftd import RaftdConnection
from raftd.lab.bench.loaders.redis import RedisConnection, RedisWaitConnection
from raftd.protocol.connection.tls import TlsFiles

_NS = 1_000_000_000
#: Unit of the recorded latencies.
LATENCY_UNIT_S = 1e-5
_UNIT_NS = 10_000

Work = Literal["put", "cycle", "handoff", "backlog"]
Protocol = Literal[
    "beanstalkd", "raftd", "http", "nats", "amqp", "postgresql", "redis", "redis-wait"
]
CONNECTIONS: dict[Protocol, type[LoadConnection]] = {
    "beanstalkd": BeanstalkdConnection,
    "raftd": RaftdConnection,
    "http": HttpConnection,
    "nats": NatsConnection,
    "amqp": AmqpConnection,
    "postgresql": PostgresqlConnection,
    "redis": RedisConnection,
    "redis-wait": RedisWaitConnection,
}


class Spec(msgspec.Struct, frozen=True):
    """Options for one load generator.

    Operations in the first `warm_up_s` seconds are ignored. `tubes` are assigned round-robin to
    connections (or to pairs of connections, for handoffs). `rate` is in operations per second; None
    selects a closed loop. If `jobs` is not 0, the load has no warm-up, and ends after that many
    operations instead of after `seconds`.
    """

    addresses: list[tuple[str, int]]
    connections: int
    in_flight: int
    body_bytes: int
    work: Work
    warm_up_s: float
    seconds: float
    tubes: tuple[str, ...] = ("bench",)
    rate: float | None = None
    protocol: Protocol = "beanstalkd"
    tls: TlsFiles | None = None
    jobs: int = 0


class LoadResult(msgspec.Struct, frozen=True):
    """Measurements from one load generator.

    `latencies` is a histogram with 10 µs buckets. `cpu_s` is the load generator's CPU time, and
    `unanswered` is the number of operations still in flight at the end. `completed` is the number
    of completed operations, including the warm-up.
    """

    seconds: float
    latencies: dict[int, int]
    cpu_s: float
    unanswered: int
    completed: int


class _Client:
    """A connection, its role, and the start times of its operations, oldest first."""

    def __init__(self, connection: LoadConnection, work: Work | Literal["reserve"]) -> None:
        self.connection = connection
        self.work = work
        self.start_times_ns: deque[int] = deque()


class _Load:
    """The clients of one load generator. `now_ns` returns the time in nanoseconds."""

    def __init__(self, spec: Spec, now_ns: Callable[[], int]) -> None:
        self.latencies: Counter[int] = Counter()
        self.completed = 0
        self._spec = spec
        self._now_ns = now_ns
        self.clients: dict[int, _Client] = {}
        self._producers: deque[_Client] = deque()
        self._handoff_start_times_ns: deque[int] = deque()
        body = b"x" * spec.body_bytes
        is_handoff = spec.work == "handoff"
        for number in range(spec.connections):
            tube = spec.tubes[(number // 2 if is_handoff else number) % len(spec.tubes)]
            address = spec.addresses[number % len(spec.addresses)]
            connection = CONNECTIONS[spec.protocol](address, tube, body, spec.tls)
            client = _Client(
                connection,
                spec.work if spec.work != "handoff" else "reserve" if number % 2 else "put",
            )
            self.clients[connection.socket.fileno()] = client
            if client.work != "reserve":
                self._producers.append(client)

    @property
    def unanswered(self) -> int:
        return len(self._handoff_start_times_ns) + sum(
            len(client.start_times_ns) for client in self.clients.values()
        )

    def begin(self) -> None:
        """Issue the initial closed-loop operations and, for handoffs, the blocking reserves."""
        for client in self.clients.values():
            if client.work == "reserve":
                client.connection.reserve(self._spec.in_flight)
            elif self._spec.rate is None:
                self._start(client, self._spec.in_flight, self._now_ns())

    def start_next(self, at_ns: int) -> None:
        """Start one operation, scheduled for `at_ns`, on the next connection."""
        self._start(self._producers[0], 1, at_ns)
        self._producers.rotate(-1)

    def _start(self, client: _Client, count: int, at_ns: int) -> None:
        if client.work == "backlog":
            client.connection.reserve(count)
        else:
            client.connection.put(count)
        (
            self._handoff_start_times_ns if self._spec.work == "handoff" else client.start_times_ns
        ).extend([at_ns] * count)

    def receive(self, client: _Client) -> None:
        """Read from a connection, record completed operations and start the next ones."""
        connection = client.connection
        connection.receive()
        while connection.puts_done or connection.deletes_done:
            puts, connection.puts_done = connection.puts_done, 0
            deletes, connection.deletes_done = connection.deletes_done, 0
            if client.work == "put" and self._spec.work == "put":
                self._complete(client.start_times_ns, puts, client)
            elif client.work == "cycle":
                if puts:
                    connection.reserve(puts)
                self._complete(client.start_times_ns, deletes, client)
            elif client.work == "backlog":
                self._complete(client.start_times_ns, deletes, None)
                free = self._spec.in_flight - len(client.start_times_ns)
                if 2 * free >= self._spec.in_flight:
                    self._start(client, free, self._now_ns())
            elif client.work == "reserve":
                connection.reserve(deletes)
                self._complete(self._handoff_start_times_ns, deletes, self._producers[0])
                self._producers.rotate(-1)

    def _complete(
        self, start_times_ns: deque[int], count: int, next_client: _Client | None
    ) -> None:
        if not count:
            return
        if count > len(start_times_ns):
            raise LoadError("received more replies than requests")
        now = self._now_ns()
        if next_client and self._spec.rate is None:  # do this first to keep the server busy
            self._start(next_client, count, now)
        self.completed += count
        for _ in range(count):
            self.latencies[(now - start_times_ns.popleft()) // _UNIT_NS] += 1


def run(
    spec: Spec,
    on_connected: Callable[[], None] = lambda: None,
    on_warm: Callable[[], None] = lambda: None,
    on_finished: Callable[[LoadResult], None] = lambda result: None,
    now_ns: Callable[[], int] = time.perf_counter_ns,
) -> LoadResult:
    """Generate load and return the measurements. Raises LoadError or OSError.

    `on_connected` is called once all connections are open. It may block to synchronize the start
    with other processes. `on_warm` is called after the warm-up, and `on_finished` before the
    connections are closed. `now_ns` returns the time in nanoseconds.
    """
    load = _Load(spec, now_ns)
    poll = select.epoll()
    for number in load.clients:
        poll.register(number, select.EPOLLIN)
    on_connected()
    if is_warm := spec.jobs > 0:
        on_warm()
    load.begin()
    began = now = now_ns()
    measure_start = began if is_warm else began + int(spec.warm_up_s * _NS)
    end = measure_start + int(spec.seconds * _NS)
    period_ns = _NS / spec.rate if spec.rate is not None else 0.0
    started = 0
    cpu_s = time.process_time()
    while load.completed < spec.jobs if spec.jobs else now < end:
        wait_s = REPLY_TIMEOUT_S
        if spec.rate is not None:
            while (due := began + int(started * period_ns)) <= now:
                load.start_next(due)
                started += 1
            wait_s = (due - now) / _NS
            # select() timeouts have microsecond resolution; epoll rounds to milliseconds.
            select.select([poll], [], [], wait_s)
            wait_s = 0.0
        events = poll.poll(wait_s)
        if not events and spec.rate is None:
            raise LoadError(f"no reply within {REPLY_TIMEOUT_S:g} s")
        for number, _ in events:
            load.receive(load.clients[number])
        now = now_ns()
        if not is_warm and now >= measure_start:
            is_warm = True
            on_warm()
            load.latencies.clear()
            measure_start, cpu_s = now, time.process_time()
    if not is_warm or now <= measure_start:
        raise LoadError("no replies were received during the measurement")
    result = LoadResult(
        (now - measure_start) / _NS,
        dict(load.latencies),
        time.process_time() - cpu_s,
        load.unanswered,
        load.completed,
    )
    on_finished(result)
    for client in load.clients.values():
        client.connection.close()
    return result


def _report_and_wait(result: LoadResult | None = None) -> None:
    print(msgspec.json.encode(result).decode() if result else "", flush=True)
    sys.stdin.readline()


def main() -> None:
    """Run the load generator with the JSON options in the first argument.

    Print an empty line once connected, another after the warm-up, and finally the result as JSON.
    After printing the first line and after printing the result, wait for a line on stdin.
    """
    spec = msgspec.json.decode(sys.argv[1], type=Spec)
    _, max_files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max_files, max_files))
    try:
        run(spec, _report_and_wait, lambda: print(flush=True), _report_and_wait)
    except (LoadError, OSError) as error:
        sys.exit(f"{error}")


if __name__ == "__main__":
    main()
