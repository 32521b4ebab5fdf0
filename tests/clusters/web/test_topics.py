"""The HTTP API for topics and messages, on one node and on three nodes, through the leader and a
follower, and without a quorum."""

import http.client
import json
from collections.abc import Iterator
from typing import Any

import pytest

from raftd.testing.local_cluster import wait_for
from tests.clusters.harness import ProcessCluster
from tests.clusters.speed import read_own_clock_s

pytestmark = [pytest.mark.extended, pytest.mark.slow]

YES, NO = {"success": True}, {"success": False}


class TopicClient:
    """A keep-alive connection to one node."""

    def __init__(self, cluster: ProcessCluster, node: int) -> None:
        self.connection = http.client.HTTPConnection(*cluster.address(node, "http"), timeout=5)

    def ask(self, method: str, path: str, body: object = None) -> tuple[int, object]:
        raw = body if isinstance(body, bytes) or body is None else json.dumps(body).encode()
        self.connection.request(method, path, raw)
        response = self.connection.getresponse()
        return response.status, json.loads(response.read())

    def put_topic(self, topic: object) -> tuple[int, object]:
        return self.ask("PUT", "/topic", {"topic": topic})

    def put(self, topic: object, message: object) -> tuple[int, object]:
        return self.ask("PUT", "/message", {"topic": topic, "message": message})

    def get(self, topic: str) -> tuple[int, Any]:
        return self.ask("GET", f"/message/{topic}")


@pytest.fixture(
    scope="module", params=["one node", "three nodes, the leader", "three nodes, a follower"]
)
def client(request, tmp_path_factory) -> Iterator[TopicClient]:
    nodes = 1 if request.param == "one node" else 3
    with ProcessCluster(tmp_path_factory.mktemp("topics"), nodes) as cluster:
        leader = cluster.leader()
        node = leader if request.param != "three nodes, a follower" else leader % nodes + 1
        wait_for(
            lambda: (stats := cluster.stats(node)) and stats["leader"] == str(leader),
            description="the leader known to the node",
        )
        client = TopicClient(cluster, node)
        assert client.ask("GET", "/topic") == (200, {"success": True, "topics": []})
        yield client


def test_topics_are_listed_in_order_of_creation(client):
    earlier = client.ask("GET", "/topic")[1]["topics"]
    for topic in ("zebra", "apple", "mango"):
        assert client.put_topic(topic) == (200, YES)
    assert client.ask("GET", "/topic") == (
        200,
        {"success": True, "topics": [*earlier, "zebra", "apple", "mango"]},
    )


def test_existing_topic_cannot_be_created_again(client):
    assert client.put_topic("once") == (200, YES)
    assert client.put_topic("once") == (400, NO)


@pytest.mark.parametrize(
    "body",
    [
        b"",
        b"{",
        b"[]",
        b'"t"',
        b"null",
        b"{}",
        b'{"topic": 1}',
        b'{"topic": null}',
        b'{"topic": ""}',
        b'{"topic": "a b"}',
        b"\xff",
    ],
)
def test_topic_with_an_invalid_body_is_rejected(client, body):
    assert client.ask("PUT", "/topic", body) == (400, NO)


def test_messages_are_returned_once_in_order(client):
    client.put_topic("order")
    for number in range(5):
        assert client.put("order", f"message {number}") == (200, YES)
    for number in range(5):
        assert client.get("order") == (200, {"success": True, "message": f"message {number}"})
    assert client.get("order") == (404, NO)


def test_messages_can_be_empty_unicode_or_large(client):
    client.put_topic("texts")
    for text in ("", "Grüße, 世界", 'quotes " and \\ and \n', "x" * 60_000):
        assert client.put("texts", text) == (200, YES)
        assert client.get("texts") == (200, {"success": True, "message": text})


def test_unknown_topics_and_paths_are_not_found(client):
    assert client.put("nowhere", "m") == (404, NO)
    assert client.get("nowhere") == (404, NO)
    assert client.ask("GET", "/nothing") == (404, NO)
    assert client.ask("GET", "/message") == (405, NO)
    assert client.ask("DELETE", "/topic") == (405, NO)


@pytest.mark.parametrize(
    "body",
    [
        b"",
        b"{",
        b"[]",
        b"{}",
        b'{"topic": "bodies"}',
        b'{"message": "m"}',
        b'{"topic": "bodies", "message": 1}',
        b'{"topic": 1, "message": "m"}',
        b'{"topic": "bodies", "message": null}',
    ],
)
def test_message_with_an_invalid_body_is_rejected(client, body):
    client.put_topic("bodies")
    assert client.ask("PUT", "/message", body) == (400, NO)
    assert client.get("bodies") == (404, NO)


def test_too_large_message_is_rejected(client):
    client.put_topic("large")
    assert client.put("large", "x" * 1_048_577) == (400, NO)
    assert client.put("large", "x" * 1_048_576) == (200, YES)
    assert client.get("large")[0] == 200


def test_status_has_role_and_term(client):
    status, reply = client.ask("GET", "/status")
    assert status == 200
    assert reply["role"] in ("Leader", "Follower")
    assert reply["term"] >= 1


def test_too_large_request_gets_status_400(client):
    connection = http.client.HTTPConnection(
        client.connection.host, client.connection.port, timeout=5
    )
    connection.putrequest("PUT", "/message")
    connection.putheader("Content-Length", str(1 << 30))
    connection.endheaders()
    response = connection.getresponse()
    assert (response.status, json.load(response)) == (400, NO)


def test_line_clients_and_topics_share_messages(tmp_path):
    with ProcessCluster(tmp_path, 1) as cluster:
        cluster.leader()
        client, line = TopicClient(cluster, 1), cluster.client(1)
        client.put_topic("shared")
        line.ask(b"use shared")
        line.put(b"by line")
        line.put(b"\xff\xfe")
        assert client.get("shared") == (200, {"success": True, "message": "by line"})
        assert client.get("shared") == (
            200,
            {"success": True, "message": "//4=", "encoding": "base64"},
        )
        client.put("shared", "by http")
        line.ask(b"watch shared")
        assert line.reserve(0)[1] == b"by http"
        line.ask(b"use undeclared")
        line.put(b"hidden")
        assert client.ask("GET", "/topic") == (200, {"success": True, "topics": ["shared"]})
        assert client.get("undeclared") == (404, NO)


def test_without_a_quorum_topics_reply_503_within_one_second(tmp_path):
    with ProcessCluster(tmp_path, 3) as cluster:
        leader = cluster.leader()
        client = TopicClient(cluster, leader)
        client.put_topic("kept")
        client.put("kept", "one")
        client.put("kept", "two")
        others = [node for node in cluster.nodes if node != leader]
        for node in others:
            cluster.kill(node)
        for _ in range(2):  # at once, while the node is still leader, and later
            for ask in (
                lambda: client.get("kept"),
                lambda: client.put_topic("new"),
                lambda: client.ask("GET", "/topic"),
            ):
                started_s = read_own_clock_s(cluster.running[leader].process.pid)
                assert ask() == (503, NO)
                assert read_own_clock_s(cluster.running[leader].process.pid) - started_s < 0.95
            assert client.ask("GET", "/status")[0] == 200
        for node in others:
            cluster.start(node)
        cluster.leader()
        again = TopicClient(cluster, leader)
        wait_for(lambda: again.ask("GET", "/topic")[0] == 200, description="a quorum")
        assert [again.get("kept")[1].get("message") for _ in range(2)] == ["one", "two"]
        assert again.get("kept") == (404, NO)


def test_followers_name_the_leader_with_topics_leader_only(tmp_path):
    with ProcessCluster(tmp_path, 3, topics_leader_only=True) as cluster:
        leader = cluster.leader()
        follower = leader % 3 + 1
        wait_for(
            lambda: (stats := cluster.stats(follower)) and stats["leader"] == str(leader),
            description="the leader known to the node",
        )
        client = TopicClient(cluster, follower)
        client.connection.request("PUT", "/topic", b'{"topic": "t"}')
        response = client.connection.getresponse()
        assert (response.status, json.loads(response.read())) == (400, NO)
        assert response.getheader("X-Raft-Leader") == ":".join(
            map(str, cluster.address(leader, "http"))
        )
        assert client.ask("GET", "/status")[1]["role"] == "Follower"
        assert TopicClient(cluster, leader).put_topic("t") == (200, YES)
