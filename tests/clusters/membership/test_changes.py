"""Membership changes of a running cluster: it grows, replaces a node and shrinks under load."""

import json
import shutil
import subprocess
import time
from pathlib import Path

import pytest

from raftd.common.errors import LocalError
from raftd.testing.local_cluster import LocalCluster, LocalNode, wait_for
from tests.clusters.harness import ProcessCluster
from tests.support import forks
from tests.support.line_workload import LineWorkload

pytestmark = [pytest.mark.extended, pytest.mark.slow, pytest.mark.timed]


class GrowingCluster(ProcessCluster):
    """A cluster of three nodes, with addresses for `max_nodes` nodes that can be added."""

    def __init__(self, directory: Path, max_nodes: int, **settings: object) -> None:
        super().__init__(directory, max_nodes, **settings)
        self.all_nodes, self.nodes = self.nodes, self.nodes[:3]
        for node in self.all_nodes:
            addresses = {
                **{other: self.addresses[other] for other in self.nodes},
                node: self.addresses[node],
            }
            self.write_config(self.find_config(node), addresses)

    def find_config(self, node: int) -> Path:
        """Return the node's configuration file.

        An added node's file lists that node and the members at the time it was added. The files of
        the first three nodes are not updated.
        """
        return self.directory / f"{node}.yaml"

    def raftd(self, *arguments: str, at: int = 1) -> subprocess.CompletedProcess[str]:
        listener = "127.0.0.1:{}".format(self.addresses[at]["client"])
        return forks.run("raftd", *arguments, "--url", listener)

    def members(self, at: int = 1) -> dict[int, str]:
        result = self.raftd("member", "list", "--json", at=at)
        if result.returncode:
            return {}
        return {row["node"]: row["state"] for row in json.loads(result.stdout)["members"]}

    def change_member(self, verb: str, node: int, *arguments: str, at: int = 1) -> None:
        """Run `raftd member add` or `remove` until it succeeds.

        Another change can be in progress, or the leader can have changed. If a reply was lost, the
        members show whether the change was made.
        """
        messages: list[str] = []

        def is_done() -> bool:
            result = self.raftd("member", verb, str(node), *arguments, at=at)
            messages.append(result.stderr)
            if not result.returncode:
                return True
            members = self.members(at)
            return bool(members) and (node in members) == (verb == "add")

        try:
            wait_for(is_done, description=f"member {verb} {node}")
        except LocalError as error:
            raise AssertionError(f"{error}; the last error: {messages[-1]}") from None

    def add(self, node: int, at: int = 1) -> None:
        address = self.addresses[node]
        # the leader must be one of them
        addresses = {other: self.addresses[other] for other in (*self.members(at), node)}
        self.write_config(self.find_config(node), addresses)
        self.change_member(
            "add",
            node,
            "--host",
            "127.0.0.1",
            "--peer",
            str(address["peer"]),
            "--client",
            str(address["client"]),
            at=at,
        )
        self.start(node)
        wait_for(
            lambda: self.members(at).get(node) == "voter",
            description=f"node {node} becoming a voter",
        )
        self.nodes.append(node)

    def remove(self, node: int, at: int) -> None:
        self.change_member("remove", node, at=at)
        self.nodes.remove(node)
        removed = self.running.pop(node, None)
        if removed is not None:
            assert removed.process.wait(timeout=20) == 0


@pytest.mark.load
def test_members_are_added_replaced_and_removed_under_load(tmp_path, capsys):
    with GrowingCluster(tmp_path, 6) as cluster:
        cluster.leader()
        load = LineWorkload([cluster.line_address(node) for node in (1, 2)], producers=4, workers=4)
        load.start()
        started = time.monotonic()
        for node in (4, 5):
            cluster.add(node)
        assert cluster.members(at=5) == dict.fromkeys((1, 2, 3, 4, 5), "voter")
        # the disk of node 3 is lost: node 6 replaces it
        cluster.kill(3)
        shutil.rmtree(tmp_path / "data" / "3")
        cluster.remove(3, at=1)
        cluster.add(6)
        assert set(cluster.members()) == {1, 2, 4, 5, 6}
        for target in (4 if cluster.leader() != 4 else 1, 5):
            cluster.wait_for_followers()
            assert cluster.raftd("leader", "transfer", str(target)).returncode == 0
            wait_for(
                lambda target=target: cluster.find_leader() == target, description="the new leader"
            )
        cluster.remove(5, at=1)  # the leader
        cluster.leader()
        cluster.remove(4, at=2)
        assert cluster.members(at=6) == dict.fromkeys((1, 2, 6), "voter")
        cluster.leader()
        gap = load.longest_gap_s(started, time.monotonic())
        load.finish()
        missing = load.missing()
    with capsys.disabled():
        print(
            "\n  from 3 to 5 nodes, one replaced, back to 3, 3 changes of leadership: "
            f"{len(load.acknowledged)} jobs acknowledged, "
            f"{len(missing)} lost, longest put gap {gap * 1000:.0f} ms"
        )
    assert not missing
    assert load.count_duplicates() == 0
    assert len(load.acknowledged) > 100


def test_invalid_membership_changes_are_rejected_and_old_configuration_files_work(tmp_path):
    with GrowingCluster(tmp_path, 4) as cluster:
        cluster.leader()
        address = ("--host", "127.0.0.1", "--peer", str(cluster.addresses[4]["peer"]))
        for arguments, reason in (
            (("add", "2", *address), "node 2 is already a member"),
            (
                ("add", "9", "--host", "127.0.0.1", "--peer", str(cluster.addresses[2]["peer"])),
                "is already used by node 2",
            ),
            (("promote", "4"), "node 4 is not a member; add it first"),
            (("remove", "4"), "node 4 is not a member; the members are 1, 2, 3"),
        ):
            result = cluster.raftd("member", *arguments, at=2)
            assert (result.returncode, reason in result.stderr) == (1, True), result
        cluster.change_member("add", 4, *address, at=3)
        result = cluster.raftd("member", "promote", "4", at=2)
        assert (result.returncode, "node 4 is not up to date yet" in result.stderr) == (1, True), (
            result
        )
        cluster.start(4)
        wait_for(
            lambda: cluster.members(4).get(4) == "voter", description="node 4 becoming a voter"
        )
        # a node restarted with its old file, which has three nodes, finds all four
        cluster.kill(1)
        cluster.start(1)
        wait_for(
            lambda: set(cluster.members(1)) == {1, 2, 3, 4},
            description="node 1 knowing all members",
        )
        cluster.change_member("remove", 4, at=1)
        assert cluster.running.pop(4).process.wait(timeout=20) == 0
        assert "was removed from the cluster" in cluster.log(4)
        result = cluster.raftd("member", "add", "4", *address, at=1)
        assert (result.returncode, "its id cannot be used again" in result.stderr) == (1, True), (
            result
        )
        # a removed node cannot join again
        cluster.running[4] = LocalNode(cluster.find_config(4), 4, tmp_path / "4.log")
        wait_for(
            lambda: "its id cannot be reused" in cluster.log(2) + cluster.log(1),
            description="the removed node being refused",
        )


def test_new_node_takes_over_the_address_of_a_lost_node(tmp_path):
    with GrowingCluster(tmp_path, 4) as cluster:
        cluster.leader()
        cluster.addresses[4] = cluster.addresses[2]
        listeners = {node: cluster.addresses[node] for node in (1, 3, 4)}
        cluster.write_config(cluster.find_config(4), listeners)
        address = ("--host", "127.0.0.1", "--peer", str(listeners[4]["peer"]))
        replace = ("member", "replace", "2", "4", *address, "--wait", "1")
        result = cluster.raftd(*replace)
        assert (result.returncode, "stop it first" in result.stderr) == (1, True), result
        assert cluster.members() == dict.fromkeys((1, 2, 3), "voter")
        cluster.kill(2)
        shutil.rmtree(tmp_path / "data" / "2")
        result = cluster.raftd(*replace)
        assert "node 2 has been removed" in result.stdout, result
        assert "node 4 did not catch up within 1 s" in result.stderr
        # The command continues after an interruption.
        cluster.start(4)
        result = cluster.raftd(*replace[:-1], "20")
        assert (result.returncode, result.stderr) == (0, "")
        assert cluster.members() == dict.fromkeys((1, 3, 4), "voter")


@pytest.mark.parametrize(
    "arguments",
    [("add", "0", "--host", "h", "--peer", "1"), ("add", "4", "--host", "h", "--peer", "70000")],
)
def test_invalid_member_options_exit_with_status_2(arguments):
    result = forks.run("raftd", "member", *arguments)
    assert result.returncode == 2


@pytest.mark.parametrize("leader", [1, 3])
def test_removed_node_learns_of_its_removal(tmp_path, leader):
    """Nodes connect to nodes with lower ids, so node 1 opens no connection itself."""
    with GrowingCluster(tmp_path, 3) as cluster:
        if cluster.leader() != leader:
            cluster.wait_for_followers()
            assert cluster.raftd("leader", "transfer", str(leader)).returncode == 0
            wait_for(lambda: cluster.find_leader() == leader, description="the new leader")
        cluster.remove(1, at=2)
        assert "was removed from the cluster" in cluster.log(1)
        assert cluster.members(at=3) == {2: "voter", 3: "voter"}
        assert cluster.leader() in (2, 3)


def test_node_known_only_from_the_log_stays_connected_until_its_removal(tmp_path):
    """Node 2 connects to node 1, whose address only the log has, and needs its vote for the
    removal."""
    with GrowingCluster(tmp_path, 0) as cluster:
        ports = LocalCluster(tmp_path, 2).addresses
        cluster.addresses, cluster.nodes = ports, [2]
        cluster.write_config(cluster.find_config(2), {2: ports[2]})
        cluster.start(2)
        cluster.leader()
        cluster.add(1, at=2)
        cluster.remove(1, at=2)
        assert cluster.members(at=2) == {2: "voter"}
        assert cluster.leader() == 2
