"""Consistent backups of a running node."""

from zlib import crc32

from raftd.common.limits import Limits
from raftd.lab.sim.cluster import SimCluster
from raftd.server.backups.backup_file import locate_body_files
from raftd.server.jobs.snapshot.read import load
from raftd.server.storage.snapshots import SnapshotReader
from tests.packages.server.node.bodies.harness import body, delete, with_backlog
from tests.packages.server.node.harness import Client
from tests.packages.server.node.snapshots.harness import Asked, filled, read

#: Backups are kept for three seconds, and one is written for each request.
SHORT = Limits(backup_hold_ticks=300, backup_ticks=1)


def test_backup_contains_all_entries_applied_before_request():
    cluster = filled()
    asked = Asked(cluster, 2)
    at = cluster[2].machine.applied_index
    assert cluster.run(1_000, lambda: bool(asked.answers))
    [(snapshot, why_not)] = asked.answers
    assert snapshot is not None
    assert why_not == ""
    assert snapshot.index >= at
    disk = cluster.disks[1]
    disk.open("backup").write(0, read(cluster, 2, snapshot))
    reader = SnapshotReader(disk, "backup")
    machine = load(reader.pieces())
    assert machine.digest() == cluster[2].machine.digest()
    assert reader.meta.index == snapshot.index


def test_backup_contains_the_bodies_of_its_state_and_no_others():
    cluster = with_backlog(40, nodes=1, backup_ticks=1)
    deleted = [2, 10, 11, 25, 40]
    delete(cluster, deleted)
    asked = Asked(cluster, 1)
    assert cluster.run(1_000, lambda: bool(asked.answers))
    [(snapshot, _)] = asked.answers
    delete(cluster, [3, 26])
    data = read(cluster, 1, snapshot)
    assert [id for id in range(1, 41) if body(id) not in data] == deleted
    assert [id for id in deleted if body(id)[:16] in data] == []
    disk = cluster.disks[1]
    disk.open("backup").write(0, data)
    files = list(locate_body_files(disk, "backup", SnapshotReader(disk, "backup").meta))
    assert files
    for file, start in files:
        assert crc32(data[start : start + file.size_bytes]) == file.crc


def test_simultaneous_backups_share_snapshot():
    cluster = filled()
    one, other = Asked(cluster, 2), Asked(cluster, 2)
    assert cluster.run(1_000, lambda: bool(one.answers and other.answers))
    assert one.answers == other.answers
    again = Asked(cluster, 2)
    assert cluster.run(5, lambda: bool(again.answers))  # the file is verified first
    assert again.answers == one.answers


def test_backup_requested_during_snapshot_is_newer():
    cluster = filled(limits=Limits(backup_ticks=1))
    first = Asked(cluster, 1)
    # the snapshot is being written
    cluster.run(0.2)
    client = Client(cluster, 1)
    client.put(b"later")
    while not client.results:
        cluster.scheduler.run(cluster.scheduler.now_us + 100)
    second = Asked(cluster, 1)
    at = cluster[1].machine.applied_index
    assert cluster.run(1_000, lambda: bool(first.answers and second.answers))
    assert second.answers[0][0].index >= at


def test_failed_snapshot_is_reported():
    cluster = filled()
    cluster.disks[2].is_full = True
    notes = []
    cluster[2].observer.message_logged = notes.append
    asked = Asked(cluster, 2)
    cluster.run(1_000, lambda: bool(asked.answers))
    [(snapshot, problem)] = asked.answers
    assert snapshot is None
    assert "simulated" in problem
    assert f"failed to write a snapshot for a backup: {problem}" in [note.text for note in notes]


def test_backup_is_kept_while_it_is_read():
    cluster = filled(limits=SHORT)
    asked = Asked(cluster, 2)
    assert cluster.run(1_000, lambda: bool(asked.answers))
    snapshot = asked.answers[0][0]

    def another() -> None:
        client = Client(cluster, 2)
        client.put(b"more")
        cluster.run(1_000, lambda: bool(client.results))
        newer = Asked(cluster, 2)
        assert cluster.run(1_000, lambda: bool(newer.answers))
        cluster.run(200)

    another()
    assert read(cluster, 2, snapshot)
    cluster.run(4_000)
    another()
    got: list[bytes] = []
    assert not cluster[2].read_backup_chunk(snapshot.index, 0, got.append)
    assert not cluster.disks[2].exists(f"data/2/snap/{snapshot.index:016d}-{snapshot.term}.snap")


def test_read_beyond_end_of_backup_fails():
    cluster = filled()
    asked = Asked(cluster, 2)
    assert cluster.run(1_000, lambda: bool(asked.answers))
    snapshot = asked.answers[0][0]
    for index, offset in (
        (snapshot.index + 1, 0),
        (snapshot.index, -1),
        (snapshot.index, snapshot.size_bytes),
        (snapshot.index, 1 << 70),
    ):
        assert not cluster[2].read_backup_chunk(index, offset, lambda data: None)


def test_repeated_backups_share_snapshots_and_two_are_kept():
    """Alternating puts and backups must not fill the disk with snapshots."""
    cluster = filled()
    offset = cluster[2].raft.log.offset
    asked = []
    for number in range(30):
        client = Client(cluster, 2)
        client.put(b"more %d" % number)
        assert cluster.run(1_000, lambda client=client: bool(client.results))
        client.session.close()
        asked.append(Asked(cluster, 2))
        cluster.run(1_000)
    cluster.run(11_000)
    assert all(one.answers for one in asked)
    assert len({one.answers[0][0] for one in asked}) <= 5
    assert (
        len([name for name in cluster.disks[2].names("data/2/snap") if name.endswith(".snap")]) <= 3
    )
    # Followers still receive entries from the log.
    assert cluster[2].raft.log.offset == offset


def test_low_disk_space_prevents_backups():
    cluster = filled()
    cluster.disks[2].limit_free_space(100_000)
    cluster.run(1_000)
    asked = Asked(cluster, 2)
    ((snapshot, problem),) = asked.answers
    assert snapshot is None
    assert problem.startswith("disk space is low on this node")


def test_unread_backups_expire_and_low_disk_space_removes_them():
    """A backup must be removed even if no later backup replaces it."""

    def with_two() -> SimCluster:
        cluster = filled(limits=SHORT)
        for number in range(2):
            client = Client(cluster, 2)
            client.put(b"more %d" % number)
            cluster.run(1_000, lambda client=client: bool(client.results))
            asked = Asked(cluster, 2)
            assert cluster.run(1_000, lambda asked=asked: bool(asked.answers))
        cluster.run(100)
        assert snapshots(cluster) == 2
        return cluster

    def snapshots(cluster: SimCluster) -> int:
        return len(
            [name for name in cluster.disks[2].names("data/2/snap") if name.endswith(".snap")]
        )

    cluster = with_two()
    cluster.run(4_000)
    assert snapshots(cluster) == 1
    cluster = with_two()
    cluster.disks[2].limit_free_space(100_000)
    cluster.run(1_000)
    assert snapshots(cluster) == 1
