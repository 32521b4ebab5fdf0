"""A damaged body is never delivered or dropped."""

from __future__ import annotations

import pytest

from raftd.errors import CorruptionError
from raftd.storage.bodies import body_path
from tests.node.bodies.harness import delete, expected, files, reserve_all, with_backlog
from tests.node.harness import Client, follower


def damage(cluster, node: int, id: int) -> str:
    """Flip a bit in the body of a job, and return the path of its file."""
    stored = cluster[node].machine.jobs[id].body
    path = body_path(f"data/{node}/bodies", stored.file)
    cluster.disks[node].flip_bit(path, stored.offset + 7)
    return path


@pytest.mark.parametrize("is_removed", [False, True])
def test_job_is_served_from_another_node_and_the_file_is_replaced(is_removed):
    log: list[str] = []
    cluster = with_backlog(40, log=log)
    node = follower(cluster)
    path = damage(cluster, node, 3)
    if is_removed:
        cluster.disks[node].remove(path)
    assert reserve_all(cluster, node) == expected(range(1, 41))
    cluster.run(1_000)
    assert sum(f"{path} is damaged" in line for line in log) == 1
    assert path not in files(cluster, node)
    assert cluster[node].store.bodies.damage_count == 1

    cluster.crash(node)
    cluster.start(node)
    cluster.run(1_000)
    assert reserve_all(cluster, node) == expected(range(1, 41))
    assert cluster[node].store.bodies.damage_count == 0


def test_job_without_an_intact_copy_stays_until_it_is_deleted():
    log: list[str] = []
    cluster = with_backlog(40, nodes=1, log=log)
    path = damage(cluster, 1, 1)
    client = Client(cluster, 1)
    client.reserve()
    cluster.run(3_000)
    assert client.lost
    assert client.results == []
    assert sum("cannot deliver job 1:" in line for line in log) == 1
    assert cluster[1].machine.counts.ready == 40

    delete(cluster, [1])
    assert cluster.run(3_000, lambda: path not in files(cluster, 1))
    assert reserve_all(cluster, 1) == expected(range(2, 41))


def test_node_does_not_start_without_a_body_file_of_its_snapshot():
    cluster = with_backlog(40, nodes=1)
    path = damage(cluster, 1, 1)
    cluster.crash(1)
    cluster.disks[1].truncate(path, 100)
    with pytest.raises(CorruptionError, match=f"{path}: the file is missing or does not have"):
        cluster.start(1)
