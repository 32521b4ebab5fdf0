"""The listeners of real nodes, which the simulator omits, report large counters exactly."""

import json
import time
from urllib.request import Request, urlopen

import pytest
from msgspec.structs import replace

from raftd.client import Client
from raftd.lab.sim.aging import AgedState
from raftd.lab.sim.plan import draw
from raftd.server.storage.filesystem import RealFileSystem
from tests.clusters.harness import ProcessCluster
from tests.clusters.web.harness import get_metrics

pytestmark = pytest.mark.load

#: More than the distance of any counter from the boundary.
JOBS = 320


def ask(cluster: ProcessCluster, method: str, path: str, body: object = None) -> dict:
    url = "http://{}:{}/v1{}".format(*cluster.address(1, "http"), path)
    data = None if body is None else json.dumps(body).encode()
    request = Request(url, data, {"Content-Type": "application/json"}, method=method)
    with urlopen(request, timeout=30) as response:
        return json.loads(response.read() or b"{}")


@pytest.mark.parametrize("age", [1 << 32, 1 << 53])
def test_all_listeners_serve_jobs_beyond_the_boundary(tmp_path, age):
    history = AgedState(replace(draw(1), nodes=1, age=age), int(time.time() * 1000))
    history.write_directory(RealFileSystem(), f"{tmp_path}/data/1", 1, "test")
    with ProcessCluster(tmp_path, 1) as cluster:
        line, first = cluster.client(1), history.machine.last_id + 1
        for id in range(first, first + JOBS):
            assert line.put(b"x") == id
            assert line.reserve_and_delete(id)
        assert int(line.stats()["total-jobs"]) == id > age
        assert int(line.stats()["applied-index"]) > age
        with Client("raftd://{}:{}".format(*cluster.address(1, "client"))) as client:
            # A floating-point number cannot represent both of two successive ids above 2**53.
            ids = [client.put("default", b"x") for _ in range(2)]
            assert ids == [id + 1, id + 2]
            assert [
                job["id"] for job in ask(cluster, "GET", "/tubes/default/jobs?state=ready")["jobs"]
            ] == ids
            for id in ids:
                (job,) = ask(cluster, "POST", "/reserve", {"tubes": ["default"]})["jobs"]
                assert (job["id"], job["token"] > age) == (id, True)
                ask(cluster, "DELETE", f"/jobs/{id}?token={job['token']}")
            assert client.stats("default").deletes == history.machine.default.cmd_delete + JOBS + 2
        assert max(get_metrics(cluster, 1).values()) > age
        cluster.kill(1)
        cluster.start(1)
        assert cluster.client(1).put(b"x") == ids[-1] + 1
        assert "Traceback" not in cluster.log(1)
