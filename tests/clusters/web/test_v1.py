"""The HTTP API of real nodes: behaviour that depends on real sockets."""

import http.client
import json
import select
import signal
import socket
import time
from contextlib import suppress

import pytest

from raftd.common.limits import DEFAULT_JOB_BYTES, MAX_HTTP_BODY_BYTES
from raftd.server.web.http.site import HTTP_BODY_SLACK, MAX_BUFFERED_BODY_BYTES
from raftd.testing.local_cluster import wait_for
from tests.clusters.harness import ProcessCluster
from tests.clusters.web.harness import get_metrics

pytestmark = [pytest.mark.extended, pytest.mark.slow, pytest.mark.timed]

JSON = {"Content-Type": "application/json"}


class ApiClient:
    """A keep-alive connection to the HTTP API."""

    def __init__(self, cluster: ProcessCluster, node: int) -> None:
        self.connection = http.client.HTTPConnection(*cluster.address(node, "http"), timeout=10)

    def ask(
        self, method: str, path: str, body: object = None, **headers: str
    ) -> tuple[int, object]:
        self.connection.request(
            method,
            f"/v1{path}",
            json.dumps(body) if body is not None else None,
            JSON if body is not None else {},
        )
        response = self.connection.getresponse()
        text = response.read()
        return response.status, json.loads(text) if text else None

    def put(self, body: str, tube: str = "t", **options: object) -> int:
        status, reply = self.ask("POST", f"/tubes/{tube}/jobs", {"body": body, **options})
        assert status == 201, reply
        return reply["ids"][0]

    def reserve(self, **options: object) -> list[dict]:
        status, reply = self.ask("POST", "/reserve", {"tubes": ["t"], **options})
        assert status == 200, reply
        return reply["jobs"]


def open_waiting_reserve(cluster: ProcessCluster, node: int, seconds: float) -> socket.socket:
    """Return a connection whose reserve request waits for a job."""
    body = json.dumps({"tubes": ["t"], "timeout_s": seconds}).encode()
    connection = socket.create_connection(cluster.address(node, "http"), timeout=10)
    head = (
        b"POST /v1/reserve HTTP/1.1\r\nHost: x\r\nContent-Type: application/json\r\n"
        b"Content-Length: %d\r\n\r\n"
    )
    connection.sendall(head % len(body) + body)
    return connection


def test_job_put_at_one_node_is_reserved_at_another(tmp_path):
    with ProcessCluster(tmp_path, 3) as cluster:
        leader = cluster.leader()
        others = [node for node in cluster.nodes if node != leader]
        producer, worker = ApiClient(cluster, others[0]), ApiClient(cluster, others[1])
        id = producer.put("Grüße")
        (job,) = worker.reserve(timeout_s=5)
        assert (job["id"], job["body"]) == (id, "Grüße")
        assert (
            producer.ask("POST", f"/jobs/{id}/touch", {"token": job["token"]})[0] == 200
        )  # the token is sufficient
        assert worker.ask("DELETE", f"/jobs/{id}?token={job['token']}") == (204, None)
        line = cluster.client(leader)
        line.ask(b"use t")
        line.put(b"by line")
        assert worker.reserve(timeout_s=5)[0]["body"] == "by line"


def test_job_stays_reserved_only_if_the_reply_was_sent(tmp_path):
    with ProcessCluster(tmp_path, 1) as cluster:
        cluster.leader()
        client = ApiClient(cluster, 1)
        connection = open_waiting_reserve(cluster, 1, 50)
        wait_for(
            lambda: cluster.read_stats(1)["current-waiting"] == "1",
            description="a waiting client",
        )
        connection.close()
        wait_for(
            lambda: cluster.read_stats(1)["current-waiting"] == "0",
            description="the end of the wait",
        )
        client.put("x")
        with open_waiting_reserve(cluster, 1, 5) as connection:
            assert b'"body":"x"' in connection.recv(65_536)
        wait_for(
            lambda: not cluster.read_stats(1)["current-waiting"].strip("0"),
            description="the end of its session",
        )
        assert client.reserve() == []  # still reserved after the close
        assert client.ask("GET", "/jobs/1")[1]["state"] == "reserved"


def test_job_stays_reserved_after_a_reply_that_closes_the_connection(tmp_path):
    """The node closes the connection after the reply with HTTP/1.0 and `Connection: close`."""
    with ProcessCluster(tmp_path, 1) as cluster:
        cluster.leader()
        client = ApiClient(cluster, 1)
        json_body = b"Content-Type: application/json\r\nContent-Length: 2\r\n\r\n{}"
        for head in (
            b"POST /v1/reserve HTTP/1.1\r\nHost: x\r\nConnection: close\r\n",
            b"POST /v1/reserve HTTP/1.0\r\n",
        ):
            id = client.put("x", tube="default")
            with socket.create_connection(cluster.address(1, "http"), timeout=10) as connection:
                connection.sendall(head + json_body)
                response = connection.makefile("rb").read()
            assert b'"body":"x"' in response
            wait_for(
                lambda: client.ask("GET", "/tubes/default")[1]["using"] == 0,
                description="the end of its session",
            )  # reads have no session
            assert client.ask("GET", f"/jobs/{id}")[1]["state"] == "reserved"


@pytest.mark.parametrize("size", [1_000, 300_000, 3_000_000])
def test_job_stays_reserved_after_a_large_reply_and_an_immediate_close(tmp_path, size):
    with ProcessCluster(tmp_path, 1, max_job_size=4_000_000) as cluster:
        cluster.leader()
        id = ApiClient(cluster, 1).put("x" * size)
        worker = ApiClient(cluster, 1)
        (job,) = worker.reserve()
        worker.connection.close()
        assert len(job["body"]) == size
        client = ApiClient(cluster, 1)
        wait_for(
            lambda: client.ask("GET", "/tubes/t")[1]["watching"] == 0,
            description="the end of its session",
        )
        assert client.ask("DELETE", f"/jobs/{id}?token={job['token']}") == (204, None)


def test_requests_pipelined_after_a_waiting_reserve_are_dropped(tmp_path):
    with ProcessCluster(tmp_path, 1) as cluster:
        cluster.leader()
        before = get_metrics(cluster, 1)["process_resident_memory_bytes", ()]
        eager = open_waiting_reserve(cluster, 1, 50)
        wait_for(
            lambda: cluster.read_stats(1)["current-waiting"] == "1",
            description="a waiting client",
        )
        eager.sendall(b"GET /v1/stats HTTP/1.1\r\nHost: x\r\n\r\n" * 2_000)
        ApiClient(cluster, 1).put("x")
        response = eager.makefile("rb").read()  # until the node closes the connection
        assert response.count(b"HTTP/1.1 200") == 1
        flooding = open_waiting_reserve(cluster, 1, 50)
        wait_for(
            lambda: cluster.read_stats(1)["current-waiting"] == "1",
            description="a waiting client",
        )
        with pytest.raises(OSError):  # noqa: PT011 - a reset or a broken pipe
            flooding.sendall(b"x" * 100_000_000)
        wait_for(
            lambda: cluster.read_stats(1)["current-waiting"] == "0",
            description="the end of the wait",
        )
        assert get_metrics(cluster, 1)["process_resident_memory_bytes", ()] < before + (20 << 20)


def test_client_that_does_not_read_replies_uses_bounded_memory(tmp_path):
    with ProcessCluster(tmp_path, 1) as cluster:
        cluster.leader()
        client = ApiClient(cluster, 1)
        id = client.put("x" * 60_000)
        before = get_metrics(cluster, 1)["process_resident_memory_bytes", ()]
        connections = [
            socket.create_connection(cluster.address(1, "http"), timeout=10) for _ in range(10)
        ]
        for connection in connections:
            connection.settimeout(0.5)
            with suppress(OSError):
                for _ in range(200):  # one at a time, until the node stops replying
                    connection.sendall(b"GET /v1/jobs/%d HTTP/1.1\r\nHost: x\r\n\r\n" % id)
                    connection.recv(1)
        assert get_metrics(cluster, 1)["process_resident_memory_bytes", ()] < before + (30 << 20)
        for connection in connections:
            connection.close()


def test_waiting_reserve_gets_a_reply_when_the_node_stops(tmp_path):
    with ProcessCluster(tmp_path, 1) as cluster:
        cluster.leader()
        connection = open_waiting_reserve(cluster, 1, 50)
        wait_for(
            lambda: cluster.read_stats(1)["current-waiting"] == "1",
            description="a waiting client",
        )
        cluster.running[1].process.send_signal(signal.SIGTERM)
        assert b"/v1/problems#stopping" in connection.recv(65_536)


@pytest.mark.load
def test_jobs_in_an_unread_reply_are_released(tmp_path):
    """The reply is larger than the socket buffers."""
    with ProcessCluster(tmp_path, 1, max_job_size=16 << 20) as cluster:
        cluster.leader()
        client = ApiClient(cluster, 1)
        client.put("x" * (12 << 20))
        unread = open_waiting_reserve(cluster, 1, 5)
        wait_for(
            lambda: client.ask("GET", "/jobs/1")[1]["state"] == "reserved",
            description="the reservation",
        )
        assert client.reserve() == []
        wait_for(
            lambda: client.ask("GET", "/jobs/1")[1]["state"] == "ready",
            description="the release of the job",
            timeout_s=20,
        )
        unread.close()


def test_too_large_request_is_rejected_before_its_body_is_read(tmp_path):
    with ProcessCluster(tmp_path, 1) as cluster:
        cluster.leader()
        connection = http.client.HTTPConnection(*cluster.address(1, "http"), timeout=5)
        connection.putrequest("POST", "/v1/tubes/t/jobs")
        connection.putheader("Content-Length", str(2 * DEFAULT_JOB_BYTES + HTTP_BODY_SLACK + 1))
        connection.endheaders()
        response = connection.getresponse()
        assert (response.status, response.getheader("Content-Type")) == (
            413,
            "application/problem+json",
        )
        assert json.loads(response.read())["type"].endswith("#too-large")


def test_total_size_of_incoming_request_bodies_is_limited(tmp_path):
    with ProcessCluster(tmp_path, 1) as cluster:
        cluster.leader()
        head = (
            b"POST /v1/tubes/t/jobs HTTP/1.1\r\nHost: x\r\nContent-Length: %d\r\n\r\n"
            % MAX_HTTP_BODY_BYTES
        )
        connections = [
            socket.create_connection(cluster.address(1, "http"), timeout=10)
            for _ in range(MAX_BUFFERED_BODY_BYTES // MAX_HTTP_BODY_BYTES + 4)
        ]
        for connection in connections:
            with suppress(OSError):  # the node refuses some of them
                connection.sendall(head + b"x" * (MAX_HTTP_BODY_BYTES - 1))
        refused = ("raftd_http_answers_total", (("status", "503"),))
        wait_for(
            lambda: get_metrics(cluster, 1).get(refused, 0) >= 4,
            description="the refusal of excess requests",
        )
        for connection in connections:
            connection.close()
        wait_for(lambda: _can_put(cluster), description="puts again")


def _can_put(cluster: ProcessCluster) -> bool:
    return ApiClient(cluster, 1).ask("POST", "/tubes/t/jobs", {"body": "x"})[0] == 201


@pytest.mark.load
def test_2000_waiting_reserves_do_not_cause_an_election(tmp_path, capsys):
    with ProcessCluster(tmp_path, 3) as cluster:
        leader = cluster.leader()
        term = cluster.read_stats(leader)["term"]
        follower = leader % 3 + 1
        connections = [
            open_waiting_reserve(cluster, (leader, follower)[number % 2], 50)
            for number in range(2_000)
        ]
        wait_for(
            lambda: (
                sum(int(cluster.read_stats(node)["current-waiting"]) for node in (leader, follower))
                == 2_000
            ),
            description="all waiting",
            timeout_s=30,
        )
        client = ApiClient(cluster, leader)
        started = time.monotonic()
        for number in range(200):
            client.put(f"job {number}")
        elapsed_s = time.monotonic() - started
        poll = select.poll()
        by_descriptor = {connection.fileno(): connection for connection in connections}
        for descriptor in by_descriptor:
            poll.register(descriptor, select.POLLIN)
        bodies: set[str] = set()
        while len(bodies) < 200 and (ready := poll.poll(5_000)):
            for descriptor, _ in ready:
                poll.unregister(descriptor)
                response = by_descriptor[descriptor].recv(65_536)
                bodies.add(json.loads(response[response.index(b"{") :])["jobs"][0]["body"])
        for connection in connections:
            connection.close()
        assert bodies == {f"job {number}" for number in range(200)}
        wait_for(
            lambda: all(
                cluster.read_stats(node)["current-waiting"] == "0" for node in (leader, follower)
            ),
            description="the end of the wait",
            timeout_s=30,
        )
        assert cluster.read_stats(leader)["term"] == term
        client.put("last")
        assert [job["body"] for job in client.reserve()] == ["last"]
    with capsys.disabled():
        print(f"\n  2,000 waiting over HTTP: 200 jobs put in {elapsed_s:.1f} s, no election")
