"""The event loop and the gateway: commands are applied once and in order, despite message loss."""

import errno
import gc
import weakref
from random import Random

import msgspec
import pytest

from raftd.common.limits import HEARTBEAT_MS, LIMITS, SESSION_TIMEOUT_MS, Limits
from raftd.lab.sim.cluster import SimCluster
from raftd.lab.sim.environment.disk import Disk
from raftd.protocol.schema import commands as c
from raftd.protocol.schema import operations
from raftd.protocol.schema import replies as r
from raftd.protocol.wire.peer import Forward, ForwardRefused
from raftd.raft.admin_results import DONE, AdminOutcome, AdminResult
from raftd.raft.messages import (
    AddMember,
    AppendEntries,
    EntryKind,
    InstallSnapshot,
    MemberAddress,
    RemoveMember,
    TransferLeadership,
)
from raftd.server.jobs import queries
from raftd.server.jobs.machine import StateMachine
from raftd.server.jobs.snapshot.read import load
from raftd.server.jobs.snapshot.write import dump
from raftd.server.jobs.work_budget import ABANDON_SESSION_UNITS, COSTS, LONG_REPLY_UNITS, WorkBudget
from raftd.server.node.gateway.batches import Gateway
from raftd.server.node.node import POLL_TICKS
from raftd.server.node.snapshots.purge import MAX_DEFERRED_PURGES
from tests.packages.server.node.harness import Client, bodies, follower, started


def test_duplicated_and_lost_messages_only_cause_delays():
    for seed in range(8):
        random = Random(seed)
        cluster = started(seed=seed + 1)
        cluster.network.count_copies = lambda sender, to, message, random=random: random.choice(
            (0, 1, 1, 1, 2)
        )
        clients = [Client(cluster, node) for node in (1, 2, 3)]
        for number in range(30):
            clients[number % 3].put(b"%d" % number)
            cluster.run(random.random() * 20)
        cluster.network.count_copies = None
        assert cluster.run(
            10_000, lambda clients=clients: all(len(client.results) == 10 for client in clients)
        )
        cluster.run(500)
        for node in (1, 2, 3):
            assert sorted(bodies(cluster, node), key=int) == [
                b"%d" % number for number in range(30)
            ]
        for client in clients:
            assert client.indices == sorted(client.indices)
        assert len({cluster[node].machine.digest() for node in (1, 2, 3)}) == 1


def test_refusals_without_progress_double_retry_delay():
    """Seed 3003447: a node that waited for a snapshot sent its refused batches again every 20 ms.

    The log of the leader then grew faster than the snapshot could be sent.
    """
    gateway = Gateway(1, 1, 500, WorkBudget(), COSTS, LIMITS)
    waits = []
    now_ms = 0
    for _ in range(8):
        (forward,) = gateway.collect(now_ms)
        gateway.batch_refused(ForwardRefused(1, forward.attempt), now_ms)
        began_ms = now_ms
        while not gateway.collect(now_ms + 1):
            now_ms += 1
        waits.append(now_ms + 1 - began_ms)
        gateway.resend()
        now_ms += 1
    assert waits == [20, 40, 80, 160, 320, 500, 500, 500]
    gateway.leader_changed()
    (forward,) = gateway.collect(now_ms)
    gateway.batch_refused(ForwardRefused(1, forward.attempt), now_ms)
    assert gateway.collect(now_ms + 19) == []
    assert gateway.collect(now_ms + 20) != []


def test_batches_keep_order_after_refusals():
    cluster = started(limits=Limits(uncommitted_bytes=4_000, batch_bytes=1_500))
    client = Client(cluster, follower(cluster))
    for number in range(60):
        client.put(b"%d" % number + bytes(700))
    assert cluster.run(20_000, lambda: len(client.results) == 60)
    assert [reply.id for reply in client.results] == list(range(1, 61))
    assert [int(body.rstrip(b"\0")) for body in bodies(cluster, cluster.leader)] == list(range(60))


def test_gateway_over_memory_limit_rejects_puts_in_order():
    cluster = started(limits=Limits(gateway_bytes=5_000))
    node = follower(cluster)
    client = Client(cluster, node)
    cluster.partition({1}, {2}, {3})
    for _ in range(10):
        client.put(bytes(1_000))
    cluster.run(100)
    # Replies come in order, and earlier commands have none yet.
    assert client.results == []
    cluster.heal()
    assert cluster.run(10_000, lambda: len(client.results) == 10)
    kinds = [type(reply) for reply in client.results]
    assert kinds[:5] == [r.Inserted] * 5
    assert r.OutOfMemory in kinds
    assert len(bodies(cluster, node)) == kinds.count(r.Inserted)


def test_effects_and_replies_keep_order_of_commands():
    cluster = started()
    node = follower(cluster)
    client = Client(cluster, node)
    client.put(b"a")
    client.read(queries.peek(1))
    client.put(b"b")
    client.read(queries.peek(2))
    client.read(queries.peek(3))
    client.reserve(0)
    client.read(queries.stats_job(1))
    cluster.run(200)
    kinds = [type(item).__name__ for item in client.results]
    assert kinds == ["Inserted", "Job", "Inserted", "Job", "NoneType", "Reserved", "list"]
    assert dict(client.results[-1])["state"] == "reserved"


def test_no_command_overtakes_waiting_reserve():
    cluster = started()
    client, other = Client(cluster, 1), Client(cluster, 2)
    client.reserve(None)
    client.put(b"mine")
    client.session.local(lambda: "local", client._done)
    cluster.run(100)
    assert client.results == []
    other.put(b"theirs")
    cluster.run(100)
    assert [type(item) for item in client.results] == [r.Reserved, r.Inserted, str]


def test_read_requires_quorum_and_sees_acknowledged_commands():
    cluster = started()
    writer, reader = Client(cluster, cluster.leader), Client(cluster, follower(cluster))
    writer.put(b"x")
    assert cluster.run(1_000, lambda: writer.results)
    # This node may not have applied the entry yet.
    reader.read(queries.peek(1))
    cluster.run(100)
    assert reader.results[0].body == b"x"
    assert reader.indices[0] >= writer.indices[0]
    cluster.partition({1}, {2}, {3})
    reader.read(queries.peek(1))
    cluster.run(3_000)
    assert len(reader.results) == 1
    cluster.heal()
    assert cluster.run(5_000, lambda: len(reader.results) == 2)


def test_read_waits_until_read_index_is_applied():
    cluster = started(
        limits=Limits(apply_units=1)
    )  # one entry per loop iteration, so that every lag occurs
    away = follower(cluster)
    writer, reader = Client(cluster, cluster.leader), Client(cluster, away)
    reader.read(queries.peek(1))
    assert cluster.run(1_000, lambda: reader.results)
    cluster.run(10)  # no message is in flight when the partition begins
    cluster.partition({away}, {1, 2, 3} - {away})
    for count in range(1, 11):
        writer.put(b"x")
        assert cluster.run(1_000, lambda count=count: len(writer.results) == count)
    cluster.heal()
    reader.read(queries.peek(10))
    assert cluster.run(5_000, lambda: len(reader.results) == 2)
    assert reader.results[1] is not None
    assert reader.indices[1] >= writer.indices[-1]


def test_closed_connection_stops_waiting_and_releases_jobs():
    cluster = started()
    node = follower(cluster)
    gone, other = Client(cluster, node), Client(cluster, cluster.leader)
    gone.reserve(None)
    cluster.run(50)
    other.put(b"x")
    gone.session.close()
    gone.node.wake()
    cluster.run(100)
    assert gone.results == []
    other.reserve(0)
    cluster.run(50)
    assert isinstance(other.results[-1], r.Reserved)


def test_leader_sends_commit_index_immediately_for_waiting_clients():
    cluster = started()
    client = Client(cluster, follower(cluster))
    asked = cluster.scheduler.seconds()
    client.put(b"x")
    assert cluster.run(1_000, lambda: client.results)
    assert cluster.scheduler.seconds() - asked < HEARTBEAT_MS / 2000


def settled():
    """Return a new cluster that has applied the last entry of its startup, the disk limit."""
    cluster = started()
    nodes = [cluster[node] for node in (1, 2, 3)]
    assert cluster.run(2_000, lambda: all(node.machine.space.disk_limit_bytes for node in nodes))
    return cluster


def test_idle_cluster_appends_no_entries():
    cluster = settled()
    before = cluster[cluster.leader].raft.log.last_index
    cluster.run(2_000)
    assert cluster[cluster.leader].raft.log.last_index == before


def test_thousand_timers_cost_hundred_entries():
    cluster = started()
    client = Client(cluster, 1)
    for number in range(1_000):
        client.submit(c.Put(client.session.number, 0, 1_000 + number, 60_000, b""))
    cluster.run(500)
    before = cluster[cluster.leader].raft.log.last_index
    cluster.run(3_000)
    assert len(cluster[1].machine.tubes["default"].ready) == 1_000
    assert cluster[cluster.leader].raft.log.last_index - before <= 110


def test_settings_of_leader_apply_to_all_nodes():
    cluster = started()
    assert {cluster[node].machine.settings for node in (1, 2, 3)} == {cluster.config.settings}
    assert all(cluster[node].machine.settings_index > 0 for node in (1, 2, 3))


def test_invalid_payload_has_no_effect_on_any_node():
    cluster = settled()
    leader = cluster[cluster.leader]
    leader.raft.propose([(EntryKind.BATCH, b"\xc1junk"), (EntryKind.BATCH, b"")])
    leader.wake()
    cluster.run(200)
    assert cluster.failures == []
    assert len({cluster[node].machine.digest() for node in (1, 2, 3)}) == 1


def test_r17_node_with_failed_disk_stops_and_cluster_continues():
    for operation in ("write", "sync"):
        cluster = started()
        victim = cluster.leader
        client = Client(cluster, follower(cluster))

        def fault(done: str, operation: str = operation) -> None:
            if done == operation:
                raise OSError(errno.EIO, "input/output error")

        cluster.disks[victim].fault = fault
        client.put(b"x")
        cluster.run(5_000, lambda client=client: client.results)
        assert [node for node, _ in cluster.failures] == [victim]
        assert isinstance(client.results[0], r.Inserted)


@pytest.mark.parametrize("place", ["tick", "ready", "apply"])
def test_r35_exception_stops_node_with_error(place):
    cluster = started()
    node = cluster[1]

    def bug(*args: object) -> None:
        raise RuntimeError("a bug")

    if place == "apply":
        node.machine.apply = bug
        Client(cluster, 2).put(b"x")
    else:
        setattr(node.raft, place, bug)
    cluster.run(200)
    assert [(number, str(error)) for number, error in cluster.failures] == [(1, "a bug")]


def test_clients_without_quorum_do_not_leak_memory():
    cluster = started()
    node = follower(cluster)
    cluster.partition({1}, {2}, {3})
    for _ in range(500):
        client = Client(cluster, node)
        client.submit(c.Watch(client.session.number, "t"))
        client.session.close()
    gateway = cluster[node].gateway
    assert (
        len(gateway._sessions_with_commands),
        len(gateway._own_commands),
        gateway.pending_bytes,
    ) == (
        0,
        0,
        0,
    )
    cluster.heal()
    cluster.run(2_000)
    assert "t" not in cluster[node].machine.tubes


def test_command_of_closed_session_is_dropped_and_not_counted():
    cluster = started()
    client = Client(cluster, 1)
    client.session.close()
    client.put(bytes(1_000))
    cluster.run(100)
    assert client.results == []
    assert cluster[1].gateway.pending_bytes == 0


def test_puts_after_waiting_reserve_count_towards_memory_limit():
    cluster = started(limits=Limits(gateway_bytes=5_000))
    client, other = Client(cluster, 1), Client(cluster, 2)
    client.reserve(None)
    for _ in range(10):
        client.put(bytes(1_000))
    assert cluster[1].gateway.find_rejection(c.Put(1, 0, 0, 1_000, b"")).resource == "gateway"
    other.put(b"x")
    cluster.run(200)
    kinds = [type(reply) for reply in client.results]
    assert kinds == [r.Reserved] + [r.Inserted] * 5 + [r.OutOfMemory] * 5
    assert cluster[1].gateway.pending_bytes == 0


def test_new_incarnation_is_not_used_before_it_is_durable():
    """Otherwise the next process could use the same number and receive earlier acknowledgements."""
    cluster = started()
    node = follower(cluster)
    Client(cluster, node).put(b"x")
    cluster.partition({node}, set(cluster.config.voters) - {node})
    cluster.run(6_000)
    incarnations = []

    def note(sender: int, to: int, message: object) -> int:
        if sender == node:
            incarnations.append(getattr(message, "incarnation", 1))
        return 1

    cluster.network.count_copies = note
    cluster.processes[node].worker.stalled = True
    cluster.heal()
    cluster.run(1_000)
    assert cluster[node].gateway.is_closed
    assert set(incarnations) == {1}
    assert cluster[node].hello().incarnation == 1
    cluster.processes[node].worker.resume()
    cluster.run(1_000)
    assert 2 in incarnations
    assert not cluster[node].gateway.is_closed


def test_suspended_leader_does_not_close_gateways():
    cluster = started()
    leader = cluster.leader
    client = Client(cluster, follower(cluster))
    client.reserve(None)
    cluster.run(100)
    cluster.pause(7_000)
    cluster.run(300)
    assert cluster.leader == leader
    assert not client.lost
    Client(cluster, leader).put(b"x")
    cluster.run(100)
    assert isinstance(client.results[0], r.Reserved)


def test_read_does_not_use_session_of_earlier_process():
    cluster = started()
    node = follower(cluster)
    old = Client(cluster, node)
    old.submit(c.Use(old.session.number, "secret"))
    cluster.run(100)
    cluster.crash(node)
    cluster.network.count_copies = lambda sender, to, message: (
        0 if sender == node and isinstance(message, Forward) else 1
    )
    cluster.start(node)
    new = Client(cluster, node)
    assert new.session.number == old.session.number
    new.read(queries.list_tube_used)
    assert cluster.run(2_000, lambda: new.results)
    assert new.results == ["default"]
    assert (
        cluster[node].machine.session(node, new.session.number) is not None
    )  # the state still contains the old session


def test_nodes_of_new_cluster_require_equal_configurations():
    cluster = SimCluster(3)
    cluster.start()
    hello = cluster[1].hello()
    assert hello.cluster_id == b""
    accepted = []
    refusal = cluster[2].handle_hello(
        msgspec.structs.replace(hello, voters=(1, 2, 3, 4)), lambda: accepted.append(True)
    )
    assert "the list must be the same on all nodes" in refusal.text
    assert accepted == []


def test_admission_to_bootstrapped_cluster():
    cluster = started()
    hello = cluster[1].hello()
    accepted = []

    def met(**changes) -> str | None:
        refusal = cluster[2].handle_hello(
            msgspec.structs.replace(hello, **changes), lambda: accepted.append(True)
        )
        return refusal.text if refusal is not None else None

    assert "is not a member of this cluster: add it with `raftd member add`" in met(
        node=4, cluster_id=b""
    )
    assert "another cluster with the same name" in met(cluster_id=b"x" * 16)
    assert "both nodes have the same id (2)" in met(node=2)
    assert "its disk was wiped or replaced" in met(directory_id=b"y" * 16)
    assert accepted == []
    # Its configuration file is old, which no longer matters.
    assert met(voters=(1, 9)) is None
    cluster.run(10)
    assert accepted == [True]
    # This node may not know recently added members.
    assert met(node=4, directory_id=b"z" * 16) is None
    assert 4 not in cluster[2].store.identity.peers


def test_r28_node_that_connects_before_it_is_member_is_recognized_by_its_disk():
    cluster = started()
    hello = msgspec.structs.replace(cluster[1].hello(), node=4, directory_id=b"z" * 16)
    node = cluster[follower(cluster)]
    assert node.handle_hello(hello, lambda: None) is None
    results: list[AdminResult] = []
    cluster[cluster.leader].administer(
        AddMember(4, MemberAddress("127.0.0.1", 7_004)), results.append
    )
    cluster.run(200)
    assert results == [DONE]
    assert node.store.identity.peers[4] == b"z" * 16
    refusal = node.handle_hello(
        msgspec.structs.replace(hello, directory_id=b"y" * 16), lambda: None
    )
    assert "its disk was wiped or replaced" in refusal.text


def test_long_frame_of_leader_does_not_cause_election():
    cluster = started()
    quiet = follower(cluster)
    cluster.network.count_copies = lambda sender, to, message: (
        0 if to == quiet and isinstance(message, AppendEntries) else 1
    )
    for _ in range(200):
        cluster[quiet].partial_message_received(cluster.leader)
        cluster.run(10)
    assert cluster[quiet].status()["role"] == "follower"


def test_first_put_of_new_cluster_uses_its_settings():
    cluster = SimCluster(1)
    cluster.config = msgspec.structs.replace(
        cluster.config, settings=c.Settings(200_000, SESSION_TIMEOUT_MS)
    )
    cluster.start()
    client = Client(cluster, 1)
    client.put(b"x" * 100_000)
    assert cluster.run(5_000, lambda: bool(client.results))
    assert client.results == [r.Inserted(1)]


# -- snapshots ----------------------------------------------------------------------------------


#: A snapshot after each kilobyte of log, and segments of the same size.
SMALL_LOGS = Limits(segment_bytes=1_000, snapshot_min_bytes=1_000, snapshot_factor=0)


def purge_beyond(cluster: SimCluster, away: int, writer: Client) -> None:
    """Put jobs with `writer` until no log contains the next entry for node `away`."""
    had = cluster[away].raft.log.last_index
    while cluster[cluster.leader].raft.log.offset <= had:
        writer.put(b"x" * 100)
        cluster.run(10)


def left_behind(cluster: SimCluster) -> tuple[int, int]:
    """Return a node that needs a snapshot, and another node.

    The first one is disconnected until the logs of the others no longer contain its next entry.
    """
    away = follower(cluster)
    other = cluster.leader
    cluster.partition({away}, {1, 2, 3} - {away})
    client = Client(cluster, other)
    had = cluster[away].raft.log.last_index
    for number in range(100):
        client.put(b"%d" % number * 100)
        cluster.run(10)
        if cluster[other].raft.log.offset > had:
            break
    assert cluster[other].raft.log.offset > had
    return away, other


def caught_up(cluster: SimCluster) -> None:
    cluster.heal()
    assert cluster.run(
        10_000, lambda: len({cluster[node].machine.applied_index for node in (1, 2, 3)}) == 1
    )
    assert len({cluster[node].machine.digest() for node in (1, 2, 3)}) == 1


def test_node_disconnected_for_too_long_installs_snapshot():
    cluster = started(limits=SMALL_LOGS)
    away, other = left_behind(cluster)
    caught_up(cluster)
    assert cluster[away].raft.log.offset == cluster[away].raft.snapshot.index
    assert cluster[away].status()["applied-index"] == cluster[other].status()["applied-index"]
    client = Client(cluster, away)
    client.put(b"and it serves")
    cluster.run(200)
    assert type(client.results[0]) is r.Inserted


def test_clients_of_node_that_installs_snapshot():
    """The outcome of commands that the snapshot covers is unknown.

    Waiting reserves continue to wait, and other commands are sent again.
    """
    cluster = started(limits=SMALL_LOGS)
    away = follower(cluster)
    waits, idle, unknown, later = (Client(cluster, away) for _ in range(4))
    for client in (waits, idle, unknown, later):
        client.submit(c.Watch(client.session.number, "jobs"))
        client.submit(c.Ignore(client.session.number, "default"))
    cluster.run(100)
    waits.reserve(None)
    cluster.run(100)
    others = {1, 2, 3} - {away}
    unknown.put(b"is it there?", "elsewhere")
    cluster.network.cut_off({(node, away) for node in others})  # it arrives, but the reply is lost
    cluster.run(2_000)
    assert unknown.results[2:] == []
    assert any(
        job.body == b"is it there?"
        for node in others
        for job in cluster[node].machine.jobs.values()
    )
    cluster.partition({away}, others)
    later.put(b"asked while alone", "elsewhere")
    writer = Client(cluster, cluster.leader)
    purge_beyond(cluster, away, writer)
    caught_up(cluster)
    cluster.run(500)
    assert unknown.lost
    assert not any(client.lost for client in (waits, idle, later))
    assert waits.results[2:] == []
    assert type(later.results[2]) is r.Inserted
    writer.put(b"for who waits", "jobs")
    cluster.run(500)
    assert type(waits.results[2]) is r.Reserved
    caught_up(cluster)


def test_gateway_closed_in_snapshot_reopens():
    cluster = started(limits=SMALL_LOGS)
    away = follower(cluster)
    client = Client(cluster, away)
    client.reserve(None)
    cluster.run(100)
    cluster.partition({away}, {1, 2, 3} - {away})
    cluster.run(SESSION_TIMEOUT_MS + 2_000)
    writer = Client(cluster, cluster.leader)
    purge_beyond(cluster, away, writer)
    caught_up(cluster)
    assert client.lost
    fresh = Client(cluster, away)
    fresh.reserve(0)
    cluster.run(500)
    assert type(fresh.results[0]) is r.Reserved


def test_applied_entries_are_read_from_disk():
    cluster = started(limits=Limits(segment_bytes=1_000, log_memory_bytes=500))
    away = follower(cluster)
    cluster.crash(away)
    client = Client(cluster, cluster.leader)
    for number in range(200):
        client.put(b"%d" % number * 30)
        cluster.run(5)
    cluster.run(500)
    log = cluster[cluster.leader].raft.log
    assert log.last_index - log.evicted_index < 50
    assert log.offset == 0
    cluster.start(away)
    caught_up(cluster)
    assert len(cluster[away].machine.jobs) == 200


def test_log_is_kept_during_snapshot_transfer():
    """A transfer completes even if the leader writes several snapshots in the meantime."""
    cluster = started(limits=msgspec.structs.replace(SMALL_LOGS, snapshot_chunk_bytes=100))
    leader, away = cluster.leader, follower(cluster)
    client = Client(cluster, leader)

    def another_generation() -> None:
        before = cluster[leader].raft.snapshot
        for _ in range(200):
            client.put(b"x" * 500)
            client.submit(c.Delete(client.session.number, len(client.results) // 2 + 1))
            cluster.run(20)
            if cluster[leader].raft.snapshot is not before:
                return
        raise AssertionError("no snapshot")

    cluster.crash(away)
    for _ in range(3):
        another_generation()
    # The first parts arrive and are acknowledged, then the transfer stalls.
    cluster.network.count_copies = lambda sender, to, message: (
        0 if isinstance(message, InstallSnapshot) and message.offset > 0 else 1
    )
    cluster.start(away)
    assert cluster.run(
        3_000,
        lambda: (
            (t := cluster[leader].raft.progress[away].transfer) is not None and bool(t.stored_bytes)
        ),
    )
    transfer = cluster[leader].raft.progress[away].transfer
    for _ in range(MAX_DEFERRED_PURGES):
        another_generation()
        cluster.run(100)
        assert cluster[leader].raft.progress[away].transfer is transfer
    for _ in range(3):
        another_generation()
        cluster.run(100)
    assert (
        cluster[leader].raft.progress[away].transfer is not transfer
    )  # the limit has been reached
    cluster.network.count_copies = None
    assert cluster.run(
        20_000, lambda: cluster[away].machine.applied_index == cluster[leader].machine.applied_index
    )


@pytest.mark.parametrize("asked", ["the leader", "another"])
def test_removed_leader_transfers_leadership_first_and_operator_receives_reply(asked):
    """The contacted node reports the result, even if it is the node being removed."""
    cluster = started()
    leader = cluster.leader
    node = leader if asked == "the leader" else follower(cluster)
    results: list[AdminResult] = []
    cluster[node].administer(RemoveMember(leader), results.append)
    assert cluster.run(1_000, lambda: bool(results))
    assert results == [DONE]
    assert leader not in cluster[node].raft.membership.members
    others = [other for other in cluster.config.voters if other != leader]
    assert any(cluster[other].raft.is_leader for other in others)


def test_r27_removed_learner_learns_of_its_removal_when_it_sends():
    """Seed 4001300: its connections remained open, so no Hello message was refused.

    Its clients then waited permanently.
    """
    cluster = started()
    removed: list[object] = []
    cluster.was_removed = removed.append
    results: list[AdminResult] = []
    cluster[cluster.leader].administer(AddMember(4, MemberAddress("sim", 4)), results.append)
    assert cluster.run(3_000, lambda: results == [DONE])
    cluster.network.count_copies = lambda sender, to, message: (
        0 if sender == 4 else 1
    )  # so it never catches up
    cluster.disks[4] = Disk()
    cluster.start(4)
    assert cluster.run(3_000, lambda: cluster[4].raft.leader == cluster.leader)
    cluster.network.count_copies = lambda sender, to, message: 0 if 4 in (sender, to) else 1
    cluster[cluster.leader].administer(RemoveMember(4), results.append)
    assert cluster.run(3_000, lambda: results == [DONE, DONE])
    cluster[cluster.leader].administer(
        TransferLeadership(follower(cluster)), results.append
    )  # the new leader does not know node 4
    assert cluster.run(3_000, lambda: results == [DONE, DONE, DONE])
    cluster.network.count_copies = None
    Client(cluster, 4).put(b"x")
    assert cluster.run(10_000, lambda: removed == [cluster.processes[4]])


def test_administrative_request_during_election_waits_for_leader():
    cluster = started()
    old = cluster.leader
    cluster.crash(old)
    asked = follower(cluster)
    cluster.run(200, lambda: cluster[asked].raft.leader == 0)
    cluster[asked].raft.leader = 0  # it has just lost its leader
    results: list[AdminResult] = []
    cluster[asked].administer(AddMember(9, MemberAddress("sim", 9)), results.append)
    assert results == []
    assert cluster.run(4_000, lambda: bool(results))
    assert results == [DONE]


def test_administrative_request_without_quorum_reports_missing_leader():
    cluster = started()
    asked = follower(cluster)
    for node in cluster.config.voters:
        if node != asked:
            cluster.crash(node)
    cluster.run(2_000)
    results: list[AdminResult] = []
    cluster[asked].administer(AddMember(9, MemberAddress("sim", 9)), results.append)
    cluster.run(4_000)
    assert results == []
    cluster.run(2_000)
    assert [result.outcome for result in results] == [AdminOutcome.NO_LEADER]


def test_r28_wiped_disk_is_refused_by_member_that_never_connected():
    cluster = started()
    cluster.run(500)
    directories = {
        node: process.store.identity.directory_id for node, process in cluster.processes.items()
    }
    assert [process.node.machine.directories for process in cluster.processes.values()] == [
        directories
    ] * 3
    store = cluster.processes[1].store
    # Like a node that was added later.
    store.identity = msgspec.structs.replace(store.identity, peers={})
    hello = msgspec.structs.replace(cluster[2].hello(), directory_id=b"another one 1234")
    refusal = cluster[1].handle_hello(hello, lambda: None)
    assert refusal is not None
    assert "its disk was wiped or replaced" in refusal.text
    assert cluster[1].handle_hello(cluster[2].hello(), lambda: None) is None


@pytest.mark.parametrize("entry_point", ["link_changed", "partial_message_received", "administer"])
def test_r35_exception_in_any_entry_point_stops_node(entry_point, monkeypatch):
    cluster = started()
    node = cluster[cluster.leader]

    def broken(*args: object) -> None:
        raise RuntimeError("a bug")

    if entry_point == "administer":
        monkeypatch.setattr(node._administration, "submit", broken)
        node.administer(RemoveMember(3), lambda reason: None)
    else:
        monkeypatch.setattr(node.raft, entry_point, broken)
        getattr(node, entry_point)(2)
    assert [str(error) for _, error in cluster.failures] == ["a bug"]


def test_deferred_sessions_take_turns_with_one_reply_each():
    budget = WorkBudget()
    gateway = Gateway(1, 1, 500, budget, COSTS, LIMITS)
    replies = []
    for name, count in [("a", 4), ("b", 2), ("c", 1)]:
        session = gateway.open_session(lambda: None)
        for _ in range(count):
            session.local(name.upper, lambda reply, index: replies.append(reply), units=1)
    for expected in ["AB", "CA", "BA", "A"]:
        replies.clear()
        budget.remaining = 2
        gateway.resume_sessions()
        assert "".join(replies) == expected
    assert not gateway.deferred


def test_clients_of_closed_gateway_are_notified_over_several_iterations():
    cluster = started()
    node = cluster[follower(cluster)]
    clients = [Client(cluster, node.config.node) for _ in range(1_000)]
    for client in clients:
        client.put(b"before")
    cluster.run(1_000)
    cluster[cluster.leader].raft.propose(
        [
            (
                EntryKind.BATCH,
                c.encode_payload(c.CloseGateway(node.config.node, node.gateway.incarnation)),
            )
        ]
    )
    cluster[cluster.leader].wake()
    assert cluster.run(1_000, lambda: any(client.lost for client in clients))
    results = [client.lost for client in clients]
    assert 0 < sum(results) <= LIMITS.reply_units // ABANDON_SESSION_UNITS + 1
    late = clients[-1]
    assert not late.lost
    late.put(b"to nobody")
    assert cluster.run(1_000, lambda: all(client.lost for client in clients))
    cluster.run(500)
    assert len(late.results) == 1
    assert node.machine.total_jobs == 1_000
    assert node.gateway.pending_bytes == 0
    assert node.machine.gateways[node.config.node].sessions == {}


def test_many_local_replies_do_not_delay_entries():
    cluster = started()
    node = cluster[follower(cluster)]
    answered: list[object] = []
    flood = Client(cluster, node.config.node)

    def more(result: object, index: int) -> None:
        answered.append(result)
        flood.session.local(lambda: None, more, LONG_REPLY_UNITS)

    for _ in range(500):
        flood.session.local(lambda: None, more, LONG_REPLY_UNITS)
    client = Client(cluster, node.config.node)
    client.put(b"and yet")
    client.read(queries.stats_tube("default"))
    assert cluster.run(1_000, lambda: len(client.results) == 2)
    assert len(answered) > 100
    flood.session.close()


def test_reads_of_closed_gateway_receive_no_reply():
    """They would run without a session, and so use the default tube."""
    cluster = started()
    away = follower(cluster)
    clients = [Client(cluster, away) for _ in range(200)]
    for client in clients:
        client.submit(c.Use(client.session.number, "mine"))
    cluster.run(500)
    cluster.partition({away}, set(cluster.config.voters) - {away})
    for client in clients:
        client.read(queries.list_tube_used)
    cluster.run(8_000)  # longer than the session timeout
    cluster.heal()
    assert cluster.run(5_000, lambda: all(client.lost for client in clients))
    assert {results for client in clients for results in client.results[1:]} <= {"mine"}


def test_r28_member_added_after_removal_is_recognized_by_its_disk():
    cluster = started()
    cluster.run(500)
    results: list[AdminResult] = []
    gone = follower(cluster)
    cluster[cluster.leader].administer(RemoveMember(gone), results.append)
    assert cluster.run(3_000, lambda: results == [DONE])
    cluster[cluster.leader].administer(AddMember(4, MemberAddress("sim", 4)), results.append)
    assert cluster.run(3_000, lambda: results == [DONE, DONE])
    cluster.disks[4] = Disk()
    cluster.start(4)
    assert cluster.run(
        5_000,
        lambda: all(
            4 in process.node.machine.directories for process in cluster.processes.values()
        ),
    )


def test_state_replaced_by_snapshot_is_freed_in_parts():
    cluster = started()
    client = Client(cluster, cluster.leader)
    for _ in range(20):
        client.submit(
            c.PutMany(client.session.number, "t", [operations.NewJob(1, 0, 60_000, b"x")] * 1_000)
        )
    node = cluster[follower(cluster)]
    assert cluster.run(20_000, lambda: len(node.machine.jobs) == 20_000)
    before = weakref.ref(node.machine)
    gc.collect()
    gc.disable()
    try:
        node._replica.replace(load(list(dump(node.machine))))
        assert before() is not None
        cluster.run(1_000)
        assert before() is None
    finally:
        gc.enable()
    assert len(node.machine.jobs) == 20_000


def test_loop_iteration_ends_when_entry_budget_is_exhausted():
    cluster = started()
    node = cluster[follower(cluster)]
    others = set(cluster.config.voters) - {node.config.node}
    client = Client(cluster, cluster.leader)
    cluster.partition({node.config.node}, others)
    for number in range(200):
        client.submit(
            c.PutMany(
                client.session.number, f"t{number}", [operations.NewJob(1, 0, 60_000, b"")] * 100
            )
        )
        cluster.run(2)
    assert cluster.run(2_000, lambda: len(client.results) == 200)
    turn, used = node._run_iteration, []

    def counted() -> None:
        before = node.budgets.entries.used
        turn()
        used.append(node.budgets.entries.used - before)

    node._run_iteration = counted
    cluster.heal()
    assert cluster.run(5_000, lambda: node.machine.total_jobs == 20_000)
    dearest = COSTS.command + 100 * COSTS.job
    assert (
        LIMITS.apply_units < max(used) <= LIMITS.apply_units + 20 * dearest
    )  # the maximum number in one batch


def test_tick_adds_no_iteration_to_a_scheduled_one():
    """Two full iterations without a poll between them would double the pause."""
    cluster = started()
    node = cluster[cluster.leader]
    node.wake()
    iterations = node.iterations
    for _ in range(POLL_TICKS):
        node.tick()
    assert node.iterations == iterations
    assert cluster.run(100, lambda: node.iterations > iterations)


def pipelined_watches(client: Client) -> None:
    """Return pipelined watches of the same tube, for which the node knows only an upper bound."""
    for _ in range(5_000):
        client.submit(c.Watch(client.session.number, "a"))
    for _ in range(200):
        client.reserve(0)


def reserves_of_a_long_watch_list(client: Client) -> None:
    for number in range(1_000):
        client.submit(c.Watch(client.session.number, f"t{number}"))
    client.cluster.run(2_000)
    for _ in range(300):
        client.reserve(0)


@pytest.mark.parametrize("ask", [pipelined_watches, reserves_of_a_long_watch_list])
def test_session_with_many_commands_does_not_delay_others(ask):
    """The session moves to the end of the queue when a batch is full."""
    cluster = started()
    node = cluster[follower(cluster)]
    greedy, other = Client(cluster, node.config.node), Client(cluster, node.config.node)
    ask(greedy)
    before = len(greedy.results)
    other.put(b"one job")
    assert cluster.run(500, lambda: len(other.results) == 1)
    assert cluster.run(20_000, lambda: not greedy.session.unanswered)
    assert len(greedy.results) > before


def test_command_of_batch_size_is_not_starved():
    """Other sessions always have commands before it. It must start the next batch."""
    gateway = Gateway(1, 1, 500, WorkBudget(), COSTS, LIMITS)
    first, large, second = (gateway.open_session(lambda: None) for _ in range(3))

    def ask(session) -> None:
        for _ in range(100):
            session.submit(c.Reserve(session.number, 0), lambda reply, index: None)

    ask(first)
    large.submit(
        c.PutMany(large.number, "t", [operations.NewJob(1, 0, 60_000, b"x")] * 1_000),
        lambda reply, index: None,
    )
    ask(second)
    for session in (first, second, first, second):
        gateway._make_batch(0)
        ask(session)
    assert not large.queued


@pytest.mark.parametrize("ask", [pipelined_watches, reserves_of_a_long_watch_list])
def test_batch_does_not_exceed_work_budget(ask, monkeypatch):
    cluster = started()
    node = cluster[cluster.leader]
    asked: list[int] = []
    apply_batch, charge = StateMachine._apply_batch, StateMachine.charge_to_batch

    def counted(machine: StateMachine, batch: c.Batch) -> None:
        asked.append(0)
        apply_batch(machine, batch)

    def charged(machine: StateMachine, units: int) -> None:
        asked[-1] += units
        charge(machine, units)

    monkeypatch.setattr(StateMachine, "_apply_batch", counted)
    monkeypatch.setattr(StateMachine, "charge_to_batch", charged)
    client = Client(cluster, node.config.node)
    ask(client)
    for id in range(300):
        client.submit(c.Kick(client.session.number, 5))
        client.submit(c.ReserveJob(client.session.number, id))
    assert cluster.run(30_000, lambda: not client.session.unanswered)
    assert 0 < max(asked) <= COSTS.commands


@pytest.mark.extended
def test_many_clients_that_stop_waiting_do_not_create_expensive_entry():
    """Each reserve waits on a thousand tubes, so the touch that ends the wait is expensive."""
    cluster = started()
    node = cluster[cluster.leader]
    clients = [Client(cluster, node.config.node) for _ in range(80)]
    for client in clients:
        for number in range(1_000):
            client.submit(c.Watch(client.session.number, f"t{number}"))
        client.reserve(None)
    assert cluster.run(
        30_000, lambda: node.machine.gateways[node.config.node].waiting == len(clients)
    )
    apply, units = node.machine.apply, []

    def counted(*entry) -> object:
        before = node.machine.work_units
        effects = apply(*entry)
        units.append(node.machine.work_units - before)
        return effects

    node.machine.apply = counted
    for client in clients:
        client.session.stop_waiting()
    assert cluster.run(2_000, lambda: not any(client.session.unanswered for client in clients))
    assert 0 < max(units) <= COSTS.entry


def test_only_applied_entries_count_towards_next_snapshot():
    """An iteration that ends early counts only the entries that it has applied."""
    cluster = started(limits=Limits(apply_units=50))
    node = cluster[cluster.leader]
    counted = 0
    applied = node.compaction.applied

    def count(entries) -> None:
        nonlocal counted
        counted += len(list(entries))
        applied(entries)

    node.compaction.applied = count
    before = node.machine.applied_index
    client = Client(cluster, cluster.leader)
    for number in range(100):
        client.put(b"job %d" % number)
        cluster.run(0.5)
    assert cluster.run(5_000, lambda: len(client.results) == 100)
    assert counted == node.machine.applied_index - before
