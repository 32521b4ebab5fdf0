"""Real nodes on small file systems: they reject puts before the disk is full, and recover if it
becomes full."""

import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, closing, suppress
from http.client import HTTPConnection
from pathlib import Path

import pytest

from raftd.client import Client, TubeFull
from raftd.testing.local_cluster import wait_for
from tests.clusters.harness import Closed, LineClient, ProcessCluster
from tests.clusters.storage.harness import MEBI, get_free_bytes, mount_small_disk
from tests.packages.cli.harness import run
from tests.packages.work.harness import Workers

pytestmark = [pytest.mark.extended, pytest.mark.slow]

BODY = b"x" * 20_000
#: Number of jobs that remain when the others are deleted.
KEPT = 50
FULL = "the disk is full"


@pytest.fixture
def small_disks(tmp_path) -> Iterator[list[Path]]:
    """Mount file systems of 32 MiB as the data directories of three nodes."""
    with ExitStack() as stack:
        yield [stack.enter_context(mount_small_disk(tmp_path / "data" / node)) for node in "123"]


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


def read_readiness(cluster: ProcessCluster, node: int) -> str:
    """Return "ready", the node's reason why it is not, or "" if it does not reply."""
    try:
        with closing(HTTPConnection(*cluster.address(node, "http"), timeout=5)) as connection:
            connection.request("GET", "/readyz")
            response = connection.getresponse()
            return "ready" if response.status == 200 else response.read().decode()
    except OSError:
        return ""


def wait_for_readiness(cluster: ProcessCluster, node: int, text: str) -> None:
    def has_text() -> bool:
        cluster.check()
        readiness = read_readiness(cluster, node)
        return readiness == text if text == "ready" else text in readiness

    wait_for(has_text, 60, f"node {node} reports {text!r}")


@pytest.fixture
def workers(tmp_path) -> Iterator[Workers]:
    with closing(Workers(tmp_path, "", "default")) as workers:
        yield workers


def make_url(cluster: ProcessCluster, *nodes: int) -> str:
    return "raftd://" + ",".join("{}:{}".format(*cluster.address(n, "client")) for n in nodes)


def run_job(workers: Workers, url: str, text: str) -> None:
    """Run a job. Puts are accepted again only some time after a node has become ready."""

    def try_put() -> bool:
        with suppress(TubeFull):
            return bool(client.put("default", text))
        return False

    with Client(url, timeout=60) as client:
        wait_for(try_put, 60, "a put once there is space")
    workers.wait_for(f"done {text}")


@pytest.mark.load
def test_node_starts_on_a_disk_that_another_program_has_filled(tmp_path, small_disks, workers):
    with ProcessCluster(tmp_path, 1, snapshot_log_bytes=MEBI, min_free_disk_bytes=0) as cluster:
        client = cluster.client(1)
        ids = [client.put(b"job %d" % number, delay=600) for number in range(100)]
        workers.url = make_url(cluster, 1)
        workers.start("tasks:work")
        run_job(workers, workers.url, "before")
        ballast = small_disks[0] / "ballast"
        with ballast.open("wb", buffering=0) as file, suppress(OSError):
            while True:
                file.write(bytes(MEBI))
        with pytest.raises(Closed):
            delete_until_closed(client)
        # The node exits only if a write fails before it has measured the free space again.
        process = cluster.running[1].process
        wait_for(lambda: process.poll() is not None or FULL in read_readiness(cluster, 1))
        assert process.poll() in (None, 70)
        cluster.kill(1)
        cluster.start(1)
        wait_for_readiness(cluster, 1, FULL)
        ballast.unlink()
        wait_for_readiness(cluster, 1, "ready")
        run_job(workers, workers.url, "after")
        client_after_restart = cluster.client(1)
        assert all(client_after_restart.reserve_and_delete(id) for id in ids)


@pytest.mark.load
@pytest.mark.parametrize("remedy", ["delete jobs", "add space"])
def test_full_node_stays_up_and_catches_up(tmp_path, workers, remedy):
    """The jobs that remain need much more space than the node has left."""
    settings = {"snapshot_log_bytes": 4 * MEBI, "min_free_disk_bytes": 8 * MEBI}
    with (
        mount_small_disk(tmp_path / "data" / "3") as disk,
        ProcessCluster(tmp_path, 3, **settings) as cluster,
    ):
        cluster.wait_for_followers()
        workers.url = make_url(cluster, 3)
        workers.start("tasks:work")
        run_job(workers, workers.url, "before")
        with Client(make_url(cluster, 1, 2), timeout=60) as client:
            bodies = [bytes([number]) * (MEBI // 4) for number in range(160)]
            kept = {client.put("kept", body): body for body in bodies[:40]}
            for body in bodies[40:]:
                client.put("backlog", body)
        wait_for_readiness(cluster, 3, FULL)
        wait_for(lambda: "node 3 is not ready: its disk is full" in read_status(cluster))
        run_job(workers, make_url(cluster, 3, 2), "while full")
        cluster.kill(3)
        cluster.start(3)
        wait_for_readiness(cluster, 3, FULL)

        if remedy == "delete jobs":
            cleared = run("tube", "clear", "backlog", "ready", "--url", make_url(cluster, 3, 1))
            assert cleared.returncode == 0, cleared.stderr
            wait_for_readiness(cluster, 3, "ready")
            cluster.kill(1)
        else:
            cluster.kill(1)  # commits now wait for node 3
            subprocess.run(["mount", "-o", "remount,size=128m", str(disk)], check=True)
            wait_for_readiness(cluster, 3, "ready")
        run_job(workers, make_url(cluster, 3), "after")
        with Client(make_url(cluster, 3), timeout=60) as client:
            assert all(client.peek(id).body == body for id, body in kept.items())
        assert "damaged" not in cluster.log(3)


def read_status(cluster: ProcessCluster) -> str:
    result = run("status", "--config", str(cluster.config))
    return " ".join((result.stdout + result.stderr).split())
