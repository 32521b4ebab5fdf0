"""The greenstalk client library, with one node and with three nodes.

Programs that use it rely on beanstalkd's timing: a one-second timer must fire at most 50 ms late,
and never early. A busy machine can cause delays, so each measurement has up to three attempts.
"""

from __future__ import annotations

import itertools
import time
from collections.abc import Callable, Iterator

import greenstalk
import pytest

from raftd.testing.local_cluster import wait_for
from tests.processes.harness import ProcessCluster

LATE_S = 0.05
ATTEMPTS = 3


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


def assert_duration(
    seconds: float, prepare: Callable[[], object], act: Callable[[object], object]
) -> None:
    """Assert that `act` takes this long, with the result of `prepare` as its argument."""
    for _ in range(ATTEMPTS):
        earliest_s = time.monotonic()  # a timer can start during the preparation
        prepared = prepare()
        started_s = time.monotonic()
        act(prepared)
        took_s = time.monotonic() - started_s
        total_s = time.monotonic() - earliest_s
        assert total_s >= seconds - 0.002, f"{total_s:.3f} s instead of {seconds:g}: too early"
        if took_s <= seconds + LATE_S:
            return
    raise AssertionError(
        f"{took_s:.3f} s instead of {seconds:g}: too late in each of {ATTEMPTS} attempts"
    )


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


def test_reserve_timeout_expires_on_time(connect):
    worker = connect()
    assert_duration(
        1,
        lambda: None,
        lambda _: assert_raises(greenstalk.TimedOutError, worker.reserve, timeout=1),
    )
    assert_duration(
        0,
        lambda: None,
        lambda _: assert_raises(greenstalk.TimedOutError, worker.reserve, timeout=0),
    )


def test_delay_expires_on_time(connect):
    producer, worker = connect(), connect()

    def put_and_reserve(_: object) -> None:
        producer.put("x", delay=1)
        worker.delete(worker.reserve())

    assert_duration(1, lambda: None, put_and_reserve)


def test_delayed_job_can_be_reserved_50_ms_after_its_delay(connect):
    producer, worker = connect(), connect()
    producer.put("x", delay=1)
    replied_s = time.monotonic()
    assert_raises(greenstalk.TimedOutError, worker.reserve, timeout=0)
    wait_for(lambda: time.monotonic() > replied_s + 1 + LATE_S, description="time passing")
    assert worker.reserve(timeout=0).body == "x"


def test_waiting_reserve_gets_a_job_released_with_a_delay(connect):
    producer, worker = connect(), connect()

    def put_and_reserve_job() -> greenstalk.Job:
        producer.put("x")
        return worker.reserve(timeout=5)

    def release_and_wait(job: greenstalk.Job) -> None:
        worker.release(job, delay=2)
        assert_raises(greenstalk.TimedOutError, worker.reserve, timeout=1)
        worker.delete(worker.reserve(timeout=1))

    assert_duration(2, put_and_reserve_job, release_and_wait)


def test_deadline_soon_comes_one_second_early_and_touch_extends_the_deadline(connect):
    producer, worker = connect(), connect()

    def put_and_reserve_job() -> greenstalk.Job:
        producer.put("x", ttr=2)
        return worker.reserve(timeout=5)

    def wait_touch_wait(job: greenstalk.Job) -> None:
        assert_raises(greenstalk.DeadlineSoonError, worker.reserve)
        worker.touch(job)
        assert_raises(greenstalk.DeadlineSoonError, worker.reserve)
        worker.delete(job)

    assert_duration(2, put_and_reserve_job, wait_touch_wait)


def test_tube_pause_ends_on_time(connect):
    producer, worker = connect(), connect()

    def pause_and_reserve(_: object) -> None:
        producer.pause_tube(producer.using(), 1)
        worker.delete(worker.reserve())

    assert_duration(1, lambda: producer.put("x"), pause_and_reserve)
