"""The greenstalk client library, with one node and with three nodes.

Programs that use it rely on beanstalkd's timing: a one-second timer must fire at most 50 ms late,
and never early.
"""

import itertools
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from statistics import median

import greenstalk
import pytest

from raftd.testing.local_cluster import wait_for
from tests.clusters.harness import ProcessCluster

pytestmark = [pytest.mark.extended, pytest.mark.slow, pytest.mark.timed]

LATE_S = 0.05
#: Number of measurements of each timer, and the seconds between their starts.
SAMPLES = 5
STAGGER_S = 0.23


@pytest.fixture(params=[1, 3], ids=["one node", "three nodes"], scope="module")
def cluster(request, tmp_path_factory) -> Iterator[ProcessCluster]:
    with ProcessCluster(tmp_path_factory.mktemp("greenstalk"), request.param) as cluster:
        cluster.leader()
        for node in cluster.nodes:
            cluster.client(node).close()
        yield cluster


tubes = (f"tube-{number}" for number in itertools.count())


@pytest.fixture
def connect(cluster) -> Iterator[Callable[[], greenstalk.Client]]:
    """Return a function that connects to the next node and uses a tube of this test."""
    tube, clients = next(tubes), []
    leader = cluster.leader()
    nodes = itertools.cycle([*(node for node in cluster.nodes if node != leader), leader])

    def connect(**options: object) -> greenstalk.Client:
        client = greenstalk.Client(
            cluster.line_address(next(nodes)), **{"use": tube, "watch": tube, **options}
        )
        clients.append(client)
        return client

    yield connect
    for client in clients:
        client.close()


def assert_raises(
    error: type[Exception], call: Callable[..., object], *args: object, **kwargs: object
) -> None:
    with pytest.raises(error):
        call(*args, **kwargs)


# -- jobs --------------------------------------------------------------------------------------


def test_unicode_job_can_be_put_reserved_and_deleted(connect):
    producer, worker = connect(), connect()
    id = producer.put("работа 作業")
    job = worker.reserve(timeout=5)
    assert (job.id, job.body) == (id, "работа 作業")
    worker.delete(job)
    assert_raises(greenstalk.NotFoundError, worker.delete, job)
    assert_raises(greenstalk.TimedOutError, worker.reserve, timeout=0)


def test_bodies_can_have_any_bytes_up_to_the_size_limit(connect):
    producer, worker = connect(encoding=None), connect(encoding=None)
    for body in (b"", b"\r\n", bytes(range(256)) * 16, b"x" * 65_535):
        producer.put(body)
        job = worker.reserve(timeout=5)
        assert job.body == body
        worker.delete(job)
    assert_raises(greenstalk.JobTooBigError, producer.put, b"x" * 65_536)
    assert producer.put(b"next job") > 0


def test_jobs_are_reserved_in_order_of_priority(connect):
    producer, worker = connect(), connect()
    for pri in (7, 3, 5, 3):
        producer.put(f"{pri}", priority=pri)
    assert [worker.reserve(timeout=0).body for _ in range(4)] == ["3", "3", "5", "7"]


def test_reserved_job_can_be_touched_released_buried_and_kicked(connect):
    producer, worker = connect(), connect()
    id = producer.put("x")
    job = worker.reserve(timeout=5)
    worker.touch(job)
    worker.release(job, priority=3)
    assert worker.stats_job(id)["pri"] == 3
    job = worker.reserve(timeout=0)
    worker.bury(job)
    assert producer.peek_buried().id == id
    assert producer.kick(10) == 1
    worker.bury(worker.reserve(timeout=5))
    producer.kick_job(id)
    assert worker.reserve_job(id).body == "x"
    assert_raises(greenstalk.NotFoundError, producer.reserve_job, id)
    assert_raises(greenstalk.NotFoundError, producer.delete, id)
    worker.delete(id)


def test_peek_returns_ready_and_delayed_jobs(connect):
    client, other = connect(), connect()
    for peek in (client.peek_ready, client.peek_delayed, client.peek_buried):
        assert_raises(greenstalk.NotFoundError, peek)
    ready, delayed = client.put("ready"), client.put("delayed", delay=100)
    assert (other.peek_ready().id, other.peek_delayed().id, other.peek(ready).body) == (
        ready,
        delayed,
        "ready",
    )


def test_jobs_are_released_when_their_client_disconnects(connect):
    producer, first, second = connect(), connect(), connect()
    id = producer.put("x")
    first.reserve(timeout=5)
    first.close()
    assert second.reserve(timeout=5).id == id


# -- tubes -------------------------------------------------------------------------------------


def test_tubes_can_be_used_watched_and_ignored(connect):
    client, other = connect(), connect()
    tube = client.using()
    assert client.watching() == [tube]
    assert client.watch(f"{tube}-b") == 2
    other.use(f"{tube}-b")
    other.put("b")
    assert client.reserve(timeout=5).body == "b"
    assert client.ignore(f"{tube}-b") == 1
    assert_raises(greenstalk.NotIgnoredError, client.ignore, tube)
    assert {tube, f"{tube}-b", "default"} <= set(other.tubes())


def test_statistics_of_jobs_tubes_and_server(connect):
    client, other = connect(), connect()
    id = client.put("x", priority=9, ttr=77)
    job = other.stats_job(id)
    expected = {
        "id": id,
        "tube": client.using(),
        "state": "ready",
        "pri": 9,
        "ttr": 77,
        "reserves": 0,
        "time-left": 0,
    }
    assert {key: job[key] for key in expected} == expected
    tube = other.stats_tube(client.using())
    assert (tube["current-jobs-ready"], tube["total-jobs"], tube["current-using"]) == (1, 1, 2)
    stats = client.stats()
    assert (stats["draining"], stats["max-job-size"]) == ("false", 65_535)
    assert stats["current-jobs-ready"] >= 1


# -- time --------------------------------------------------------------------------------------


def test_delayed_job_can_be_reserved_50_ms_after_its_delay(connect):
    producer, worker = connect(), connect()
    producer.put("x", delay=1)
    replied_s = time.monotonic()
    assert_raises(greenstalk.TimedOutError, worker.reserve, timeout=0)
    wait_for(lambda: time.monotonic() > replied_s + 1 + LATE_S, description="time passing")
    assert worker.reserve(timeout=0).body == "x"


# Each of these functions prepares a tube, and returns an action with its duration in seconds.


def prepare_timeout(producer, worker):
    return 1, lambda: assert_raises(greenstalk.TimedOutError, worker.reserve, timeout=1)


def prepare_poll(producer, worker):
    return 0, lambda: assert_raises(greenstalk.TimedOutError, worker.reserve, timeout=0)


def prepare_delay(producer, worker):
    def put_and_reserve():
        producer.put("x", delay=1)
        worker.delete(worker.reserve())

    return 1, put_and_reserve


def prepare_release(producer, worker):
    producer.put("x")
    job = worker.reserve(timeout=5)

    def release_and_wait():
        worker.release(job, delay=2)
        assert_raises(greenstalk.TimedOutError, worker.reserve, timeout=1)
        worker.delete(worker.reserve(timeout=1))

    return 2, release_and_wait


def prepare_deadline(producer, worker):
    """`DEADLINE_SOON` comes one second early, and a touch extends the deadline."""
    producer.put("x", ttr=2)
    job = worker.reserve(timeout=5)

    def wait_touch_wait():
        assert_raises(greenstalk.DeadlineSoonError, worker.reserve)
        worker.touch(job)
        assert_raises(greenstalk.DeadlineSoonError, worker.reserve)
        worker.delete(job)

    return 2, wait_touch_wait


def prepare_pause(producer, worker):
    producer.put("x")

    def pause_and_reserve():
        producer.pause_tube(producer.using(), 1)
        worker.delete(worker.reserve())

    return 1, pause_and_reserve


def measure_lateness(prepare, producer, worker):
    earliest_s = time.monotonic()  # a timer can start during the preparation
    seconds, act = prepare(producer, worker)
    started_s = time.monotonic()
    act()
    ended_s = time.monotonic()
    assert ended_s - earliest_s >= seconds - 0.002, f"{prepare.__name__} is early"
    return ended_s - started_s - seconds


@pytest.mark.load
def test_timers_are_never_early_and_their_median_is_on_time(connect):
    timers = (prepare_timeout, prepare_poll, prepare_delay, prepare_release)
    samples = {prepare: [] for prepare in (*timers, prepare_deadline, prepare_pause)}
    with ThreadPoolExecutor(SAMPLES * len(samples)) as pool:
        for _, prepare in itertools.product(range(SAMPLES), samples):
            tube = next(tubes)
            clients = [connect(use=tube, watch=tube) for _ in range(2)]
            samples[prepare].append(pool.submit(measure_lateness, prepare, *clients))
            time.sleep(STAGGER_S / len(samples))  # so that one slow fsync delays few samples
    late_s = {
        prepare.__name__: median(future.result() for future in futures)
        for prepare, futures in samples.items()
    }
    assert max(late_s.values()) <= LATE_S, late_s
