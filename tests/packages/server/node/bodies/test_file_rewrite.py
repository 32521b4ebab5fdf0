"""Unused body files are removed, and mostly unused files are rewritten."""

import pytest

from raftd.server.node.snapshots import timing
from tests.packages.server.node.bodies.harness import (
    BODY_BYTES,
    damage,
    delete,
    expected,
    files,
    reserve_all,
    with_backlog,
)


@pytest.fixture
def reclaims_often(monkeypatch):
    monkeypatch.setattr(timing, "RECLAIM_TICKS", 50)


@pytest.mark.usefixtures("reclaims_often")
def test_deletes_alone_free_the_files():
    cluster = with_backlog(100, nodes=1)
    delete(cluster, range(1, 101))
    assert cluster.run(2_000, lambda: not files(cluster, 1))


@pytest.mark.usefixtures("reclaims_often")
def test_mostly_unused_files_are_rewritten():
    cluster = with_backlog(100, nodes=1)
    kept = range(1, 101, 10)
    delete(cluster, [id for id in range(1, 101) if id not in kept])
    assert cluster.run(3_000, lambda: sum(files(cluster, 1).values()) <= 20 * BODY_BYTES)
    cluster.crash(1)
    cluster.start(1)
    assert cluster.run(3_000, lambda: cluster[1].machine.counts.ready == len(kept))
    assert reserve_all(cluster, 1) == expected(kept)


@pytest.mark.usefixtures("reclaims_often")
def test_rewrite_leaves_a_damaged_body_in_its_file():
    cluster = with_backlog(40, nodes=1)
    path = damage(cluster, 1, 1)
    delete(cluster, range(3, 41))
    assert cluster.run(2_000, lambda: cluster.failures or cluster[1].repair.lost_ids == [1])
    assert not cluster.failures
    assert path in files(cluster, 1)
