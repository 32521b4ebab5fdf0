"""The HTTP listener of real nodes: endpoints for operators and monitoring, and invalid or slow
clients."""

import http.client
import json
import shutil
import socket
import time
from contextlib import suppress

import pytest

from raftd.testing.local_cluster import wait_for
from tests.clusters.harness import ProcessCluster
from tests.clusters.web.harness import get, get_metrics
from tests.support import forks

pytestmark = [pytest.mark.extended, pytest.mark.slow, pytest.mark.timed]


def test_metrics_report_role_jobs_and_latencies(tmp_path):
    with ProcessCluster(tmp_path, 3) as cluster:
        leader = cluster.leader()
        client = cluster.client(leader)
        for tube in (b"emails", b"images"):
            client.ask(b"use " + tube)
            for _ in range(3):
                client.put(b"x")
        values = get_metrics(cluster, leader)
        assert values["raftd_role", (("role", "leader"),)] == 1
        assert values["raftd_leader", ()] == leader
        assert values["raftd_jobs", (("state", "ready"),)] == 6
        assert values["raftd_tube_jobs", (("state", "ready"), ("tube", "images"))] == 3
        assert values["raftd_jobs_put_total", ()] == 6
        assert values["raftd_commands_total", (("command", "put"),)] == 6
        assert values["raftd_commit_index", ()] >= 6
        assert values["raftd_fsync_seconds_count", ()] >= 6
        assert values["raftd_commit_seconds_count", ()] >= 6
        assert values["raftd_batch_commands_sum", ()] >= 8
        assert ("raftd_event_loop_lag_seconds_bucket", (("le", "+Inf"),)) in values
        assert values["raftd_disk_free_bytes", ()] > 0
        assert values["process_resident_memory_bytes", ()] > 0
        others = [node for node in cluster.nodes if node != leader]
        wait_for(
            lambda: all(
                get_metrics(cluster, leader)["raftd_peer_lag_entries", (("peer", str(node)),)] == 0
                for node in others
            ),
            description="no lag",
        )
        assert get_metrics(cluster, others[0])["raftd_role", (("role", "follower"),)] == 1
        counter = ("raftd_http_answers_total", (("status", "200"),))
        wait_for(
            lambda: get_metrics(cluster, leader).get(counter, 0) >= 2,
            description="the count of requests",
        )


def test_security_headers_and_allowed_host_names(tmp_path):
    with ProcessCluster(tmp_path, 1, http_names=["queue.example"]) as cluster:
        cluster.leader()
        for path in ("/v1/tubes", "/nothing", "/metrics"):
            connection = http.client.HTTPConnection(*cluster.address(1, "http"), timeout=5)
            connection.request("GET", path)
            headers = connection.getresponse().headers
            assert headers["Content-Security-Policy"].startswith(
                "default-src 'none'; frame-ancestors 'none'"
            ), path
            assert (headers["X-Content-Type-Options"], headers["Cache-Control"]) == (
                "nosniff",
                "no-store",
            ), path
        statuses = []
        for host in ("queue.example", "evil.example"):
            connection = http.client.HTTPConnection(*cluster.address(1, "http"), timeout=5)
            headers = {"Host": host, "Origin": f"http://{host}", "Content-Type": "application/json"}
            connection.request("POST", "/v1/tubes/t/jobs", b'{"body": "x"}', headers)
            statuses.append(connection.getresponse().status)
        assert statuses == [201, 403]


def test_node_without_a_leader_is_healthy_but_not_ready(tmp_path):
    with ProcessCluster(tmp_path, 3) as cluster:
        leader = cluster.leader()
        wait_for(lambda: get(cluster, leader, "/readyz")[0] == 200, description="a ready leader")
        status, kind, body = get(cluster, leader, "/readyz")
        assert (status, kind, json.loads(body)["ready"]) == (200, "application/json", True)
        for node in cluster.nodes:
            if node != leader:
                cluster.kill(node)
        wait_for(
            lambda: get(cluster, leader, "/readyz")[0] == 503, description="the loss of the leader"
        )
        assert json.loads(get(cluster, leader, "/readyz")[2])["reason"] == "no leader is known"
        assert get(cluster, leader, "/healthz")[0] == 200


def test_refused_node_reports_reason(tmp_path):
    with ProcessCluster(tmp_path, 3) as cluster:
        leader = cluster.leader()
        cluster.client(leader).put(b"x")
        refused = next(node for node in cluster.nodes if node != leader)
        cluster.kill(refused)
        shutil.rmtree(tmp_path / "data" / str(refused))
        cluster.start(refused)

        def find_problem() -> str:
            with suppress(ConnectionRefusedError):  # the node is starting
                reply = json.loads(get(cluster, refused, "/readyz")[2])
                return reply.get("peer_problems", {}).get(str(leader), "")
            return ""

        wait_for(
            lambda: "its disk was wiped" in find_problem(), description="the reason in /readyz"
        )
        listener = "{}:{}".format(*cluster.address(refused, "client"))
        shown = forks.run("raftd", "status", listener).stdout
        assert "its disk was wiped" in " ".join(shown.split())


def test_root_is_the_dashboard_and_unknown_paths_are_404(tmp_path):
    with ProcessCluster(tmp_path, 1) as cluster:
        cluster.leader()
        status, kind, body = get(cluster, 1, "/")
        assert (status, kind) == (200, "text/html; charset=utf-8")
        assert b"<title>raftd</title>" in body
        assert get(cluster, 1, "/", "HEAD")[::2] == (200, b"")
        assert get(cluster, 1, "/healthz", "POST")[0] == 405
        assert get(cluster, 1, "/../etc/passwd")[0] == 404


@pytest.mark.parametrize(
    ("raw", "status"),
    [
        (b"GARBAGE\r\n\r\n", 400),
        (b"GET / HTTP/1.1\r\n" + b"X: y\r\n" * 200 + b"\r\n", 400),
        (b"POST /v1/reserve HTTP/1.1\r\nContent-Length: -1\r\n\r\n", 400),
        (b"GET /" + b"a" * 20_000 + b" HTTP/1.1\r\n\r\n", 400),
        (b"OPTIONS * HTTP/1.1\r\nConnection: close\r\n\r\n", 400),
        (
            b"POST /v1/tubes/t/jobs HTTP/1.1\r\nContent-Length: 99999999\r\n"
            b"Expect: 100-continue\r\n\r\n",
            413,
        ),
    ],
)
def test_invalid_request_gets_a_problem_document(small_cluster, raw, status):
    with socket.create_connection(small_cluster.address(1, "http"), timeout=5) as connection:
        connection.sendall(raw)
        if status == 400 and raw.startswith(b"OPTIONS"):
            connection.shutdown(socket.SHUT_WR)
        head, _, body = connection.makefile("rb").read().partition(b"\r\n\r\n")
    assert head.startswith(b"HTTP/1.1 %d " % status)
    assert b"application/problem+json" in head
    assert json.loads(body)["status"] == status


def test_request_target_can_be_an_absolute_url(small_cluster):
    assert get(small_cluster, 1, "http://127.0.0.1/healthz")[0] == 200


@pytest.fixture(scope="module")
def small_cluster(tmp_path_factory):
    with ProcessCluster(tmp_path_factory.mktemp("one"), 1) as cluster:
        cluster.leader()
        yield cluster


def test_invalid_requests_do_not_stop_the_node_or_log_a_traceback(tmp_path):
    with ProcessCluster(tmp_path, 1) as cluster:
        cluster.leader()
        for raw in (
            b"\x00" * 1_000,
            b"GET\r\n\r\n",
            b"GET / HTTP/9.9\r\n\r\n",
            b"GET /" + b"a" * 20_000 + b" HTTP/1.1\r\n\r\n",
            b"GET / HTTP/1.1\r\n" + b"X: y\r\n" * 1_000 + b"\r\n",
            b"PUT /topic HTTP/1.1\r\nContent-Length: -1\r\n\r\n",
            b"OPTIONS * HTTP/1.1\r\n\r\n",
            b"GET foo HTTP/1.1\r\n\r\n",
            b"CONNECT a:80 HTTP/1.1\r\n\r\n",
            b"GET ?x HTTP/1.1\r\n\r\n",
            b"GET http://[::1/healthz HTTP/1.1\r\n\r\n",
            b"PUT /topic HTTP/1.1\r\nContent-Length: 1\r\nContent-Length: 2\r\n\r\nxx",
            b"PUT /topic HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\nffffffffffffffff\r\n",
            b"PUT /message HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n"
            + b"40000\r\n"
            + b"x" * 0x40000
            + b"\r\n",
            b"PUT /topic HTTP/1.1\r\nContent-Type: multipart/form-data\r\n"
            b"Content-Length: 3\r\n\r\nabc",
            b"POST /message/%ff%00 HTTP/1.1\r\nContent-Length: 0\r\n\r\n",
            b"GET /message/%ff%00%0d%0a HTTP/1.1\r\n\r\n",
        ):
            with socket.create_connection(cluster.address(1, "http"), timeout=5) as connection:
                try:
                    connection.sendall(raw.replace(b"HTTP/1.1\r\n", b"HTTP/1.1\r\nHost: a\r\n", 1))
                    connection.shutdown(socket.SHUT_WR)
                    connection.recv(1 << 16)
                except OSError:
                    pass  # the node has closed the connection early
            assert get(cluster, 1, "/healthz")[0] == 200
        log = cluster.log(1)
        assert "Traceback" not in log
        assert "Unhandled" not in log


@pytest.mark.load
def test_1000_slow_clients_do_not_cause_an_election(tmp_path, capsys):
    """Half of them send single bytes, the others do not read the reply."""
    with ProcessCluster(tmp_path, 3) as cluster:
        leader = cluster.leader()
        term = cluster.read_stats(leader)["term"]
        slow = [
            socket.create_connection(cluster.address(leader, "http"), timeout=10)
            for _ in range(1_000)
        ]
        try:
            for number, connection in enumerate(slow):
                connection.sendall(
                    b"GET /metrics HTTP/1.1\r\nHost: a\r\n\r\n"
                    if number % 2
                    else b"PUT /message HTTP/1.1\r\nContent-Le"
                )
            client = cluster.client(leader)
            served = 0
            end_s = time.monotonic() + 12
            while time.monotonic() < end_s:
                for connection in slow[::50]:
                    with suppress(OSError):
                        connection.sendall(b"n")
                assert client.delete(client.put(b"good"))
                assert get(cluster, leader, "/healthz")[0] == 200
                served += 1
            stats = cluster.read_stats(leader)
            assert (stats["leader"], stats["term"]) == (str(leader), term)
            slow_senders = [connection for number, connection in enumerate(slow) if number % 2 == 0]
            assert all(b"408" in connection.recv(1 << 16) for connection in slow_senders)
        finally:
            for connection in slow:
                connection.close()
    with capsys.disabled():
        print(
            f"\n  1,000 slow HTTP clients for 12 s: another client completed {served} cycles, no "
            "election"
        )
