"""Low disk space: the cluster rejects puts before a disk is full, and all other commands work."""

import msgspec
import pytest

from raftd.common.limits import Limits
from raftd.lab.sim.cluster import SimCluster
from raftd.protocol.schema import commands as c
from raftd.protocol.schema import operations as o
from raftd.protocol.schema import replies as r
from raftd.protocol.schema.tube_purposes import RECORD_DELAY_S
from raftd.raft.admin_results import DONE, AdminResult
from raftd.raft.messages import EntryKind, InstallSnapshot, Snapshot, TransferLeadership
from raftd.server.node.bodies.writer import BodyWriter
from raftd.server.node.snapshots import timing
from raftd.server.node.state import NodeState
from tests.packages.server.node.harness import Client, follower, started


def scarce(cluster: SimCluster) -> set[bool]:
    return {process.node.machine.is_disk_space_low for process in cluster.processes.values()}


def put(cluster: SimCluster, node: int) -> object:
    client = Client(cluster, node)
    client.put(b"job")
    assert cluster.run(2_000, lambda: bool(client.results))
    client.session.close()
    return client.results[0]


def test_one_low_disk_of_three_does_not_reject_puts():
    cluster = started()
    cluster.disks[follower(cluster)].limit_free_space(1 << 20)
    cluster.run(3_000)
    assert scarce(cluster) == {False}
    assert type(put(cluster, cluster.leader)) is r.Inserted


@pytest.mark.parametrize("whose", ["followers", "the leader and one"])
def test_two_low_disks_of_three_reject_puts_on_all_nodes(whose):
    cluster = started()
    leader = cluster.leader
    others = [node for node in cluster.config.voters if node != leader]
    low = others if whose == "followers" else [leader, others[0]]
    worker = Client(cluster, others[0])
    worker.put(b"before")
    for node in low:
        cluster.disks[node].limit_free_space(1 << 20)
    assert cluster.run(3_000, lambda: scarce(cluster) == {True})
    assert [type(put(cluster, node)) for node in cluster.config.voters] == [r.OutOfMemory] * 3
    worker.reserve()
    cluster.run(500)
    worker.submit(delete(worker))
    cluster.run(500)
    assert [type(reply) for reply in worker.results] == [
        r.Inserted,
        r.Reserved,
        r.Deleted,
    ]  # commands that free space still work
    cluster.disks[low[0]].remove_limit()
    assert cluster.run(3_000, lambda: scarce(cluster) == {False})
    assert type(put(cluster, leader)) is r.Inserted


def delete(client: Client) -> c.Delete:
    reserved = next(reply for reply in client.results if type(reply) is r.Reserved)
    return c.Delete(client.session.number, reserved.id)


def test_put_after_disk_space_entry_in_log_is_rejected():
    """A gateway without that entry still forwards the put. All nodes then reject it."""
    cluster = started()
    node = follower(cluster)
    cluster.network.count_copies = lambda sender, to, message: 0 if to == node else 1
    for other in cluster.config.voters:
        cluster.disks[other].limit_free_space(1 << 20)
    cluster.run(1_500, lambda: cluster[cluster.leader].machine.is_disk_space_low)
    cluster.network.count_copies = None
    client = Client(cluster, node)
    assert not cluster[node].overload.rejects_producers
    client.put(b"too late")
    assert cluster.run(3_000, lambda: bool(client.results))
    assert client.results == [r.OutOfMemory("disk")]
    assert client.indices[0] > 0  # rejected by the state machine
    assert not cluster[cluster.leader].machine.jobs


def test_inactive_node_counts_as_low_on_disk_space():
    """With one of three nodes down, new entries would fill up the node that is low on disk."""
    cluster = started()
    leader = cluster.leader
    others = [node for node in cluster.config.voters if node != leader]
    cluster.disks[others[0]].limit_free_space(1 << 20)
    cluster.run(2_000)
    assert scarce(cluster) == {False}
    cluster.crash(others[1])
    assert cluster.run(3_000, lambda: scarce(cluster) == {True})
    cluster.start(others[1])
    assert cluster.run(3_000, lambda: scarce(cluster) == {False})


def test_uncommitted_puts_do_not_delay_the_report_of_low_disk_space():
    """Otherwise, producers that keep the leader at its limit could fill a majority of the disks."""
    cluster = started(limits=Limits(uncommitted_bytes=2_000))
    leader = cluster[cluster.leader]
    for node in set(cluster.config.voters) - {cluster.leader}:
        cluster.disks[node].limit_free_space(1 << 20)
    propose = leader.raft.propose

    def propose_after_a_put(*arguments, **options):
        if not leader.raft.uncommitted_bytes:
            propose([(EntryKind.NOOP, bytes(2_000))])
        return propose(*arguments, **options)

    leader.raft.propose = propose_after_a_put
    assert cluster.run(3_000, lambda: scarce(cluster) == {True})


def test_new_leader_keeps_disk_space_state():
    cluster = started()
    for disk in cluster.disks.values():
        disk.limit_free_space(1 << 20)
    assert cluster.run(3_000, lambda: scarce(cluster) == {True})
    old = cluster.leader
    cluster.crash(old)
    assert cluster.run(3_000, lambda: cluster.leader not in (0, old))
    cluster.run(1_000)
    assert scarce(cluster) == {True}
    for disk in cluster.disks.values():
        disk.remove_limit()
    assert cluster.run(3_000, lambda: scarce(cluster) == {False})


def test_snapshot_of_a_growing_backlog_is_postponed_until_it_frees_space():
    cluster = started(1, limits=Limits(snapshot_min_bytes=2_000))
    client = Client(cluster, 1)
    for _ in range(50):
        client.put(b"x" * 400)
        cluster.run(20)
    assert cluster[1].raft.snapshot is None
    for reply in list(client.results):
        client.submit(c.Delete(client.session.number, reply.id))
    assert cluster.run(1_000, lambda: cluster[1].raft.snapshot is not None)


def test_members_take_snapshots_at_different_times():
    cluster = started(3, limits=Limits(snapshot_min_bytes=20_000, snapshot_factor=0))
    client = Client(cluster, 1)
    for _ in range(45):
        client.put(b"x" * 400)
        cluster.run(20)
    assert len({cluster[node].raft.snapshot.index for node in (1, 2, 3)}) == 3


def test_low_disk_space_causes_earlier_compaction_and_purges_log():
    cluster = SimCluster(1, limits=Limits(segment_bytes=2_000, snapshot_min_bytes=100_000))
    cluster.config = msgspec.structs.replace(cluster.config, snapshot_log_bytes=100_000)
    cluster.start()
    cluster.run(500)
    client = Client(cluster, 1)
    for _ in range(50):
        client.put(b"x" * 500)
        cluster.run(20)
    assert cluster[1].raft.log.offset == 0  # nothing has been compacted yet
    cluster.disks[1].limit_free_space(1 << 20)
    cluster.run(2_000)
    assert scarce(cluster) == {True}
    for reply in list(client.results):
        client.submit(c.Delete(client.session.number, reply.id))
        cluster.run(20)
    cluster.run(500)
    segments = [name for name in cluster.disks[1].names("data/1/log") if name.endswith(".log")]
    assert len(segments) <= 2
    assert cluster[1].raft.log.offset > 50
    assert sum(cluster.disks[1].size(f"data/1/log/{name}") for name in segments) < 6_000


def used_bytes(cluster: SimCluster, node: int) -> int:
    disk = cluster.disks[node]
    return sum(
        disk.size(f"data/{node}/{directory}/{name}")
        for directory in ("log", "snap", "bodies")
        for name in disk.names(f"data/{node}/{directory}")
    )


@pytest.fixture
def checks_often(monkeypatch):
    """Check every two seconds whether the node is idle."""
    monkeypatch.setattr(timing, "IDLE_TICKS", 200)


@pytest.mark.usefixtures("checks_often")
def test_idle_node_frees_space_of_deleted_jobs():
    """An empty queue must not keep a large log indefinitely."""
    cluster = on_disks_of(10_000 * KILO)
    client, ids = put_until_refused(cluster, 60)
    cluster.run(5_000)
    assert min(used_bytes(cluster, node) for node in (1, 2, 3)) > 300 * KILO
    for id in ids:
        client.submit(c.Delete(client.session.number, id))
    cluster.run(5_000)
    assert max(used_bytes(cluster, node) for node in (1, 2, 3)) < 5 * KILO

    # A node without a log restarts, and the next entries follow the snapshot.
    snapshot = cluster[1].raft.snapshot
    cluster.crash(1)
    client = Client(cluster, 2)
    client.put(b"next")
    cluster.run(1_000)
    cluster.start(1)
    cluster.run(5_000)
    assert [job.body for job in cluster[1].machine.jobs.values()] == [b"next"]
    assert cluster[1].raft.snapshot == snapshot


@pytest.mark.usefixtures("checks_often")
def test_idle_node_does_not_copy_large_queue_to_free_small_log(monkeypatch):
    # Without body files, the snapshot file has the bodies.
    monkeypatch.setattr(BodyWriter, "_write_resident", lambda *_: iter(()))
    cluster = on_disks_of(10_000 * KILO)
    put_until_refused(cluster, 100)
    cluster.run(5_000)
    snapshots = [cluster[node].raft.snapshot for node in (1, 2, 3)]
    assert all(snapshots)
    client = Client(cluster, 1)
    for _ in range(4):
        client.put(b"x" * 5_000)
    cluster.run(5_000)
    assert [cluster[node].raft.snapshot for node in (1, 2, 3)] == snapshots


# -- regressions --------------------------------------------------------------------------------

KILO = 1_000
SEGMENT = 64 * KILO


#: All sizes are divided by a thousand: segments of 64 kB, a snapshot after 256 kB of log.
SCALED = Limits(segment_bytes=SEGMENT, snapshot_min_bytes=16 * KILO, log_memory_bytes=16 * KILO)


def on_disks_of(size: int, count: int = 3, **settings) -> SimCluster:
    cluster = SimCluster(count, limits=SCALED)
    cluster.config = msgspec.structs.replace(
        cluster.config, snapshot_log_bytes=256 * KILO, min_free_disk_bytes=0, **settings
    )
    for disk in cluster.disks.values():
        disk.capacity = size
    cluster.start()
    assert cluster.run(
        5_000, lambda: cluster.leader != 0 and cluster[cluster.leader].raft.has_committed_in_term
    )
    return cluster


def put_until_refused(cluster: SimCluster, max_jobs: int) -> tuple[Client, list[int]]:
    client = Client(cluster, 1)
    for number in range(1, max_jobs + 1):
        client.put(b"x" * 5_000)
        assert cluster.run(5_000, lambda number=number: len(client.results) == number), (
            cluster.failures
        )
        if type(client.results[-1]) is r.OutOfMemory:
            break
    assert not cluster.failures  # no disk is full
    return client, [reply.id for reply in client.results if type(reply) is r.Inserted]


@pytest.mark.extended
@pytest.mark.parametrize("count", [1, 3])
def test_puts_resume_after_deletes_alone(count):
    """Deletes are too small to trigger a regular snapshot, but only a snapshot frees space."""
    cluster = on_disks_of(2_000 * KILO, count)
    client, ids = put_until_refused(cluster, 500)
    assert 100 < len(ids) < 500
    for id in ids:
        client.submit(c.Delete(client.session.number, id))
    cluster.run(5_000)
    cluster.run(60_000, lambda: scarce(cluster) == {False})
    assert scarce(cluster) == {False}
    assert not cluster.failures


def test_low_leader_keeps_the_entries_that_a_follower_is_about_to_store():
    cluster = on_disks_of(2_000 * KILO)
    leader, node = cluster[cluster.leader], follower(cluster)
    client = Client(cluster, cluster.leader)
    cluster.run(500)
    cluster.partition({1, 2, 3} - {node}, {node})
    cluster.disks[cluster.leader].capacity = 150 * KILO
    for _ in range(14):
        client.put(b"x" * 5_000)
        cluster.run(5)
    assert cluster.run(100, lambda: leader.raft.snapshot is not None)
    cluster.run(20)
    assert leader.raft.log.offset <= cluster[node].raft.log.last_index
    cluster.heal()
    assert cluster.run(1_000, lambda: leader.raft.log.offset > 0)


def test_disk_limit_is_that_of_a_majority_and_does_not_depend_on_the_queue():
    cluster = on_disks_of(4_000 * KILO)
    cluster.disks[1].capacity, cluster.disks[2].capacity = 1_000 * KILO, 2_000 * KILO
    cluster.run(3_000)
    space = cluster[cluster.leader].machine.space
    limit_bytes = space.disk_limit_bytes
    assert limit_bytes == pytest.approx((2_000 * KILO - 2 * SEGMENT) / 3, rel=0.05)
    put_until_refused(cluster, 100)
    cluster.run(3_000)
    assert space.disk_limit_bytes == limit_bytes


def test_results_within_their_budget_never_make_the_disk_low():
    cluster = on_disks_of(500 * KILO, 1)
    client = Client(cluster, 1)
    for number in range(1, 101):
        value = o.StoreResultRecord("results;celery", f"value {number}", b"x" * 5_000)
        client.submit(c.Perform(client.session.number, value))
        assert cluster.run(5_000, lambda number=number: len(client.results) == number)
        cluster.run(20)
        assert scarce(cluster) == {False}
    assert cluster[1].machine.kept.evicted["value"] > 50


@pytest.mark.extended
@pytest.mark.parametrize("size", [1_600, 1_800, 2_100, 2_500])
def test_snapshot_on_low_disk_does_not_fill_it(size):
    cluster = on_disks_of(size * KILO)
    client = Client(cluster, 1)
    for number in range(1, 601):
        client.put(b"x" * 5_000)
        assert cluster.run(5_000, lambda number=number: len(client.results) == number), (
            cluster.failures
        )
    assert not cluster.failures
    refused = [reply for reply in client.results if type(reply) is r.OutOfMemory]
    assert len(refused) > 100
    cluster.run(2_000)
    assert len(scarce(cluster)) == 1


@pytest.mark.extended
def test_snapshot_in_progress_does_not_cause_low_disk_space():
    """For a short time there are two snapshots, for which space has been reserved."""
    cluster = on_disks_of(4_000 * KILO)
    _, ids = put_until_refused(cluster, 200)
    assert len(ids) == 200
    assert cluster[1].raft.snapshot is not None
    scarce = [
        entry for entry in all_entries(cluster) if c.decode_payload(entry) == c.DiskSpace(True)
    ]
    assert not scarce


def all_entries(cluster: SimCluster) -> list[bytes]:
    log = cluster[1].raft.log
    return [entry.data for entry in log.slice(log.evicted_index + 1, log.last_index)]


def announced(cluster: SimCluster, node: int, since: int) -> list[bool]:
    log = cluster[node].raft.log
    payloads = [
        c.decode_payload(entry.data)
        for entry in log.slice(since + 1, log.last_index)
        if entry.kind is EntryKind.BATCH
    ]
    return [payload.is_scarce for payload in payloads if isinstance(payload, c.DiskSpace)]


def test_new_leader_with_low_disk_waits_for_other_nodes():
    cluster = started()
    heir = follower(cluster)
    cluster.disks[heir].limit_free_space(100 * KILO)
    cluster.run(2_000)
    since = cluster[heir].raft.log.last_index
    results: list[AdminResult] = []
    cluster[cluster.leader].administer(TransferLeadership(heir), results.append)
    cluster.run(3_000)
    assert results == [DONE]
    assert announced(cluster, heir, since) == []


def test_new_leader_awaits_no_reply_that_cannot_give_a_quorum_with_space():
    """Otherwise puts take the space that the nodes need for their next snapshot."""
    cluster = started()
    old = cluster.leader
    heir, absent = (node for node in cluster.config.voters if node != old)
    cluster.crash(absent)
    cluster[old].administer(TransferLeadership(heir), lambda result: None)
    raft = cluster[heir].raft
    assert cluster.run(1_000, lambda: raft.is_leader and raft.replication.is_active(old))
    assert raft.leadership.is_new
    raft.is_low_on_disk = True
    assert raft.leadership.has_space is None
    raft.progress[old].is_low_on_disk = True
    assert raft.leadership.has_space is False


def test_restarted_node_reports_low_disk_space_immediately():
    cluster = started()
    low = [node for node in cluster.config.voters if node != cluster.leader]
    for node in low:
        cluster.disks[node].limit_free_space(100 * KILO)
    assert cluster.run(3_000, lambda: scarce(cluster) == {True})
    since = cluster[cluster.leader].raft.log.last_index
    cluster.crash(low[0])
    cluster.start(low[0])
    cluster.run(3_000)
    assert announced(cluster, cluster.leader, since) == []


def test_follower_that_receives_a_snapshot_does_not_make_up_for_a_low_disk():
    cluster = started()
    leader = cluster.leader
    slow = follower(cluster)
    cluster.disks[leader].limit_free_space(100 * KILO)
    cluster.run(1_000)
    assert scarce(cluster) == {False}
    other = next(node for node in cluster.config.voters if node not in (leader, slow))
    progress = cluster[leader].raft.progress
    progress[slow].send_snapshot(Snapshot(1, 1, 1_000, 0))
    assert cluster[leader].raft.leadership.has_space is False
    cluster.disks[leader].remove_limit()
    assert progress[other].transfer is None


def test_puts_wait_while_the_only_other_node_receives_a_snapshot():
    cluster = started(
        limits=Limits(segment_bytes=1_000, snapshot_min_bytes=2_000, snapshot_factor=0)
    )
    leader, lagging = cluster.leader, follower(cluster)
    cluster.crash(lagging)
    client = Client(cluster, leader)
    for _ in range(40):
        client.put(bytes(400))
        cluster.run(20)
    since = cluster[leader].raft.log.last_index
    cluster.network.count_copies = lambda sender, to, message: (
        0 if isinstance(message, InstallSnapshot) else 1
    )
    cluster.start(lagging)
    assert cluster.run(3_000, lambda: cluster[leader].raft.progress[lagging].transfer is not None)
    cluster.crash(6 - leader - lagging)
    cluster.run(3_000)
    client.put(b"waits")
    cluster.run(100)
    assert not cluster.failures
    assert (cluster.leader, announced(cluster, leader, since)) == (leader, [])
    cluster.network.count_copies = None
    assert cluster.run(10_000, lambda: len(client.results) == 41)
    assert type(client.results[-1]) is r.Inserted


def perform(cluster, client, operation):
    count = len(client.results)
    client.submit(c.Perform(client.session.number, operation))
    assert cluster.run(5_000, lambda: len(client.results) > count), cluster.failures
    return client.results[-1]


def test_results_do_not_fill_the_disk():
    cluster = on_disks_of(2_000 * KILO, 1, max_memory_bytes=1 << 30)
    client, result = Client(cluster, 1), o.NewJob(0, RECORD_DELAY_S * 1_000, 60_000, bytes(20_000))
    cluster.run(1_000)
    for number in range(200):
        put = o.Put("results;celery", [result], unique=o.Unique(f"task {number}"))
        assert type(perform(cluster, client, put)) is r.InsertedMany
        assert scarce(cluster) == {False}


def test_tracebacks_do_not_fill_the_disk():
    cluster = on_disks_of(2_000 * KILO, 1, max_memory_bytes=1 << 30)
    client = Client(cluster, 1)
    cluster.run(1_000)
    perform(cluster, client, o.Put("mail", [o.NewJob(0, 0, 60_000, b"order")] * 600))
    while jobs := perform(cluster, client, o.Reserve(["mail"], 10)).jobs:
        for job in jobs:
            failure = o.Fail([(job.id, job.token)], 3_600_000, "refused", traceback="x" * 4_000)
            perform(cluster, client, failure)
        assert scarce(cluster) == {False}
    assert cluster[1].machine.counts.delayed == 600


@pytest.mark.parametrize(("size_mib", "warnings"), [(200, 1), (300, 1), (340, 0)])
def test_disk_that_is_too_small_is_named_once_at_startup(monkeypatch, size_mib, warnings):
    notes = []
    monkeypatch.setattr(NodeState, "note", lambda self, text, is_warning=False: notes.append(text))
    cluster = SimCluster(1)
    cluster.disks[1].limit_free_space(size_mib << 20)
    cluster.start()
    for milliseconds in (200, 3_000):
        cluster.run(milliseconds)
        found = [text for text in notes if text.startswith("the disk is too small")]
        assert len(found) == warnings
    assert all("needs 320 MiB even for an empty queue" in text for text in found)


@pytest.mark.parametrize(("size_mib", "helps"), [(3, False), (8, True)])
def test_deleting_jobs_is_advised_only_if_it_helps(size_mib, helps):
    cluster = SimCluster(1, limits=Limits(segment_bytes=64 << 10))
    cluster.config = msgspec.structs.replace(cluster.config, min_free_disk_bytes=2_560 << 10)
    cluster.disks[1].limit_free_space(size_mib << 20)
    cluster.start()
    assert cluster.run(5_000, lambda: cluster.leader != 0)
    client = Client(cluster, 1)
    while not cluster[1].machine.is_disk_space_low and len(client.results) < 200:
        client.put(bytes(60_000))
        cluster.run(100)
    assert cluster[1].machine.jobs
    assert ("delete jobs" in str(cluster[1].overload.disk)) is helps
    for id in list(cluster[1].machine.jobs):
        client.submit(c.Delete(client.session.number, id))
    assert cluster.run(30_000, lambda: scarce(cluster) == {False}) is helps
