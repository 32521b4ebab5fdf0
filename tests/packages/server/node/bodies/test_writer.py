"""Large bodies leave the memory for body files."""

import pytest

from raftd.lab.sim.cluster import SimCluster
from raftd.protocol.schema import commands as c
from raftd.protocol.schema import operations as o
from raftd.server.node.snapshots import compaction
from tests.packages.server.node.bodies.harness import (
    BODY_BYTES,
    SMALL,
    body,
    delete,
    expected,
    files,
    put,
    reserve_all,
    with_backlog,
)
from tests.packages.server.node.harness import Client


def test_backlog_is_on_disk_once_and_survives_a_power_failure():
    cluster = with_backlog(100)
    for node in (1, 2, 3):
        assert cluster[node].machine.bodies.inline_bytes < SMALL.resident_body_bytes
        assert sum(files(cluster, node).values()) <= 100 * BODY_BYTES
        assert cluster[node].store.snapshots.state_bytes < 10 * BODY_BYTES
        cluster.crash(node)
    cluster.start()
    assert cluster.run(3_000, lambda: len(cluster[2].machine.jobs) == 100)
    assert reserve_all(cluster, 2) == expected(range(1, 101))
    assert not cluster.failures


def test_jobs_that_are_deleted_soon_are_written_only_to_the_log():
    cluster = with_backlog(0, nodes=1)
    for id in range(1, 16):
        put(cluster, 1)
        delete(cluster, [id])
    assert not files(cluster, 1)


def test_copies_of_a_job_share_their_body_on_disk():
    cluster = with_backlog(0, nodes=1)
    client = Client(cluster, 1)
    jobs = [o.NewJob(0, 0, 1_000, body(number)) for number in range(3)]
    client.submit(c.Perform(client.session.number, o.Put("a", jobs, copy_to=("b", "c", "d"))))
    cluster.run(500)
    assert cluster[1].machine.bodies.stored_jobs == 12
    assert sum(files(cluster, 1).values()) == 3 * BODY_BYTES


def test_bodies_are_written_in_the_order_of_their_reserves():
    cluster = with_backlog(0, nodes=1)
    client = Client(cluster, 1)
    for number in range(6):
        client.put(body(number), "ba"[number % 2])
    cluster.run(500)
    jobs = sorted(cluster[1].machine.jobs.values(), key=lambda job: job.body.offset)
    assert [job.id for job in jobs] == [2, 4, 6, 1, 3, 5]


@pytest.mark.parametrize(("state_bytes", "interval_bytes"), [(256, 256), (10_000, 5_000)])
def test_snapshot_interval_grows_with_a_large_state(monkeypatch, state_bytes, interval_bytes):
    """With a fixed interval, the total size of all snapshots would grow quadratically."""
    cluster = SimCluster(1)
    cluster.start()
    snapshots = cluster[1].store.snapshots
    monkeypatch.setattr(type(snapshots), "state_bytes", state_bytes << 20)
    snapshots.newest = compaction.Snapshot(1, 1, state_bytes << 20, 0)
    assert cluster[1].compaction._timing._interval_bytes == interval_bytes << 20
