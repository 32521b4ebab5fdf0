"""Test that a process can send tasks after it was forked, as with `gunicorn --preload`."""

import asyncio
import os
import signal
import traceback

import pytest

from tests.clusters.frameworks.workflows import CREATE

pytestmark = pytest.mark.slow


def run_in_child(function):
    if (child := os.fork()) == 0:
        try:
            signal.signal(signal.SIGALRM, signal.SIG_DFL)
            signal.alarm(20)
            function()
            os._exit(0)
        except BaseException:
            traceback.print_exc()
        finally:
            os._exit(1)
    assert os.waitpid(child, 0)[1] == 0


@pytest.mark.parametrize("framework", ["celery", "dramatiq"])
def test_parent_and_child_send_tasks(node_url, raftd, framework):
    pytest.importorskip(framework, reason=f"requires pip install '.[{framework}]'")
    _, send = CREATE[framework](node_url, f"{framework}-fork")
    send("before")
    run_in_child(lambda: send("child"))
    send("after")
    assert raftd.stats(f"{framework}-fork").ready == 3


def test_child_sends_tasks_with_a_started_taskiq_broker(node_url, raftd):
    pytest.importorskip("taskiq", reason="requires pip install '.[taskiq]'")
    broker, _ = CREATE["taskiq"](node_url, "taskiq-fork")
    send = broker.find_task("task").kiq
    with asyncio.Runner() as runner:
        runner.run(broker.startup())
        runner.run(send("before"))
        run_in_child(lambda: asyncio.run(send("child")))
        runner.run(send("after"))
        runner.run(broker.shutdown())
    assert raftd.stats("taskiq-fork").ready == 3


def test_child_leaves_the_messages_and_queues_of_its_parent(node_url, raftd):
    kombu = pytest.importorskip("kombu", reason="requires pip install '.[celery]'")
    with kombu.Connection(node_url) as connection:
        queue = connection.SimpleQueue(kombu.Queue("inherited", exclusive=True))
        connection.Producer().publish("a", routing_key="inherited")
        message = queue.get(timeout=5)
        run_in_child(connection.close)
        assert raftd.stats("inherited").reserved == 1
        message.ack()
        connection.Producer().publish("b", routing_key="inherited")
        assert queue.get(timeout=5).payload == "b"
