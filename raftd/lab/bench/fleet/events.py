"""The events that the fleet goes through, and their results."""

import ssl
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import partial
from pathlib import Path
from urllib.parse import urlencode

import msgspec
from rich import box
from rich.console import Console
from rich.table import Table

from raftd.client.blocking import Client
from raftd.common.addresses import format_address
from raftd.common.errors import LocalError, RaftdError
from raftd.common.system.processes import adjust_descriptor_limit
from raftd.common.terminal.console_width import ensure_width
from raftd.lab.bench.fleet.workers import TUBE, Fleet
from raftd.lab.bench.servers.production import ProductionServer
from raftd.testing.local_cluster import wait_for

#: Seconds in which the workers must return, and the nodes must start.
_TIMEOUT_S = 120.0
#: Seconds for which an event is observed after the last worker has returned. A worker gives up on
#: a node after 4 s, and an abandoned session ends after 5 s.
_AFTERMATH_S = 6.0
_PUT_INTERVAL_S = 0.05
#: The open files that this process and a node need besides those of the workers.
_OTHER_FILES = 300
_TTR_S = 86_400
_JOBS_PER_PUT = 100
_MEASURED_HANDSHAKES = 100
#: The key exchange. OpenSSL's default depends on the machine, and can cost three times as much.
_CURVE = "prime256v1"


class Result(msgspec.Struct, frozen=True):
    """The outcome of an event."""

    event: str
    #: The number of workers that had to connect, and the seconds until the last was connected.
    returning: int
    return_s: float
    elections: int
    #: The number of connections that workers have lost, other than by the event itself.
    dropped: int
    #: The number of running jobs that another worker has received.
    repeated: int
    #: The longest put at a node that kept running, or None if there is no such node.
    slowest_put_s: float | None


class Trial:
    """A cluster and its fleet of `count` workers. Each event raises LocalError after a timeout."""

    def __init__(self, server: ProductionServer, count: int, aftermath_s: float) -> None:
        assert server.tls is not None
        self._server = server
        self._cluster = cluster = server.cluster
        self._count = count
        self._aftermath_s = aftermath_s
        self._query = urlencode(server.tls._asdict())
        self._addresses = {node: cluster.address(node, "client") for node in cluster.nodes}
        # The workers do not verify the nodes, which would take much of their thread's time.
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.load_cert_chain(str(server.tls.certificate), server.tls.key)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        context.set_ecdh_curve(_CURVE)
        self.fleet = Fleet(list(self._addresses.values()), context)

    def start(self) -> Result:
        result = self._observe("first start", partial(self.fleet.start, self._count))
        self._put_jobs()
        return result

    def deploy(self) -> Result:
        def replace_workers() -> None:
            ended = self.fleet.ended + self._count
            self.fleet.deploy()
            wait_for(lambda: self.fleet.ended == ended, _TIMEOUT_S, "the old workers to end")

        result = self._observe("deploy", replace_workers)
        self._put_jobs()
        return result

    def stop_follower(self) -> Result:
        node = self._server.nodes_by_role()[-1]
        process = self._cluster.running[node].process
        result = self._observe("follower stops", process.terminate, node)
        wait_for(lambda: process.poll() is not None, _TIMEOUT_S, f"node {node} to exit")
        self._restart_nodes()
        return result

    def kill_leader(self) -> Result:
        node = self._cluster.leader()
        result = self._observe("leader is killed", self._cluster.running[node].kill, node)
        self._restart_nodes()
        return result

    def restart_all(self) -> Result:
        def restart() -> None:
            self._cluster.close()
            for node in self._cluster.nodes:
                self._cluster.start(node)

        return self._observe("all nodes restart", restart, *self._cluster.nodes)

    def measure_handshake_s(self) -> tuple[float, float]:
        """Return the CPU time of the fastest of some handshakes, for the node and the worker."""
        files = self._cluster.directory / "tls"
        context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=files / "ca.pem")
        context.load_cert_chain(files / "node-1.pem", files / "node-1.key")
        context.verify_mode, context.num_tickets = ssl.CERT_REQUIRED, 0
        samples_s = []
        for _ in range(_MEASURED_HANDSHAKES):
            to_node, to_client = ssl.MemoryBIO(), ssl.MemoryBIO()
            client = self.fleet.context.wrap_bio(to_client, to_node)
            node = context.wrap_bio(to_node, to_client, server_side=True)
            sample_s = {node: 0.0, client: 0.0}
            for side in client, node, client, node:
                began_s = time.thread_time()
                with suppress(ssl.SSLWantReadError):
                    side.do_handshake()
                sample_s[side] += time.thread_time() - began_s
            samples_s.append((sample_s[node], sample_s[client]))
        return min(samples_s, key=sum)

    def _observe(self, event: str, cause: Callable[[], object], *lost_nodes: int) -> Result:
        """Call `cause`, which ends `lost_nodes` if there are any, and wait for all workers."""
        fleet, term = self.fleet, self._find_term()
        lost = [self._addresses[node] for node in lost_nodes]
        repeated = self._count_repeated()
        moving = sum(fleet.connected[address] for address in lost)
        fleet.disconnects.clear()

        def are_all_back() -> bool:
            has_moved = len(fleet.disconnects) >= moving
            return has_moved and fleet.connected.total() == self._count

        with self._time_puts(set(self._addresses) - set(lost_nodes)) as puts_s:
            began_s = time.monotonic()
            cause()
            wait_for(are_all_back, _TIMEOUT_S, f"the workers ({event})")
            return_s = time.monotonic() - began_s
            time.sleep(self._aftermath_s)  # a late drop or repetition must count too
        return Result(
            event,
            moving if lost else self._count,
            return_s,
            self._find_term() - term,
            len(fleet.disconnects) - moving,
            self._count_repeated() - repeated,
            max(puts_s, default=None),
        )

    def _count_repeated(self) -> int:
        reserved = list(self.fleet.reserved)
        return len(reserved) - len(set(reserved))

    def _find_term(self) -> int:
        def find() -> int:
            nodes = self._cluster.running.items()
            replies = [self._cluster.stats(id) for id, node in nodes if node.process.poll() is None]
            return max((int(stats["term"]) for stats in replies if stats), default=0)

        return wait_for(find, _TIMEOUT_S, "the status of a node")

    def _connect(self, node: int) -> Client:
        return Client(f"raftds://{format_address(*self._addresses[node])}?{self._query}")

    @contextmanager
    def _time_puts(self, nodes: set[int]) -> Iterator[list[float]]:
        """Run a producer at each node. Yield a list that receives the duration of each put."""
        durations_s: list[float] = []
        stopped = threading.Event()

        def produce(client: Client) -> None:
            while not stopped.wait(_PUT_INTERVAL_S):
                began_s = time.monotonic()
                with suppress(RaftdError):  # the duration shows a timeout
                    client.put("bench-producer", b"x")
                durations_s.append(time.monotonic() - began_s)

        with ExitStack() as stack:
            for node in nodes:
                client = stack.enter_context(closing(self._connect(node)))
                client.connect(_TIMEOUT_S)
                thread = threading.Thread(target=produce, args=(client,), daemon=True)
                thread.start()
                stack.callback(thread.join)
                stack.callback(stopped.set)
            yield durations_s

    def _put_jobs(self) -> None:
        """Give a job to half of the workers."""
        count = self._count // 2
        expected = len(self.fleet.reserved) + count
        with self._connect(self._cluster.leader()) as client:
            for start in range(0, count, _JOBS_PER_PUT):
                client.put_many(TUBE, [b"x"] * min(_JOBS_PER_PUT, count - start), ttr=_TTR_S)
        wait_for(lambda: len(self.fleet.reserved) >= expected, _TIMEOUT_S, "the reservations")

    def _restart_nodes(self) -> None:
        """Start the nodes that have ended, and wait until they have caught up."""
        self._server.restart()
        for node in self._cluster.nodes:
            wait_for(partial(self._cluster.stats, node), _TIMEOUT_S, f"node {node}")


EVENTS = (Trial.start, Trial.deploy, Trial.stop_follower, Trial.kill_leader, Trial.restart_all)


def run(workers: int, data: Path | None, console: Console) -> None:
    """Run the benchmark and print a table. Raises LocalError."""
    if (files := workers + _OTHER_FILES) > adjust_descriptor_limit():
        raise LocalError(f"{workers:,} workers need more open files: run `ulimit -n {files}`")
    table = Table(box=box.SIMPLE)
    table.add_column("event", no_wrap=True)
    for heading in (
        *("workers\nthat connect", "handshakes,\nCPU s", "all are\nback, s", "elections"),
        *("dropped\nworkers", "repeated\njobs", "slowest\nput, s"),
    ):
        table.add_column(heading, no_wrap=True, justify="right")
    with ProductionServer(data) as server:
        trial = Trial(server, workers, _AFTERMATH_S)
        node_s, worker_s = trial.measure_handshake_s()
        table.caption = (
            f"A TLS handshake takes {node_s * 1e3:.1f} ms of the node's CPU time, and "
            f"{worker_s * 1e3:.1f} ms of the worker's. Both run on this machine."
        )
        with trial.fleet:
            for event in EVENTS:
                result = event(trial)
                console.print(f"{result.event}: {result.return_s:.1f} s", highlight=False)
                table.add_row(
                    result.event,
                    f"{result.returning:,}",
                    f"{result.returning * (node_s + worker_s):.1f}",
                    f"{result.return_s:.1f}",
                    *(f"{n:,}" for n in (result.elections, result.dropped, result.repeated)),
                    "–" if result.slowest_put_s is None else f"{result.slowest_put_s:.2f}",
                )
    ensure_width(console).print(table)
