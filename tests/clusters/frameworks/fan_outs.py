"""The ways to send many tasks at once. The argument of each task is its number."""

import celery
import dramatiq
import kombu
import pytest
from celery.app.trace import build_tracer

import raftd.celery  # noqa: F401 - otherwise, it is imported only while the first group is sent
from raftd.client.calls.puts import is_broker_follow_up
from raftd.dramatiq import RaftdBroker


def use_up_allowance():
    is_broker_follow_up.set(False)  # a full tube then rejects the callbacks of this task


def create_members(app, size):
    return (app.signature("member", [number], immutable=True) for number in range(size))


def send_list(app, size):
    celery.group(list(create_members(app, size)), app=app).delay()


def send_generator(app, size):
    celery.group(create_members(app, size), app=app).delay()


def send_chord_of_list(app, size):
    celery.chord(list(create_members(app, size)), app.signature("callback"), app=app).delay()


def send_chord_of_generator(app, size):
    celery.chord(create_members(app, size), app.signature("callback"), app=app).delay()


def send_chains(app, size):
    chains = (member | app.signature("next") for member in create_members(app, size))
    celery.group(chains, app=app).delay()


def send_chunks(app, size):
    celery.chunks(app.signature("member"), [[number] for number in range(size)], 1, app=app)()


def send_callbacks(app, size):
    task = app.task(use_up_allowance, name="parent", shared=False, ignore_result=True)
    request = {"callbacks": list(create_members(app, size))}
    build_tracer(task.name, task, app=app, eager=True)("parent", [], {}, request)


def send_loop(app, size):
    with app.producer_or_acquire() as producer, producer.batch():
        for member in create_members(app, size):
            member.apply_async(producer=producer)


def send_dramatiq_group(app, size):
    broker, queue = RaftdBroker(app.conf.broker_url, middleware=[]), app.conf.task_default_queue
    messages = [dramatiq.Message(queue, "member", (number,), {}, {}) for number in range(size)]
    dramatiq.group(messages, broker=broker).run()


needs_batch = pytest.mark.skipif(not hasattr(kombu.Producer, "batch"), reason="requires kombu 5.7")
CHORDS = [send_chord_of_list, send_chord_of_generator]
#: The forms that only put tasks.
GROUPS = [
    *(send_list, send_generator, send_chains, send_chunks, send_callbacks, send_dramatiq_group),
    pytest.param(send_loop, marks=needs_batch),
]
