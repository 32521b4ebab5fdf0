"""Test that monitoring events do not block a worker's main loop while the cluster has no quorum."""

import time
from threading import Event

import pytest

from raftd.client import Client
from raftd.testing.local_cluster import LocalCluster, wait_for
from tests.packages.client.harness import url

pytestmark = [pytest.mark.extended, pytest.mark.slow]

kombu = pytest.importorskip("kombu", reason="requires kombu: pip install '.[celery]'")


def test_worker_drops_events_until_its_node_has_a_quorum_again(tmp_path, monkeypatch):
    def send_event():
        start_s = time.monotonic()
        connection.Producer(exchange=exchange).publish("a", routing_key="worker.heartbeat")
        return time.monotonic() - start_s

    def is_event_stored():
        before = queue.stats("monitor").ready
        send_event()
        return queue.stats("monitor").ready > before

    exchange, is_started = kombu.Exchange("celeryev", "topic"), Event()
    is_started.set()
    monkeypatch.setattr("raftd.kombu.events.celery_worker_started", is_started)
    with LocalCluster(tmp_path, 2) as cluster:
        leader = cluster.leader()
        follower_url = url(cluster, 3 - leader)
        with kombu.Connection(follower_url) as connection, Client(follower_url) as queue:
            kombu.Queue("monitor", exchange, "#")(connection.default_channel).declare()
            assert is_event_stored()
            cluster.kill(leader)
            assert send_event() < 10
            assert not connection.transport.raftd.last_error
            assert sum(send_event() for _ in range(10)) < 3
            cluster.start(leader)
            wait_for(is_event_stored)
