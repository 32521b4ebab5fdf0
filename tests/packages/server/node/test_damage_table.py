"""Each kind of damage to each kind of file, on each kind of node, followed by each kind of event.

A row damages one file of a running node, which nothing has read yet. It ends with a cluster that
commits and delivers its jobs, and with data directories that are intact again.
"""

from functools import cache
from pathlib import Path

import pytest
from msgspec.structs import replace

from raftd.common.errors import CorruptionError
from raftd.common.limits import Limits
from raftd.lab.sim.cluster import SimCluster
from raftd.lab.sim.environment.disk import Disk
from raftd.raft.admin_results import DONE
from raftd.raft.messages import AddMember, MemberAddress, RemoveMember, TransferLeadership
from raftd.server.backups.create import back_up_directory
from raftd.server.backups.recover import create_new_cluster
from raftd.server.backups.restore import restore
from raftd.server.backups.verify import verify_directory
from raftd.server.jobs.model.job import StoredBody
from raftd.server.storage.bodies import body_path
from raftd.server.storage.inspect import find_segments
from tests.packages.server.backups.harness import free_address
from tests.packages.server.node.bodies.harness import BODY_BYTES, body, delete, reserve_all
from tests.packages.server.node.harness import Client
from tests.packages.server.node.snapshots.harness import Asked

#: The node whose file is damaged, and the node that is down until another one is lost.
VICTIM, BEHIND = 1, 3
LIMITS = Limits(
    segment_bytes=1_500,
    snapshot_min_bytes=5_000,
    log_memory_bytes=0,
    resident_body_bytes=2 * BODY_BYTES,
    body_file_bytes=2 * BODY_BYTES,
    backup_ticks=1,
    backup_hold_ticks=100,
)

#: The kinds of files, and the remedy that a stopped single node needs if the file is damaged.
#: Without a remedy, the node must start. Any other node that does not start is replaced.
FILES = {
    "vote file": "",
    "only snapshot": "restore a backup",
    "newest snapshot": "",
    "older snapshot": "",
    "covered segment": "",
    "uncovered segment": "raftd recover --new-cluster --drop-damaged-jobs",
    "last segment": "raftd recover --new-cluster --drop-damaged-jobs",
    "body file": "",
}


@pytest.fixture(autouse=True)
def without_waits(monkeypatch):
    monkeypatch.setattr("raftd.common.system.files.sync", lambda descriptor: None)
    monkeypatch.setattr("raftd.common.system.files.sync_data", lambda descriptor: None)
    monkeypatch.setattr("raftd.lab.sim.cluster._STEP_US", 5_000)


def create_cluster(count: int, limits: Limits, seed: int) -> SimCluster:
    """Return a cluster. Those that use the same disks need different seeds for their file names."""
    cluster = SimCluster(count, seed, limits=limits)
    cluster.config = replace(cluster.config, election_timeout_ms=100, heartbeat_ms=30)
    return cluster


def wait(cluster: SimCluster, condition) -> None:
    assert cluster.run(10_000, lambda: bool(cluster.failures or condition()))
    assert not cluster.failures


def settle(cluster: SimCluster) -> None:
    """Wait until all running nodes have applied the log of a leader, and accept commands."""

    def is_settled() -> bool:
        last_index = cluster.leader and cluster[cluster.leader].raft.log.last_index
        nodes = [process.node for process in cluster.processes.values()]
        return all(
            node.is_gateway_open
            and node.machine.applied_index == last_index
            and not node.machine.is_disk_space_low  # as while the quorum receives a snapshot
            for node in nodes
        )

    wait(cluster, is_settled)


def put(cluster: SimCluster, count: int) -> dict[int, bytes]:
    """Put jobs in separate entries, and return their bodies."""
    client, jobs = Client(cluster, cluster.leader), {}
    for _ in range(count):
        data = body(client.node.machine.last_id + 1)
        client.put(data)
        wait(cluster, lambda: len(client.results) > len(jobs))
        jobs[client.results[-1].id] = data
    settle(cluster)
    return jobs


def administer(cluster: SimCluster, request) -> None:
    results = []
    cluster[cluster.leader].administer(request, results.append)
    wait(cluster, lambda: results)
    assert results == [DONE]


def stop(cluster: SimCluster, node: int) -> None:
    stopped = []
    cluster[node].stop(lambda: stopped.append(True))
    wait(cluster, lambda: stopped)
    cluster.crash(node)


def take_snapshot(cluster: SimCluster) -> None:
    """Take a snapshot that is kept for a backup, and does not purge the log."""
    asked = Asked(cluster, VICTIM)
    wait(cluster, lambda: asked.answers)


def join(cluster: SimCluster) -> None:
    administer(cluster, AddMember(4, MemberAddress("sim", 4)))
    cluster.disks[4] = Disk()
    cluster.start(4)
    wait(cluster, lambda: 4 in cluster[4].raft.voters)


@cache
def prepare_disks(count: int, needs_snapshot: bool) -> tuple[dict[int, Disk], dict[int, bytes]]:
    """Return the disks and the jobs of a cluster that has purged its log."""
    cluster = create_cluster(count, LIMITS, 1)
    cluster.config = replace(cluster.config, snapshot_log_bytes=LIMITS.snapshot_min_bytes)
    cluster.start()
    settle(cluster)
    jobs = put(cluster, 3)
    cluster.run(100)
    if needs_snapshot:
        stop(cluster, BEHIND)
    jobs |= put(cluster, 10)
    cluster.run(100)
    assert cluster[VICTIM].raft.log.offset > 0
    for node in list(cluster.processes):
        stop(cluster, node)
    return cluster.disks, jobs


def prepare(file: str, role: str, event: str) -> tuple[SimCluster, dict[int, bytes]]:
    """Return a running cluster in which the victim has a file of each kind, and its jobs."""
    count = 1 if role == "single node" else 3
    is_behind = count > 1 and event == "lost node"
    disks, jobs = prepare_disks(count, is_behind and "segment" not in file)
    cluster = create_cluster(count, replace(LIMITS, snapshot_min_bytes=1 << 30), 2)
    cluster.disks = {node: disk.copy() for node, disk in disks.items()}
    cluster.start(*(node for node in disks if not (is_behind and node == BEHIND)))
    settle(cluster)
    leader = 2 if role == "follower" else VICTIM
    if cluster.leader != leader:
        administer(cluster, TransferLeadership(leader))
        settle(cluster)
    if file != "only snapshot":
        for _ in range(2):
            jobs = jobs | put(cluster, 2)
            take_snapshot(cluster)
    jobs = jobs | put(cluster, 5)
    cluster.run(10)
    return cluster, jobs


def find_file(cluster: SimCluster, file: str, jobs: dict[int, bytes]) -> tuple[str, int]:
    """Return the path of a file of the victim, and the offset of the damage."""
    disk, directory = cluster.disks[VICTIM], f"data/{VICTIM}"
    if file == "vote file":
        return f"{directory}/vote.a", 50
    if file == "body file":
        stored = cluster[VICTIM].machine.jobs[min(jobs)].body
        return body_path(f"{directory}/bodies", stored.file), stored.offset + 7
    if file.endswith("snapshot"):
        names = disk.names(f"{directory}/snap")
        assert (len(names) == 1) == (file == "only snapshot")
        path = f"{directory}/snap/{names[-2 if file == 'older snapshot' else -1]}"
        return path, disk.size(path) // 2
    # The jobs that were put before the last snapshot, and first and last after it.
    data = jobs[sorted(jobs)[{"covered": -8, "uncovered": -3, "last": -1}[file.split()[0]]]]
    segments = list(find_segments(disk, directory, None))
    paths = [f"{directory}/log/{segment.name}" for segment in segments]
    place = next(place for place, path in enumerate(paths) if data in disk.read(path))
    is_covered = segments[place].ranges[-1].last <= cluster[VICTIM].raft.snapshot.index
    assert (is_covered, place == len(paths) - 1) == ("covered" in file.split(), "last" in file)
    return paths[place], disk.read(paths[place]).index(data) + 7


def find_sole_copies(cluster: SimCluster, path: str, damage: str, offset: int, jobs) -> set[int]:
    """Return the jobs that a single node loses with this damage, once it is stopped."""
    content = cluster.disks[VICTIM].read(path)
    start = 0 if damage == "missing" else offset - 7
    ids = {id for id, data in jobs.items() if data in content[start:]}
    if path.endswith(".log"):  # later entries cannot be applied without the damaged one
        return {id for id in jobs if id >= min(ids)}
    stored = {id for id in ids if isinstance(cluster[VICTIM].machine.jobs[id].body, StoredBody)}
    return {min(stored)} if damage == "flipped bit" else stored


def export(disk: Disk, directory: Path) -> str:
    """Copy the victim's data directory to the real file system."""
    for path in disk.files:
        (directory / path).parent.mkdir(parents=True, exist_ok=True)
        (directory / path).write_bytes(disk.read(path))
    return f"{directory}/data/{VICTIM}"


def start_from(directory: Path) -> SimCluster:
    """Start a single node with the data directory of a new cluster."""
    cluster = create_cluster(1, LIMITS, 3)
    disk = cluster.disks[VICTIM]
    for path in directory.glob(f"data/{VICTIM}/**/*"):
        name = str(path.relative_to(directory))
        if path.is_dir():
            disk.make_directory(name)
        else:
            disk.open(name).write(0, path.read_bytes())
    cluster.start()
    return cluster


def back_up_and_restore(disk: Disk, tmp_path: Path, drops_damaged_jobs: bool) -> SimCluster:
    backup = str(tmp_path / "backup")
    back_up_directory(export(disk, tmp_path / "old"), backup, print, None, drops_damaged_jobs)
    restore(backup, f"{tmp_path}/new/data/{VICTIM}", VICTIM, None, free_address(), print)
    return start_from(tmp_path / "new")


@pytest.mark.load
@pytest.mark.parametrize("event", ["restart", "join", "lost node"])
@pytest.mark.parametrize("role", ["leader", "follower", "single node"])
@pytest.mark.parametrize("damage", ["flipped bit", "cut", "missing"])
@pytest.mark.parametrize("file", FILES)
def test_damage_loses_no_job_that_has_an_intact_copy(file, damage, role, event, tmp_path):
    cluster, jobs = prepare(file, role, event)
    disk, remedy, is_single = cluster.disks[VICTIM], FILES[file], role == "single node"
    path, offset = find_file(cluster, file, jobs)
    is_stopped = event == "restart" or (is_single and event == "lost node")
    lost = set()
    if is_single and (file == "body file" or (is_stopped and "recover" in remedy)):
        lost = find_sole_copies(cluster, path, damage, offset, jobs)
    if is_stopped:
        stop(cluster, VICTIM)
    before = disk.copy()
    if damage == "flipped bit":
        disk.flip_bit(path, offset)
    else:
        disk.cut_off(path, offset if damage == "cut" else 0)

    if is_stopped and remedy:
        with pytest.raises(CorruptionError, match=f"Replace this node.*{remedy}"):
            cluster.start(VICTIM)
        if not is_single:
            settle(cluster)
            administer(cluster, RemoveMember(VICTIM))
            join(cluster)
        elif remedy == "restore a backup":
            cluster = back_up_and_restore(before, tmp_path, drops_damaged_jobs=False)
        elif event == "lost node":
            cluster = back_up_and_restore(disk, tmp_path, drops_damaged_jobs=True)
        else:
            create_new_cluster(export(disk, tmp_path), VICTIM, free_address(), print, True)
            cluster = start_from(tmp_path)
    elif event == "restart":
        cluster.start(VICTIM)
    elif event == "join":
        join(cluster)
    elif is_single:
        cluster = back_up_and_restore(disk, tmp_path, drops_damaged_jobs=bool(lost))
    else:
        cluster.crash(2)
        cluster.start(BEHIND)
    settle(cluster)

    jobs |= put(cluster, 1)
    nodes = [process.node for process in cluster.processes.values()]
    for node in nodes:
        node.scrub.start()
    wait(cluster, lambda: not any(node.scrub.report().is_running for node in nodes))
    if buried := cluster[cluster.leader].repair.lost_ids:
        assert set(buried) == lost
        delete(cluster, buried, cluster.leader)
    intact = {id: data for id, data in jobs.items() if id not in lost}
    assert reserve_all(cluster, cluster.leader) == intact
    assert all(node.machine.jobs.keys() == intact.keys() for node in nodes)
    wait(cluster, lambda: not any(node.store.bodies.damaged for node in nodes))
    for node in cluster.processes:
        assert verify_directory(cluster.disks[node], f"data/{node}")[1] == []
