"""A node repairs its damaged body files with the copies of other nodes."""

import errno
from zlib import crc32

import pytest

from raftd.protocol.schema import replies as r
from raftd.server.jobs.model.job import JobState, StoredBody
from raftd.server.jobs.snapshot.read import load
from raftd.server.jobs.snapshot.write import dump
from tests.packages.server.node.bodies.harness import (
    BODY_BYTES,
    body,
    damage,
    delete,
    expected,
    files,
    reserve_all,
    restart,
    with_backlog,
)
from tests.packages.server.node.harness import Client, follower


@pytest.mark.parametrize("is_removed", [False, True])
def test_job_is_served_from_another_node_and_the_file_is_replaced(is_removed):
    log: list[str] = []
    cluster = with_backlog(40, log=log)
    node = follower(cluster)
    path = damage(cluster, node, 3)
    if is_removed:
        cluster.disks[node].remove(path)
    assert reserve_all(cluster, node) == expected(range(1, 41))
    cluster.run(1_000)
    assert sum(f"{path} is damaged" in line for line in log) == 1
    assert path not in files(cluster, node)
    assert cluster[node].store.bodies.damage_count == 1

    cluster.crash(node)
    cluster.start(node)
    cluster.run(1_000)
    assert reserve_all(cluster, node) == expected(range(1, 41))
    assert cluster[node].store.bodies.damage_count == 0


def test_file_stays_until_its_job_without_an_intact_copy_is_deleted():
    log: list[str] = []
    cluster = with_backlog(40, nodes=1, log=log)
    path = damage(cluster, 1, 1)
    Client(cluster, 1).reserve()
    cluster.run(10_000)
    assert sum("no connected node has an intact copy of job 1 " in line for line in log) == 1
    restart(cluster, 1)
    assert cluster[1].repair.lost_ids == [1]
    assert path in files(cluster, 1)

    delete(cluster, [1])
    assert cluster.run(3_000, lambda: path not in files(cluster, 1))
    assert all(name.endswith(".bodies") for name in files(cluster, 1))
    assert cluster[1].repair.lost_ids == []
    assert reserve_all(cluster, 1) == expected(range(2, 41))


@pytest.mark.parametrize("missing_bytes", [1, None])
def test_nodes_start_with_different_short_or_missing_files_and_repair_them(missing_bytes):
    cluster = with_backlog(40)
    paths = {node: damage(cluster, node, id) for node, id in [(1, 3), (2, 15)]}
    for node in 1, 2, 3:
        cluster.crash(node)
    for node, path in paths.items():
        disk = cluster.disks[node]
        disk.cut_off(path, disk.size(path) - missing_bytes if missing_bytes else 0)
    cluster.start(1, 2)
    cluster.run(5_000)
    for node, path in paths.items():
        assert not cluster[node].store.bodies.damaged
        assert path not in files(cluster, node)
    restart(cluster, 1, 2)
    for node in paths:
        assert reserve_all(cluster, node) == expected(range(1, 41))
        assert cluster[node].store.bodies.damage_count == 0


def test_single_node_with_a_missing_file_recovers_its_jobs_when_the_file_is_put_back():
    cluster = with_backlog(40, nodes=1)
    disk, path = cluster.disks[1], damage(cluster, 1, 1)
    cluster.crash(1)
    disk.flip_bit(path, 7)
    image = disk.files.pop(path)
    cluster.start(1)
    cluster.run(2_000)
    assert cluster[1].repair.lost_ids[:2] == [1, 2]

    disk.files[path] = image
    assert cluster.run(5_000, lambda: not cluster[1].repair.lost_ids)
    assert reserve_all(cluster, 1) == expected(range(1, 41))


@pytest.mark.parametrize("code", [errno.EMFILE, errno.ENOMEM])
def test_temporary_error_is_retried_and_is_not_damage(code, monkeypatch):
    log: list[str] = []
    cluster = with_backlog(40, nodes=1, log=log)
    client = Client(cluster, 1)

    def fail(path, offset, size):
        raise OSError(code, "no resources")

    with monkeypatch.context() as patch:
        patch.setattr(cluster.disks[1], "read_at", fail)
        client.reserve()
        cluster[1].scrub.start()
        cluster.run(5_000)
    assert sum("no resources; retrying" in line for line in log) == 1
    assert cluster.run(2_000, lambda: client.results and not cluster[1].scrub.report().is_running)
    assert client.results[0].body == body(1)
    assert cluster[1].store.bodies.damage_count == 0


def test_bad_sector_costs_only_the_jobs_in_it(monkeypatch):
    cluster = with_backlog(40, nodes=1)
    disk, bad_path = cluster.disks[1], damage(cluster, 1, 1)
    disk.flip_bit(bad_path, 7)
    read_at = disk.read_at

    def read(path, offset, size):
        if path == bad_path and offset < 8_192 and offset + size > 4_096:
            raise OSError(errno.EIO, "bad sector")
        return read_at(path, offset, size)

    monkeypatch.setattr(disk, "read_at", read)
    cluster[1].scrub.start()
    assert cluster.run(3_000, lambda: not cluster[1].scrub.report().is_running)
    assert cluster[1].repair.lost_ids == [5, 6, 7, 8, 9]


def test_node_that_is_cut_off_does_not_give_up_on_a_job():
    cluster = with_backlog(40)
    node = follower(cluster)
    damage(cluster, node, 1)
    found = []
    cluster.partition({node}, {1, 2, 3} - {node})
    cluster[node].body_copies.load(1, cluster[node].machine.jobs[1].body, found.append)
    assert not cluster.run(4_000, lambda: bool(found))
    cluster.heal()
    assert cluster.run(4_000, lambda: found == [body(1)])


def test_peer_that_does_not_reply_delays_only_the_first_job():
    cluster = with_backlog(40)
    silent = follower(cluster)
    for node in {1, 2, 3} - {silent}:
        for id in 1, 2, 3:
            damage(cluster, node, id)
    cluster.processes[silent].stop()
    client = Client(cluster, cluster.leader)
    client.reserve()
    assert cluster.run(4_000, lambda: bool(client.results))
    assert client.results == [r.Reserved(4, body(4), 4)]
    assert cluster[cluster.leader].machine.jobs[3].state is JobState.BURIED


def test_search_in_progress_does_not_return_the_old_body_of_a_replaced_job():
    cluster = with_backlog(10)
    node, found = cluster[1], []
    old, new = node.machine.jobs[1].body, node.machine.jobs[2].body
    for wanted in old, new, old:
        node.body_copies.search(1, wanted, found.append)
    assert cluster.run(100, lambda: bool(found))
    assert found == [body(1), None, body(1)]


def test_job_that_is_deleted_during_a_repair_does_not_cost_the_others_their_file():
    cluster = with_backlog(10, nodes=1)
    bodies = cluster[1].store.bodies
    bodies._reader.stall()
    bodies.mark_damaged(cluster[1].machine.jobs[1].body.file)
    assert cluster.run(100, lambda: bool(cluster[1].body_copies.reader.files_in_use))
    delete(cluster, [2])
    bodies._reader.resume()
    cluster.run(100)
    assert not cluster.failures
    assert reserve_all(cluster, 1) == expected([1, *range(3, 11)])


def test_only_intact_own_bodies_replace_those_in_a_damaged_file_of_the_leader():
    node = with_backlog(23, nodes=1)[1]
    own, received = node.machine.jobs, load(dump(node.machine))
    node.machine.bodies.move(own[23], body(23))
    in_file = {id: StoredBody(77, id * BODY_BYTES, BODY_BYTES, crc32(body(id))) for id in own}
    in_file[16].crc += 1  # the job has been replaced
    for id, stored in in_file.items():
        received.bodies.move(received.jobs[id], stored)
    node.store.bodies.damaged |= {77, own[1].body.file}
    node.repair.keep_own_copies(received)
    found = [received.jobs[id].body for id in (1, 15, 16, 23)]
    assert found == [in_file[1], own[15].body, in_file[16], body(23)]
