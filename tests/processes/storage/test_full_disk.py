"""Real nodes on small file systems: they reject puts before the disk is full, and stop safely if it
becomes full."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from raftd.testing.local_cluster import wait_for
from tests.processes.harness import Closed, LineClient, ProcessCluster
from tests.processes.storage.harness import MEBI, get_free_bytes

BODY = b"x" * 20_000
#: Number of jobs that remain when the others are deleted.
KEPT = 50


@pytest.fixture
def small_disks(tmp_path) -> Iterator[list[Path]]:
    """Mount file systems of 32 MiB as the data directories of three nodes."""
    directories = []
    try:
        for node in (1, 2, 3):
            directory = tmp_path / "data" / str(node)
            directory.mkdir(parents=True)
            mounted = subprocess.run(
                ["mount", "-t", "tmpfs", "-o", "size=32m", "none", str(directory)],
                capture_output=True,
                text=True,
            )
            if mounted.returncode:
                pytest.skip(f"a small file system cannot be mounted here: {mounted.stderr.strip()}")
            directories.append(directory)
        yield directories
    finally:
        for directory in directories:
            subprocess.run(["umount", "--lazy", str(directory)], check=True)


def fill(client: LineClient, max_jobs: int) -> tuple[list[int], bytes]:
    """Put up to `max_jobs` jobs until one is rejected. Return the ids of the inserted jobs and the
    error."""
    ids = []
    for _ in range(max_jobs // 20):
        client.send((b"put 0 0 600 %d\r\n%b\r\n" % (len(BODY), BODY)) * 20)
        replies = [client.read_line() for _ in range(20)]
        ids += [int(reply.split()[1]) for reply in replies if reply.startswith(b"INSERTED ")]
        errors = [reply for reply in replies if not reply.startswith(b"INSERTED ")]
        if errors:
            assert set(errors) == {b"OUT_OF_MEMORY"}
            return ids, errors[0]
    return ids, b""


def are_all_puts_rejected(clients: list[LineClient], ids: list[int]) -> bool:
    """Put twenty jobs through each client, and add the ids of inserted jobs to `ids`. Return
    whether all were rejected."""
    inserted = [id for client in clients for id in fill(client, 20)[0]]
    ids += inserted
    return not inserted


def test_puts_are_rejected_before_the_disk_is_full(tmp_path, small_disks, capsys):
    with ProcessCluster(
        tmp_path, 3, snapshot_log_bytes=MEBI, min_free_disk_bytes=8 * MEBI
    ) as cluster:
        cluster.leader()
        client = cluster.client(1)
        ids, error = fill(client, 3_000)
        assert error == b"OUT_OF_MEMORY"
        min_free_bytes = min(map(get_free_bytes, small_disks))
        assert min_free_bytes > 0
        cluster.check()  # no node has exited
        assert any("disk space is low" in cluster.log(node) for node in cluster.nodes)
        client_of_node_2 = cluster.client(2)
        wait_for(
            lambda: int(client_of_node_2.stats()["current-jobs-ready"]) == len(ids),
            description="all acknowledged jobs at node 2",
        )
        # Each node rejects puts, but accepts the commands that free space. A snapshot can free some
        # space of the log again; the next puts use it, and each time there is less.
        others = [client_of_node_2, cluster.client(3)]
        wait_for(
            lambda: are_all_puts_rejected(others, ids),
            description="rejected puts at both other nodes",
        )
        # Keep few jobs: the next snapshot must fit on the disk together with the last one.
        kept = ids[-KEPT:]
        delete_jobs(others[0], ids[:-KEPT:2])
        delete_jobs(others[1], ids[1:-KEPT:2])

        def is_inserted() -> bool:
            reply = client.ask(b"put 0 0 600 1\r\nx")
            assert reply == b"OUT_OF_MEMORY" or reply.startswith(b"INSERTED ")
            kept.extend(map(int, reply.split()[1:]))
            return reply != b"OUT_OF_MEMORY"

        wait_for(is_inserted, 60, "a put once there is space")
        cluster.check()
        client_of_node_3 = cluster.client(3)
        assert all(client_of_node_3.reserve_and_delete(id) for id in kept)
    with capsys.disabled():
        print(
            f"\n  {len(ids)} jobs of {len(BODY)} bytes on 32 MiB; {min_free_bytes / MEBI:.1f} MiB "
            "were free when puts were rejected"
        )


def delete_jobs(client: LineClient, ids: list[int]) -> None:
    client.send(b"".join(b"delete %d\r\n" % id for id in ids))
    assert {client.read_line() for _ in ids} == {b"DELETED"}


def delete_until_closed(client: LineClient) -> None:
    while True:
        client.send(b"delete 999999\r\n" * 50)
        assert {client.read_line() for _ in range(50)} == {b"NOT_FOUND"}


def test_full_disk_stops_the_node_without_losing_jobs(tmp_path, small_disks):
    with ProcessCluster(tmp_path, 1, snapshot_log_bytes=MEBI, min_free_disk_bytes=0) as cluster:
        client = cluster.client(1)
        ids = [client.put(b"job %d" % number) for number in range(100)]
        ballast = small_disks[0] / "ballast"
        with ballast.open("wb", buffering=0) as file:  # a file of another program
            while True:
                try:
                    file.write(bytes(MEBI))
                except OSError:
                    break
        with pytest.raises(Closed):
            delete_until_closed(client)
        node = cluster.running[1]
        assert node.process.wait(timeout=30) == 70
        assert "No space left on device" in cluster.log(1)
        ballast.unlink()
        cluster.start(1)
        client_after_restart = cluster.client(1)
        assert all(client_after_restart.reserve_and_delete(id) for id in ids)
