"""A sender that may not read the bindings of an exchange does not drop its messages silently."""

from uuid import uuid4

import pytest

celery = pytest.importorskip("celery", reason="requires Celery: pip install '.[celery]'")

from kombu import Connection, Exchange, Queue  # noqa: E402

from raftd.celery import remote_control  # noqa: E402 - requires Celery
from raftd.client import Client, NotAuthorized  # noqa: E402
from raftd.testing.local_cluster import LocalCluster  # noqa: E402
from tests.packages.client.harness import url  # noqa: E402
from tests.support import forks  # noqa: E402

pytestmark = [pytest.mark.extended, pytest.mark.slow]


def run(cluster, *arguments, token="?token=root.token"):
    result = forks.run("raftd", *arguments, "--url", url(cluster) + token, cwd=cluster.directory)
    assert result.returncode == 0, result.stderr


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with LocalCluster(tmp_path_factory.mktemp("bindings"), 1) as cluster:
        cluster.leader()
        run(cluster, "init", "root", "--out", "root.token", token="")
        run(cluster, "user", "add", "shop", "--role", "celery", "--out", "shop")
        run(cluster, "grant", "shop", "put", "billing*")
        yield cluster


@pytest.fixture
def root_url(cluster):
    return f"{url(cluster)}?token={cluster.directory}/root.token"


@pytest.fixture
def app(cluster):
    broker = f"{url(cluster)}?token={cluster.directory}/shop/shop.token"
    with celery.Celery(broker=broker, set_as_current=False) as app:
        yield app


def bind(root_url, kind, *keys):
    exchange = Exchange(f"billing{uuid4()}", kind)
    with Connection(root_url) as connection:
        for key in keys:
            Queue(exchange.name + key, exchange, key)(connection).declare()
    return exchange


def count_ready(root_url, tube):
    with Client(root_url) as client:
        return client.stats(tube).ready


def test_task_is_rejected_until_the_binding_is_readable(cluster, root_url, app, caplog):
    name = bind(root_url, "direct", "a").name

    def send(key):
        with app.producer_or_acquire() as producer:
            producer.publish("task", exchange=name, routing_key=key)

    with pytest.raises(NotAuthorized, match=rf"`raftd grant shop read 'kombu;{name};\*'`"):
        send("a")
    run(cluster, "grant", "shop", "read", f"kombu;{name};*")
    send("a")
    send("unbound")
    assert (count_ready(root_url, name + "a"), caplog.messages) == (1, [])
    run(cluster, "grant", "shop", "read", f"kombu;{name};a;*", "--deny")
    with pytest.raises(NotAuthorized, match=r"`raftd revoke shop read .* --deny`"):
        send("a")


def test_sender_that_finds_some_queues_warns_once(cluster, root_url, app, caplog):
    exchange = bind(root_url, "fanout", "a", "b")
    run(cluster, "grant", "shop", "read", f"kombu;{exchange.name};*a")
    with app.producer_or_acquire() as producer:
        for _ in range(2):
            producer.publish("task", exchange=exchange, declare=[exchange])
    assert count_ready(root_url, exchange.name + "a") == 2
    assert ["can be missed: user shop lacks" in text for text in caplog.messages] == [True]


def test_revoke_is_rejected(app):
    with pytest.raises(NotAuthorized, match=r"exchange 'celery\.pidbox': user shop lacks"):
        app.control.revoke("id")


def test_events_and_mingle_only_cause_warnings(app, caplog, monkeypatch):
    app.conf.event_exchange = "other.events"
    with app.events.default_dispatcher() as events:
        events.send("worker-heartbeat")
    monkeypatch.setattr(remote_control, "_send_hello", lambda *_: app.control.broadcast("hello"))
    assert remote_control._try_hello(None, None) == {}
    assert "queues of exchange 'other.events' can be missed" in caplog.text
    assert "could not ask other workers for revoked tasks: cannot find" in caplog.text
