"""Nodes that are killed or stopped under load: no acknowledged job is lost."""

import threading
import time

import pytest

from raftd.server.storage import segment_format
from raftd.testing.local_cluster import wait_for
from tests.clusters.harness import Closed, LineClient, ProcessCluster
from tests.support.line_workload import LineWorkload

pytestmark = [pytest.mark.extended, pytest.mark.slow, pytest.mark.timed]

PUT_GAP_S = 2.0


@pytest.mark.load
def test_no_job_is_lost_when_the_leader_is_killed_under_load(tmp_path, capsys):
    gaps = []
    with ProcessCluster(tmp_path, 3) as cluster:
        cluster.leader()
        load = LineWorkload(
            [cluster.line_address(node) for node in cluster.nodes], producers=8, workers=8
        )
        load.start()
        for _ in range(3):
            time.sleep(2)  # load with three nodes
            leader = cluster.leader()
            killed = time.monotonic()
            cluster.kill(leader)
            time.sleep(2.5)  # load with two nodes, long enough to detect a gap over the limit
            gaps.append(load.longest_gap_s(killed, time.monotonic()))
            cluster.start(leader)
            cluster.client(leader).close()
        load.finish()
        missing = load.missing()
        states = [cluster.read_stats(node) for node in cluster.nodes]
    with capsys.disabled():
        doubled = load.count_duplicates()
        print(
            f"\n  leader killed 3 times: {len(load.acknowledged)} jobs acknowledged, "
            f"{len(missing)} lost, {doubled} deleted twice, "
            f"longest put gaps {', '.join(f'{gap:.2f} s' for gap in gaps)}"
        )
    assert not missing
    assert len(load.acknowledged) > 100
    assert doubled == 0
    assert all(int(state["total-jobs"]) >= len(load.acknowledged) for state in states)
    assert max(gaps) <= PUT_GAP_S


@pytest.mark.load
def test_acknowledged_jobs_survive_the_failure_of_all_nodes(tmp_path, capsys):
    with ProcessCluster(tmp_path, 3) as cluster:
        cluster.leader()
        load = LineWorkload(
            [cluster.line_address(node) for node in cluster.nodes], producers=8, workers=0
        )
        load.start()
        time.sleep(1)  # load
        load.stop_putting()  # producers end at their next error or reply
        for node in cluster.nodes:
            cluster.running[node].process.kill()
        for node in cluster.nodes:
            cluster.kill(node)
        load.finish_putting()
        for node in cluster.nodes:
            cluster.start(node)
        cluster.leader()
        reserved = {}
        for node in cluster.nodes:
            client = cluster.client(node)
            while (job := client.reserve(0)) is not None:
                assert job[0] not in reserved, "a job was reserved twice"
                reserved[job[0]] = job[1]
            stats = client.stats()
            assert int(stats["total-jobs"]) == len(reserved) >= len(load.acknowledged)
            assert stats["job-timeouts"] == "0"
            client.close()
            # a closed connection releases its jobs at once, so the next node can reserve them
            wait_for(
                lambda node=node, count=len(reserved): (
                    cluster.read_stats(node)["current-jobs-ready"] == str(count)
                ),
                description="the release of the jobs",
            )
            if node != cluster.nodes[-1]:
                reserved.clear()
    with capsys.disabled():
        print(
            f"\n  all killed at once: {len(load.acknowledged)} jobs acknowledged, {len(reserved)} "
            "found afterwards"
        )
    assert set(load.acknowledged) <= set(reserved.values())


@pytest.mark.load
def test_cluster_of_13_nodes_elects_a_leader_and_serves_jobs(tmp_path):
    with ProcessCluster(tmp_path, 13, election_timeout_ms=1000, heartbeat_ms=100) as cluster:
        leader = cluster.leader()
        other = next(node for node in cluster.nodes if node != leader)
        client = cluster.client(other)
        id = client.put(b"hello")
        worker = cluster.client(cluster.nodes[-1])
        assert worker.reserve(5) == (id, b"hello")
        assert worker.delete(id)
        assert client.stats()["nodes"] == "13"


def count_fsyncs(cluster: ProcessCluster, node: int) -> int:
    """Return the number of batches in the node's log: each is one write and one fdatasync."""
    batches = 0
    for path in sorted((cluster.directory / "data" / str(node) / "log").glob("*.log")):
        data = path.read_bytes()
        segment_id = bytes.fromhex(path.stem.split("-")[1])
        offset = segment_format.SEGMENT_HEADER_BYTES
        while (header := segment_format.read_batch_header(data, segment_id, offset)) is not None:
            batches += 1
            offset = header[0]
    return batches


@pytest.mark.load
def test_each_node_stores_many_puts_with_one_fsync(tmp_path, capsys):
    with ProcessCluster(tmp_path, 3) as cluster:
        cluster.leader()
        puts, fsyncs = count_puts_and_fsyncs(cluster)
    with capsys.disabled():
        print(
            f"\n  64 closed-loop connections on three nodes: {puts} puts, up to {fsyncs} fsyncs of "
            f"a node, {puts / fsyncs:.1f} puts each"
        )
    assert puts / fsyncs >= 4


def count_puts_and_fsyncs(cluster: ProcessCluster) -> tuple[int, int]:
    """Put jobs with 64 clients for four seconds. Return their number, and a node's most fsyncs."""
    before = {node: count_fsyncs(cluster, node) for node in cluster.nodes}
    stop = threading.Event()
    counts = []

    def produce(node: int) -> None:
        client, count = cluster.client(node), 0
        while not stop.is_set():
            client.put(b"x" * 200)
            count += 1
        counts.append(count)

    threads = [
        threading.Thread(target=produce, args=(cluster.nodes[number % 3],)) for number in range(64)
    ]
    for thread in threads:
        thread.start()
    time.sleep(4)  # load
    stop.set()
    for thread in threads:
        thread.join(timeout=30)
    assert len(counts) == 64
    return sum(counts), max(count_fsyncs(cluster, node) - before[node] for node in before)


def test_without_a_quorum_puts_wait_and_stats_work(tmp_path):
    with ProcessCluster(tmp_path, 3) as cluster:
        leader = cluster.leader()
        others = [node for node in cluster.nodes if node != leader]
        client = cluster.client(leader)
        client.put(b"before")
        for node in others:
            cluster.kill(node)
        client.send(b"put 0 0 60 5\r\nafter\r\n")
        wait_for(
            lambda: (stats := cluster.stats(leader)) and stats["leader"] == "0",
            description="stats of a node that knows no leader",
        )
        for node in others:
            cluster.start(node)
        assert client.read_line() == b"INSERTED 2"
        assert client.stats()["current-jobs-ready"] == "2"


def test_reservations_survive_a_new_leader_and_end_with_the_connection(tmp_path):
    with ProcessCluster(tmp_path, 3) as cluster:
        leader = cluster.leader()
        one, two = (node for node in cluster.nodes if node != leader)
        producer, holder, waiter = cluster.client(one), cluster.client(one), cluster.client(two)
        id = producer.put(b"kept")
        assert holder.reserve(5) == (id, b"kept")
        cluster.kill(leader)
        cluster.leader()
        assert waiter.reserve(0) is None
        started = time.monotonic()
        waiter.send(b"reserve\r\n")
        holder.close()
        assert waiter.read_line() == b"RESERVED %d 4" % id
        assert time.monotonic() - started < 20  # the time to run is 60 s


def stop_in_each_state(cluster: ProcessCluster) -> tuple[int, list[float]]:
    """Stop a follower, the leader and a node without a quorum. Return the last node and the
    duration of each stop in seconds."""
    leader = cluster.leader()
    follower = next(node for node in cluster.nodes if node != leader)
    cluster.client(leader).put(b"x")
    times = [cluster.running.pop(follower).stop(), cluster.running.pop(leader).stop()]
    (last,) = cluster.running
    wait_for(
        lambda: (stats := cluster.stats(last)) and stats["leader"] == "0",
        description="the loss of the quorum",
    )
    waiting = cluster.client(last)
    waiting.send(b"put 0 0 60 1\r\nx\r\n")
    times.append(cluster.running.pop(last).stop())
    with pytest.raises(Closed):
        waiting.read_line()
    return last, times


@pytest.mark.load
def test_sigterm_stops_a_node_within_two_seconds_in_any_state(tmp_path):
    with ProcessCluster(tmp_path, 3) as cluster:
        last, times = stop_in_each_state(cluster)
        assert max(times) < 2
        for node in cluster.nodes:
            cluster.start(node)
        cluster.leader()
        assert isinstance(cluster.client(last), LineClient)
        # stats show the entries that this node has applied
        wait_for(
            lambda: int(cluster.read_stats(last)["total-jobs"]) >= 1,
            description="the acknowledged job",
        )
