"""A follower receives a snapshot with body files."""

from __future__ import annotations

import pytest

from raftd.raft.messages import InstallSnapshot
from raftd.storage.bodies import body_path
from tests.node.bodies.harness import BODY_BYTES, expected, files, put, reserve_all, with_backlog
from tests.node.harness import follower

JOBS = 100


def behind():
    """Return a cluster, a stopped follower that needs a snapshot, and the sizes of sent chunks."""
    cluster = with_backlog(0)
    node = follower(cluster)
    cluster.crash(node)
    put(cluster, JOBS, cluster.leader)
    sent: list[int] = []
    cluster.message_sent = lambda sender, to, message: (
        sent.append(len(message.data)) if isinstance(message, InstallSnapshot) else None
    )
    return cluster, node, sent


def check_caught_up(cluster, node: int, jobs: int) -> None:
    assert cluster.run(10_000, lambda: len(cluster[node].machine.jobs) == jobs)
    cluster.run(500)
    assert reserve_all(cluster, node) == expected(range(1, jobs + 1))
    assert cluster[node].store.bodies.damage_count == 0
    assert not cluster.failures


@pytest.mark.parametrize("new_jobs", [0, 60])
def test_transfer_resumes_after_a_power_failure_even_with_a_newer_snapshot(new_jobs):
    cluster, node, sent = behind()
    cluster.start(node)
    assert cluster.run(3_000, lambda: len(cluster[node].store.bodies.closed) == 6)
    received = sum(file.size_bytes for file in cluster[node].store.bodies.closed.values())
    cluster.crash(node)
    put(cluster, new_jobs, cluster.leader)
    sent.clear()
    cluster.start(node)
    check_caught_up(cluster, node, JOBS + new_jobs)
    installed = cluster[cluster.leader].store.snapshots.newest.size_bytes
    assert received > 40 * BODY_BYTES
    assert sum(sent) < installed - received // 2


def test_body_file_that_is_corrupted_on_its_way_is_sent_again():
    cluster, node, _ = behind()
    cluster.start(node)
    part = f"data/{node}/bodies/received.part"
    assert cluster.run(3_000, lambda: files(cluster, node).get(part, 0) > 0)
    cluster.disks[node].flip_bit(part, 0)
    check_caught_up(cluster, node, JOBS)


def test_leader_repairs_a_damaged_file_instead_of_sending_it():
    cluster, node, _ = behind()
    leader = cluster.leader
    stored = cluster[leader].machine.jobs[1].body
    cluster.disks[leader].flip_bit(body_path(f"data/{leader}/bodies", stored.file), stored.offset)
    cluster.start(node)
    check_caught_up(cluster, node, JOBS)
    assert cluster[leader].store.bodies.damage_count == 1
