"""A full follower gives up body files only if the leader is known to have all jobs (I60)."""

import pytest
from msgspec.structs import replace

from raftd.common.limits import ELECTION_TIMEOUT_MS
from raftd.protocol.wire.peer import FileCheckReply
from raftd.raft.messages import TransferLeadership
from raftd.server.storage.bodies import body_path
from tests.packages.server.node.bodies.harness import BODY_BYTES, damage, files, with_backlog
from tests.packages.server.node.harness import follower, started
from tests.packages.server.node.snapshots.harness import damage_last, fail_snapshots


def full_follower():
    """Return a cluster, and a full follower whose leader confirms its files."""
    cluster = with_backlog(40)
    node = cluster[follower(cluster)]
    node.compaction.confirm_leader = lambda: True
    cluster.disks[node.config.node].free = lambda path: 6 * BODY_BYTES
    assert cluster.run(1_000, lambda: node.raft.room.is_full)
    cluster.run(10)
    return cluster, node


def offer(node, new_entries=1):
    """Offer a snapshot that fits only if the node gives up some of its body files."""
    index = node.raft.reachable_index + new_entries
    snapshot = replace(node.store.snapshots.newest, index=index, size_bytes=10 * BODY_BYTES)
    assert not node.store.incoming.has_room(snapshot, snapshot.size_bytes)


def test_follower_keeps_its_files_while_it_may_have_the_last_copy_of_a_job(monkeypatch):
    cluster, node = full_follower()
    for target, name, value in [
        (node.raft, "uncertain", True),
        (node.raft.room, "is_full", False),
        (node.compaction, "confirm_leader", lambda: False),
    ]:
        with monkeypatch.context() as patch:
            patch.setattr(target, name, value)
            offer(node)
        cluster.run(10)
        assert not node.store.bodies.damaged, name
    offer(node, new_entries=0)
    cluster.run(10)
    assert not node.store.bodies.damaged

    offer(node)
    assert node.store.bodies.damaged


def test_follower_gives_up_neither_received_files_nor_those_that_it_repairs():
    cluster, node = full_follower()
    bodies = node.store.bodies
    received, damaged, own, *_ = bodies.closed.values()
    node.store.incoming.body_files = (received,)
    bodies.mark_damaged(damaged.number)
    offer(node)
    cluster.run(10)
    paths = [body_path(bodies.directory, file.number) for file in (received, damaged, own)]
    assert [path in files(cluster, node.config.node) for path in paths] == [True, True, False]


def test_confirmation_is_valid_only_for_its_leader_and_for_a_limited_time(monkeypatch):
    monkeypatch.setattr("raftd.server.node.bodies.leader_check._VALID_TIMEOUTS", 1)
    cluster = started()
    old, node = cluster.leader, follower(cluster)
    (new,) = {1, 2, 3} - {old, node}
    confirm = cluster[node].compaction.confirm_leader
    assert not confirm()
    cluster.run(50)
    assert confirm()

    cluster[old].administer(TransferLeadership(new), lambda result: None)
    assert cluster.run(100, lambda: cluster[node].raft.leader == new)
    assert not confirm()
    cluster.run(50)
    assert confirm()
    cluster.run(ELECTION_TIMEOUT_MS)
    assert not confirm()

    cluster.crash(old)
    cluster.crash(new)
    assert cluster.run(3_000, lambda: not cluster[node].raft.leader)
    assert not confirm()


def test_leader_confirms_only_after_its_repair_is_durable():
    cluster = with_backlog(40)
    leader, node = cluster[cluster.leader], cluster[follower(cluster)]
    damage(cluster, cluster.leader, 1)
    number, needed = leader.machine.jobs[1].body.file, []

    def message_sent(sender, to, message):
        if type(message) is FileCheckReply:
            needed.extend(file.number for file in leader.store.snapshots.meta.body_files)

    cluster.message_sent = message_sent
    cluster.disk_us = lambda node: 15_000  # so that each step of the repair spans a tick
    node.compaction.confirm_leader()
    assert cluster.run(5_000, lambda: bool(needed))
    assert number not in needed


@pytest.mark.parametrize("problem", ["sidelined", "slow snapshot", "failed snapshot"])
def test_repair_that_is_not_stored_is_not_complete(problem, monkeypatch):
    cluster = with_backlog(10, nodes=1)
    node = cluster[1]
    if problem == "sidelined":
        monkeypatch.setattr(type(node.raft), "is_sidelined", True)
    elif problem == "slow snapshot":
        node.store.snapshots.take = lambda *_: None
    else:
        fail_snapshots(node)
    damage(cluster, 1, 1)
    node.scrub.start()
    assert not cluster.run(500, lambda: node.scrub.is_repair_complete)
    assert not node.scrub.is_checking_files


def test_repair_is_not_complete_while_a_damaged_snapshot_remains():
    cluster = with_backlog(40, nodes=1)
    node = cluster[1]
    fail_snapshots(node)
    damage_last(cluster, 1, ".snap")
    node.scrub.start()
    assert not cluster.run(1_200, lambda: node.scrub.is_repair_complete)
    assert not node.scrub.is_checking_files
