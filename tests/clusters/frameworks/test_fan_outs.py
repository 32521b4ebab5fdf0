"""Test that groups, chords and batches store each task once, or raise an error."""

import json
import os
import signal
import subprocess
import sys
from base64 import b64decode
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from contextvars import copy_context
from itertools import count, repeat
from threading import Timer
from uuid import uuid4

import pytest

celery = pytest.importorskip("celery", reason="requires Celery: pip install '.[celery]'")
pytest.importorskip("dramatiq", reason="requires Dramatiq: pip install '.[dramatiq]'")

from celery.exceptions import OperationalError, SoftTimeLimitExceeded  # noqa: E402

from raftd.client import Client, TubeFull, Unreachable  # noqa: E402
from raftd.client.brokers.put_batch import PutBatch, find_batch  # noqa: E402
from raftd.client.calls.attempts import TaskAttempt  # noqa: E402
from raftd.client.calls.puts import is_broker_follow_up  # noqa: E402
from raftd.client.core.core import Core  # noqa: E402
from raftd.protocol.schema import replies as r  # noqa: E402
from raftd.protocol.schema.operations import Put  # noqa: E402
from raftd.testing.local_cluster import LocalCluster, wait_for  # noqa: E402
from tests.clusters.frameworks import fan_outs  # noqa: E402
from tests.clusters.frameworks.fan_outs import create_members, needs_batch  # noqa: E402
from tests.packages.client.harness import reject_operations, url  # noqa: E402

pytestmark = [pytest.mark.extended, pytest.mark.slow]

WAIT_S = 20
#: A size that exceeds the number of puts that a batch has in flight.
SIZE = 100
each_form = pytest.mark.parametrize("send", [*fan_outs.GROUPS, *fan_outs.CHORDS])


@contextmanager
def create_app(address):
    previous = celery.current_app._get_current_object()
    with celery.Celery(broker=address, backend=address, task_default_queue=str(uuid4())) as app:
        yield app
    previous.set_current()


@pytest.fixture
def app(node_url):
    with create_app(node_url) as app:
        yield app


@contextmanager
def run_as_task():
    """Run the block as a task that has no allowance."""
    previous = is_broker_follow_up.set(False)
    try:
        with (attempt := TaskAttempt()).activate():
            yield attempt
    finally:
        is_broker_follow_up.reset(previous)


def to_number(body):
    message = json.loads(body)
    if "actor_name" in message:
        return message["args"][0]
    arguments, options, _ = json.loads(b64decode(message["body"]))
    return options["it"][0][0] if options else arguments[0]


def take_numbers(app):
    """Remove the tasks from the queue, and return their numbers."""
    with Client(app.conf.broker_url) as client:
        jobs = client.reserve_many(app.conf.task_default_queue, count=1_000, timeout=0)
        for job in jobs:
            job.delete(wait=False)
    return [to_number(job.body) for job in jobs]


def reject(monkeypatch, number, replies):
    """Answer the puts of one task with `replies`."""

    def find_reply(operation):
        is_match = isinstance(operation, Put) and to_number(operation.jobs[0].body) == number
        return next(replies, None) if is_match else None

    reject_operations(monkeypatch, find_reply)


def withhold_reply(monkeypatch, number):
    """Do not send the put of one task. Return a list that gets a function to confirm it."""
    submit, withheld = Core.submit, []

    def intercept(core, operation, *arguments, **options):
        if isinstance(operation, Put) and to_number(operation.jobs[0].body) == number:
            withheld.append(lambda: arguments[2](r.InsertedMany(1, 1, False)))
        else:
            submit(core, operation, *arguments, **options)

    monkeypatch.setattr(Core, "submit", intercept)
    return withheld


def wait_only_in_flush(batch, max_pending, wait=PutBatch._wait):
    """Replace `PutBatch._wait`, as if the replies were slow."""
    if not max_pending:
        wait(batch, 0)


@each_form
def test_tasks_are_stored_in_order(app, send):
    send(app, SIZE)
    assert take_numbers(app) == list(range(SIZE))
    assert find_batch() is None


@each_form
@pytest.mark.parametrize("room", [10, SIZE - 1])
def test_full_tube_is_reported(app, raftd, send, room):
    raftd.set_policy(app.conf.task_default_queue, {"max_jobs": room})
    with pytest.raises(TubeFull, match=r"Other tasks .* may have been stored"):
        send(app, SIZE)
    assert take_numbers(app) == list(range(room))
    assert find_batch() is None


@each_form
def test_task_waits_for_room_in_a_full_tube(app, raftd, send, caplog):
    tube = app.conf.task_default_queue

    def make_room():
        wait_for(lambda: "a task is waiting" in caplog.text, WAIT_S)
        raftd.set_policy(tube, None)

    raftd.set_policy(tube, {"max_jobs": 10})
    with ThreadPoolExecutor() as executor, run_as_task() as attempt:
        made = executor.submit(make_room)
        send(app, SIZE)
        made.result()
    assert sorted(take_numbers(app)) == list(range(SIZE))
    assert attempt.error is None


@pytest.mark.parametrize(("room", "can_postpone"), [(0, True), (1, False)])
def test_task_is_postponed_only_if_no_member_is_stored(app, monkeypatch, room, can_postpone):
    monkeypatch.setattr("raftd.client.calls.attempts.ROOM_TIMEOUT_S", 0)
    reject(monkeypatch, 0, repeat(r.TubeFull()))
    reject(monkeypatch, 1, repeat(None if room else r.TubeFull()))
    monkeypatch.setattr(PutBatch, "_wait", wait_only_in_flush)
    with run_as_task() as attempt, pytest.raises(TubeFull):
        fan_outs.send_list(app, 2)
    assert isinstance(attempt.error, TubeFull)
    assert attempt.can_postpone == can_postpone


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with LocalCluster(tmp_path_factory.mktemp("fan-outs"), 3) as cluster:
        yield cluster


@pytest.mark.load
@each_form
def test_killed_leader_loses_and_doubles_no_task(cluster, monkeypatch, send):
    leader, add, puts = cluster.leader(), PutBatch.add, count()

    def add_and_kill(*arguments, **options):
        add(*arguments, **options)
        if next(puts) == SIZE:
            cluster.kill(leader)

    monkeypatch.setattr(PutBatch, "add", add_and_kill)
    with create_app(url(cluster)) as app:
        send(app, 3 * SIZE)
        assert leader not in cluster.running
        cluster.start(leader)
        assert sorted(take_numbers(app)) == list(range(3 * SIZE))
    wait_for(lambda: cluster.stats(leader), WAIT_S)


@pytest.mark.parametrize(
    "send", [fan_outs.send_list, pytest.param(fan_outs.send_loop, marks=needs_batch)]
)
def test_batch_continues_after_kombu_has_reconnected(app, monkeypatch, send):
    reject(monkeypatch, 0, errors := repeat(Unreachable("no node"), 3))
    send(app, SIZE)
    assert not list(errors)
    assert sorted(take_numbers(app)) == list(range(SIZE))


@pytest.mark.parametrize("number", [0, 2])
def test_retry_policy_applies_to_the_last_members_of_a_group(app, monkeypatch, number):
    app.conf.task_publish_retry_policy = {"max_retries": 10}
    reject(monkeypatch, number, errors := repeat(Unreachable("no node"), 8))
    fan_outs.send_list(app, 3)
    assert not list(errors)
    assert sorted(take_numbers(app)) == [0, 1, 2]


@pytest.mark.parametrize(
    "send", [fan_outs.send_list, pytest.param(fan_outs.send_loop, marks=needs_batch)]
)
@pytest.mark.parametrize("number", [0, SIZE - 1])
def test_outage_raises_an_operational_error(app, monkeypatch, send, number):
    reject(monkeypatch, number, repeat(Unreachable("no node")))
    with pytest.raises(OperationalError):
        send(app, SIZE)


@needs_batch
def test_batch_fails_even_if_the_program_ignores_an_error(app, monkeypatch):
    def send():
        with app.producer_or_acquire() as producer, producer.batch(max_size=1):
            assert producer.supports_batch_publish
            for member in create_members(app, 3):
                with suppress(TubeFull):
                    member.apply_async(producer=producer)

    reject(monkeypatch, 0, repeat(r.TubeFull()))
    with pytest.raises(TubeFull):
        send()
    assert take_numbers(app) == []


@needs_batch
def test_group_within_a_batch_waits_for_its_tasks(app, monkeypatch):
    reject(monkeypatch, 2, repeat(r.TubeFull()))
    with app.producer_or_acquire() as producer, producer.batch(), pytest.raises(TubeFull):
        celery.group(create_members(app, 3), app=app).apply_async(producer=producer)


@pytest.mark.parametrize("is_chord", [False, True])
def test_generator_sees_its_earlier_tasks(app, raftd, is_chord):
    def count_ready():
        return getattr(raftd.stats(app.conf.task_default_queue), "ready", 0)

    def generate():
        for number, member in enumerate(create_members(app, 12)):
            if number in (5, 11):  # Celery reads up to three members ahead
                wait_for(lambda number=number: count_ready() >= number - 3, WAIT_S)
            yield member

    if is_chord:
        celery.chord(generate(), app.signature("callback"), app=app).delay()
    else:
        celery.group(generate(), app=app).delay()
    assert take_numbers(app) == list(range(12))


@pytest.mark.parametrize("read", [lambda result: result.get(WAIT_S), lambda result: result.ready()])
def test_generator_does_not_wait_for_a_rejected_task(app, monkeypatch, read):
    def generate():
        yield app.signature("member", [7], task_id=(id := str(uuid4())))
        yield from create_members(app, 3)  # Celery reads ahead
        read(app.AsyncResult(id))
        pytest.fail("the read has not reported the rejection")

    reject(monkeypatch, 7, repeat(r.TubeFull()))
    monkeypatch.setattr(PutBatch, "_wait", wait_only_in_flush)
    with pytest.raises(TubeFull):
        celery.group(generate(), app=app).delay()


def test_task_that_a_generator_sends_is_not_part_of_the_batch(app, monkeypatch):
    def generate():
        yield from create_members(app, 3)
        with pytest.raises(TubeFull):
            app.send_task("member", [7])

    reject(monkeypatch, 7, repeat(r.TubeFull()))
    celery.group(generate(), app=app).delay()
    assert take_numbers(app) == [0, 1, 2]


def test_threads_have_separate_batches(app, monkeypatch):
    def member_sent(headers, **options):
        if headers["argsrepr"].strip("[](,)") == "1" and not others:
            others.append(executor.submit(copy_context().run, app.send_task, "member", [7]))
            others[0].exception(WAIT_S)

    others = []
    reject(monkeypatch, 7, repeat(r.TubeFull()))
    celery.signals.after_task_publish.connect(member_sent)
    with ThreadPoolExecutor(4) as executor:
        fan_outs.send_list(app, 3)
        assert isinstance(others[0].exception(), TubeFull)
        sent = [executor.submit(fan_outs.send_list, app, size) for size in (5, 8, 6, 7)]
    assert [type(each.exception()) for each in sent].count(TubeFull) == 1
    assert sorted(take_numbers(app)) == sorted(n for k in (3, 5, 7, 6, 7) for n in range(k))


@contextmanager
def interrupt_wait(withheld, handler):
    """Run `handler` as a signal handler while the main thread waits for the withheld put."""

    def send_signal():
        wait_for(lambda: withheld, WAIT_S)
        os.kill(os.getpid(), signal.SIGUSR1)

    previous = signal.signal(signal.SIGUSR1, lambda *_: handler())
    # The put is withheld shortly before the main thread blocks, and nothing signals that moment.
    (timer := Timer(0.1, send_signal)).start()
    try:
        yield
    finally:
        timer.join()
        signal.signal(signal.SIGUSR1, previous)


def test_soft_time_limit_ends_the_wait_and_keeps_the_task(app, monkeypatch):
    def exceed():
        raise SoftTimeLimitExceeded

    app.send_task("member", [7])
    withheld = withhold_reply(monkeypatch, 0)
    with (
        run_as_task() as attempt,
        interrupt_wait(withheld, exceed),
        pytest.raises(SoftTimeLimitExceeded),
    ):
        fan_outs.send_list(app, 1)
    assert isinstance(attempt.error, SoftTimeLimitExceeded)
    monkeypatch.undo()
    fan_outs.send_list(app, 3)
    assert take_numbers(app) == [7, 0, 1, 2]


def test_signal_handler_can_send_a_task_during_the_wait(app, monkeypatch):
    def send():
        Timer(0.05, withheld[0]).start()
        app.send_task("member", [7])

    app.send_task("member", [6])
    withheld = withhold_reply(monkeypatch, 0)
    with interrupt_wait(withheld, send):
        fan_outs.send_list(app, 1)
    assert take_numbers(app) == [6, 7]


def run_program(app, source):
    """Run a program with its own `app`, and return the numbers of the tasks that it has sent."""
    settings = {name: app.conf[name] for name in ("broker_url", "task_default_queue")}
    source = source.replace("APP", f"celery.Celery(**{settings})")
    subprocess.run([sys.executable, "-c", source], check=True, timeout=3 * WAIT_S)
    return sorted(take_numbers(app))


GEVENT = """
from gevent import monkey; monkey.patch_all()
import celery, gevent, raftd.celery
app = APP

def generate(first):
    for number in range(first, first + 100):
        yield app.signature("member", [number])
        if number % 30 == 0:
            gevent.sleep(0.001)

groups = [celery.group(generate(first), app=app) for first in (0, 100, 200)]
gevent.joinall([gevent.spawn(group.delay) for group in groups], raise_error=True)
import os; os._exit(0)  # loses the puts that are not stored
"""


def test_greenlets_have_separate_batches(app):
    pytest.importorskip("gevent", reason="requires pip install gevent")
    assert run_program(app, GEVENT) == list(range(300))


FORK = """
import celery, os
app = APP
with app.producer_or_acquire() as producer, producer.batch():
    for number in range(50):
        app.send_task("member", [number], producer=producer)
    child = os.fork()
    app.send_task("member", [50 if child else 51], producer=producer)
os._exit(child and os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
"""


@needs_batch
def test_forked_process_neither_awaits_nor_repeats_the_puts_of_its_parent(app):
    assert run_program(app, FORK) == list(range(52))
