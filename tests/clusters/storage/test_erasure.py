"""After the documented procedure, a customer's data is in no file of three real nodes."""

from __future__ import annotations

import urllib.request
from functools import partial
from pathlib import Path

import pytest

from raftd.client import Client
from tests.clusters.harness import ProcessCluster
from tests.packages.cli.harness import run

pytestmark = pytest.mark.load

#: Without a digit or an @, so that the title of an error does not mask it.
MARKER = "Ada-of-Ockham-Park"
#: The bodies of other customers. They fill a body file that no ordinary snapshot rewrites.
OTHERS = [f"other {number} ".ljust(20_000, "x") for number in range(80)]


def find_url(cluster: ProcessCluster, *nodes: int) -> str:
    return "raftd://" + ",".join("{}:{}".format(*cluster.address(n, "client")) for n in nodes)


def fetch(cluster: ProcessCluster, node: int, path: str) -> bytes:
    url = "http://{}:{}{}".format(*cluster.address(node, "http"), path)
    with urllib.request.urlopen(url, timeout=30) as response:
        return response.read()


def find_marker(directory: Path) -> set[str]:
    """Return the paths of the files that contain the marker, relative to `directory`."""
    files = (path for path in directory.rglob("*") if path.is_file())
    return {str(f.relative_to(directory)) for f in files if MARKER.encode() in f.read_bytes()}


def fill(client: Client) -> list[int]:
    """Put the customer's jobs among others, and return their ids."""
    client.put_many("shop.mail", OTHERS[:40], delay=3_600)
    headers = {"tenant": "17", "name": MARKER}
    bodies = [MARKER, MARKER.ljust(2_000, "y"), "fails"]
    ids = [client.put("shop.mail", body, headers=headers) for body in bodies]
    client.put_many("shop.mail", OTHERS[40:], delay=3_600)
    for _ in ids:
        job = client.reserve("shop.mail", timeout=30)
        job.fail(f"no address for {MARKER}", delay=3_600, traceback=f"KeyError: {MARKER}")
    return ids


def test_removed_data_is_in_no_file_and_no_backup_after_a_vacuum(tmp_path):
    with ProcessCluster(tmp_path, 3) as cluster:
        vacuum = partial(run, "scrub", "--vacuum", "--config", str(cluster.config))
        cluster.wait_for_followers()
        with Client(find_url(cluster, 1)) as client:
            ids = fill(client)
        assert vacuum().returncode == 0  # writes the jobs to each kind of file
        for node in 3, 2:
            cluster.running.pop(node).stop()
            kinds = {path.split("/")[0] for path in find_marker(tmp_path / f"data/{node}")}
            assert kinds == {"snap", "bodies", "history"}
        cluster.start(2)  # a new process serves a backup without waiting
        cluster.wait_for_followers()
        with Client(find_url(cluster, 1)) as client:
            ids.append(client.put("shop.mail", MARKER))
            assert client.delete_many(ids) == len(ids)
        assert any("/log/" in path for path in find_marker(tmp_path))

        (tmp_path / "download").write_bytes(fetch(cluster, 2, "/v1/backup"))
        backup = run("backup", str(tmp_path / "backup"), "--url", find_url(cluster, 2))
        assert backup.returncode == 0
        result = vacuum()
        assert (result.returncode, "node 3 was not checked" in result.stderr) == (1, True)
        assert {path[:6] for path in find_marker(tmp_path)} == {"data/3"}

        cluster.start(3)
        cluster.wait_for_followers()
        result = vacuum()
        assert (result.returncode, result.stderr) == (0, "")
        assert find_marker(tmp_path) == set()

        for node in cluster.nodes:
            with Client(find_url(cluster, node)) as client:
                assert [job.text for job in client.find("shop.mail")] == OTHERS
        for node in cluster.nodes:
            cluster.running.pop(node).stop()  # a node saves its observations when it stops
        assert find_marker(tmp_path) == set()
