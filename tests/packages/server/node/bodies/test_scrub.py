"""A node finds damage in a backlog that no client reads."""

import pytest

from raftd.server.node.bodies.scrub import ScrubReport
from tests.packages.server.node.bodies.harness import (
    BODY_BYTES,
    damage,
    expected,
    files,
    put,
    reserve_all,
    with_backlog,
)
from tests.packages.server.node.snapshots.harness import fail_snapshots


def scrub(cluster, node: int) -> ScrubReport:
    cluster[node].scrub.start()
    assert cluster.run(3_000, lambda: not cluster[node].scrub.report().is_running)
    return cluster[node].scrub.report()


def measure_files(cluster, node: int) -> int:
    store = cluster[node].store
    return store.bodies.size_bytes + store.log_bytes + store.snapshots.state_bytes


def test_background_passes_repair_one_copy_after_another():
    cluster = with_backlog(40, scrub_interval_ms=2_000)
    for node in 1, 2, 3:
        path = damage(cluster, node, 3)
        assert cluster.run(5_000, lambda node=node, path=path: path not in files(cluster, node))
    assert reserve_all(cluster, 3) == expected(range(1, 41))


@pytest.mark.extended
@pytest.mark.parametrize("bytes_per_s", [10_000, 1])
def test_background_pass_keeps_to_its_rate_but_ends_within_the_interval(bytes_per_s):
    limits = {"scrub_interval_ms": 20_000, "scrub_block_bytes": BODY_BYTES}
    cluster = with_backlog(40, nodes=1, scrub_bytes_per_s=bytes_per_s, **limits)
    node = cluster[1]
    assert cluster.run(21_000, lambda: node.scrub.report().total_bytes > 30 * BODY_BYTES)
    duration_s = min(20, node.scrub.report().total_bytes / bytes_per_s)
    began_s = cluster.wall_s(1)
    assert cluster.run(21_000, lambda: (node.scrub.completed_s or 0) > began_s)
    assert node.scrub.completed_s - began_s == pytest.approx(duration_s, abs=0.6)


def test_report_counts_the_repaired_jobs_and_the_files_that_remain():
    cluster = with_backlog(40)
    total = measure_files(cluster, 1)
    assert scrub(cluster, 1) == ScrubReport(False, total, total, 0, 0, 0)
    damage(cluster, 1, 3)
    for node in 1, 2, 3:
        damage(cluster, node, 15)
    cluster.run(100)
    total = measure_files(cluster, 1)
    assert scrub(cluster, 1) == ScrubReport(False, total, total, 2, 1, 1)
    assert cluster[1].repair.lost_ids == [15]


def test_file_that_is_still_open_is_scrubbed():
    cluster = with_backlog(0)
    put(cluster, 6)
    assert cluster[1].machine.jobs[1].body.file == cluster[1].store.bodies.open_file.number
    damage(cluster, 1, 1)
    assert scrub(cluster, 1).repaired_jobs == 1


def test_scrub_ends_if_the_disk_has_no_room_for_the_repair():
    cluster = with_backlog(40, nodes=1)
    damage(cluster, 1, 9)
    cluster.disks[1].limit_free_space(12 * BODY_BYTES)
    cluster.run(1_000)
    assert scrub(cluster, 1).unrepaired_files == 1
    assert cluster[1].repair.lost_ids == [9]
    assert not cluster.failures


def test_requested_pass_replaces_a_background_pass():
    cluster = with_backlog(10, nodes=1, scrub_interval_ms=720_000, scrub_bytes_per_s=1)
    assert cluster.run(1_000, lambda: cluster[1].scrub.report().is_running)
    damage(cluster, 1, 1)
    assert scrub(cluster, 1).damaged_files == 1


@pytest.mark.parametrize("can_snapshot", [True, False])
def test_file_counts_as_repaired_only_when_the_snapshot_no_longer_needs_it(can_snapshot):
    cluster = with_backlog(40)
    node = cluster[1]
    number, snapshots = node.machine.jobs[3].body.file, node.store.snapshots
    assert number in {file.number for file in snapshots.body_files}
    if not can_snapshot:
        fail_snapshots(node)
    take = snapshots.take
    snapshots.take = lambda *arguments: node.environment.clock.callLater(1, take, *arguments)
    damage(cluster, 1, 3)
    report = scrub(cluster, 1)
    is_needed = number in {file.number for file in snapshots.body_files}
    assert report.repaired_jobs == 1
    assert (is_needed, report.unrepaired_files) == ((False, 0) if can_snapshot else (True, 1))
