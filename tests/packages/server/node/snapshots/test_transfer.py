"""A follower receives a snapshot with body files."""

from functools import partial

import pytest
from msgspec.structs import replace

from raftd.raft.messages import Configuration, InstallSnapshot
from tests.packages.server.node.bodies.harness import (
    BODY_BYTES,
    damage,
    delete,
    expected,
    files,
    put,
    reserve_all,
    restart,
    with_backlog,
)
from tests.packages.server.node.harness import follower, started
from tests.packages.server.node.snapshots.harness import Asked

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


def test_follower_fetches_the_body_that_was_damaged_in_the_leaders_snapshot():
    cluster, node, _ = behind()
    damage(cluster, cluster.leader, 1)
    cluster.start(node)
    assert cluster.run(10_000, lambda: len(cluster[node].machine.jobs) == JOBS)
    cluster.run(3_000)
    assert not any(cluster[member].store.bodies.damaged for member in (1, 2, 3))
    assert reserve_all(cluster, node) == expected(range(1, JOBS + 1))


@pytest.mark.parametrize("is_deleted", [False, True])
def test_leader_with_a_flipped_bit_and_a_follower_that_needs_a_snapshot_commit(is_deleted):
    cluster, node, _ = behind()
    leader = cluster.leader
    (gone,) = {1, 2, 3} - {leader, node}
    damage(cluster, leader, 1)
    if is_deleted:
        delete(cluster, [1], leader)
    cluster.crash(gone)
    cluster.start(node)
    assert cluster.run(10_000, lambda: cluster[node].machine.last_id == JOBS)
    put(cluster, 1, node)
    restart(cluster, node)
    assert cluster[node].repair.lost_ids == ([] if is_deleted else [1])

    cluster.start(gone)
    assert cluster.run(5_000, lambda: not cluster[node].store.bodies.damaged)
    assert reserve_all(cluster, node) == expected(range(1 + is_deleted, JOBS + 2))


def test_follower_keeps_the_last_intact_copy_when_it_installs_a_snapshot():
    cluster = with_backlog(30)
    leader, node = cluster.leader, follower(cluster)
    (gone,) = {1, 2, 3} - {leader, node}
    cluster.crash(node)
    put(cluster, JOBS, leader)
    cluster.crash(gone)
    damage(cluster, leader, 1)
    cluster[leader].body_copies.search = lambda *_: None  # the transfer overtakes the repair
    cluster.start(node)
    assert cluster.run(10_000, lambda: cluster[node].machine.last_id == 30 + JOBS)
    cluster.run(2_000)
    restart(cluster, node)
    assert reserve_all(cluster, node) == expected(range(1, 31 + JOBS))


def test_follower_applies_its_entries_before_it_installs_a_snapshot_that_lacks_their_bodies():
    cluster = with_backlog(10)
    leader, node = cluster.leader, follower(cluster)
    (gone,) = {1, 2, 3} - {leader, node}
    cluster.crash(node)
    cluster.start(node)
    store, reads = cluster[node].store, []
    store.fetch_entries = lambda *arguments: reads.append(arguments)
    assert cluster.run(1_000, lambda: bool(reads))
    cluster.partition({node}, {leader, gone})
    put(cluster, 60, leader)
    cluster.crash(gone)
    damage(cluster, leader, 1)
    cluster[leader].body_copies.search = lambda *_: None  # the transfer overtakes the repair
    cluster.heal()
    assert cluster.run(3_000, lambda: bool(store.bodies.damaged))
    cluster.run(200)
    del store.fetch_entries
    store.fetch_entries(*reads[0])
    assert cluster.run(5_000, lambda: cluster[node].machine.last_id == 70)
    assert reserve_all(cluster, node) == expected(range(1, 71))


def test_corrupted_or_foreign_snapshot_is_not_installed():
    cluster, node, _ = behind()
    cluster.start(node)
    incoming, verified = cluster[node].store.incoming, []
    verify = incoming.verify
    incoming.verify = lambda done: verify(lambda meta: verified.append((done, meta)))
    assert cluster.run(3_000, lambda: bool(verified))
    done, meta = verified[0]
    foreign = Configuration(b"x" * 16, (1, 2, 3))
    for wrong in None, replace(meta, cluster="other"), replace(meta, configuration=foreign):
        done(wrong)
        assert not cluster.failures
        assert not cluster[node].raft.is_installing
    done(meta)
    assert cluster[node].raft.is_installing


def test_own_snapshot_that_ends_late_does_not_replace_the_leaders():
    cluster = with_backlog(1)
    node = follower(cluster)
    snapshots, written = cluster[node].store.snapshots, []
    take = snapshots.take
    snapshots.take = lambda meta, pieces, max_bytes, done: take(
        meta, pieces, max_bytes, lambda *result: written.append(partial(done, *result))
    )
    Asked(cluster, node)
    assert cluster.run(1_000, lambda: bool(written))
    cluster.partition({node}, {1, 2, 3} - {node})
    put(cluster, 60, cluster.leader)
    cluster.heal()
    assert cluster.run(3_000, lambda: len(cluster[node].machine.jobs) == 61)
    installed = cluster[node].raft.snapshot
    written[0]()
    assert cluster[node].raft.snapshot is installed


def test_snapshot_waits_until_its_term_is_in_the_vote_file(monkeypatch):
    cluster = started(1)
    put(cluster, 1)
    with monkeypatch.context() as patch:
        patch.setattr("raftd.raft.disk.Writes.is_hard_state_durable", False)
        asked = Asked(cluster, 1)
        assert not cluster.run(200, lambda: bool(asked.answers))
    assert cluster.run(200, lambda: bool(asked.answers))
