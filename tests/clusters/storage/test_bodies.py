"""Bodies on disk are delivered by every listener."""

import json
import ssl
import urllib.request

import pytest

from raftd.client import Client
from raftd.testing.local_cluster import wait_for
from tests.clusters.secure import SecureCluster

pytestmark = [pytest.mark.extended, pytest.mark.slow]

JOBS = 30


def body(number: int) -> bytes:
    return b"%04d" % number * 15_000


def test_every_listener_delivers_stored_bodies_after_a_restart(tmp_path):
    def http(method: str, path: str, document: object = None):
        url = "https://{}:{}{}".format(*cluster.address(1, "http"), path)
        data = None if document is None else json.dumps(document).encode()
        headers = {"Content-Type": "application/json"}
        request = urllib.request.Request(url, data, headers, method=method)
        with urllib.request.urlopen(request, context=context, timeout=30) as response:
            return json.load(response)

    with SecureCluster(tmp_path, 1, snapshot_log_bytes=1 << 20) as cluster:
        context = ssl.create_default_context(cafile=cluster.secured.ca)
        context.load_cert_chain(cluster.secured.certificate, cluster.secured.key)
        cluster.leader()
        http("PUT", "/topic", {"topic": "default"})
        with Client(cluster.url()) as client:
            client.set_policy("default", {"max_attempts": 3})
            for number in range(1, JOBS + 1):
                client.put("default", body(number))
        wait_for(lambda: "wrote a snapshot of the state" in cluster.log(1))
        cluster.kill(1)
        cluster.start(1)
        cluster.leader()
        assert sum(path.stat().st_size for path in tmp_path.glob("data/1/bodies/*")) > 900_000

        line = cluster.client(1)
        assert line.ask(b"peek 9") == b"FOUND 9 60000"
        assert line.read_body(60_000) == body(9)
        assert line.reserve() == (1, body(1))
        assert http("GET", "/v1/jobs/8")["body"].encode() == body(8)
        reserved = http("POST", "/v1/reserve", {"tubes": ["default"], "count": 2})["jobs"]
        assert [job["body"].encode() for job in reserved] == [body(2), body(3)]
        assert http("GET", "/message/default")["message"].encode() == body(4)
        with Client(cluster.url()) as client:
            assert client.peek(7).body == body(7)
            assert client.reserve("default").body == body(5)
            jobs = client.jobs("default", prefetch=4)
            for number, job in zip(range(6, JOBS + 1), jobs, strict=False):
                assert job.body == body(number)
                job.delete()
        line.close()
        assert "Traceback" not in cluster.log(1)
