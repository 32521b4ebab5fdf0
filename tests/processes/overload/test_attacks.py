"""Expensive commands must not delay other clients or cause an election.

A second pass must not cost more than the first. Delays are measured as the CPU time of the node's
thread between two ticks, which excludes pauses caused by other processes. The limit is scaled to
the speed of the machine (`tests/processes/speed.py`). As in `test_abuse.py`, each test has up to
three attempts.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import threading
import time
from pathlib import Path

import msgspec
import pytest

from raftd.client.admin_connection import AdminConnection
from raftd.testing.local_cluster import LocalNode, wait_for
from raftd.wire.client import StatusRequest
from tests.paths import ROOT
from tests.processes.harness import LineClient, ProcessCluster
from tests.processes.overload.harness import ATTEMPTS, get_role_and_term, print_result
from tests.processes.speed import slowness

#: Maximum work between two ticks, on the reference machine of `tests/processes/speed.py`.
WORK_MS = 50
#: For each attack: its size, and the number of passes after the first, which fills the queue.
SIZES = {
    "release": (20_000, 2),
    "kick": (60_000, 2),
    "hold": (10_000, 2),
    "delete": (60_000, 2),
    "watch": (100, 2),
}
#: Factor and seconds by which a second pass can cost more, as processor time is measured coarsely.
NOISE = 1.6
NOISE_S = 0.3


class AttackResult(msgspec.Struct):
    """Measurements of one attack: the processor time of each pass in seconds, the longest reply
    time of `stats`, and the most work between two ticks."""

    cpu_s: list[float]
    longest_stats_ms: float
    longest_work_ms: float
    replies: list[dict[str, int]]
    kept_leadership: bool


def measure_cpu_s(node: LocalNode) -> float:
    fields = Path(f"/proc/{node.process.pid}/stat").read_text().rsplit(") ", 1)[1].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


class StatsClient(threading.Thread):
    """Another client of the same node, which measures how long `stats` takes."""

    def __init__(self, client: LineClient) -> None:
        super().__init__(daemon=True)
        self._client = client
        self._is_stopping = threading.Event()
        self.longest_s = 0.0
        self.count = 0

    def run(self) -> None:
        while not self._is_stopping.wait(0.002):
            started_s = time.monotonic()
            self._client.stats()
            self.longest_s = max(self.longest_s, time.monotonic() - started_s)
            self.count += 1

    def stop(self) -> None:
        self._is_stopping.set()
        self.join(30)


class Attacker:
    """A process that runs an attack."""

    def __init__(self, cluster: ProcessCluster, node: int, name: str, size: int) -> None:
        command = [
            sys.executable,
            "-m",
            "tests.processes.overload.attacks",
            name,
            str(cluster.addresses[node]["line"]),
            str(size),
        ]
        self._process = subprocess.Popen(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, cwd=ROOT
        )

    def __enter__(self) -> Attacker:
        return self

    def __exit__(self, *error: object) -> None:
        assert self._process.stdin is not None
        self._process.stdin.close()  # ends the process, which closes its connections
        self._process.wait(30)

    def next_pass(self) -> dict[str, int]:
        """Run one pass. Return the number of replies by their first word."""
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        self._process.stdin.write("next\n")
        self._process.stdin.flush()
        replies: dict[str, int] = json.loads(self._process.stdout.readline())
        return replies


def get_longest_work_ms(cluster: ProcessCluster, node: int) -> float:
    with AdminConnection(cluster.address(node, "client"), 10) as operator:
        return operator.send_request(StatusRequest(1)).reply.longest_work_ms


def is_cleaned_up(cluster: ProcessCluster, node: int) -> bool:
    stats = cluster.stats(node) or {}
    return (stats.get("current-jobs-reserved"), stats.get("current-tubes")) == ("0", "1")


def run_attack(name: str, directory: Path, nodes: int) -> AttackResult:
    size, passes = SIZES[name]
    with ProcessCluster(directory, nodes) as cluster:
        leader = cluster.leader()
        before = get_role_and_term(cluster, leader)
        stats_client = StatsClient(cluster.client(leader))
        replies, costs = [], []
        stats_client.start()
        with Attacker(cluster, leader, name, size) as attacker:
            for _ in range(1 + passes):
                started_s = measure_cpu_s(cluster.running[leader])
                replies.append(attacker.next_pass())
                costs.append(measure_cpu_s(cluster.running[leader]) - started_s)
        cluster.client(leader).put(b"x")
        wait_for(
            lambda: is_cleaned_up(cluster, leader),
            description="the release of all jobs of the attacker",
        )
        stats_client.stop()
        assert stats_client.count > 10
        work_ms = get_longest_work_ms(cluster, leader)
        return AttackResult(
            costs[1:],
            stats_client.longest_s * 1000,
            work_ms,
            replies,
            get_role_and_term(cluster, leader) == before,
        )


@pytest.mark.load
@pytest.mark.parametrize(
    ("name", "nodes"), [*((name, 3) for name in SIZES), ("kick", 1), ("hold", 1), ("delete", 1)]
)
def test_expensive_commands_do_not_delay_other_clients(name, nodes, tmp_path, capsys):
    for attempt in range(ATTEMPTS):
        directory = tmp_path / str(attempt)
        directory.mkdir()
        result = run_attack(name, directory, nodes)
        max_ms = WORK_MS * slowness()
        is_second_pass_cheap = result.cpu_s[1] <= NOISE * result.cpu_s[0] + NOISE_S
        print_result(
            capsys,
            f"{name} on {nodes}: `stats` took up to {result.longest_stats_ms:.0f} ms, including "
            f"{result.longest_work_ms:.0f} ms of work "
            f"(limit {max_ms:.0f}); "
            f"passes used {', '.join(f'{cost:.2f}' for cost in result.cpu_s)} s of processor",
        )
        if result.kept_leadership and result.longest_work_ms <= max_ms and is_second_pass_cheap:
            break
    else:
        pytest.fail(f"{ATTEMPTS} times: {result}")
    size, _ = SIZES[name]
    expected = {
        "release": {"RESERVED": size, "RELEASED": size},
        "kick": {"KICKED": 73},
        "hold": {"TIMED_OUT": 2_000},
        "delete": {"DELETED": size // 4},
        "watch": {"WATCHING": size * 1_000},
    }[name]
    assert result.replies[1:] == [expected] * (len(result.replies) - 1)


def kill_node_with_sessions(directory: Path) -> tuple[float, bool]:
    """Kill a node with 200 sessions that watch a thousand tubes each. Return the most work of the
    leader between two ticks in ms, and whether it kept leadership."""
    with ProcessCluster(directory, 3, session_timeout_ms=1_000) as cluster:
        leader = cluster.leader()
        before = get_role_and_term(cluster, leader)
        follower = next(node for node in cluster.addresses if node != leader)
        client = cluster.client(leader)
        with Attacker(cluster, follower, "watch", 200) as attacker:
            attacker.next_pass()
            wait_for(lambda: count_tubes(client) > 1_000, description="the tubes")
            cluster.kill(follower)
            wait_for(lambda: count_tubes(client) == 1, description="the end of the sessions")
        return get_longest_work_ms(cluster, leader), get_role_and_term(cluster, leader) == before


@pytest.mark.load
def test_closing_the_sessions_of_a_killed_node_does_not_delay_the_leader(tmp_path, capsys):
    """One log entry closes all sessions of the node, but their clean-up is spread over many."""
    for attempt in range(ATTEMPTS):
        directory = tmp_path / str(attempt)
        directory.mkdir()
        work_ms, kept_leadership = kill_node_with_sessions(directory)
        max_ms = WORK_MS * slowness()
        print_result(
            capsys,
            f"a node dies with 200 sessions of 1,000 tubes: up to {work_ms:.0f} ms of work (limit "
            f"{max_ms:.0f})",
        )
        if kept_leadership and work_ms <= max_ms:
            return
    pytest.fail(f"{ATTEMPTS} times: {work_ms} ms, kept leadership: {kept_leadership}")


def count_tubes(client: LineClient) -> int:
    return int(client.stats()["current-tubes"])


@pytest.mark.load
def test_closing_many_waiting_reads_is_cheap(tmp_path, capsys):
    """Without a quorum reads wait, and closing one must not scan the others."""
    with ProcessCluster(tmp_path, 3) as cluster:
        leader = cluster.leader()
        cluster.client(leader).put(b"a job")
        survivor = next(node for node in cluster.addresses if node != leader)
        for node in cluster.addresses:
            if node != survivor:
                cluster.kill(node)
        stats_client = StatsClient(cluster.client(survivor))
        with Attacker(cluster, survivor, "read", 2_000) as attacker:
            attacker.next_pass()
            before = measure_cpu_s(cluster.running[survivor])
            stats_client.start()
        wait_for(
            lambda: int(cluster.wait_for_stats(survivor)["current-connections"]) <= 2,
            description="the end of the connections",
        )
        stats_client.stop()
        used_s = measure_cpu_s(cluster.running[survivor]) - before
        work_ms = get_longest_work_ms(cluster, survivor)
        print_result(
            capsys,
            f"closing 2,000 waiting reads: {used_s:.2f} s of processor time, up to {work_ms:.0f} "
            "ms of work at a time",
        )
        assert used_s < 2 * slowness()
