"""`raftd chaos`: inject faults into three real nodes, and check all replies to clients.

The test kills and suspends processes, and uses a proxy to create partitions, slow links and broken
connections. The main thread runs the reactor one iteration at a time, so the test can be written
sequentially. Finally, the nodes' logs are compared with each other and with the recorded requests
and replies.
"""

import logging
import shutil
import signal
import subprocess
import time
from collections import Counter
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from hashlib import blake2b
from pathlib import Path
from random import Random
from tempfile import mkdtemp
from typing import Any, cast

import msgspec
from rich import box
from rich.console import Console
from rich.progress import BarColumn, Progress, TextColumn, TimeRemainingColumn
from rich.table import Table
from twisted.internet import reactor as _reactor
from twisted.logger import LogEvent, globalLogPublisher

from raftd.common import exit_signals
from raftd.common.errors import LocalError, StorageError
from raftd.common.terminal.console_width import ensure_width
from raftd.lab.chaos.control_clients import ControlWorkload
from raftd.lab.chaos.policy_clients import PolicyWorkload
from raftd.lab.chaos.proxy import Pair, Proxy
from raftd.lab.chaos.python_clients import ClientWorkload
from raftd.lab.chaos.raw_clients import RecordedClient, SinglePutClient, StatusMonitor
from raftd.lab.chaos.workflow_clients import WorkflowWorkload
from raftd.lab.sim.checks import recorded_calls
from raftd.protocol.wire.client import Status
from raftd.protocol.wire.peer import decode_hello
from raftd.raft.messages import Entry, EntryKind
from raftd.server.storage.filesystem import RealFileSystem
from raftd.server.storage.log import SegmentedLog
from raftd.server.storage.vote import VoteFile
from raftd.testing.local_cluster import LocalCluster

reactor = cast(Any, _reactor)

NODES = 3
_CLIENTS = 12
_PIPELINE = 3
_PAUSE_S = 0.03  # mean interval between a client's requests
_PRODUCERS = 16
_WORKERS = 6
_PUT_PAUSE_S = 0.001  # mean interval between a producer's puts
_ITERATION_S = 0.02
_STATUS_INTERVAL_S = 0.1
_START_TIMEOUT_S = 20.0
_RECOVERY_TIMEOUT_S = 30.0
#: The proxy has its own loopback address so that it can use the same ports as the nodes.
_PROXY_HOST = "127.0.0.2"
#: Exit statuses at or above this value indicate termination by a signal.
_SIGNAL_STATUS = 128
#: Mean interval between faults, and maximum fault duration, in seconds.
_FAULT_INTERVAL_S = 1.0
_MAX_FAULT_S = 2.5


class ProxiedCluster(LocalCluster):
    """A cluster whose nodes connect to each other through a proxy."""

    def __init__(self, directory: Path, count: int, random: Random) -> None:
        super().__init__(directory, count)
        addresses = {node: self.address(node, "peer") for node in self.nodes}
        self.proxy = Proxy(
            reactor, random, _PROXY_HOST, addresses, lambda body: decode_hello(body).node
        )
        proxied = {
            node: {**address, "host": _PROXY_HOST, "listen": address["host"]}
            for node, address in self.addresses.items()
        }
        self.write_config(self.config, proxied)

    def close(self) -> None:
        self.close_proxy()
        super().close()

    def close_proxy(self) -> None:
        """Close the proxy. Must be called from the reactor thread."""
        self.proxy.close()


class Chaos:
    """A run of `raftd chaos`. It prints its progress and results to `console`."""

    def __init__(self, minutes: float, console: Console, directory: Path) -> None:
        self._seconds = minutes * 60
        self._console = console
        self._random = Random()
        self._directory = directory
        self._faults: Counter[str] = Counter()
        self._problems: list[str] = []
        self._leaders: list[tuple[int, int]] = []  # observed (term, node)
        self._down_nodes: set[int] = set()  # killed or stopped nodes
        self._cluster: ProxiedCluster
        self._clients: list[RecordedClient] = []
        self._python_clients = ClientWorkload(_PUT_PAUSE_S)
        self._policies = PolicyWorkload()
        self._control = ControlWorkload()
        self._workflows = WorkflowWorkload()
        self._monitors: dict[int, StatusMonitor] = {}

    def run(self) -> bool:
        """Run the test. Return whether it was conclusive and found no problems.

        Raises LocalError if a node exited unexpectedly.
        """
        observer = cast(Any, self._event_logged)
        globalLogPublisher.addObserver(observer)
        try:
            return self._run()
        finally:
            globalLogPublisher.removeObserver(observer)

    def _event_logged(self, event: LogEvent) -> None:
        """Record an unhandled callback exception, which the reactor would only log."""
        if "log_failure" in event:
            self._problems.append(f"bug: {event['log_failure'].getTraceback()}")

    def _run(self) -> bool:
        try:
            commit_index = self._run_cluster()
        finally:
            self._write_calls()
        return self._check(commit_index)

    def _run_cluster(self) -> int:
        """Run the workload while injecting faults. Return the final commit index."""
        with ProxiedCluster(self._directory, NODES, self._random) as self._cluster:
            self._restart_monitors()
            addresses = [self._cluster.address(node, "client") for node in self._cluster.nodes]
            self._clients = [
                RecordedClient(reactor, self._random, number, addresses, _PIPELINE, _PAUSE_S)
                for number in range(_CLIENTS)
            ]
            self._wait_for(lambda: self._leader() != 0, _START_TIMEOUT_S, "an elected leader")
            for client in self._clients:
                client.start()
            self._python_clients.start(addresses, _PRODUCERS, _WORKERS)
            self._policies.start(addresses)
            self._control.start(addresses)
            self._workflows.start(addresses)
            self._inject_faults()
            self._check_recovery()
            commit_index = max((status.commit_index for status in self._statuses()), default=0)
            for monitor in self._monitors.values():
                monitor.close()
            self._problems += stop_nodes(self._cluster)
        return commit_index

    def _restart_monitors(self) -> None:
        """Replace all status monitors, to discard earlier replies."""
        for monitor in self._monitors.values():
            monitor.close()
        self._monitors = {
            node: StatusMonitor(reactor, self._cluster.address(node, "client"), _STATUS_INTERVAL_S)
            for node in self._cluster.nodes
        }

    # -- time ---------------------------------------------------------------------------------

    def _iterate(self) -> None:
        """Run one reactor iteration and record new leaders.

        Signals are deferred until the end of the iteration, because the reactor would suppress the
        SystemExit that their handlers raise.
        """
        with exit_signals.delay_signals():
            reactor.iterate(_ITERATION_S)
        for leader in {
            (status.term, status.node) for status in self._statuses() if status.role == "leader"
        }:
            if leader not in self._leaders:
                self._leaders.append(leader)
        self._cluster.check()

    def _wait_for(self, condition: Callable[[], bool], seconds: float, description: str) -> None:
        deadline = time.monotonic() + seconds
        while not condition():
            if time.monotonic() > deadline:
                raise LocalError(f"timed out after {seconds:g} s waiting for {description}")
            self._iterate()

    def _call_later(self, seconds: float, call: Callable[..., object], *args: object) -> None:
        reactor.callLater(seconds, call, *args)

    # -- status -------------------------------------------------------------------------------

    def _statuses(self) -> list[Status]:
        return [monitor.status for monitor in self._monitors.values() if monitor.status is not None]

    def _leader(self) -> int:
        """Return the reported leader with the highest term, or 0."""
        return max(
            ((status.term, status.leader) for status in self._statuses() if status.leader),
            default=(0, 0),
        )[1]

    # -- faults -------------------------------------------------------------------------------

    def _inject_faults(self) -> None:
        columns = (TextColumn("{task.description}"), BarColumn(), TimeRemainingColumn())
        with Progress(*columns, console=self._console, transient=True) as progress:
            task = progress.add_task("chaos", total=self._seconds)
            started_s = time.monotonic()
            next_fault = started_s + 1
            while (now := time.monotonic()) - started_s < self._seconds:
                progress.update(
                    task,
                    completed=now - started_s,
                    description=f"{sum(self._faults.values())} faults",
                )
                if now >= next_fault:
                    self._inject_fault()
                    next_fault = now + self._random.expovariate(1 / _FAULT_INTERVAL_S)
                self._iterate()

    def _inject_fault(self) -> None:
        """Inject a random fault. Half of the faults target the leader, the rest a random node.

        Faults can overlap, but a node that is already down is not killed or suspended again.
        """
        node = self._leader() if self._random.random() < 0.5 else 0
        node = node or self._random.choice(self._cluster.nodes)
        other = self._random.choice([peer for peer in self._cluster.nodes if peer != node])
        seconds = self._random.uniform(0.1, _MAX_FAULT_S)
        faults = (
            self._kill,
            self._kill,
            self._suspend,
            self._isolate,
            self._disconnect_pair,
            self._cut_one_way,
            self._slow_down,
            self._break_connections,
            self._kill_all,
        )
        self._random.choice(faults)(node, other, seconds)

    def _count(self, fault: str) -> None:
        self._faults[fault] += 1

    def _kill(self, node: int, other: int, seconds: float) -> None:
        if node not in self._down_nodes:
            self._count("kill (SIGKILL)")
            self._down_nodes.add(node)
            self._kill_now(node)
            self._call_later(seconds, self._start, node)

    def _kill_all(self, node: int, other: int, seconds: float) -> None:
        if not self._down_nodes:
            self._count("kill of all nodes (SIGKILL)")
            for peer in self._cluster.nodes:
                self._down_nodes.add(peer)
                self._kill_now(peer)
                self._call_later(self._random.uniform(0, 0.5), self._start, peer)

    def _kill_now(self, node: int) -> None:
        self._python_clients.node_killed(self._cluster.address(node, "client"))
        self._cluster.kill(node)

    def _start(self, node: int) -> None:
        self._down_nodes.discard(node)
        self._cluster.start(node)

    def _suspend(self, node: int, other: int, seconds: float) -> None:
        if node not in self._down_nodes:
            self._count("stop (SIGSTOP, SIGCONT)")
            self._down_nodes.add(node)
            self._cluster.signal(node, signal.SIGSTOP)
            self._call_later(seconds, self._resume, node)

    def _resume(self, node: int) -> None:
        self._down_nodes.discard(node)
        self._cluster.signal(node, signal.SIGCONT)

    def _cut(self, pairs: set[Pair], seconds: float) -> None:
        self._cluster.proxy.cut(pairs, seconds, buffer_frames=self._random.random() < 0.5)

    def _isolate(self, node: int, other: int, seconds: float) -> None:
        self._count("partition: one isolated node")
        self._cut(
            {
                pair
                for peer in self._cluster.nodes
                if peer != node
                for pair in ((node, peer), (peer, node))
            },
            seconds,
        )

    def _disconnect_pair(self, node: int, other: int, seconds: float) -> None:
        """Disconnect two nodes. The third node can still reach both."""
        self._count("partition: two nodes disconnected")
        self._cut({(node, other), (other, node)}, seconds)

    def _cut_one_way(self, node: int, other: int, seconds: float) -> None:
        self._count("partition: one direction")
        extra_links = {
            (node, peer)
            for peer in self._cluster.nodes
            if peer not in (node, other) and self._random.random() < 0.5
        }
        self._cut({(node, other), *extra_links}, seconds)

    def _slow_down(self, node: int, other: int, seconds: float) -> None:
        self._count("slow links")
        max_delay_s = self._random.choice((0.02, 0.1, 0.5))
        pairs = {(node, peer) for peer in self._cluster.nodes if peer != node} | {(other, node)}
        self._cluster.proxy.slow_down(pairs, seconds, (max_delay_s / 4, max_delay_s))

    def _break_connections(self, node: int, other: int, seconds: float) -> None:
        self._count("connection broken within a frame")
        self._cluster.proxy.break_connections((node, other))

    # -- recovery -----------------------------------------------------------------------------

    def _check_recovery(self) -> None:
        """Clear all faults, then check that all requests complete and the nodes converge."""
        self._wait_for(lambda: not self._down_nodes, _MAX_FAULT_S + 1, "the end of the last fault")
        self._cluster.proxy.heal()
        for client in self._clients:
            client.finish()
        self._python_clients.stop_putting()
        self._policies.stop_putting()
        self._control.stop_putting()
        self._workflows.stop_putting()
        try:
            self._wait_for(
                lambda: all(client.is_done for client in self._clients),
                _RECOVERY_TIMEOUT_S,
                "a reply to every client after the last fault",
            )
            self._wait_for(
                lambda: self._python_clients.is_done,
                _RECOVERY_TIMEOUT_S,
                "completion of all Python client jobs after the last fault",
            )
            self._wait_for(
                lambda: self._policies.is_done,
                _RECOVERY_TIMEOUT_S,
                "completion of every job in tubes with policies after the last fault",
            )
            self._wait_for(
                lambda: self._control.is_done,
                _RECOVERY_TIMEOUT_S,
                "the end of every wait and hanging handler after the last fault",
            )
            self._wait_for(
                lambda: self._workflows.is_done,
                _RECOVERY_TIMEOUT_S,
                "completion of every group, parent and pipeline after the last fault",
            )
            self._close_workloads()
            final_clients = [
                SinglePutClient(
                    reactor,
                    self._random,
                    len(self._clients) + node,
                    [self._cluster.address(node, "client")],
                    1,
                    _PAUSE_S,
                )
                for node in self._cluster.nodes
            ]
            self._clients += final_clients
            for final_client in final_clients:
                final_client.start()
            self._wait_for(
                lambda: all(final_client.is_done for final_client in final_clients),
                _RECOVERY_TIMEOUT_S,
                "a put through every node after the last fault",
            )
            for client in self._clients:
                client.close()
            self._restart_monitors()
            self._wait_for(
                self._nodes_agree,
                _RECOVERY_TIMEOUT_S,
                "all nodes to agree on the leader and the log index after the last fault",
            )
        except LocalError as error:
            self._cluster.check()  # if a node has exited, report that instead
            self._problems.append(f"liveness: {error}")

    def _close_workloads(self) -> None:
        """Close the Python clients in threads, because ending a session needs the proxy."""
        workloads = (self._python_clients, self._policies, self._control, self._workflows)
        with ThreadPoolExecutor(len(workloads)) as executor:
            closing = [executor.submit(workload.close) for workload in workloads]
            self._wait_for(
                lambda: all(future.done() for future in closing),
                _RECOVERY_TIMEOUT_S,
                "the Python clients to close",
            )
        for future in closing:
            future.result()

    def _nodes_agree(self) -> bool:
        statuses = self._statuses()
        indexes = {
            index for status in statuses for index in (status.commit_index, status.applied_index)
        }
        leaders = {status.leader for status in statuses}
        last_index = max((call.index for call in self._calls), default=0)
        return (
            len(statuses) == NODES
            and len(indexes) == len(leaders) == 1
            and 0 not in leaders
            and max(indexes) >= last_index
        )

    # -- check --------------------------------------------------------------------------------

    @property
    def _calls(self) -> list[recorded_calls.RecordedCall]:
        return (
            [call for client in self._clients for call in client.calls]
            + self._python_clients.calls
            + self._policies.calls
            + self._control.calls
            + self._workflows.calls
        )

    def _write_calls(self) -> None:
        (self._directory / "calls.json").write_bytes(msgspec.json.encode(self._calls))

    def _check(self, commit_index: int) -> bool:
        verdict, entries, hashes = recorded_calls.CallsVerdict([]), 0, {}
        try:
            logs = {node: self._read_committed(node, commit_index) for node in self._cluster.nodes}
            hashes = {node: _hash(log) for node, log in logs.items()}
            log = max(logs.values(), key=len)
            entries = len(log)
            verdict = recorded_calls.check(
                [
                    recorded_calls.LogEntry(
                        entry.index,
                        entry.time_ms,
                        entry.data if entry.kind is EntryKind.BATCH else b"",
                    )
                    for entry in log
                ],
                self._calls,
            )
        except (StorageError, ValueError) as error:  # an unreadable or invalid log
            self._problems.append(f"bug: {error}")
        if len(set(hashes.values())) > 1:
            self._problems.append(f"committed entries differ between nodes: {hashes}")
        self._problems += [problem for client in self._clients for problem in client.problems]
        self._problems += self._python_clients.problems + self._policies.problems
        self._control.check()
        self._workflows.check()
        self._problems += self._control.problems + self._workflows.problems
        problems = self._problems + verdict.problems
        self._show(verdict, problems, entries, ", ".join(sorted(set(hashes.values()))))
        return not problems and verdict.is_conclusive

    def _read_committed(self, node: int, commit_index: int) -> list[Entry]:
        """Read the committed entries from a node's disk."""
        directory = self._directory / "data" / str(node)
        identity = VoteFile(RealFileSystem(), str(directory)).read()
        if identity is not None and identity.first_segment > 1:
            raise LocalError(
                "cannot check the calls: the log has been compacted; use a shorter run"
            )
        log = SegmentedLog(RealFileSystem(), str(directory / "log"), bytes)
        return list(log.read_recovered(log.recover()))[:commit_index]

    def _show(
        self, verdict: recorded_calls.CallsVerdict, problems: list[str], entries: int, log_hash: str
    ) -> None:
        table = Table(box=box.SIMPLE, show_header=False)
        table.add_column()
        table.add_column(justify="right")
        kinds = Counter(problem.partition(":")[0] for problem in problems)
        unknown = f"{verdict.unknown:,} ({verdict.unknown / max(1, verdict.calls):.1%})"
        resumed = sum(client.resumed for client in self._clients)
        resumed += self._python_clients.resumed + self._policies.resumed + self._control.resumed
        resumed += self._workflows.resumed
        others = len(problems) - kinds["lost"] - kinds["phantom"] - kinds["order"]
        rows = {
            "duration in minutes": f"{self._seconds / 60:g}",
            "requests": f"{verdict.calls:,}",
            "requests without a reply": unknown,
            "sessions resumed": f"{resumed:,}",
            "entries committed": f"{entries:,}",
            "hash of the log": log_hash,
            "elected leaders": f"{len(self._leaders)}",
            "lost": f"{kinds['lost']}",
            "phantoms": f"{kinds['phantom']}",
            "out of order": f"{kinds['order']}",
            "other problems": f"{others}",
        }
        for name, value in rows.items():
            table.add_row(name, value)
        for counts in (
            self._python_clients.summary(),
            self._policies.summary(),
            self._control.counts,
            self._workflows.counts,
            self._faults,
            self._cluster.proxy.counts,
        ):
            table.add_section()
            for name, number in counts.items():
                table.add_row(name, f"{number:,}")
        console = ensure_width(self._console)
        console.print(table)
        for problem in problems[:20]:
            console.print(problem, style="red", markup=False, highlight=False, soft_wrap=True)
        if not verdict.calls:
            console.print("inconclusive: no request was sent", style="red")
        elif not verdict.is_conclusive:
            share = f"{recorded_calls.MAX_UNKNOWN:.0%}"
            text = f"inconclusive: more than {share} of requests received no reply"
            console.print(text, style="red")


def stop_nodes(cluster: LocalCluster) -> list[str]:
    """Stop all nodes with SIGTERM. Return a problem for each that does not exit cleanly."""
    problems = []
    for node, local in sorted(cluster.running.items()):
        try:
            local.stop()
        except subprocess.TimeoutExpired:
            problems.append(f"liveness: node {node} did not exit after SIGTERM")
            continue
        # After its service has stopped, twistd sends SIGTERM to itself.
        if local.process.returncode not in (0, -signal.SIGTERM):
            problems.append(f"bug: node {node} exited with status {local.process.returncode}")
    return problems


def _hash(entries: list[Entry]) -> str:
    digest = blake2b(digest_size=8)
    for entry in entries:
        digest.update(
            b"%d %d %d %d %d "
            % (entry.index, entry.term, entry.time_ms, entry.kind, len(entry.data))
            + entry.data
        )
    return digest.hexdigest()


def run(minutes: float, console: Console) -> bool:
    """Run `raftd chaos` and return whether it passed.

    On failure, keep the data directories and the recorded calls. Raises LocalError.
    """
    logging.getLogger("raftd.client").setLevel(logging.ERROR)  # outages are expected
    directory = Path(mkdtemp(prefix="raftd-chaos-"))
    keep = True
    try:
        keep = not Chaos(minutes, console, directory).run()
        if keep:
            console.print(
                f"the node data and the recorded calls are in {directory}",
                highlight=False,
                soft_wrap=True,
            )
        return not keep
    except LocalError as error:
        raise LocalError(f"{error}\nThe node data is in {directory}") from None
    except SystemExit as exiting:
        keep = not (isinstance(exiting.code, int) and exiting.code >= _SIGNAL_STATUS)
        raise
    finally:
        if not keep:
            shutil.rmtree(directory, ignore_errors=True)
