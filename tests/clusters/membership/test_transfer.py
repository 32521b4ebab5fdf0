"""Transfers of leadership under load, by a command and when the leader stops."""

import subprocess
import time

import pytest

from raftd.testing.local_cluster import wait_for
from tests.clusters.harness import ProcessCluster
from tests.support import forks
from tests.support.line_workload import LineWorkload

pytestmark = [pytest.mark.extended, pytest.mark.slow, pytest.mark.timed]


def raftd(*arguments: str) -> subprocess.CompletedProcess[str]:
    return forks.run("raftd", *arguments)


@pytest.mark.load
def test_leadership_is_transferred_by_command_and_at_shutdown_under_load(tmp_path, capsys):
    gaps, stops = [], []
    with ProcessCluster(tmp_path, 3) as cluster:
        load = LineWorkload(
            [cluster.line_address(node) for node in cluster.nodes], producers=4, workers=4
        )
        cluster.leader()
        load.start()
        for _ in range(2):
            leader = cluster.wait_for_followers()
            target = next(node for node in cluster.nodes if node != leader)
            time.sleep(0.5)  # load
            started = time.monotonic()
            result = raftd("leader", "transfer", str(target), "--config", str(cluster.config))
            assert (result.returncode, result.stdout) == (0, f"node {target} is the leader\n"), (
                result.stderr
            )
            wait_for(
                lambda target=target: cluster.find_leader() == target, description="the new leader"
            )
            time.sleep(0.5)  # load
            gaps.append(load.longest_gap_s(started, time.monotonic()))
        leader = cluster.wait_for_followers()
        others = [node for node in cluster.nodes if node != leader]
        started = time.monotonic()
        stops.append(cluster.running.pop(leader).stop())
        assert "is transferring leadership" in "".join(cluster.log(node) for node in others)
        wait_for(lambda: cluster.find_leader() in others, description="a new leader")
        time.sleep(0.5)  # load
        gaps.append(load.longest_gap_s(started, time.monotonic()))
        load.finish()
        missing = load.missing()
    with capsys.disabled():
        print(
            f"\n  leadership transferred twice and at a stop ({stops[0]:.2f} s): "
            f"{len(load.acknowledged)} jobs acknowledged, {len(missing)} lost, "
            f"longest put gaps {', '.join(f'{gap * 1000:.0f} ms' for gap in gaps)}"
        )
    assert not missing
    assert load.count_duplicates() == 0
    assert stops[0] < 2


def test_failed_transfer_reports_the_reason(tmp_path):
    with ProcessCluster(tmp_path, 3) as cluster:
        leader = cluster.wait_for_followers()
        stopped, follower = (node for node in cluster.nodes if node != leader)
        endpoint = "127.0.0.1:{}".format(cluster.addresses[follower]["client"])
        for target, reason in (
            (leader, "is already the leader"),
            (9, "is not a voter; the voters are 1, 2, 3"),
        ):
            result = raftd("leader", "transfer", str(target), "--url", endpoint)
            assert (result.returncode, reason in result.stderr) == (1, True), result
        cluster.kill(stopped)
        wait_for(
            lambda: (
                "no reply from node"
                in raftd("leader", "transfer", str(stopped), "--url", endpoint).stderr
            ),
            description="the detection of the stopped node",
        )
        assert cluster.leader() == leader
        result = raftd(
            "leader",
            "transfer",
            "1",
            "--url",
            "127.0.0.1:{}".format(cluster.addresses[stopped]["client"]),
        )
        assert (result.returncode, "no node is reachable" in result.stderr) == (1, True)
        result = raftd(
            "leader",
            "transfer",
            "1",
            "--url",
            "127.0.0.1:{}".format(cluster.addresses[leader]["line"]),
            "--timeout",
            "2",
        )
        assert result.returncode == 1
