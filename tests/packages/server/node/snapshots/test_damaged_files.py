"""A running node replaces a damaged snapshot or segment, whichever read finds it."""

from raftd.common.errors import CorruptionError
from raftd.common.limits import Limits
from raftd.lab.sim.cluster import SimCluster
from raftd.server.storage.inspect import read_log
from raftd.server.storage.snapshots import SnapshotReader
from tests.packages.server.node.bodies.harness import body, expected, put, reserve_all, with_backlog
from tests.packages.server.node.harness import Client, follower, started
from tests.packages.server.node.snapshots.harness import (
    Asked,
    damage_last,
    fail_snapshots,
    filled,
    read,
)


def take_snapshot(cluster: SimCluster, node: int):
    asked = Asked(cluster, node)
    assert cluster.run(15_000, lambda: bool(asked.answers))
    return asked.answers[0][0]


def test_snapshot_is_replaced_without_a_quorum():
    cluster = with_backlog(1)
    leader, behind = cluster.leader, follower(cluster)
    cluster.crash(behind)
    put(cluster, 60, leader)
    cluster.run(2_000)
    assert take_snapshot(cluster, leader).index == cluster[leader].raft.log.last_index
    damage_last(cluster, leader, ".snap")
    cluster.crash(next(node for node in cluster.processes if node != leader))
    cluster.start(behind)
    assert cluster.run(5_000, lambda: cluster[behind].is_gateway_open)
    assert reserve_all(cluster, behind) == expected(range(1, 62))


def test_follower_skips_a_damaged_entry_whose_segment_is_still_needed():
    cluster = started(limits=Limits(log_memory_bytes=0))
    leader, behind = cluster.leader, follower(cluster)
    cluster.crash(behind)
    put(cluster, 10, leader)
    damage_last(cluster, leader, ".log")
    cluster.crash(next(node for node in cluster.processes if node != leader))
    Client(cluster, leader).put(body(11))  # it cannot commit yet
    cluster.start(behind)
    assert cluster.run(5_000, lambda: len(cluster[behind].machine.jobs) == 11)
    assert cluster.run(5_000, lambda: not cluster[leader].store.damaged_segments)
    assert not cluster.failures


def test_backup_does_not_get_a_damaged_snapshot():
    cluster = filled()
    take_snapshot(cluster, 1)
    damage_last(cluster, 1, ".snap")
    snapshot = take_snapshot(cluster, 1)
    cluster.disks[2].open("backup").write(0, read(cluster, 1, snapshot))
    assert SnapshotReader(cluster.disks[2], "backup").verify() == snapshot


def test_damaged_segment_is_kept_and_reported_until_a_snapshot_fits():
    log: list[str] = []
    cluster = started(1, log=log.append)
    put(cluster, 30)
    path, node = damage_last(cluster, 1, ".log"), cluster[1]
    cluster.disks[1].limit_free_space(10_000)
    node.scrub.start()
    assert cluster.run(5_000, lambda: not node.scrub.report().is_running)
    report = node.scrub.report()
    assert (report.damaged_files, report.unrepaired_files) == (1, 1)
    assert path in cluster.disks[1].files
    assert sum(path in line for line in log) == 1
    cluster.disks[1].remove_limit()
    assert cluster.run(15_000, lambda: path not in cluster.disks[1].files)
    assert not read_log(cluster.disks[1], "data/1").problems
    assert not cluster.failures


def test_background_scrub_of_a_busy_node_reports_no_damage():
    log: list[str] = []
    cluster = with_backlog(100, log=log, scrub_interval_ms=30, scrub_bytes_per_s=1 << 30)
    assert cluster[1].scrub.completed_s is not None
    assert [line for line in log if "damaged" in line or "replacing" in line] == []


def test_log_is_not_purged_up_to_a_damaged_snapshot():
    cluster = started(1, limits=Limits(segment_bytes=5_000))
    node = cluster[1]
    put(cluster, 20)
    take_snapshot(cluster, 1)
    damage_last(cluster, 1, ".snap")
    fail_snapshots(node)
    node.scrub.start()
    assert cluster.run(100, lambda: bool(node.store.snapshots.damaged))
    cluster.disks[1].limit_free_space(50_000)
    assert cluster.run(1_000, lambda: node.raft.is_low_on_disk)
    assert node.raft.log.offset == 0


def test_node_stops_if_an_entry_is_damaged_before_it_has_been_applied():
    cluster = started(1, limits=Limits(log_memory_bytes=0))
    put(cluster, 10)
    cluster.crash(1)
    cluster.start(1)
    disk = cluster.disks[1]
    path = min(path for path in disk.files if path.endswith(".log"))
    disk.flip_bit(path, disk.read(path).index(body(5)))
    assert cluster.run(2_000, lambda: bool(cluster.failures))
    assert type(cluster.failures[0][1]) is CorruptionError
