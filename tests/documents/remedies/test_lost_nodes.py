"""Remedies for nodes whose disks or addresses were lost, replaced or copied."""

import re
import shutil

import pytest

from tests.documents.remedies.operated_cluster import (
    AUTOMATIC,
    OperatedCluster,
    choose_address,
    each_membership,
    quote,
)

pytestmark = [pytest.mark.load, pytest.mark.long]

ROLLED_BACK = "repairs a disk was rolled back"


def copy_disk(cluster, node, name):
    """Take a disk snapshot of a node, which then runs again and stores one more job."""
    cluster.stop(node)
    shutil.copytree(cluster.data / str(node), cluster.directory / name)
    cluster.start(node)
    cluster.check_jobs()


def swap_disk(cluster, node, name):
    """Exchange the data directory of a stopped node with the directory `name`."""
    attached, other = cluster.data / str(node), cluster.directory / name
    detached = attached.rename(cluster.directory / "detached")
    other.rename(attached)
    detached.rename(other)


def test_node_with_a_wrong_disk_returns_with_its_own_disk_or_is_replaced(tmp_path):
    with OperatedCluster(tmp_path) as cluster:
        copy_disk(cluster, 3, "outdated")
        (tmp_path / "empty").mkdir()
        cluster.stop(3)

        swap_disk(cluster, 3, "empty")
        cluster.start(3)
        cluster.wait_for_log(3, "its disk was wiped or replaced")
        assert not cluster.is_ready(3)
        quote("repairs a node is refused", "reattach the original data directory, or [replace")
        cluster.stop(3)
        swap_disk(cluster, 3, "empty")
        cluster.start(3)
        cluster.check_jobs()

        cluster.stop(3)
        swap_disk(cluster, 3, "outdated")
        cluster.start(3)
        assert cluster.wait_for_exit(3) == 70
        assert "Attach the current disk, or replace this node with `raftd member" in cluster.log(3)
        quote(ROLLED_BACK, "attach the current disk or [replace the node]")
        swap_disk(cluster, 3, "outdated")
        cluster.start(3)
        cluster.check_jobs()

        cluster.lose_disks(3)
        cluster.replace_manually(3, 4)
        cluster.kill(1)  # commits now need node 4
        cluster.check_jobs()


def test_original_node_continues_when_its_clone_is_shut_down(tmp_path):
    with OperatedCluster(tmp_path, **AUTOMATIC) as cluster:
        (tmp_path / "clone").mkdir()
        copy_disk(cluster, 3, "clone/3")
        config = (tmp_path / "cluster.yaml").read_text()
        for listener, port in choose_address().items():
            config = config.replace(
                f"{listener}: {cluster.nodes[3][listener]}\n", f"{listener}: {port}\n"
            )
        (tmp_path / "clone.yaml").write_text(config)
        clone = cluster.spawn("clone", "raftd serve --config clone.yaml --node 3 --data clone")
        try:
            cluster.wait_for_log("clone", "rolled back or cloned")
            quote(ROLLED_BACK, "If the node is a clone, shut it down.")
        finally:
            clone.kill()
            clone.wait()
        cluster.wait_for_voters(1, 2, 3)
        cluster.kill(1)  # commits now need node 3
        cluster.check_jobs()


def read_position(cluster, node):
    """Return the term and the entry that `raftd recover` reports for a survivor."""
    command = quote("backups recover", "raftd recover --config cluster.yaml")
    found = re.search(r"up to entry (\d+) \(term (\d+)\)", cluster.run(f"{command} --node {node}"))
    return int(found[2]), int(found[1])


def test_recovery_from_the_newest_survivor_keeps_all_jobs(tmp_path):
    with OperatedCluster(tmp_path, 5, **AUTOMATIC) as cluster:
        cluster.kill(1)
        cluster.check_jobs()  # node 1 lacks this job
        cluster.lose_disks(3, 4, 5)
        cluster.stop(2)
        quote("backups recover", "the highest term, and among those the highest entry")
        cluster.recover(max((1, 2), key=lambda node: read_position(cluster, node)))
        cluster.check_jobs()


@each_membership
def test_recovery_from_the_node_that_was_not_rolled_back_keeps_all_jobs(tmp_path, membership):
    with OperatedCluster(tmp_path, **membership) as cluster:
        cluster.stop(1, 2, 3)
        for node in (1, 2):
            shutil.copytree(cluster.data / str(node), tmp_path / f"snapshot-{node}")
        cluster.start(1, 2, 3)
        cluster.check_jobs()
        cluster.kill(1, 2, 3)
        for node in (1, 2):
            swap_disk(cluster, node, f"snapshot-{node}")
        # Without node 3, nothing reveals the rollback, and each start begins a new term.
        while read_position(cluster, 1) <= read_position(cluster, 3):
            cluster.start(1, 2)
            cluster.wait_until_ready()
            assert cluster.read_jobs(1).keys() < cluster.jobs.keys()
            cluster.stop(1, 2)

        quote(ROLLED_BACK, "from a node that was not rolled back, even if the others show a higher")
        cluster.recover(3)
        cluster.check_jobs()


@each_membership
def test_cluster_moves_to_new_hosts(tmp_path, membership):
    with OperatedCluster(tmp_path, **membership) as cluster:
        cluster.stop(1, 2, 3)
        cluster.nodes = {node: choose_address() | {"host": "127.0.0.2"} for node in cluster.nodes}
        cluster.write_config()
        cluster.run(quote("cluster-behavior change node", "raftd tls renew"))
        cluster.recover(2)
        cluster.check_jobs()


@each_membership
def test_node_at_another_address_returns_to_its_address_or_is_replaced(tmp_path, membership):
    def restart_at(address):
        cluster.kill(1)
        cluster.nodes[1] = address
        cluster.write_config()
        cluster.start(1)

    advice = "Restart the node at the registered address, or replace it"
    with OperatedCluster(tmp_path, **membership) as cluster:
        registered, moved = cluster.nodes[1], choose_address()
        restart_at(moved)
        cluster.wait_for_log(1, advice)
        restart_at(registered)
        cluster.check_jobs()

        restart_at(moved)
        cluster.wait_for_log(1, advice)
        cluster.kill(1)
        cluster.move_aside(1)
        if membership:
            cluster.start(1)
            cluster.wait_for_voters(101, 2, 3)
        else:
            cluster.replace_manually(1, 4)
        cluster.kill(2)  # commits now need the new node
        cluster.check_jobs()


def test_node_starts_with_its_own_configuration_and_directory(tmp_path):
    advice = "Use the original configuration, or this node's own data directory"
    with OperatedCluster(tmp_path) as cluster:
        cluster.stop(2, 3)
        swap_disk(cluster, 3, "data/2")
        assert advice in cluster.fail_to_start(3)
        swap_disk(cluster, 3, "data/2")
        cluster.start(2, 3)
        cluster.check_jobs()

        cluster.stop(3)
        (tmp_path / "other").mkdir()
        other = OperatedCluster(tmp_path / "other", cluster="other", data=str(cluster.data))
        assert advice in other.fail_to_start(3)
        cluster.start(3)
        cluster.check_jobs()
