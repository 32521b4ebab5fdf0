"""Expensive commands must not delay other clients or cause an election.

A second pass must not cost more than the first.
"""

import json
import subprocess
import sys

import pytest

from raftd.testing.local_cluster import wait_for
from tests.clusters.harness import LineClient, ProcessCluster
from tests.clusters.overload.harness import Observer, get_status, measure_cpu_s, print_result
from tests.clusters.speed import slowness
from tests.support.paths import ROOT

pytestmark = [pytest.mark.load, pytest.mark.timed, pytest.mark.measured, pytest.mark.wide]

#: For each attack: its size, and the number of passes after the first, which fills the queue.
SIZES = {
    "release": (20_000, 2),
    "kick": (60_000, 2),
    "hold": (10_000, 2),
    "delete": (60_000, 2),
    "watch": (200, 2),
}
#: Factor and seconds by which a second pass can cost more, as processor time is measured coarsely.
NOISE = 1.6
NOISE_S = 0.3


class Attacker:
    """A process that runs an attack."""

    def __init__(self, cluster: ProcessCluster, node: int, name: str, size: int) -> None:
        command = [
            sys.executable,
            "-m",
            "tests.clusters.overload.attacks",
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


def is_cleaned_up(cluster: ProcessCluster, node: int) -> bool:
    stats = cluster.read_stats(node)
    return (stats["current-jobs-reserved"], stats["current-tubes"]) == ("0", "1")


@pytest.mark.parametrize("nodes", [1, 3])
@pytest.mark.parametrize("name", SIZES)
def test_expensive_commands_do_not_delay_other_clients(name, nodes, tmp_path, capsys):
    size, passes = SIZES[name]
    replies, costs_s, speeds = [], [], []
    with ProcessCluster(tmp_path, nodes) as cluster:
        leader = cluster.wait_for_followers()
        with Observer(cluster, leader) as observer:
            with Attacker(cluster, leader, name, size) as attacker:
                for _ in range(1 + passes):
                    started_s = measure_cpu_s(cluster.running[leader])
                    replies.append(attacker.next_pass())
                    costs_s.append(measure_cpu_s(cluster.running[leader]) - started_s)
                    speeds.append(slowness())
            cluster.client(leader).put(b"x")
            wait_for(
                lambda: is_cleaned_up(cluster, leader),
                description="the release of all jobs of the attacker",
            )
        used = ", ".join(f"{cost_s:.2f}" for cost_s in costs_s[1:])
        observer.check(capsys, f"{name} on {nodes}: passes used {used} s of processor time")
    # Other processes change the speed of the processor, with which they share its caches.
    assert costs_s[2] <= NOISE * max(speeds) / min(speeds) * costs_s[1] + NOISE_S
    expected = {
        "release": {"RESERVED": size, "RELEASED": size},
        "kick": {"KICKED": 73},
        "hold": {"TIMED_OUT": 2_000},
        "delete": {"DELETED": size // 4},
        "watch": {"WATCHING": size * 1_000},
    }[name]
    assert replies[1:] == [expected] * passes


def test_closing_the_sessions_of_a_killed_node_does_not_delay_the_leader(tmp_path, capsys):
    """One log entry closes all sessions of the node, but their clean-up is spread over many."""
    with ProcessCluster(tmp_path, 3, session_timeout_ms=1_000) as cluster:
        leader = cluster.wait_for_followers()
        follower = next(node for node in cluster.addresses if node != leader)
        client = cluster.client(leader)
        with (
            Observer(cluster, leader) as observer,
            Attacker(cluster, follower, "watch", 200) as attacker,
        ):
            attacker.next_pass()
            wait_for(lambda: count_tubes(client) > 1_000, description="the tubes")
            cluster.kill(follower)
            wait_for(lambda: count_tubes(client) == 1, description="the end of the sessions")
        observer.check(capsys, "a node dies with 200 sessions of 1,000 tubes")


def count_tubes(client: LineClient) -> int:
    return int(client.stats()["current-tubes"])


def test_closing_many_waiting_reads_is_cheap(tmp_path, capsys):
    """Without a quorum reads wait, and closing one must not scan the others."""
    with ProcessCluster(tmp_path, 3) as cluster:
        leader = cluster.leader()
        cluster.client(leader).put(b"a job")
        survivor = next(node for node in cluster.addresses if node != leader)
        for node in cluster.addresses:
            if node != survivor:
                cluster.kill(node)
        with Attacker(cluster, survivor, "read", 2_000) as attacker:
            attacker.next_pass()
            before = measure_cpu_s(cluster.running[survivor])
        client = cluster.client(survivor)
        wait_for(
            lambda: int(client.stats()["current-connections"]) <= 2,
            description="the end of the connections",
        )
        used_s = measure_cpu_s(cluster.running[survivor]) - before
        work_ms = get_status(cluster, survivor).longest_work_ms
        print_result(
            capsys,
            f"closing 2,000 waiting reads: {used_s:.2f} s of processor time, up to {work_ms:.0f} "
            "ms of work at a time",
        )
        assert used_s < 2 * slowness()
