"""Full disks: a node stops storing entries in time, stays up, and catches up automatically."""

import msgspec
import pytest

from raftd.common.limits import Limits
from raftd.lab.sim.cluster import SimCluster
from raftd.protocol.schema import commands as c
from raftd.protocol.schema import replies as r
from raftd.raft.admin_results import DONE
from raftd.raft.messages import AppendEntries, InstallSnapshot, TransferLeadership, total_bytes
from raftd.server.node.monitoring.readiness import find_unready_reason
from raftd.server.node.snapshots.disk_space import DISK_FULL
from tests.packages.server.node.bodies.harness import damage, reserve_all
from tests.packages.server.node.harness import Client, follower
from tests.packages.server.node.snapshots.harness import Asked

pytestmark = pytest.mark.extended

KILO = 1_000
#: The default sizes, divided by about a thousand.
SCALED = Limits(
    segment_bytes=64 * KILO,
    snapshot_min_bytes=16 * KILO,
    log_memory_bytes=16 * KILO,
    snapshot_chunk_bytes=4 * KILO,
    snapshot_piece_bytes=4 * KILO,
    resident_body_bytes=16 * KILO,
    body_file_bytes=32 * KILO,
    window_bytes=16 * KILO,
    append_bytes=8 * KILO,
)
#: Bodies that stay in the snapshot file, and bodies that move to body files.
SMALL, LARGE = 400, 8_000
BODY_SIZES = pytest.mark.parametrize("size", [SMALL, LARGE])


@pytest.fixture(autouse=True)
def reclaims_often(monkeypatch):
    """Shorten the waits between snapshots from ten seconds to one."""
    monkeypatch.setattr("raftd.server.node.snapshots.timing.RECLAIM_TICKS", 100)
    monkeypatch.setattr("raftd.server.node.snapshots.timing.SNAPSHOT_RETRY_TICKS", 100)


def start(count: int = 3, **settings) -> SimCluster:
    cluster = SimCluster(count, limits=SCALED)
    settings = {"snapshot_log_bytes": 256 * KILO, "min_free_disk_bytes": 256 * KILO, **settings}
    cluster.config = msgspec.structs.replace(cluster.config, **settings)
    cluster.start()
    assert cluster.run(
        5_000, lambda: cluster.leader != 0 and cluster[cluster.leader].raft.has_committed_in_term
    )
    cluster.run(200)
    return cluster


def put(cluster: SimCluster, node: int, total: int, size: int = LARGE) -> list[int]:
    """Put `total` bytes of jobs, and return the ids of those that were inserted."""
    client, count = Client(cluster, node), 0
    for _ in range(total // LARGE):
        for _ in range(LARGE // size):
            count += 1
            client.put(b"%08d" % count * (size // 8))
        assert cluster.run(5_000, lambda count=count: len(client.results) == count)
        cluster.run(10)
    return [reply.id for reply in client.results if type(reply) is r.Inserted]


def delete(cluster: SimCluster, node: int, ids: list[int]) -> None:
    client = Client(cluster, node)
    for id in ids:
        client.submit(c.Delete(client.session.number, id))
    assert cluster.run(5_000, lambda: len(client.results) == len(ids))
    assert set(map(type, client.results)) == {r.Deleted}


def fill_follower(cluster: SimCluster, size: int = LARGE) -> tuple[int, list[int]]:
    """Put more than one follower can store. Return that node and the ids of the jobs."""
    node = follower(cluster)
    cluster.disks[node].capacity = 600 * KILO
    ids = put(cluster, cluster.leader, 800 * KILO, size)
    assert len(ids) == 800 * KILO // size
    assert cluster.run(2_000, lambda: cluster.failures or cluster[node].overload.is_disk_full)
    assert not cluster.failures
    return node, ids


def wait_until_caught_up(cluster: SimCluster, node: int) -> None:
    def is_caught_up() -> bool:
        index = cluster[cluster.leader].raft.log.last_index
        return cluster[node].machine.applied_index == index and not unready(cluster, node)

    assert cluster.run(10_000, lambda: cluster.failures or is_caught_up())
    assert not cluster.failures
    assert cluster[node].machine.jobs.keys() == cluster[cluster.leader].machine.jobs.keys()


def unready(cluster: SimCluster, node: int) -> str:
    return find_unready_reason(cluster[node], is_draining=False)


def count_sent_bytes(cluster: SimCluster, node: int, ms: int) -> int:
    """Return the size of the entries and chunks that `node` is sent within `ms`."""
    sizes = []

    def count(sender, to, message) -> int:
        if to == node and type(message) is AppendEntries:
            sizes.append(total_bytes(message.entries))
        elif to == node and type(message) is InstallSnapshot:
            sizes.append(len(message.data))
        return 1

    cluster.network.count_copies = count
    cluster.run(ms)
    cluster.network.count_copies = None
    return sum(sizes)


@BODY_SIZES
def test_full_follower_restarts_and_catches_up_when_the_queue_has_drained(size):
    cluster = start()
    node, ids = fill_follower(cluster, size)
    assert unready(cluster, node) == "the disk is full"
    cluster.crash(node)
    cluster.start(node)
    cluster.run(1_500)
    assert unready(cluster, node) == "the disk is full"
    delete(cluster, cluster.leader, ids[:-2])
    wait_until_caught_up(cluster, node)
    assert put(cluster, node, LARGE)


@BODY_SIZES
def test_full_follower_catches_up_although_jobs_remain(size):
    """The remaining large bodies are in all body files, and need more than the free space."""
    cluster = start()
    node, ids = fill_follower(cluster, size)
    delete(cluster, cluster.leader, [id for place, id in enumerate(ids[:-10]) if place % 4])
    wait_until_caught_up(cluster, node)
    assert not cluster[node].store.bodies.damaged
    assert cluster[node].store.bodies.damage_count == 0


def test_full_follower_keeps_its_body_files_while_the_queue_does_not_fit():
    cluster = start()
    node, _ = fill_follower(cluster)
    cluster.run(3_000)
    assert cluster[node].store.bodies.closed
    assert not cluster[node].store.bodies.damaged


def test_follower_restarts_after_it_has_given_up_body_files():
    cluster = start()
    node, ids = fill_follower(cluster)
    delete(cluster, cluster.leader, ids[:-40])
    assert cluster.run(5_000, lambda: bool(cluster[node].store.bodies.damaged))
    cluster.run(10)
    cluster.crash(node, keep=lambda path, sector: True)
    cluster.start(node)
    wait_until_caught_up(cluster, node)
    assert cluster.run(2_000, lambda: not cluster[node].store.bodies.damaged)


def test_full_follower_keeps_the_last_copy_of_a_job():
    cluster = start()
    node, ids = fill_follower(cluster)
    leader = cluster.leader
    cluster.crash(node)
    delete(cluster, leader, ids[40:])
    cluster.run(3_000)
    asked = Asked(cluster, leader)  # a new snapshot would now need an entry, and so a quorum
    assert cluster.run(15_000, lambda: bool(asked.answers))
    cluster.crash(next(other for other in cluster.processes if other != leader))
    damage(cluster, leader, ids[12])  # in a file that the first chunks do not reach
    cluster.start(node)
    assert cluster.run(10_000, lambda: bool(cluster[node].store.bodies.damaged))
    wait_until_caught_up(cluster, node)
    bodies = {id: b"%08d" % count * (LARGE // 8) for count, id in enumerate(ids[:40], 1)}
    assert reserve_all(cluster, node) == bodies


def test_job_without_any_copy_does_not_keep_a_follower_full():
    cluster = start()
    node, ids = fill_follower(cluster)
    for each in cluster.processes:
        damage(cluster, each, ids[0])
    delete(cluster, cluster.leader, ids[40:])
    wait_until_caught_up(cluster, node)
    assert cluster[cluster.leader].repair.lost_ids == ids[:1]


def test_full_follower_catches_up_when_space_is_freed():
    cluster = start()
    node, _ = fill_follower(cluster)
    cluster.disks[node].remove_limit()
    wait_until_caught_up(cluster, node)


def test_full_follower_is_sent_almost_nothing():
    cluster = start()
    node, _ = fill_follower(cluster)
    cluster.run(1_000)
    assert count_sent_bytes(cluster, node, 2_000) < 60 * KILO


def test_follower_skips_entries_that_do_not_fit_although_the_leader_still_has_them():
    cluster = SimCluster(3)
    cluster.start()
    assert cluster.run(5_000, lambda: cluster.leader != 0)
    node, ids = fill_follower(cluster)
    delete(cluster, cluster.leader, ids)
    wait_until_caught_up(cluster, node)
    assert cluster[cluster.leader].raft.log.offset == 0


def test_clients_of_a_full_node_are_disconnected_and_their_jobs_released():
    cluster = start()
    worker = Client(cluster, follower(cluster))
    worker.put(b"reserved")
    worker.reserve()
    worker.reserve(None)
    cluster.run(100)
    node, _ = fill_follower(cluster)
    cluster.run(200)
    assert worker.lost
    assert cluster[cluster.leader].machine.counts.reserved == 0
    producer, reader = Client(cluster, node), Client(cluster, node)
    producer.put(b"late")
    reader.read(lambda *args: None)
    assert cluster.run(100, lambda: producer.lost and reader.lost)


def test_r37_leader_hands_over_before_its_disk_is_full():
    cluster = start()
    old, other = cluster.leader, follower(cluster)
    cluster.disks[old].capacity = 600 * KILO
    ids = put(cluster, other, 800 * KILO)
    assert len(ids) == 100
    assert cluster.leader != old
    assert cluster.run(2_000, lambda: cluster[old].overload.is_disk_full)
    delete(cluster, other, ids)
    wait_until_caught_up(cluster, old)


def test_r37_full_node_votes():
    cluster = start(5)
    node, _ = fill_follower(cluster)
    old = cluster.leader
    cluster.crash(old)
    cluster.crash(next(other for other in cluster.processes if other != node))
    assert cluster.run(3_000, lambda: cluster.leader not in (0, node))
    cluster.disks[node].remove_limit()
    wait_until_caught_up(cluster, node)


def test_leadership_is_handed_back_by_a_node_without_room():
    cluster = start()
    node, results = follower(cluster), []
    cluster.disks[node].limit_free_space(17 * KILO)
    cluster[cluster.leader].administer(TransferLeadership(node), results.append)
    assert cluster.run(1_000, lambda: bool(results))
    assert results == [DONE]
    assert cluster.run(1_000, lambda: cluster.leader not in (0, node))


@BODY_SIZES
@pytest.mark.parametrize("count", [1, 3])
def test_deletes_commit_from_the_reserve_of_a_majority(count, size):
    cluster = start(count)
    nodes = [cluster[node] for node in cluster.processes]
    ids = put(cluster, 1, 400 * KILO, size)
    for _ in range(2):  # the nodes first reclaim the space of their logs
        for disk in cluster.disks.values():
            disk.limit_free_space(70 * KILO)
        cluster.run(2_000)
    assert all(node.raft.room.free_bytes < node.raft.room.reserve_bytes for node in nodes)
    assert not put(cluster, 1, LARGE)
    delete(cluster, 1, ids)
    assert cluster.run(10_000, lambda: not cluster[1].machine.is_disk_space_low)
    assert put(cluster, 1, LARGE)
    assert not cluster.failures


@pytest.mark.parametrize("count", [1, 3])
def test_nodes_without_any_space_stay_up(count):
    cluster = start(count)
    ids = put(cluster, 1, 40 * KILO)
    cluster.run(200)
    for node, disk in cluster.disks.items():
        cluster.crash(node)
        disk.limit_free_space(0)
    cluster.start()
    cluster.run(1_000)
    client = Client(cluster, 1)
    client.submit(c.Delete(client.session.number, ids[0]))
    assert cluster.run(100, lambda: client.lost)
    assert unready(cluster, 1) == "the disk is full"
    for disk in cluster.disks.values():
        disk.remove_limit()
    assert cluster.run(3_000, lambda: not unready(cluster, 1))
    delete(cluster, 1, ids)
    assert not cluster.failures


def test_put_that_does_not_fit_does_not_block_deletes():
    cluster = start(1)
    ids = put(cluster, 1, 40 * KILO)
    cluster.run(200)
    cluster.disks[1].limit_free_space(40 * KILO)
    cluster.run(1_000)
    client = Client(cluster, 1)
    client.submit(
        c.PutMany(client.session.number, "t", [c.NewJob(10, 0, 60_000, bytes(60_000))] * 3, "k")
    )
    assert cluster.run(2_000, lambda: client.lost)
    assert cluster.run(2_000, lambda: not unready(cluster, 1))
    delete(cluster, 1, ids)


@BODY_SIZES
def test_disk_fills_during_a_transfer(size):
    cluster = start()
    node = follower(cluster)
    cluster.crash(node)
    ids = put(cluster, cluster.leader, 800 * KILO, size)
    cluster.start(node)
    disk = cluster.disks[node]
    assert cluster.run(2_000, lambda: disk.used > 100 * KILO)
    disk.limit_free_space(10 * KILO)
    cluster.run(2_000)
    assert not cluster.failures
    assert unready(cluster, node) == "the disk is full"
    assert count_sent_bytes(cluster, node, 2_000) < 60 * KILO
    delete(cluster, cluster.leader, ids[:-1])
    wait_until_caught_up(cluster, node)


def test_node_starts_on_a_disk_that_was_filled_to_the_last_byte(monkeypatch):
    cluster = start()
    node = follower(cluster)
    disk = cluster.disks[node]
    disk.capacity = 100 * KILO
    with monkeypatch.context() as patch:  # as in version 0.3
        patch.setattr("raftd.raft.disk.Room.admit", lambda *args: True)
        patch.setattr("raftd.server.node.snapshots.compaction.Compaction.poll", lambda *args: None)
        ids = put(cluster, cluster.leader, 200 * KILO)
    assert [failed for failed, _ in cluster.failures] == [node]
    cluster.failures.clear()
    # The crash has discarded the partial write, which the exit of a process would keep.
    segment = max(path for path in disk.files if path.endswith(".log"))
    disk.open(segment).write(disk.size(segment), bytes(disk.free("")))
    cluster.start(node)
    delete(cluster, cluster.leader, ids)
    wait_until_caught_up(cluster, node)


def test_diverged_node_without_room_for_both_states_is_rebuilt_when_its_copy_is_removed():
    cluster = start()
    node, disk = follower(cluster), cluster.disks[follower(cluster)]
    disk.capacity = 3_300 * KILO
    ids = put(cluster, cluster.leader, 2_000 * KILO)
    cluster.run(30_000)
    incarnation = cluster[node].store.identity.incarnation
    cluster[node].machine.last_id += 1
    cluster.run(30_000)
    assert unready(cluster, node) == DISK_FULL
    assert cluster[node].store.identity.incarnation == incarnation + 1

    disk.remove_directory(f"data/{node}/diverged-{cluster[node].raft.diverged_index}")
    assert cluster.run(60_000, lambda: not unready(cluster, node))
    assert list(reserve_all(cluster, node)) == ids
    assert cluster.run(70_000, lambda: not cluster[node].store.bodies.damaged)
