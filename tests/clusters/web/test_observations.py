"""The observations of a real node across restarts."""

import json

import pytest

from raftd.client import Client
from raftd.testing.local_cluster import wait_for
from tests.clusters.harness import ProcessCluster
from tests.clusters.web.harness import get
from tests.packages.client.harness import url

pytestmark = pytest.mark.load


def test_history_survives_sigterm_and_a_damaged_file_is_harmless(tmp_path):
    def read(path):
        return json.loads(get(cluster, 1, f"/v1/tubes/mail/{path}")[2])

    def stop():
        process = cluster.running[1].process
        process.terminate()
        process.wait(60)

    with ProcessCluster(tmp_path, 1) as cluster:
        with Client(url(cluster), timeout=60) as queue:
            queue.put("mail", "x")
            queue.reserve("mail").bury("no address")
        stop()
        cluster.start(1)
        with Client(url(cluster), timeout=60) as queue:
            assert [kind.count for kind in queue.errors("mail")] == [1]
        assert [job["outcome"] for job in read("ended")["jobs"]] == ["buried"]
        assert 1 in read("series?span=1w")["failed_share"]
        stop()
        (tmp_path / "data/1/history").write_text("damaged")
        cluster.start(1)
        with Client(url(cluster), timeout=60) as queue:
            assert queue.stats("mail").buried == 1
        wait_for(lambda: "No job is affected" in cluster.log(1), 60, "the warning")
