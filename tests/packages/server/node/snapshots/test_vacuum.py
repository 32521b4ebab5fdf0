"""A vacuum removes the deleted jobs from all files of a node, or reports why it cannot."""

import pytest

from tests.packages.server.node.bodies.harness import (
    BODY_BYTES,
    body,
    damage,
    delete,
    expected,
    files,
    put,
    reserve_all,
    restart,
    with_backlog,
)
from tests.packages.server.node.harness import Client
from tests.packages.server.node.snapshots.harness import Asked, fail_snapshots

DELETED = [2, 15, 46]


def vacuum(cluster, node: int) -> list[str]:
    cluster[node].compaction.vacuum.start()
    return finish(cluster, node)


def finish(cluster, node: int) -> list[str]:
    assert cluster.run(20_000, lambda: not cluster[node].compaction.vacuum.is_running)
    return cluster[node].compaction.vacuum.report().problems


def find_traces(cluster, node: int, ids=DELETED) -> list[str]:
    disk = cluster.disks[node]
    return [path for path in disk.files if any(body(id)[:16] in disk.read(path) for id in ids)]


@pytest.mark.parametrize("nodes", [1, 3])
def test_deleted_jobs_are_removed_from_all_files_and_the_others_remain(nodes):
    cluster = with_backlog(47, nodes=nodes)
    delete(cluster, DELETED)
    cluster.run(200)
    for node in range(1, nodes + 1):
        assert {path.split("/")[2] for path in find_traces(cluster, node)} >= {"log", "bodies"}
        full = cluster[node].machine.jobs[30].body.file
        assert vacuum(cluster, node) == []
        assert find_traces(cluster, node) == []
        assert cluster[node].machine.jobs[30].body.file == full
    restart(cluster, *range(1, nodes + 1))
    assert reserve_all(cluster, nodes) == expected({*range(1, 48)} - {*DELETED})


def test_vacuum_ends_while_clients_keep_putting_and_deleting():
    cluster = with_backlog(47)
    delete(cluster, DELETED)
    cluster[1].compaction.vacuum.start()
    client = Client(cluster, 1)
    for id in range(16, 40):
        client.put(b"x" * BODY_BYTES)
        delete(cluster, [id])
        cluster.run(50)
    assert cluster[1].compaction.vacuum.report() == (False, 0, [])
    assert find_traces(cluster, 1) == []


def test_snapshot_that_is_kept_for_a_backup_is_removed():
    cluster = with_backlog(47, nodes=1, backup_ticks=1)
    asked = Asked(cluster, 1)
    assert cluster.run(1_000, lambda: bool(asked.answers))
    delete(cluster, DELETED)
    assert vacuum(cluster, 1) == []
    assert find_traces(cluster, 1) == []


def test_files_that_the_leader_sends_during_a_vacuum_are_replaced_too():
    cluster = with_backlog(47)
    away = next(node for node in (2, 3) if not cluster[node].raft.is_leader)
    cluster.crash(away)
    put(cluster, 30)
    delete(cluster, [60])
    put(cluster, 60)
    cluster.start(away)
    assert cluster.run(5_000, lambda: cluster[away].store.incoming.is_receiving)
    assert vacuum(cluster, away) == []
    assert find_traces(cluster, 1, [60])
    assert find_traces(cluster, away, [60]) == []
    cluster.partition({away}, {1, 2, 3} - {away})
    put(cluster, 90)
    cluster.heal()
    assert cluster.run(5_000, lambda: cluster[away].machine.last_id == cluster[1].machine.last_id)
    assert "run this command again" in finish(cluster, away)[0]


@pytest.mark.parametrize("obstacle", ["lost job", "no room", "failed snapshot"])
def test_files_that_cannot_be_replaced_are_reported(obstacle):
    cluster = with_backlog(47, nodes=1)
    delete(cluster, DELETED)
    if obstacle == "lost job":
        damage(cluster, 1, 3)
    elif obstacle == "no room":
        cluster.disks[1].limit_free_space(12 * BODY_BYTES)
    else:
        fail_snapshots(cluster[1])
    (problem,) = vacuum(cluster, 1)
    assert "could not be replaced" in problem
    assert {*find_traces(cluster, 1)} & {*files(cluster, 1)}
    assert not cluster.failures


def test_copies_of_the_data_directory_are_reported_and_kept():
    cluster = with_backlog(1, nodes=1)
    copies = ["data/1/diverged-7", "data/1.before-ab", "data/removed-1-ab-101"]
    for path in [*copies, "data/11"]:
        cluster.disks[1].make_directory(path)
    assert [problem.split()[0] for problem in vacuum(cluster, 1)] == copies
    assert all(map(cluster.disks[1].exists, copies))
