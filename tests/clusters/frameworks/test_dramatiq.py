"""Test the broker for Dramatiq with its workers."""

import json
import threading
import time
from contextvars import copy_context
from functools import partial

import pytest

dramatiq = pytest.importorskip("dramatiq", reason="requires pip install '.[dramatiq]'")

from dramatiq.middleware import ShutdownNotifications, TimeLimit  # noqa: E402
from dramatiq.results import ResultFailure, ResultMissing, Results, ResultTimeout  # noqa: E402

from raftd.client import OverQuota, Refused, TooLarge  # noqa: E402
from raftd.client.brokers.follow_ups import persist  # noqa: E402
from raftd.client.calls.attempts import TaskAttempt, current_attempt  # noqa: E402
from raftd.dramatiq import RaftdBroker, RaftdResultBackend  # noqa: E402
from raftd.testing.local_cluster import wait_for  # noqa: E402
from tests.clusters.frameworks.harness import suspend_expiry, use_up_allowance  # noqa: E402
from tests.packages.client.harness import SHORT_TIME_LIMIT, wait_for_states  # noqa: E402

pytestmark = pytest.mark.slow

WAIT_MS = 10_000


@pytest.fixture
def broker(node_url):
    broker = RaftdBroker(node_url)
    yield broker
    broker.flush_all()


@pytest.fixture
def worker(broker):
    worker = dramatiq.Worker(broker, worker_timeout=100, worker_threads=2)
    worker.start()
    yield worker
    worker.stop()


def test_failed_messages_are_repeated_with_a_native_delay(broker, worker, raftd):
    times = []

    def work():
        times.append(time.monotonic())
        if len(times) == 1:
            raise ValueError("again")

    actor = dramatiq.actor(work, broker=broker, queue_name="retries", min_backoff=200)
    actor.send()
    broker.join("retries", timeout=WAIT_MS)
    assert len(times) == 2
    assert times[1] - times[0] >= 0.1  # Dramatiq varies the delay
    assert [tube.tube for tube in raftd.tubes() if tube.tube.startswith("retries.")] == []


def test_time_limit_of_the_tube_starts_with_the_actor(broker, worker, raftd):
    raftd.set_policy("timed", SHORT_TIME_LIMIT)
    may_return = threading.Event()
    actor = dramatiq.actor(
        lambda: may_return.wait(60), actor_name="timed", broker=broker, queue_name="timed"
    )
    for _ in range(3):
        actor.send()
    try:
        wait_for_states(raftd, "timed", "buried", "buried", "reserved")
    finally:
        may_return.set()
    broker.join("timed", timeout=WAIT_MS)


def test_rejected_messages_are_buried_with_their_error(broker, worker, raftd):
    def work():
        raise ValueError("no such address")

    dramatiq.actor(work, broker=broker, queue_name="rejected-actor", max_retries=0).send()
    broker.join("rejected-actor", timeout=WAIT_MS)
    assert raftd.peek_next("rejected-actor", "buried").error == "ValueError: no such address"
    with pytest.raises(dramatiq.DramatiqError, match="no such address"):
        broker.join("rejected-actor", fail_fast=True)


def test_message_is_retried_if_its_exception_has_no_text(broker, worker):
    calls = []

    class Rejected(Exception):
        def __str__(self):
            return 404

    def work():
        calls.append(None)
        if len(calls) == 1:
            raise Rejected

    dramatiq.actor(work, broker=broker, queue_name="no-text", min_backoff=1).send()
    broker.join("no-text", timeout=WAIT_MS, fail_fast=True)
    assert len(calls) == 2


def test_stopped_worker_returns_its_messages(broker, raftd):
    started, done = threading.Event(), []

    def work(number):
        started.set()
        time.sleep(0.3)
        done.append(number)

    actor = dramatiq.actor(work, broker=broker, queue_name="stopped")
    for number in range(5):
        actor.send(number)
    worker = dramatiq.Worker(broker, worker_timeout=100, worker_threads=1)
    worker.start()
    assert started.wait(10)
    worker.stop()
    assert 0 < len(done) < 5
    wait_for(lambda: raftd.stats("stopped").ready == 5 - len(done))
    assert raftd.peek_next("stopped").attempts == 0


def test_priority_and_flush(broker, raftd):
    actor = dramatiq.actor(print, broker=broker, actor_name="print", queue_name="flushed")
    actor.send("low")
    actor.send_with_options(args=("high",), broker_priority=5)
    actor.send_with_options(args=("late",), delay=60_000)
    assert raftd.peek_next("flushed").json["args"] == ["high"]
    with pytest.raises(dramatiq.QueueJoinTimeout):
        broker.join("flushed", timeout=10)
    broker.flush("flushed")
    broker.join("flushed", timeout=10)


def test_options_of_actors_and_messages_apply_to_their_jobs(broker, raftd):
    options = {"broker_headers": {"tenant": "17"}, "broker_time_limit": 1500, "broker_priority": 1}
    options["broker_group"] = 0
    actor = dramatiq.actor(print, broker=broker, actor_name="a", queue_name="actors", **options)
    actor.send()
    actor.send_with_options(time_limit=1, **dict.fromkeys(options))
    jobs = raftd.find("actors")
    found = [(job.group, job.headers, job.time_limit, job.priority) for job in jobs]
    assert found == [("0", {"tenant": "17"}, 1.5, 64_536), ("", {}, None, 65_536)]


def test_message_with_a_negative_delay_is_ready(broker, raftd):
    broker.enqueue(dramatiq.Message("overdue", "remote", (), {}, {}), delay=-5)
    assert raftd.stats("overdue").ready == 1


@pytest.mark.extended
def test_worker_can_consume_many_queues(broker, worker):
    names, done = {f"queue-{number}" for number in range(40)}, set()

    def work(name):
        done.add(name)

    for name in names:
        dramatiq.actor(work, broker=broker, actor_name=name, queue_name=name).send(name)
    wait_for(lambda: done == names)


def test_messages_can_be_sent_to_actors_of_other_programs(broker):
    broker.enqueue(dramatiq.Message("undeclared", "remote", (), {}, {}))
    assert broker.get_declared_queues() == set()  # or local workers would consume the queue
    consumer = broker.consume("undeclared", timeout=100)
    message = wait_for(lambda: next(consumer))
    assert message.actor_name == "remote"
    consumer.nack(message.copy())  # not reserved, so it is ignored
    consumer.ack(message)
    consumer.close()


def test_only_declared_queues_can_be_joined(broker):
    with pytest.raises(dramatiq.QueueNotFound):
        broker.join("undeclared")


def test_retry_omits_a_traceback_that_does_not_fit(broker, worker, raftd):
    calls = []

    def work(text):
        calls.append(text)
        raise ValueError("x" * 10_000)

    options = {"queue_name": "traceback", "max_retries": 1, "min_backoff": 1}
    dramatiq.actor(work, broker=broker, **options).send("x" * 1_043_000)
    broker.join("traceback", timeout=WAIT_MS)
    assert len(calls) == 2
    assert raftd.peek_next("traceback", "buried").error.startswith("ValueError: xxx")


def test_message_that_fills_its_tube_is_retried(broker, worker, raftd):
    calls = []

    def work():
        calls.append(None)
        if len(calls) == 1:
            raise ValueError("again")

    raftd.set_policy("own-slot", {"max_jobs": 1, "max_attempts": 1})
    dramatiq.actor(work, broker=broker, queue_name="own-slot", min_backoff=1).send()
    broker.join("own-slot", timeout=WAIT_MS, fail_fast=True)
    assert len(calls) == 2


def test_message_is_kept_if_its_retry_finds_no_room(broker, worker, raftd, monkeypatch):
    monkeypatch.setattr("raftd.client.calls.attempts.ROOM_TIMEOUT_S", 0.05)

    def work():
        raise ValueError("again")

    raftd.set_policy("own-room", {"max_jobs": 1, "max_attempts": 2})
    raftd.pause("own-room", 60)
    dramatiq.actor(work, broker=broker, queue_name="own-room").send()
    use_up_allowance(raftd, "own-room")
    raftd.pause("own-room", 0)
    job = wait_for(lambda: raftd.peek_next("own-room", "buried"), WAIT_MS / 1000)
    assert job.attempts == 2
    assert "TubeFull" in job.error
    assert job.error.endswith("the task raised ValueError: again")


def test_message_is_not_repeated_beside_its_retry(broker, worker, raftd, monkeypatch):
    monkeypatch.setattr("raftd.client.calls.attempts.ROOM_TIMEOUT_S", 0)
    calls = []

    def work():
        calls.append(None)
        if len(calls) == 1:
            raise ValueError("again")

    raftd.set_policy("alerts", {"max_jobs": 1})
    raftd.pause("alerts", 60)
    dramatiq.actor(print, broker=broker, actor_name="alert", queue_name="alerts").send()
    use_up_allowance(raftd, "alerts")
    actor = dramatiq.actor(work, broker=broker, queue_name="alerting", min_backoff=1)
    actor.send_with_options(on_failure="alert")
    broker.join("alerting", timeout=WAIT_MS)
    assert len(calls) == 2
    assert "TubeFull" in raftd.peek_next("alerting", "buried").error


@pytest.mark.parametrize(
    ("callback", "error"), [("missing", "ActorNotFound"), ("work", "TypeError")]
)
def test_message_is_buried_if_its_callback_is_invalid(broker, worker, raftd, callback, error):
    def work(*arguments):
        return object()  # cannot be encoded

    tube = f"callback-{callback}"
    dramatiq.actor(work, broker=broker, queue_name=tube).send_with_options(on_success=callback)
    broker.join(tube, timeout=WAIT_MS)
    assert f"could not publish a message: {error}" in raftd.peek_next(tube, "buried").error


def test_messages_with_unusable_fields_do_not_block_the_queue(broker, worker, raftd):
    runs = []
    actor = dramatiq.actor(lambda name: runs.append(name), broker=broker, queue_name="fields")
    for fields in ({"options": None}, {"actor_name": []}, {"queue_name": "moved"}):
        raftd.put("fields", json.dumps(actor.message(*fields).asdict() | fields))
    broker.join("fields", timeout=WAIT_MS)
    assert (runs, raftd.stats("fields").buried) == (["queue_name"], 2)


def test_actor_can_handle_a_publish_error(broker, worker, raftd):
    def work(text):
        with pytest.raises(TooLarge):
            actor.send("x" * 1_100_000)

    actor = dramatiq.actor(work, broker=broker, queue_name="handled", max_retries=0)
    actor.send("")
    broker.join("handled", timeout=WAIT_MS, fail_fast=True)


def test_time_limit_does_not_interrupt_a_waiting_retry(broker, worker, raftd):
    calls = []

    def work():
        calls.append(threading.get_ident())
        if len(calls) == 1:
            raise ValueError("again")

    (limits,) = (item.manager for item in broker.middleware if isinstance(item, TimeLimit))
    raftd.set_policy("limited", {"max_jobs": 1})
    raftd.pause("limited", 60)
    dramatiq.actor(work, broker=broker, queue_name="limited", min_backoff=1).send()
    fillers = use_up_allowance(raftd, "limited")
    raftd.pause("limited", 0)
    wait_for(lambda: calls and limits.deadlines[calls[0]] is None, 5)
    raftd.delete_many(fillers)
    raftd.set_policy("limited", None)
    broker.join("limited", timeout=WAIT_MS, fail_fast=True)
    assert len(calls) == 2


def test_shutdown_does_not_interrupt_a_retry(broker, worker):
    calls = []
    (notifier,) = (item for item in broker.middleware if isinstance(item, ShutdownNotifications))

    class Stop(dramatiq.Middleware):
        def before_enqueue(self, broker, message, delay):
            notifier.before_worker_shutdown(broker, worker)

    def work():
        calls.append(None)
        if len(calls) == 1:
            raise ValueError("again")

    broker.add_middleware(Stop())
    options = {"queue_name": "notified", "min_backoff": 1, "notify_shutdown": True}
    dramatiq.actor(work, broker=broker, **options).send()
    broker.join("notified", timeout=WAIT_MS, fail_fast=True)
    assert len(calls) == 2


@pytest.fixture
def backend(broker, node_url):
    backend = RaftdResultBackend(node_url)
    broker.add_middleware(Results(backend=backend, store_results=True))
    return backend


def test_results_of_pipelines_and_failures(broker, backend, worker):
    def invert(number):
        return None if number is None else 1 / number

    actor = dramatiq.actor(invert, broker=broker, queue_name="results", max_retries=0)
    pipeline = dramatiq.pipeline([actor.message(4), actor.message()], broker=broker).run()
    messages = [*pipeline.messages, actor.send(None), actor.send(0)]
    get = partial(backend.get_result, block=True, timeout=WAIT_MS)
    assert [get(message) for message in messages[:3]] == [0.25, 4, None]
    with pytest.raises(ResultFailure, match="ZeroDivisionError"):
        get(messages[3])


def test_result_is_missing_until_it_is_stored_and_after_it_expires(backend, raftd):
    message = dramatiq.Message("expiring", "remote", (), {}, {})
    with pytest.raises(ResultMissing):
        backend.get_result(message)
    with pytest.raises(ResultTimeout):
        backend.get_result(message, block=True, timeout=1)
    backend.store_result(message, "kept", 600_000)
    assert backend.get_result(message) == "kept"
    with pytest.raises(Refused, match="result_ttl"):
        backend.store_result(message, "invalid", 0)
    backend.store_result(message, "expiring", 1)
    with pytest.raises(ResultMissing):
        wait_for(lambda: backend.get_result(message) != "expiring")


def test_message_is_buried_if_its_result_is_too_large(broker, backend, worker, raftd):
    def work():
        return "x" * 1_100_000

    dramatiq.actor(work, broker=broker, queue_name="large-result").send()
    broker.join("large-result", timeout=WAIT_MS)
    assert "could not store the result: TooLarge" in raftd.peek_next("large-result", "buried").error


def test_result_ttl_can_be_text(broker, backend, worker):
    options = {"actor_name": "text", "queue_name": "text-ttl", "result_ttl": "600000"}
    message = dramatiq.actor(lambda: 1, broker=broker, **options).send()
    broker.join("text-ttl", timeout=WAIT_MS)
    assert backend.get_result(message) == 1


def test_message_is_buried_if_its_result_ttl_is_invalid(broker, backend, worker, raftd):
    options = {"actor_name": "invalid", "queue_name": "invalid-ttl", "result_ttl": -1}
    dramatiq.actor(lambda: 1, broker=broker, **options).send()
    broker.join("invalid-ttl", timeout=WAIT_MS)
    assert "invalid result_ttl" in raftd.peek_next("invalid-ttl", "buried").error


def test_tube_with_max_attempts_does_not_discard_a_retry(broker, raftd, worker):
    runs = []

    def fail_once():
        runs.append(1)
        if len(runs) == 1:
            raftd.set_policy("retried-late", {"ttl_s": 0.01, "max_attempts": 3})
            raise dramatiq.Retry(delay=100)

    dramatiq.actor(fail_once, broker=broker, queue_name="retried-late").send()
    broker.join("retried-late", timeout=WAIT_MS)
    assert len(runs) == 2


@pytest.mark.parametrize("outcome", ["expired", "cancelled"])
def test_prefetched_message_does_not_start_after_its_job_has_ended(broker, raftd, outcome):
    started, may_return = [], threading.Event()

    def work(name):
        started.append(name)
        may_return.wait(60)

    actor = dramatiq.actor(work, broker=broker, queue_name="perishable")
    ttl_s = 0.3 if outcome == "expired" else None
    worker = dramatiq.Worker(broker, worker_timeout=100, worker_threads=1)
    worker.start()
    try:
        actor.send("first")
        wait_for(lambda: started)
        with suspend_expiry():
            id = raftd.put("perishable", actor.message("late").encode(), ttl=ttl_s)
            wait_for(worker.work_queue.qsize)
        if ttl_s:
            time.sleep(ttl_s)
        else:
            (job,) = worker.consumers["perishable"].consumer._waiting.values()
            raftd.cancel(id)
            wait_for(lambda: job.cancelled)
        may_return.set()
        assert (raftd.wait(id, 10).outcome, started) == (outcome, ["first"])
    finally:
        may_return.set()
        worker.stop()


def test_prefetched_messages_start_in_the_order_of_their_delivery(broker):
    """The cluster relies on this order to count a crash against the running message."""
    started, may_return = [], threading.Event()

    def work(number):
        started.append(number)
        may_return.wait(60)

    actor = dramatiq.actor(work, broker=broker, queue_name="in-order")
    worker = dramatiq.Worker(broker, worker_timeout=100, worker_threads=1)
    worker.queue_prefetch = 5
    worker.start()
    try:
        for number in range(5):
            actor.send(number)
        wait_for(lambda: started and worker.work_queue.qsize() == 4)
        may_return.set()
        broker.join("in-order", timeout=WAIT_MS)
        assert started == [0, 1, 2, 3, 4]
    finally:
        may_return.set()
        worker.stop()


@pytest.mark.parametrize(("sent", "attempts"), [(0, 0), (1, 1)])
def test_message_without_room_is_postponed_unless_it_has_sent_others(
    broker, worker, raftd, monkeypatch, sent, attempts
):
    monkeypatch.setattr("raftd.client.calls.attempts.ROOM_TIMEOUT_S", 0)
    tube, full = f"step-{sent}", f"next-{sent}"

    def work():
        for _ in range(sent):
            dramatiq.actor(print, broker=broker, actor_name="free", queue_name="free").send()
        raftd.pause(tube, 60)

    raftd.set_policy(full, {"max_jobs": 1})
    step = dramatiq.actor(print, broker=broker, actor_name="step", queue_name=full)
    raftd.pause(full, 60)
    step.send()
    use_up_allowance(raftd, full)
    first = dramatiq.actor(work, broker=broker, queue_name=tube)
    dramatiq.pipeline([first.message(), step.message()], broker=broker).run()
    job = wait_for(lambda: [job for job in raftd.find(tube) if job.error], WAIT_MS / 1000)[0]
    assert ("TubeFull" in job.error, job.attempts) == (True, attempts)


@pytest.mark.parametrize("use", ["result", "message"])
def test_message_that_has_used_its_quota_waits_for_it(node_url, monkeypatch, use):
    monkeypatch.setattr("raftd.client.calls.attempts.ROOM_TIMEOUT_S", 0)
    broker, replies = RaftdBroker(node_url), [OverQuota("debt")] * 3

    def put():
        if replies:
            raise replies.pop()

    def attempt():
        current_attempt.set(TaskAttempt())
        with pytest.raises(OverQuota):
            persist(broker.client, put)
        actor = dramatiq.actor(print, broker=broker, queue_name=f"quota-{use}")
        if use == "result":
            RaftdResultBackend(node_url).store_result(actor.message(), 1, 1_000)
        else:
            actor.send()
        persist(broker.client, put)

    copy_context().run(attempt)
    assert not replies


@pytest.mark.extended
@pytest.mark.parametrize("max_retries", [0, 1])
def test_actor_whose_send_lacks_room_is_postponed_after_its_last_retry(
    broker, worker, raftd, monkeypatch, max_retries
):
    monkeypatch.setattr("raftd.client.calls.attempts.ROOM_TIMEOUT_S", 0)
    tube, full = f"sender-{max_retries}", f"receiver-{max_retries}"
    raftd.set_policy(full, {"max_jobs": 1})
    raftd.pause(full, 60)
    receiver = dramatiq.actor(print, broker=broker, actor_name="receiver", queue_name=full)
    receiver.send()
    fillers = use_up_allowance(raftd, full)
    options = {"queue_name": tube, "max_retries": max_retries, "min_backoff": 1}
    dramatiq.actor(lambda: receiver.send(), broker=broker, actor_name="sender", **options).send()
    job = wait_for(lambda: [job for job in raftd.find(tube) if job.error], WAIT_MS / 1000)[0]
    assert ("TubeFull" in job.error, job.attempts, raftd.stats(tube).buried) == (True, 0, 0)
    raftd.delete_many(fillers)
    broker.join(tube, timeout=WAIT_MS, fail_fast=True)
    assert raftd.stats(full).ready == 2


@pytest.mark.extended
def test_wait_for_room_ends_before_the_time_limit_of_the_job(broker, worker, raftd):
    step = dramatiq.actor(print, broker=broker, actor_name="limited", queue_name="limited-next")
    raftd.set_policy("limited-next", {"max_jobs": 1})
    raftd.pause("limited-next", 60)
    step.send()
    use_up_allowance(raftd, "limited-next")
    first = dramatiq.actor(lambda: 1, broker=broker, actor_name="first", queue_name="limited")
    message = first.message_with_options(broker_time_limit=4_000)
    dramatiq.pipeline([message, step.message()], broker=broker).run()
    job = wait_for(lambda: [job for job in raftd.find("limited") if job.error], WAIT_MS / 1000)[0]
    assert ("TubeFull" in job.error, job.attempts) == (True, 0)


@pytest.mark.parametrize(("throws", "level"), [(KeyError, "ERROR"), (ValueError, "WARNING")])
def test_death_is_an_error_unless_the_actor_expects_it(broker, worker, caplog, throws, level):
    def work():
        raise ValueError("invalid order")

    def find_deaths():
        return [record for record in caplog.records if hasattr(record, "dead_job")]

    options = {"queue_name": f"throws-{level}", "throws": throws, "max_retries": 0}
    dramatiq.actor(work, broker=broker, **options).send()
    (record,) = wait_for(find_deaths, WAIT_MS / 1000)
    assert record.levelname == level
    assert record.job_traceback.endswith("ValueError: invalid order")
