"""A planned stop records no failed attempts, and does not wait for a majority."""

import pytest

from raftd.common.limits import SESSION_TIMEOUT_MS, TICK_MS
from raftd.lab.sim.cluster import SimCluster
from raftd.server.jobs.model.job import JobState
from tests.packages.server.node.harness import Client, follower, started


def stop(cluster: SimCluster, node: int) -> None:
    """Stop like the service: end the process when the node is ready, or after 0.5 s."""
    done: list[None] = []
    cluster[node].prepare_shutdown(lambda: done.append(None))
    cluster.run(500, lambda: bool(done))
    cluster[node].stop(lambda: None)
    cluster.crash(node)


def reserve(cluster: SimCluster, node: int) -> Client:
    client = Client(cluster, node)
    client.put(b"a")
    client.reserve()
    assert cluster.run(1_000, lambda: len(client.results) == 2)
    return client


@pytest.mark.parametrize("is_planned", [True, False])
def test_job_that_was_sent_over_http_outlasts_its_node(is_planned):
    cluster = started()
    node = follower(cluster)
    client = reserve(cluster, node)
    client.session.leave()
    client.node.wake()
    if is_planned:
        stop(cluster, node)
    else:
        cluster.run(TICK_MS + 1)
        cluster.crash(node)
    cluster.run(2 * SESSION_TIMEOUT_MS)
    assert cluster[cluster.leader].machine.jobs[1].state is JobState.RESERVED


@pytest.mark.parametrize("role", ["leader", "follower", "only node"])
def test_planned_stop_releases_jobs_of_line_clients(role):
    cluster = started(1 if role == "only node" else 3)
    node = follower(cluster) if role == "follower" else cluster.leader
    reserve(cluster, node)
    stop(cluster, node)
    if role == "only node":
        cluster.start(node)
    cluster.run(2 * SESSION_TIMEOUT_MS)
    machine = cluster[cluster.leader].machine
    assert (machine.jobs[1].state, machine.attempts(machine.jobs[1])) == (JobState.READY, 0)


@pytest.mark.parametrize("role", ["leader", "follower"])
def test_planned_stop_does_not_wait_for_majority(role):
    cluster = started()
    node = cluster.leader if role == "leader" else follower(cluster)
    reserve(cluster, node)
    cluster.partition({node})
    done: list[None] = []
    cluster[node].prepare_shutdown(lambda: done.append(None))
    assert cluster.run(1_000, lambda: bool(done))
