"""Workers of the frameworks report a refused subscription in one line, and subscribe again."""

import asyncio
import threading

import pytest

from raftd.client import NotAuthorized
from raftd.client.core.core import Core

pytestmark = pytest.mark.slow

WAIT_S = 20


@pytest.fixture(autouse=True)
def refuse_first_subscription(monkeypatch):
    def refuse(core, subscription, now_s):
        monkeypatch.setattr(Core, "_subscribe", subscribe)
        subscription.fail(NotAuthorized("no right"))

    subscribe = Core._subscribe
    monkeypatch.setattr(Core, "_subscribe", refuse)


def test_celery(node_url, monkeypatch, caplog):
    kombu = pytest.importorskip("kombu", reason="requires Celery: pip install '.[celery]'")
    monkeypatch.setattr("raftd.kombu.channel.celery_worker_created", created := threading.Event())
    monkeypatch.setattr("raftd.kombu.channel.REFUSED_RETRY_S", 0.01)
    created.set()
    with kombu.Connection(node_url) as connection, connection.SimpleQueue("refused") as queue:
        queue.put("task")
        assert queue.get(timeout=WAIT_S).payload == "task"
    assert "cannot reserve jobs in tube refused: no right" in caplog.messages


def test_dramatiq(node_url):
    dramatiq = pytest.importorskip("dramatiq", reason="requires pip install '.[dramatiq]'")
    from raftd.dramatiq import RaftdBroker

    consumer = RaftdBroker(node_url).consume("refused-actors")
    with pytest.raises(dramatiq.ConnectionClosed, match="in tube refused-actors: no right"):
        next(consumer)
    consumer.close()


def test_taskiq(node_url, raftd, monkeypatch, caplog):
    pytest.importorskip("taskiq", reason="requires Taskiq: pip install '.[taskiq]'")
    from raftd.taskiq import RaftdBroker

    async def receive():
        broker = RaftdBroker(node_url, tube="refused-tasks")
        return (await asyncio.wait_for(anext(broker.listen()), WAIT_S)).data

    monkeypatch.setattr("raftd.taskiq.REFUSED_RETRY_S", 0.01)
    raftd.put("refused-tasks", b"task")
    assert asyncio.run(receive()) == b"task"
    assert "cannot reserve jobs in tube refused-tasks: no right" in caplog.messages
