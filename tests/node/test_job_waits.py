"""Waits for a job whose end this node has not seen as an event, and waits for values."""

from __future__ import annotations

import msgspec

from raftd.lab.sim.cluster import SimCluster
from raftd.node.gateway.job_waits import find_outcome
from raftd.schema import commands as c
from raftd.schema import operations as o
from raftd.schema.tube_purposes import VALUE_DELAY_S
from raftd.wire.client import Waited
from tests.jobs.harness import Queue
from tests.node.bodies.harness import SMALL, delete, put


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


def test_a_wait_for_a_value_needs_the_right_to_read_its_tube():
    queue, tube = Queue(), "results;celery"
    job = o.NewJob(0, VALUE_DELAY_S * 1_000, 60_000, b"42")
    assert find_outcome(queue.machine, (tube, "a", 0), queue.now, [tube]) == Waited("pending", tube)
    queue.do(c.Perform(1, o.Put(tube, [job], unique=o.Unique("a"))))
    assert find_outcome(queue.machine, (tube, "a", 0), queue.now, [tube]).result == b"42"
    assert find_outcome(queue.machine, (tube, "a", 0), queue.now, []) == Waited("unknown")
