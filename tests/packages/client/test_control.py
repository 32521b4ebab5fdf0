"""Test time limits, cancelling, headers, waits, search and tracing with all three clients."""

import asyncio
import math
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from datetime import timedelta
from random import Random
from uuid import uuid4

import msgspec
import pytest
from opentelemetry import context, trace
from opentelemetry.trace import SpanKind, StatusCode

import raftd.client
from raftd.client import (
    AsyncClient,
    Backoff,
    Client,
    KeyReused,
    LostReservation,
    NotFound,
    PolicyDocument,
    Refused,
    TimedOut,
    TooLarge,
)
from raftd.client.brokers.result_store import ResultStore
from raftd.client.calls.tracing import ProcessSpan
from raftd.common.limits import MAX_FOUND_JOBS, MAX_HEADERS, MAX_HEADERS_LENGTH, MAX_WAITS
from raftd.testing.local_cluster import LocalCluster, wait_for
from raftd.work import Bury, DeadLetter, Retry, Snooze
from tests.packages.client.harness import url
from tests.packages.client.variants import VARIANTS, process

pytestmark = pytest.mark.slow

HOUR = timedelta(hours=1)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with LocalCluster(tmp_path_factory.mktemp("control"), 1) as cluster:
        cluster.leader()
        yield cluster


@pytest.fixture(scope="module", params=VARIANTS)
def queue(request, cluster):
    with closing(VARIANTS[request.param](url(cluster), name="worker-1")) as queue:
        yield queue


@pytest.fixture
def tube():
    return uuid4().hex


@pytest.fixture
def jobs(queue, tube):
    """A subscription that ends with the test."""
    jobs = queue.jobs(tube, prefetch=3)
    yield jobs
    (jobs.stop if isinstance(queue, Client) else jobs.close)()


def raising(error):
    def block(job):
        raise error

    return block


def test_headers_accompany_a_job(queue, tube):
    headers = {"tenant": "17", "näme": ""}
    ids = [
        queue.put(tube, "a", headers=headers, time_limit=60),
        queue.put_unique(tube, "a", "key", headers=headers, time_limit=60).id,
        *queue.put_many(tube, ["a"], headers=headers, time_limit=60),
    ]
    for found in [*map(queue.peek, ids), *queue.reserve_many(tube, count=3)]:
        assert (found.headers, found.time_limit) == (headers, 60)
    plain = queue.peek(queue.put(tube, "abc"))
    assert (plain.headers, plain.time_limit, plain.size) == ({}, None, 3)
    assert len({plain, plain}) == 1


def test_idempotency_key_covers_headers_and_time_limit(queue, tube):
    id = queue.put(tube, "a", key=tube, headers={"a": "1", "b": "2"})
    assert queue.put(tube, "a", key=tube, headers={"b": "2", "a": "1", "traceparent": "x"}) == id
    for other in ({"headers": {"a": "1"}}, {"headers": {"a": "1", "b": "2"}, "time_limit": 1}):
        with pytest.raises(KeyReused):
            queue.put(tube, "a", key=tube, **other)


def test_invalid_arguments_are_named(queue, tube):
    queue.put(tube, "a")
    job = queue.reserve(tube)
    for call, problem in (
        (lambda: queue.put(tube, "a", headers={"n": 1}), "header 'n' must be a string"),
        (lambda: queue.put(tube, "a", headers={"n": "x" * 5_000}), "headers: must have at most"),
        (lambda: queue.put(tube, "a", time_limit=0), "time_limit must be greater than 0"),
        (lambda: queue.put(tube, "a", ttl=timedelta()), "ttl must be greater than 0"),
        (lambda: queue.put(tube, "a", delay=-HOUR), "invalid delay"),
        (lambda: queue.put(tube, "a", key=True), "key must be a string, a number or a UUID"),
        (lambda: queue.find(tube, state="done"), "invalid state"),
        (lambda: queue.find(tube, body="x" * 999), "body: must be at most"),
        (lambda: queue.kick(tube, 1, "ready"), "invalid state"),
        (lambda: queue.cancel_many("12"), "ids must be a list"),
        (lambda: queue.replay_jobs([1]), "jobs must contain JobInfo"),
        (lambda: job.report_progress(40), "fraction must be a number from 0 to 1"),
        (lambda: job.report_progress(math.nan), "fraction must be a number from 0 to 1"),
        (lambda: job.delete("a", json=1), "result and json cannot be combined"),
    ):
        with pytest.raises(Refused, match=f"^{problem}"):
            call()


def test_worker_is_notified_of_the_time_limit(queue, tube, jobs):
    id = queue.put(tube, "a", time_limit=0.02)
    job, calls = next(jobs), []
    job.on_lost(lambda: calls.append("early"))
    job.on_lost(lambda: calls.append("second"))
    wait_for(lambda: len(calls) == 2, 30, "the notice arrives")
    job.on_lost(lambda: calls.append("late"))
    assert (calls, job.timed_out, job.lost) == (["early", "second", "late"], True, True)
    assert "time limit" in queue.peek(id).error
    process(job, lambda job: None)
    with pytest.raises(KeyError):
        process(job, raising(KeyError()))
    with pytest.raises(LostReservation, match=r"time limit of 0\.02 s"):
        job.delete()
    queue.cancel(id)


def test_lost_reservation_does_not_hide_the_error_of_the_block(queue, tube):
    queue.put_many(tube, ["a", "b"])
    first, second = queue.reserve_many(tube, count=2)
    for job in first, second:
        queue.delete(job.id, job.token)
    with pytest.raises(KeyError):
        process(first, raising(KeyError()))
    with pytest.raises(LostReservation):
        process(second, lambda job: None)


def test_worker_is_notified_of_a_cancel(queue, tube, jobs):
    ids = queue.put_many(tube, ["succeeds", "fails", "prefetched", "ready"])
    first, second, calls = next(jobs), next(jobs), []
    first.on_cancelled(lambda: calls.append("early"))
    assert queue.cancel_many([*ids, ids[0], 1 << 50]) == 4
    wait_for(lambda: calls and second.cancelled, 30, "the notices arrive")
    first.on_cancelled(lambda: calls.append("late"))
    assert (calls, first.lost, queue.peek(first.id).cancelled) == (["early", "late"], False, True)
    process(first, lambda job: None)
    with pytest.raises(KeyError):
        process(second, raising(KeyError()))
    assert [queue.wait(id, 30).outcome for id in ids] == ["done", *["cancelled"] * 3]
    with pytest.raises(NotFound):
        queue.cancel(ids[0])


def test_wait_returns_the_outcome_and_the_result(queue, tube):
    queue.set_policy(tube, {"retain_s": 600})
    done, dead, removed = queue.put_many(tube, ["a", "b", "c"])
    with pytest.raises(TimedOut):
        queue.wait(done, 0)
    with pytest.raises(NotFound):
        queue.wait(1 << 50)
    with ThreadPoolExecutor() as pool:
        waits = [pool.submit(queue.wait, id, 30) for id in (done, dead, removed)]
        job = queue.reserve(tube)
        with pytest.raises(TooLarge):
            job.delete(bytes(2 << 20))
        assert job.is_held
        job.delete(json=["x" * 100_000])
        queue.reserve(tube).dead_letter("no address")
        assert queue.delete_many([removed, done]) == 1
        results = [wait.result() for wait in waits]
    assert [(result.outcome, result.error) for result in results] == [
        ("done", ""),
        ("dead", "no address"),
        ("removed", ""),
    ]
    assert results[0].json == queue.wait(done).json == ["x" * 100_000]


def test_result_that_the_node_rejects_fails_the_job(cluster, tube, monkeypatch):
    """The client's limit is higher than the node's during an upgrade."""
    with Client(url(cluster)) as queue:
        id = queue.put(tube, "a")
        monkeypatch.setattr(queue.core, "_max_job_bytes", 2 * queue.core._max_job_bytes)
        with pytest.raises(Refused, match="result"), queue.reserve(tube) as job:
            job.delete(bytes((1 << 20) + 1))
        assert queue.peek(id).attempts == 1


def test_more_waits_than_a_node_holds(cluster, tube):
    async def run():
        async with AsyncClient(url(cluster)) as queue:
            ids = await queue.put_many(tube, ["a"] * 2)
            waits = [asyncio.create_task(queue.wait(ids[n % 2])) for n in range(2 * MAX_WAITS)]
            assert (await queue.stats(tube)).ready == 2
            await queue.cancel_many(ids)
            return {result.outcome for result in await asyncio.gather(*waits)}

    assert asyncio.run(asyncio.wait_for(run(), 60)) == {"cancelled"}


@pytest.mark.load
def test_wait_and_cancel_survive_a_failover(tmp_path):
    with LocalCluster(tmp_path, 3) as cluster, ExitStack() as stack:
        leader = cluster.leader()
        others = [node for node in cluster.nodes if node != leader]
        pool = stack.enter_context(ThreadPoolExecutor())
        waits, jobs = [], []
        for make in VARIANTS.values():
            queue = stack.enter_context(closing(make(url(cluster, leader))))
            waits.append(pool.submit(queue.wait, queue.put("t", "a"), 50))
            jobs.append(queue.reserve("t"))
        cluster.kill(leader)
        with Client(url(cluster, *others)) as other:
            assert other.cancel_many(job.id for job in jobs) == 3
        for job in jobs:
            wait_for(lambda job=job: job.cancelled or job.lost, 30, "the notice arrives")
            with suppress(LostReservation):  # on a busy machine, the session can expire
                job.release()
        assert [wait.result().outcome for wait in waits] == ["cancelled"] * 3


def test_progress_is_visible(queue, tube):
    id = queue.put(tube, "a")
    job = queue.reserve(tube)
    report = getattr(job, "inner", job).report_progress
    threading.Thread(target=report, args=(0.4, "x" * 999)).start()
    found = wait_for(lambda: (info := queue.peek(id)).progress and info, 30, "the report arrives")
    assert (found.progress, found.progress_text, found.worker) == (0.4, "x" * 200, "worker-1")


def test_failure_keeps_its_traceback(queue, tube):
    id = queue.put(tube, "a")
    with pytest.raises(KeyError):
        process(queue.reserve(tube), raising(KeyError("subject" * 9_999)))
    assert "raise error\nKeyError: 'subject" in queue.peek(id).traceback
    queue.reserve(tube).bury("second", traceback="my own \ud800")
    found = queue.peek(id)
    assert found.traceback == "my own \\ud800"
    assert [(attempt.worker, attempt.error[:6]) for attempt in found.failed_attempts] == [
        ("worker-1", "KeyErr"),
        ("worker-1", "second"),
    ]


def test_exceptions_of_workers_finish_a_job_in_a_with_block(queue, tube):
    queue.set_policy(tube, {"dead_letter": f"{tube}.dead"})
    for verdict, expected in (
        (Snooze(HOUR), (tube, "delayed", 3_600, 0, "")),
        (Retry(HOUR, "busy"), (tube, "delayed", 3_600, 1, "busy")),
        (Bury(KeyError("to")), (tube, "buried", 0, 0, "KeyError: 'to'")),
        (DeadLetter("spam"), (f"{tube}.dead", "ready", 0, 0, "spam")),
    ):
        id = queue.put(tube, "a")
        process(queue.reserve(tube), raising(verdict))
        found = queue.peek(id)
        assert (found.tube, found.state, found.delay, found.attempts, found.error) == expected
        assert ("raise error" in found.traceback) != isinstance(verdict, Snooze)


def test_found_jobs_can_be_replayed(queue, tube):
    queue.set_policy(tube, {"dead_letter": f"{tube}.dead"})
    buried, dead = queue.put_many(tube, ["Ada", "Bob"], headers={"tenant": "North"})
    ready = queue.put_many(tube, ["other"] * MAX_FOUND_JOBS)
    queue.reserve(tube).bury("No Subject")
    queue.reserve(tube).dead_letter()

    def find(tube, **conditions):
        return [job.id for job in queue.find(tube, **conditions)]

    assert find(tube) == [buried, *ready]
    assert find(tube, body="ADA") == find(tube, error="subject") == [buried]
    assert find(tube, headers={"tenant": "North"}) == find(tube, state="buried") == [buried]
    assert find(f"{tube}.dead", origin=tube) == [dead]
    assert queue.replay_jobs([*queue.find(tube), *queue.find(tube, state="dead")]) == 2
    assert queue.delete_many(find(tube, state="ready")) == 2 + len(ready)


def test_kick_selects_a_state_and_a_pause_can_be_endless(queue, tube):
    queue.put(tube, "a", delay=HOUR)
    assert [queue.kick(tube, 9, state) for state in ("buried", "delayed")] == [0, 1]
    queue.pause(tube)
    assert (queue.stats(tube).pause_left, queue.reserve(tube, timeout=0)) == (math.inf, None)
    queue.resume(tube)
    assert queue.reserve(tube, timeout=0) is not None


def test_durations_can_be_timedeltas(queue, tube):
    queue.connect(HOUR)
    id = queue.put_unique(tube, "a", "k", unique_for=HOUR, ttr=HOUR, ttl=HOUR, time_limit=HOUR).id
    queue.reserve(tube, timeout=HOUR).release(HOUR)
    found = queue.peek(id)
    assert found.ttr == found.time_limit == found.delay == 3_600
    assert queue.count_dead(tube, older=HOUR, newer=2 * HOUR)[0] == 0
    expected = PolicyDocument(time_limit_s=3_600, backoff=Backoff(initial_s=3_600, max_s=3_600))
    for policy in (
        {"time_limit_s": HOUR, "backoff": {"initial_s": HOUR, "max_s": HOUR}},
        PolicyDocument(time_limit_s=HOUR, backoff=Backoff(initial_s=HOUR, max_s=HOUR)),
    ):
        queue.set_policy(tube, policy)
        assert queue.policy(tube).policy == expected


def test_backoff_can_be_a_list_of_timedeltas(queue, tube):
    queue.set_policy(tube, {"backoff": [timedelta(seconds=2), HOUR]})
    assert queue.policy(tube).policy.backoff == [2, 3600]


def test_jobs_from_a_search_can_be_cancelled_and_have_no_result(queue, tube):
    id = queue.put(tube, "a")
    assert queue.cancel_many(queue.find(tube)) == 1
    with pytest.raises(msgspec.DecodeError, match="no stored result; its outcome is 'cancelled'"):
        _ = queue.wait(id).json


def test_retry_rejects_an_error_in_place_of_its_delay():
    with pytest.raises(TypeError, match="must be a delay in seconds, not 'gateway down'"):
        Retry("gateway down")
    with pytest.raises(TypeError, match="must be a delay in seconds, not None"):
        Retry(None, "gateway down")


def test_client_settings_can_be_timedeltas(cluster):
    retry = raftd.client.Retry(HOUR, longest_s=HOUR, jitter=0)
    assert retry.wait_s(1, Random()) == 3_600
    with Client(url(cluster), timeout=HOUR, silence_limit=HOUR) as queue:
        assert queue.peek(1 << 50) is None


def test_schedule_has_headers_a_time_limit_and_json(queue, tube):
    options = {"headers": {"a": "b"}, "time_limit_s": HOUR, "json": {"n": 1}}
    queue.set_schedule(tube, {"tube": tube, "every_s": HOUR, **options})
    found = queue.peek(queue.run_schedule(tube))
    assert (found.headers, found.time_limit, found.json) == ({"a": "b"}, 3_600, {"n": 1})


def test_keys_can_be_numbers_and_a_put_can_be_empty(queue, tube):
    for key in (uuid4(), uuid4().int):
        assert queue.put(tube, "a", key=key) == queue.put(tube, "a", key=str(key))
    assert queue.put_unique(tube, "a", 0).id == queue.put_unique(tube, "a", "0").id
    assert queue.put_many(tube, []) == queue.put_many(tube, json=[]) == []
    assert queue.cancel_many([]) == queue.replay_jobs([]) == 0


# -- tracing ------------------------------------------------------------------------------------


def test_trace_continues_in_the_worker_and_a_retry_is_linked(queue, tube, spans):
    id = queue.put(tube, "a")
    process(queue.reserve(tube), raising(Retry(0, "busy")))

    def query(job):
        with ProcessSpan(job):
            trace.get_tracer("test").start_span("query").end()

    process(queue.reserve(tube), query)
    put, first, inner, retry = spans()
    assert [(span.name, span.kind, span.status.status_code) for span in (put, first, retry)] == [
        (f"send {tube}", SpanKind.PRODUCER, StatusCode.UNSET),
        (f"process {tube}", SpanKind.CONSUMER, StatusCode.ERROR),
        (f"process {tube}", SpanKind.CONSUMER, StatusCode.UNSET),
    ]
    for span in put, first, retry:
        assert span.attributes["messaging.system"] == "raftd"
        assert span.attributes["messaging.destination.name"] == tube
        assert span.attributes["messaging.message.id"] == str(id)
    assert (first.parent.span_id, retry.parent) == (put.context.span_id, None)
    assert [link.context.span_id for link in retry.links] == [put.context.span_id]
    assert inner.parent.span_id == retry.context.span_id


def test_tracing_does_not_make_a_put_fail(queue, tube, spans):
    assert queue.put(tube, "a", key=tube) == queue.put(tube, "a", key=tube)
    assert len({span.context.trace_id for span in spans()}) == 2
    for headers in (
        {str(number): "" for number in range(MAX_HEADERS)},
        {"a": "x" * (MAX_HEADERS_LENGTH - 1)},
        {"traceparent": "my own"},
    ):
        assert queue.peek(queue.put(tube, "a", headers=headers)).headers == headers


def test_rejected_put_ends_its_span_with_an_error(queue, tube, spans):
    with pytest.raises(NotFound):
        queue.put_many(tube, ["a", "b"], only_existing=True)
    (span,) = spans()
    assert span.attributes["error.type"] == "NotFound"
    assert span.attributes["messaging.batch.message_count"] == 2


def test_active_trace_is_propagated_without_a_provider(cluster, tube):
    remote = trace.NonRecordingSpan(trace.SpanContext(0xABC, 0xDEF, is_remote=True))
    with Client(url(cluster)) as queue:
        assert queue.peek(queue.put(tube, "a")).headers == {}
        with trace.use_span(remote):
            assert "abc-" in queue.peek(queue.put(tube, "a")).headers["traceparent"]


def test_run_after_a_snooze_is_only_linked_to_the_put(queue, tube, spans):
    queue.put(tube, "a")
    for _ in range(2):
        process(queue.reserve(tube), raising(Snooze(0)))
    put, first, second = spans()
    assert (first.parent.span_id, second.parent) == (put.context.span_id, None)
    assert [link.context.span_id for link in second.links] == [put.context.span_id]


def test_span_names_have_no_generated_ids(cluster, spans):
    tube = f"{uuid4()}.0a1b2c3d.reply.celery.pidbox"
    template = "{id}.{id}.reply.celery.pidbox"
    with Client(url(cluster)) as queue:
        queue.put(tube, "a")
        process(queue.reserve(tube), lambda job: None)
    assert [span.name for span in spans()] == [f"send {template}", f"process {template}"]
    for span in spans():
        assert span.attributes["messaging.destination.name"] == tube
        assert span.attributes["messaging.destination.template"] == template


def test_results_of_frameworks_have_no_spans(cluster, tube, spans):
    with Client(url(cluster)) as queue:
        store = ResultStore(queue, tube)
        assert store.wait("task", 0.01) is None
        store.set("task", b"result", 60)
    assert spans() == ()


@pytest.mark.parametrize(
    "key",
    [context._SUPPRESS_INSTRUMENTATION_KEY, "suppress_instrumentation"],
    ids=["SDK", "instrumentation"],
)
def test_instrumentation_can_be_suppressed(cluster, tube, spans, key):
    with Client(url(cluster)) as queue, ExitStack() as stack:
        stack.callback(context.detach, context.attach(context.set_value(key, True)))
        queue.put(tube, "a")
        with queue.reserve(tube) as job:
            assert job.headers == {}
    assert spans() == ()
