"""Nodes whose states are changed by force."""

import errno

import pytest

from raftd.common.limits import Limits
from raftd.raft.messages import RemoveMember
from raftd.server.jobs.snapshot.read import load
from raftd.server.node.monitoring.readiness import find_unready_reason
from raftd.server.storage.diverged_copy import MAX_COPIES
from raftd.server.storage.snapshots import SnapshotReader
from tests.packages.server.node.harness import Client, bodies, follower, started

pytestmark = pytest.mark.extended

JOBS = [b"first", b"second"]


def filled(count=3, **more):
    cluster = started(count, **more)
    client = Client(cluster, cluster.leader)
    for body in JOBS:
        client.put(body)
    cluster.run(300)
    assert cluster[1].is_at_min_level
    return cluster


def skip_id(cluster, node):
    cluster[node].machine.last_id += 1


def change_body(cluster, node):
    cluster[node].machine.jobs[1].body = b"FIRST"


def diverge(cluster, node):
    skip_id(cluster, node)
    assert cluster.run(3_000, lambda: cluster[node].is_diverged)


def assert_rebuilt(cluster, node):
    assert cluster.run(20_000, lambda: not find_unready_reason(cluster[node], False))
    client = Client(cluster, node)
    client.put(b"after")
    assert cluster.run(5_000, lambda: bool(client.results))
    cluster.run(3_000)
    assert len({cluster[each].machine.digest() for each in cluster.processes}) == 1
    assert not cluster[node].is_diverged
    assert not cluster.failures


def list_copies(cluster, node):
    names = cluster.disks[node].names(f"data/{node}")
    return [f"data/{node}/{name}" for name in names if name.startswith("diverged-")]


def scrub(cluster, *nodes):
    for node in nodes:
        cluster[node].scrub.start()
    assert cluster.run(60_000, lambda: not any(cluster[n].scrub.report().is_running for n in nodes))
    return [cluster[node].comparison.result for node in nodes]


@pytest.mark.parametrize("is_leader", [False, True])
def test_diverged_node_stops_serving_and_is_rebuilt(is_leader):
    cluster = filled()
    node = cluster.leader if is_leader else follower(cluster)
    worker = Client(cluster, node)
    worker.reserve()
    diverge(cluster, node)
    late = Client(cluster, node)
    late.put(b"refused")
    cluster.run(5)
    assert (worker.lost, late.lost, late.results) == (True, True, [])
    assert "being rebuilt" in find_unready_reason(cluster[node], False)

    assert_rebuilt(cluster, node)
    assert bodies(cluster, node) == [*JOBS, b"after"]
    assert cluster[node].machine.counts.reserved == 0
    assert [cluster[each].rebuild.count for each in (1, 2, 3)] == [n == node for n in (1, 2, 3)]


def test_difference_is_found_under_load():
    cluster = filled()
    node, client = follower(cluster), Client(cluster, cluster.leader)
    skip_id(cluster, node)
    for _ in range(400):
        client.put(b"job")
        cluster.run(7)
    assert cluster[node].rebuild.count == 1
    assert_rebuilt(cluster, node)
    assert len(bodies(cluster, node)) == len(JOBS) + 400 + 1


def test_scrub_finds_a_changed_body_and_the_copy_has_it():
    cluster = filled()
    node = follower(cluster)
    assert scrub(cluster, 1, 2, 3) == ["agrees"] * 3
    change_body(cluster, node)
    cluster.run(5_000)
    assert not cluster[node].rebuild.count, "the summary has no bodies"
    assert scrub(cluster, node) == ["diverged"]
    assert_rebuilt(cluster, node)
    assert bodies(cluster, node)[0] == b"first"

    disk, (copy,) = cluster.disks[node].after_power_loss(), list_copies(cluster, node)
    (name,) = disk.names(f"{copy}/snap")
    assert load(SnapshotReader(disk, f"{copy}/snap/{name}").pieces()).jobs[1].body == b"FIRST"
    assert scrub(cluster, node) == ["agrees"]


def test_background_scrub_compares_the_whole_state():
    cluster = filled(limits=Limits(scrub_interval_ms=5_000))
    node = follower(cluster)
    change_body(cluster, node)
    assert cluster.run(8_000, lambda: cluster[node].is_diverged)


def test_comparison_is_repeated_for_a_node_that_was_writing_a_snapshot():
    cluster = filled()
    node, leader = follower(cluster), cluster.leader
    change_body(cluster, node)
    cluster[node].store.snapshots.is_writing = True
    cluster[leader].scrub.start()
    cluster.run(4_000)
    assert (cluster[node].is_diverged, cluster[leader].comparison.is_running) == (False, True)
    cluster[node].store.snapshots.is_writing = False
    assert cluster.run(10_000, lambda: cluster[node].is_diverged)


def test_scrub_waits_for_a_peer_that_is_about_to_connect():
    cluster = filled()
    leader, node = cluster.leader, follower(cluster)
    change_body(cluster, node)
    cluster.partition({leader, node}, {leader, 6 - leader - node})
    cluster.run(6_000)
    cluster[node].scrub.start()
    cluster.run(1_000)
    assert cluster[node].comparison.is_running
    cluster.heal()
    assert cluster.run(5_000, lambda: not cluster[node].comparison.is_running)
    assert cluster[node].comparison.result == "diverged"


@pytest.mark.parametrize("delay_ms", [0, 20, 40, 60])
def test_scrub_that_joins_an_announced_digest_waits_for_a_slower_peer(delay_ms):
    cluster = filled()
    leader, node = cluster.leader, follower(cluster)
    change_body(cluster, node)
    cluster.partition({leader, node}, {leader, 6 - leader - node})
    cluster[leader].scrub.start()
    last_index = cluster[node].raft.log.last_index
    assert cluster.run(1_000, lambda: cluster[leader].raft.log.last_index > last_index)
    cluster.run(delay_ms)  # around the time at which the node applies that entry
    cluster[node].scrub.start()
    cluster.run(1_000)
    assert cluster[node].comparison.is_running
    cluster.heal()
    assert cluster.run(5_000, lambda: not cluster[node].comparison.is_running)
    assert cluster[node].comparison.result == "diverged"


def test_comparison_ends_without_a_quorum():
    cluster = filled(5)
    for node in (3, 4, 5):
        cluster.crash(node)
    assert scrub(cluster, 1) == ["not compared"]


@pytest.mark.parametrize("delay_ms", [0, 1, 2, 3, 5, 8, 12, 100, 1_000])
def test_rebuild_survives_a_power_failure(delay_ms):
    cluster = filled()
    node = follower(cluster)
    diverge(cluster, node)
    cluster.run(delay_ms)
    cluster.crash(node)
    cluster.start(node)
    assert_rebuilt(cluster, node)
    cluster.crash(node)
    cluster.start(node)
    assert not cluster[node].is_diverged


def test_rebuilt_node_that_starts_from_its_log_has_not_diverged():
    cluster = filled()
    node = follower(cluster)
    diverge(cluster, node)
    assert_rebuilt(cluster, node)
    cluster.run(70_000)  # until the diverged snapshot has been removed
    cluster.crash(node)
    (name,) = cluster.disks[node].names(f"data/{node}/snap")
    cluster.disks[node].flip_bit(f"data/{node}/snap/{name}", 100)
    cluster.start(node)
    assert not cluster[node].is_diverged
    assert_rebuilt(cluster, node)


def test_diverged_node_counts_toward_the_quorum_and_keeps_what_it_acknowledged():
    cluster = filled()
    leader, node = cluster.leader, follower(cluster)
    other = 6 - leader - node
    diverge(cluster, node)
    cluster.crash(other)
    client = Client(cluster, leader)
    client.put(b"on two disks")
    assert cluster.run(20, lambda: bool(client.results))
    assert cluster[node].is_diverged

    cluster.crash(leader)
    cluster.start(other)
    assert cluster.run(10_000, lambda: cluster.leader == other)
    assert_rebuilt(cluster, node)
    assert bodies(cluster, other) == [*JOBS, b"on two disks", b"after"]


def test_without_a_majority_nothing_is_discarded_until_a_member_returns():
    lines = []
    cluster = filled(log=lines.append)
    leader, node = cluster.leader, follower(cluster)
    other = 6 - leader - node
    cluster.crash(other)
    skip_id(cluster, node)
    cluster.run(20_000)
    assert (cluster[leader].comparison.disputed, cluster[node].comparison.disputed) == (
        {node},
        {leader},
    )
    assert scrub(cluster, leader, node) == ["disputed"] * 2
    assert (cluster[leader].rebuild.count, cluster[node].rebuild.count) == (0, 0)
    assert sum("no majority agrees" in line for line in lines) == 2

    cluster.start(other)
    assert cluster.run(5_000, lambda: cluster[node].is_diverged)
    assert_rebuilt(cluster, node)
    assert not any(cluster[each].comparison.disputed for each in (1, 2, 3))


@pytest.mark.parametrize("changed", ["last_id", "body"])
def test_copy_of_a_wrong_leader_does_not_outvote_the_correct_node(changed):
    limits = Limits(segment_bytes=1_000, snapshot_min_bytes=2_000, snapshot_factor=0)
    cluster = filled(limits=limits)
    leader, correct = cluster.leader, follower(cluster)
    lagging = 6 - leader - correct
    cluster.crash(lagging)
    (skip_id if changed == "last_id" else change_body)(cluster, leader)
    client = Client(cluster, correct)
    for _ in range(40):
        client.put(bytes(400))
        cluster.run(20)
    assert cluster[leader].raft.log.offset > 20
    for _ in range(2):
        cluster.start(lagging)
        cluster.run(10_000)
        assert scrub(cluster, 1, 2, 3) == ["disputed"] * 3
        assert not any(cluster[node].rebuild.count for node in (1, 2, 3))
        cluster.crash(lagging)
    cluster.start(lagging)
    cluster.run(2_000)

    cluster[leader].administer(RemoveMember(correct), lambda result: None)
    cluster.run(3_000)
    assert scrub(cluster, leader, lagging) == ["agrees"] * 2
    assert not cluster[leader].comparison.disputed
    assert not cluster[lagging].store.identity.has_unconfirmed_copy


def copy_leader_while_a_node_is_down():
    """Return a cluster, its leader, a node with the leader's snapshot, and a node that is down."""
    limits = Limits(segment_bytes=1_000, snapshot_min_bytes=2_000, snapshot_factor=0)
    cluster = filled(limits=limits)
    leader, copy = cluster.leader, follower(cluster)
    cluster.crash(copy)
    client = Client(cluster, leader)
    for _ in range(40):
        client.put(bytes(400))
        cluster.run(20)
    cluster.run(1_000)
    cluster.start(copy)
    assert cluster.run(3_000, lambda: cluster[copy].store.identity.has_unconfirmed_copy)
    cluster.crash(other := 6 - leader - copy)
    cluster.run(15_000)
    assert cluster.leader == leader
    assert cluster[copy].store.identity.has_unconfirmed_copy
    return cluster, leader, copy, other


def test_node_that_differs_from_its_copy_and_from_the_third_node_is_rebuilt():
    cluster, leader, _, other = copy_leader_while_a_node_is_down()
    skip_id(cluster, leader)
    cluster.start(other)
    assert cluster.run(5_000, lambda: cluster[leader].rebuild.count > 0)
    assert_rebuilt(cluster, leader)


def test_copy_is_confirmed_when_the_third_node_returns():
    cluster, _, copy, other = copy_leader_while_a_node_is_down()
    cluster.start(other)
    assert cluster.run(5_000, lambda: not cluster[copy].store.identity.has_unconfirmed_copy)
    diverge(cluster, other)
    assert_rebuilt(cluster, other)


def dispute_a_body():
    """Return a cluster of two nodes whose digests differ, its leader, and the other node."""
    cluster = filled(2)
    leader, node = cluster.leader, follower(cluster)
    change_body(cluster, node)
    assert scrub(cluster, leader) == ["disputed"]
    cluster.run(4_000)
    assert cluster[leader].comparison.disputed == {node}
    return cluster, leader, node


def test_dispute_outlasts_the_digests_that_a_node_misses():
    cluster, leader, node = dispute_a_body()
    cluster[node].store.snapshots.is_writing = True
    cluster[leader].scrub.start()
    assert not cluster.run(60_000, lambda: not cluster[leader].comparison.disputed)
    assert cluster[node].comparison.disputed == {leader}


def test_dispute_lasts_while_a_node_is_down_and_ends_when_its_restart_has_repaired_it():
    cluster, leader, node = dispute_a_body()
    cluster.crash(node)
    cluster.run(10_000)
    assert cluster[leader].comparison.disputed == {node}
    cluster.start(node)
    assert cluster.run(20_000, lambda: not cluster[leader].comparison.disputed)


def test_lasting_dispute_causes_no_further_digests():
    cluster, leader, _ = dispute_a_body()
    index = cluster[leader].raft.log.last_index
    cluster.run(30_000)
    assert cluster[leader].raft.log.last_index == index


def test_rebuild_without_hard_links_waits_for_space_and_does_not_fill_the_disk(monkeypatch):
    def fail(path, to):
        raise OSError(errno.EPERM, "operation not permitted")

    lines = []
    cluster = filled(log=lines.append)
    node = follower(cluster)
    disk = cluster.disks[node]
    monkeypatch.setattr(disk, "link", fail)
    with monkeypatch.context() as patch:
        free = disk.free
        patch.setattr(disk, "free", lambda path: 100 if "copy" in path else free(path))
        diverge(cluster, node)
        cluster.run(5_000)
    assert any("cannot be linked" in line and "1 MiB" in line for line in lines)
    assert not disk.names(f"data/{node}/copy.part/snap")
    assert_rebuilt(cluster, node)
    disk, (copy,) = disk.after_power_loss(), list_copies(cluster, node)
    (name,) = disk.names(f"{copy}/snap")
    assert load(SnapshotReader(disk, f"{copy}/snap/{name}").pieces()).last_id == len(JOBS) + 1


def test_rebuilt_node_counts_again_without_a_scrub():
    cluster = filled()
    for node in (1, 2, 3):
        diverge(cluster, node)
        assert_rebuilt(cluster, node)


def test_rebuild_waits_until_the_directory_can_be_kept(monkeypatch):
    def fail(path, to):
        raise OSError(errno.ENOSPC, "no space left on device")

    lines = []
    cluster = filled(log=lines.append)
    node = follower(cluster)
    with monkeypatch.context() as patch:
        patch.setattr(cluster.disks[node], "link", fail)
        diverge(cluster, node)
        cluster.run(15_000)
        cluster.crash(6 - cluster.leader - node)
        client = Client(cluster, cluster.leader)
        client.put(b"needs the diverged node")
        assert cluster.run(100, lambda: bool(client.results))
    assert cluster[node].is_diverged
    assert any("could not be kept" in line and "no space" in line for line in lines)
    assert_rebuilt(cluster, node)
    assert len(list_copies(cluster, node)) == 1


def test_number_of_copies_is_limited():
    cluster = filled()
    node, copies = follower(cluster), []
    for _ in range(MAX_COPIES + 1):
        diverge(cluster, node)
        copies.append(f"data/{node}/diverged-{cluster[node].raft.diverged_index}")
        assert_rebuilt(cluster, node)
    assert set(list_copies(cluster, node)) == {*copies[: MAX_COPIES - 1], copies[-1]}


def test_idle_cluster_compares_without_writing_entries():
    cluster = filled()
    last_index = cluster[1].raft.log.last_index
    cluster.run(10_000)
    assert cluster[1].raft.log.last_index == last_index
    assert cluster[1].comparison.judge()[0].majority == {1, 2, 3}
