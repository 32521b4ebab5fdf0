"""Waits for a job whose end this node has not seen as an event, and waits for values."""

import msgspec

from raftd.lab.sim.cluster import SimCluster
from raftd.protocol.schema import commands as c
from raftd.protocol.schema import operations as o
from raftd.protocol.schema.tube_purposes import RECORD_DELAY_S
from raftd.protocol.wire.client import Waited
from raftd.raft.messages import TransferLeadership
from raftd.server.node.gateway.job_waits import find_outcome
from tests.packages.server.jobs.harness import Queue
from tests.packages.server.node.bodies.harness import SMALL, delete, put
from tests.packages.server.node.harness import Client, follower, started


def test_a_wait_ends_when_a_snapshot_includes_the_end_of_its_job():
    cluster = SimCluster(3, limits=SMALL)
    cluster.config = msgspec.structs.replace(cluster.config, snapshot_log_bytes=20_000)
    cluster.start()
    assert cluster.run(5_000, lambda: cluster[1].machine.level > 0)
    leader = cluster.leader
    put(cluster, 1, leader)
    lagging = leader % 3 + 1
    node, outcomes = cluster[lagging], []
    channel, before = node.open_session(lambda: None), node.machine
    node.job_waits.wait(
        channel, 1, 60_000, lambda: ["default"], lambda *done: outcomes.append(done[0])
    )
    node.wake()
    assert cluster.run(1_000, lambda: 1 in node.job_waits.by_job)
    cluster.partition({lagging}, {1, 2, 3} - {lagging})
    delete(cluster, [1], leader)
    put(cluster, 80, leader)
    cluster.heal()
    assert cluster.run(10_000, lambda: bool(outcomes))
    assert node.machine is not before
    assert outcomes == [Waited("removed", "default")]


def test_a_wait_can_be_cancelled_after_it_has_timed_out_on_a_stopped_node():
    cluster = SimCluster(1, limits=SMALL)
    cluster.start()
    assert cluster.run(5_000, lambda: cluster[1].machine.level > 0)
    put(cluster, 1, 1)
    node = cluster[1]
    channel = node.open_session(lambda: None)
    node.job_waits.wait(channel, 1, 100, lambda: ["default"], lambda *done: None)
    node.wake()
    assert cluster.run(50, lambda: 1 in node.job_waits.by_job)
    node.stop(lambda: None)
    cluster.run(200)
    node.job_waits.cancel(channel)
    assert not node.job_waits.by_job


def start_wait(cluster, number):
    node = cluster[number]
    channel = node.open_session(lambda: None)
    node.job_waits.wait(channel, ("t", "key", 0), 60_000, lambda: ["t"], lambda *done: None)
    node.wake()
    assert cluster.run(100, lambda: bool(node.job_waits.by_job))
    return channel


def count_late_commits(cluster, number):
    """Return for how many of five puts a follower has had to wait for a heartbeat."""
    client, late = Client(cluster, cluster.leader), 0
    for _ in range(5):
        client.put(b"x")
        cluster.run(5)
        late += cluster[number].machine.applied_index < client.indices[-1]
    return late


def test_a_follower_receives_commits_at_once_only_while_it_has_waits():
    cluster = started()
    number = follower(cluster)
    channel = start_wait(cluster, number)
    assert count_late_commits(cluster, number) == 0
    cluster[number].job_waits.cancel(channel)
    cluster.run(1_000)
    assert count_late_commits(cluster, number) >= 4


def test_a_waiting_follower_asks_a_new_leader_for_commits():
    cluster = started()
    number, old = follower(cluster), cluster.leader
    start_wait(cluster, number)
    (new,) = {1, 2, 3} - {number, old}
    cluster[old].administer(TransferLeadership(new), lambda result: None)
    cluster.run(50)
    assert (cluster.leader, count_late_commits(cluster, number)) == (new, 0)


def test_a_wait_for_a_value_needs_the_right_to_read_its_tube():
    queue, tube = Queue(), "results;celery"
    job = o.NewJob(0, RECORD_DELAY_S * 1_000, 60_000, b"42")
    assert find_outcome(queue.machine, (tube, "a", 0), queue.now, [tube]) == Waited("pending", tube)
    queue.do(c.Perform(1, o.Put(tube, [job], unique=o.Unique("a"))))
    assert find_outcome(queue.machine, (tube, "a", 0), queue.now, [tube]).result == b"42"
    assert find_outcome(queue.machine, (tube, "a", 0), queue.now, []) == Waited("unknown")
