"""`raftd bench failover`: how long puts stall when the leader fails or is replaced.

The benchmark kills, pauses or isolates the leader, or transfers leadership, while one client per
node puts jobs sequentially. The outage is the longest gap between consecutive replies, across all
clients, from just before the fault until puts succeed again. The next fault waits until the former
leader accepts puts, because two missing nodes would leave no majority.
"""

import itertools
import os
import signal
import statistics
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, closing, contextmanager, suppress
from functools import partial
from pathlib import Path
from random import Random
from typing import Any, Literal, cast

import msgspec
from rich import box
from rich.console import Console
from rich.table import Table
from twisted.internet import reactor as _reactor
from twisted.internet.threads import blockingCallFromThread

from raftd.common.errors import LoadError, LocalError
from raftd.common.terminal.console_width import ensure_width
from raftd.lab.bench.loaders.generator import CONNECTIONS
from raftd.lab.bench.servers import COMPARISON_SERVERS
from raftd.lab.bench.servers.base import NotInstalled, Server
from raftd.lab.bench.servers.raftd import RaftdServer
from raftd.lab.chaos.run import ProxiedCluster
from raftd.protocol.connection.admin import AdminConnection
from raftd.protocol.wire.client import Failed, TransferRequest
from raftd.testing.local_cluster import wait_for

reactor = cast(Any, _reactor)

Fault = Literal["kill", "pause", "leadership transfer", "isolation"]
#: Faults that do not require a proxy between the nodes. Other servers support only "kill".
FAULTS: tuple[Fault, ...] = ("kill", "pause", "leadership transfer")
_TUBE = "failover"
_BODY = b"x" * 200
_STEADY_S = 0.5
_TIMEOUT_S = 60.0
#: Seconds that a client waits for a reply before trying the next node.
_REPLY_TIMEOUT_S = 0.25
_RECONNECT_S = 0.02
#: Number of replies required before the cluster is considered to have recovered.
_REPLIES = 50
_SETTLE_S = 0.05


class FailoverOptions(msgspec.Struct, frozen=True):
    """Options for `raftd bench failover`."""

    times: int
    against: tuple[str, ...]
    data: Path | None


def _put_jobs(server: Server, address: tuple[str, int]) -> Iterator[bool]:
    """Put jobs at one node, and yield after each reply. Stop at the first failure."""
    connect = CONNECTIONS[server.protocol]
    with suppress(OSError, LoadError), closing(connect(address, _TUBE, _BODY)) as connection:
        connection.socket.settimeout(_REPLY_TIMEOUT_S)
        while True:
            connection.put(1)
            while not connection.puts_done:
                connection.receive()
            connection.puts_done = 0
            yield True


def _wait_for_all_nodes(server: Server) -> None:
    """Wait until each node has accepted a put. Raises LocalError."""
    wait_for(
        lambda: all(any(_put_jobs(server, address)) for address in server.addresses),
        _TIMEOUT_S,
        "every node to accept a put",
    )


class _Clients:
    """Client threads, one per node. `reply_times` records when each reply arrived."""

    def __init__(self, server: Server) -> None:
        self._server = server
        self._stopped = threading.Event()
        self.reply_times: list[float] = []
        self._threads = [
            threading.Thread(target=self._run, args=(number,), daemon=True)
            for number in range(len(server.addresses))
        ]

    def __enter__(self) -> _Clients:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *exception: object) -> None:
        self._stopped.set()
        for thread in self._threads:
            thread.join(_TIMEOUT_S)

    def _run(self, number: int) -> None:
        addresses = self._server.addresses
        for position in itertools.count(number):
            for _ in _put_jobs(self._server, addresses[position % len(addresses)]):
                self.reply_times.append(time.monotonic())
                if self._stopped.is_set():
                    return
            if self._stopped.wait(_RECONNECT_S):
                return

    def measure_outage_s(self, began: float, ended: float) -> float:
        """Wait for recovery and return the longest gap between replies, in seconds.

        The fault must have been injected between `began` and `ended`. Raises LocalError.
        """
        wait_for(
            lambda: (
                len(self.reply_times) > _REPLIES and self.reply_times[-_REPLIES] > ended + _SETTLE_S
            ),
            _TIMEOUT_S,
            "replies to puts after the fault",
        )
        # The outage can begin before the next reply, so `began` must count as one.
        times = [began, *sorted(at_s for at_s in list(self.reply_times) if at_s > began)]
        return max(later - earlier for earlier, later in itertools.pairwise(times))


def _inject_fault(server: Server, fault: Fault) -> Callable[[], None]:
    """Inject a fault on the leader. Return a function that clears the fault. Raises LocalError."""
    leader = server.processes()[0]
    if fault == "kill":
        os.kill(leader, signal.SIGKILL)

        def restart() -> None:
            wait_for(lambda: _has_exited(leader), description="the killed process to exit")
            server.restart()

        return restart
    if fault == "pause":
        os.kill(leader, signal.SIGSTOP)
        return lambda: os.kill(leader, signal.SIGCONT)
    assert isinstance(server, RaftdServer)
    if fault == "isolation":
        assert isinstance(server.cluster, _Cluster)
        return server.cluster.isolate_leader()
    _transfer_leadership(server)
    return lambda: None


def _transfer_leadership(server: RaftdServer) -> None:
    leader, target, *_ = server.nodes_by_role()
    with AdminConnection(server.cluster.address(leader, "client"), _TIMEOUT_S) as connection:
        reply = connection.send_request(TransferRequest(1, target)).reply
    if isinstance(reply, Failed):
        raise LocalError(f"could not transfer leadership: {reply.text}")


class _Cluster(ProxiedCluster):
    """A cluster that can be controlled from outside the reactor thread."""

    def close_proxy(self) -> None:
        blockingCallFromThread(reactor, super().close_proxy)

    def isolate_leader(self) -> Callable[[], None]:
        """Disconnect the leader and return a function that reconnects it."""
        leader = self.leader()
        others = [node for node in self.nodes if node != leader]
        pairs = {pair for node in others for pair in ((leader, node), (node, leader))}
        blockingCallFromThread(reactor, self.proxy.cut, pairs, _TIMEOUT_S, True)
        return lambda: blockingCallFromThread(reactor, self.proxy.heal)


@contextmanager
def _start_proxied_server(data: Path | None) -> Iterator[Server]:
    """Start raftd nodes that are connected through a proxy.

    Call this only once per process: the proxy runs the reactor, which cannot be restarted.
    """
    thread = threading.Thread(
        target=reactor.run, kwargs={"installSignalHandlers": False}, daemon=True
    )
    thread.start()

    def create_cluster(directory: Path, nodes: int) -> _Cluster:
        return blockingCallFromThread(reactor, _Cluster, directory, nodes, Random())

    try:
        with RaftdServer(data, create_cluster=create_cluster) as server:
            yield server
    finally:
        reactor.callFromThread(reactor.stop)
        thread.join(_TIMEOUT_S)


def _has_exited(pid: int) -> bool:
    """Return whether the process has exited, even if it is still a zombie."""
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] in "ZX"
    except OSError:
        return True


def measure(server: Server, fault: Fault, times: int, report: Callable[[str], None]) -> list[float]:
    """Inject the fault `times` times and return the duration of each outage in seconds.

    `report` is called with a line of text after each fault. Raises LocalError.
    """
    gaps = []
    with _Clients(server) as clients:
        for number in range(1, times + 1):
            server.processes()  # waits for a leader
            began = time.monotonic()
            # Wait until puts succeed continuously.
            clients.measure_outage_s(began, began + _STEADY_S)
            began = time.monotonic()
            repair = _inject_fault(server, fault)
            try:
                gaps.append(clients.measure_outage_s(began, time.monotonic()))
            finally:
                repair()
            _wait_for_all_nodes(server)
            report(f"{server.name}, {fault}, {number} of {times}: {gaps[-1] * 1e3:,.0f} ms")
    return gaps


def measure_servers(
    options: FailoverOptions, console: Console
) -> dict[tuple[str, Fault], list[float]]:
    """Return the outages in seconds, by name of the server and fault. Raises LocalError.

    Servers other than raftd are tested only by killing the leader. Call this only once per process.
    """
    runs: list[tuple[AbstractContextManager[Server], tuple[Fault, ...]]] = [
        (RaftdServer(options.data), FAULTS),
        (_start_proxied_server(options.data), ("isolation",)),
        *((COMPARISON_SERVERS[name](options.data), FAULTS[:1]) for name in options.against),
    ]
    report = partial(console.print, highlight=False, soft_wrap=True)
    outages = {}
    for context, faults in runs:
        try:
            with context as server:
                server.prepare(_TUBE)
                for fault in faults:
                    outages[server.name, fault] = measure(server, fault, options.times, report)
        except NotInstalled as error:
            report(f"skipped: {error}")
    return outages


def run(options: FailoverOptions, console: Console) -> None:
    """Run the benchmark and print a table. Raises LocalError."""
    table = Table(caption="Longest time without a reply to any client, in ms.", box=box.SIMPLE)
    for heading in ("server", "leader fault"):
        table.add_column(heading, no_wrap=True)
    for heading in ("min", "median", "max", "ratio"):
        table.add_column(heading, no_wrap=True, justify="right")
    outages = measure_servers(options, console)
    raftd_name, _ = next(iter(outages))
    raftd_median_s = statistics.median(outages[raftd_name, "kill"])
    for (name, fault), gaps in outages.items():
        median = statistics.median(gaps)
        table.add_row(
            name,
            fault,
            *(f"{gap * 1e3:,.0f}" for gap in (min(gaps), median, max(gaps))),
            "–" if name == raftd_name else f"{raftd_median_s / median:.2f}",
        )
    ensure_width(console).print(table)
