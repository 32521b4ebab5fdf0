"""Log compaction on real nodes: the forked child process, disk usage, restarts, and snapshots for
nodes that were stopped."""

import os
import signal
from contextlib import suppress
from pathlib import Path

import pytest

from raftd.common.errors import LocalError
from raftd.lab.bench.capacity import measure_disk
from raftd.testing.local_cluster import wait_for
from tests.clusters.harness import LineClient, ProcessCluster

pytestmark = [pytest.mark.extended, pytest.mark.slow]

BOUND = 1 << 20


def put_many(client: LineClient, count: int, size: int) -> list[int]:
    """Put jobs in pipelined batches."""
    ids = []
    for start in range(0, count, 50):
        bodies = [b"%d " % number + b"x" * size for number in range(start, min(count, start + 50))]
        client.send(b"".join(b"put 0 0 60 %d\r\n%b\r\n" % (len(body), body) for body in bodies))
        ids += [int(client.read_line().split()[1]) for _ in bodies]
    return ids


def delete_many(client: LineClient, ids: list[int]) -> None:
    for start in range(0, len(ids), 50):
        batch = ids[start : start + 50]
        client.send(b"".join(b"delete %d\r\n" % id for id in batch))
        assert {client.read_line() for _ in batch} == {b"DELETED"}


def read_log(cluster: ProcessCluster, node: int) -> str:
    return cluster.running[node].log.read_text()


def test_disk_usage_is_bounded_and_a_restart_loads_the_snapshot(tmp_path, capsys):
    with ProcessCluster(tmp_path, 1, snapshot_log_bytes=BOUND) as cluster:
        client = cluster.client(1)
        kept = put_many(client, 20, 1_000)
        largest = 0
        for _ in range(20):
            delete_many(client, put_many(client, 100, 10_000))
            largest = max(largest, measure_disk(tmp_path / "data"))
        # Entries that arrive while a snapshot is written exceed the limit, and remain until two
        # more snapshots are written. Measure under a light load that still causes snapshots.
        wait_for(
            lambda: (
                client.delete(client.put(bytes(10_000)))
                and measure_disk(tmp_path / "data") < 6 * BOUND
            ),
            description="a small data directory",
        )
        client.close()
        cluster.kill(1)
        cluster.start(1)
        client_after_restart = cluster.client(1)
        # the reply means that all earlier entries are applied
        client_after_restart.put(b"one more")
        stats = client_after_restart.stats()
        assert stats["current-jobs-ready"] == "21"
        assert int(stats["total-jobs"]) > 2_020
        reserved = [client_after_restart.reserve(0)[0] for _ in kept]
        assert reserved == kept
        assert "found a snapshot of the state" in read_log(cluster, 1)
    with capsys.disabled():
        print(
            f"\n  20 MB of jobs put and deleted: the data directory had up to {largest / 1e6:.1f} "
            "MB"
        )


def test_node_without_the_needed_log_entries_receives_a_snapshot(tmp_path):
    with ProcessCluster(tmp_path, 3, snapshot_log_bytes=BOUND) as cluster:
        stopped = next(node for node in cluster.nodes if node != cluster.leader())
        first = put_many(cluster.client(stopped), 10, 100)
        cluster.kill(stopped)
        client = cluster.client(cluster.leader())
        later = put_many(client, 300, 10_000)
        deleted: list[int] = []

        def fill_log() -> bool:
            """All entries that arrive while a snapshot is written cause only one more."""
            delete_many(client, ids := put_many(client, 300, 10_000))
            deleted.extend(ids)
            return read_log(cluster, cluster.leader()).count("wrote a snapshot of the state") >= 3

        wait_for(fill_log, description="snapshots")
        cluster.start(stopped)
        applied = int(client.stats()["applied-index"])
        wait_for(
            lambda: int((cluster.stats(stopped) or {}).get("applied-index", 0)) >= applied,
            description="the node catching up",
        )
        assert "loading snapshot" in read_log(cluster, stopped)
        client_of_stopped = cluster.client(stopped)
        stats = client_of_stopped.stats()
        assert (stats["current-jobs-ready"], stats["total-jobs"]) == (
            str(len(first) + len(later)),
            str(len(first) + len(later) + len(deleted)),
        )
        assert client_of_stopped.reserve(0)[0] == first[0]
        # the node can start from the snapshot that it received
        client_of_stopped.close()
        for node in cluster.nodes:
            cluster.kill(node)
        cluster.start(stopped)
        cluster.start(next(node for node in cluster.nodes if node != stopped))
        assert cluster.client(stopped).reserve(5)[0] == first[0]


def find_children(pid: int) -> list[int]:
    return [int(child) for child in Path(f"/proc/{pid}/task/{pid}/children").read_text().split()]


def test_killed_snapshot_process_causes_a_warning_and_an_orphaned_one_exits(tmp_path):
    with ProcessCluster(tmp_path, 1, snapshot_log_bytes=BOUND, max_job_size=4 << 20) as cluster:
        node = cluster.running[1]
        client = cluster.client(1)
        put_many(client, 20, 1 << 20)  # so that writing a snapshot takes some time

        def start_snapshot_process() -> int:
            put_many(client, 2, 1 << 20)
            return next(iter(find_children(node.process.pid)), 0)

        def is_warning_logged() -> bool:
            with suppress(ProcessLookupError):  # it has just ended
                os.kill(
                    wait_for(start_snapshot_process, description="a snapshot process"),
                    signal.SIGKILL,
                )
            with suppress(LocalError):
                return wait_for(
                    lambda: "failed to write a snapshot" in read_log(cluster, 1), timeout_s=2
                )
            return False

        wait_for(is_warning_logged, description="a warning")
        assert client.put(b"on") > 20
        child = wait_for(start_snapshot_process, description="another snapshot process")
        cluster.kill(1)
        wait_for(
            lambda: not Path(f"/proc/{child}").exists() or _is_zombie(child),
            description="the end of the snapshot process",
        )
        cluster.start(1)
        # the reply means that all earlier entries are applied
        last = cluster.client(1).put(b"after that")
        assert int(cluster.read_stats(1)["current-jobs-ready"]) == last


def _is_zombie(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] == "Z"
    except OSError:
        return True
