"""After the documented procedure, a customer's data is in no reply and no file of three nodes."""

import urllib.error
import urllib.request
from contextlib import closing
from functools import partial
from pathlib import Path

import pytest

from raftd.client import Client, Job, internal
from raftd.client.calls import checkpoints
from tests.clusters.harness import ProcessCluster
from tests.packages.cli.harness import run

pytestmark = pytest.mark.load

#: Without a digit or an @, so that the title of an error does not mask it.
MARKER = "Ada-of-Ockham-Park"
#: The bodies of other customers. They fill a body file that no ordinary snapshot rewrites.
OTHERS = [f"other {number} ".ljust(20_000, "x") for number in range(80)]
POLICY = {"history": True, "retain_s": 3_600, "max_attempts": 2, "dead_letter": "shop.dead"}
TUBES = ("shop.mail", "shop.dead")
JOB_PATHS = (
    "?history=true",
    "/result",
    "/outcome",
    "/checkpoints",
    "/timeline",
    "/step?name=address",
)
TUBE_PATHS = ("jobs", "dead", "ended", "errors", "search", "search?outcome=any")


def find_url(cluster: ProcessCluster, node: int) -> str:
    return "raftd://{}:{}".format(*cluster.address(node, "client"))


def fetch(cluster: ProcessCluster, node: int, path: str) -> bytes:
    """Return the body of a reply, whatever its status."""
    url = "http://{}:{}{}".format(*cluster.address(node, "http"), path)
    try:
        with urllib.request.urlopen(url, timeout=30) as response:
            return response.read()
    except urllib.error.HTTPError as error:
        with error:
            return error.read()


def search_files(directory: Path) -> set[str]:
    """Return the paths of the files that contain the marker, relative to `directory`."""
    files = (path for path in directory.rglob("*") if path.is_file())
    return {str(f.relative_to(directory)) for f in files if MARKER.encode() in f.read_bytes()}


def search_replies(cluster: ProcessCluster, node: int, ids: list[int]) -> set[str]:
    """Return the requests to a node whose replies contain the marker."""
    paths = ["/v1/audit", *(f"/v1/jobs/{id}{end}" for id in ids for end in JOB_PATHS)]
    paths += (f"/v1/tubes/{tube}/{end}" for tube in TUBES for end in TUBE_PATHS)
    replies = {path: repr(fetch(cluster, node, path)) for path in paths}
    with Client(find_url(cluster, node)) as client:
        replies["get_job"] = repr([job and (job.body, job) for job in map(client.get_job, ids)])
        replies["errors"] = repr([(kind.error, kind) for kind in client.errors("shop.*")])
    with closing(cluster.client(node)) as line:
        found = (line.ask(b"peek %d" % id).split() for id in ids)
        replies["peek"] = repr([line.read_body(int(words[2])) for words in found if words[2:]])
    return {request for request, reply in replies.items() if MARKER in reply}


def store_step(client: Client, job: Job) -> None:
    value = f'"{MARKER}"'.encode()
    step = checkpoints.write((job.id, job.token), "step:address", value, False, is_kept=True)
    internal.call(client, step)


def fill(client: Client) -> list[int]:
    """Put the customer's jobs among others, bring them into each state, and return their ids."""
    client.set_policy("shop.mail", POLICY)
    put = partial(client.put, "shop.mail", headers={"tenant": "17", "name": MARKER})
    reserve = partial(client.reserve, "shop.mail", timeout=30)
    error = {"error": f"no address for {MARKER}", "traceback": f"KeyError: {MARKER}"}
    client.put_many("shop.mail", OTHERS[:40], delay=3_600)
    ids = []
    for body in MARKER, MARKER.ljust(2_000, "y"):
        key = f"{MARKER}-{len(body)}"
        ids.append(put(body, key=key))
        store_step(client, job := reserve())
        job.delete(MARKER)
        ids.append(put(body))
        for _ in range(POLICY["max_attempts"]):
            reserve().fail(**error, delay=0)
        ids.append(client.put_unique("shop.mail", body, key, headers={"tenant": "17"}).id)
        store_step(client, job := reserve())
        job.fail(**error, delay=3_600)
    client.put_many("shop.mail", OTHERS[40:], delay=3_600)
    assert len(list(client.find("shop.dead"))) == 2
    return ids


def test_erased_data_is_in_no_reply_no_backup_and_after_a_vacuum_in_no_file(tmp_path):
    with ProcessCluster(tmp_path, 3) as cluster:
        config = "--config", str(cluster.config)
        vacuum = partial(run, "scrub", "--vacuum", *config)
        cluster.wait_for_followers()
        with Client(find_url(cluster, 1)) as client:
            ids = fill(client)
        assert vacuum().returncode == 0  # writes the jobs to each kind of file
        for node in 3, 2:
            cluster.running.pop(node).stop()
            kinds = {path.split("/")[0] for path in search_files(tmp_path / f"data/{node}")}
            assert kinds == {"snap", "bodies", "history"}
        cluster.start(2)  # a new process serves a backup without waiting
        cluster.wait_for_followers()
        with Client(find_url(cluster, 1)) as client:
            ids.append(client.put("shop.mail", MARKER, headers={"tenant": "17"}))
        assert any("/log/" in path for path in search_files(tmp_path))
        found = {"get_job", "errors", "peek", "/v1/tubes/shop.mail/ended", "/v1/jobs/41/result"}
        assert search_replies(cluster, 2, ids) >= found

        result = run("jobs", "shop.*", "--header", "tenant=17", "--erase", *config)
        assert (result.returncode, result.stdout) == (0, f"{len(ids)}\n")
        assert search_replies(cluster, 1, ids) == search_replies(cluster, 2, ids) == set()
        (tmp_path / "download").write_bytes(fetch(cluster, 2, "/v1/backup"))
        assert OTHERS[-1].encode() in (tmp_path / "download").read_bytes()
        result = run("backup", str(tmp_path / "backup"), "--url", find_url(cluster, 2))
        assert result.returncode == 0
        result = vacuum()
        assert (result.returncode, "node 3 was not checked" in result.stderr) == (1, True)
        assert {path[:6] for path in search_files(tmp_path)} == {"data/3"}

        cluster.start(3)
        cluster.wait_for_followers()
        assert search_replies(cluster, 3, ids) == set()
        result = vacuum()
        assert (result.returncode, result.stderr) == (0, "")
        assert search_files(tmp_path) == set()

        for node in cluster.nodes:
            with Client(find_url(cluster, node)) as client:
                assert [job.text for job in client.find("shop.mail")] == OTHERS
        for node in cluster.nodes:
            cluster.running.pop(node).stop()  # a node saves its observations when it stops
        assert search_files(tmp_path) == set()
