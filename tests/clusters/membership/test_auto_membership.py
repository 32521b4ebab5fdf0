"""Nodes that obtain their ids from the cluster, with TLS and users."""

import shutil
import socket
from contextlib import ExitStack

import pytest

from raftd.testing.local_cluster import wait_for
from tests.clusters.daemon.harness import configure, probe, serve
from tests.packages.server.backups.harness import read_jobs
from tests.support import forks

pytestmark = [pytest.mark.extended, pytest.mark.slow]


@pytest.mark.load
def test_empty_nodes_wait_for_cluster_and_replace_lost_members(tmp_path):
    nodes = configure(tmp_path, 3, auto_membership={})
    data, processes = tmp_path / "data", {}

    def start(*slots):
        for slot in slots:
            (tmp_path / f"{slot}.log").write_text("")
            processes[slot] = stack.enter_context(serve(tmp_path, slot))

    def kill(*slots):
        for slot in slots:
            processes[slot].kill()
            processes[slot].wait()

    def wait_until_ready():
        wait_for(lambda: all(probe(node, "/readyz") == 200 for node in nodes.values()))
        return {path.name for path in data.iterdir()}

    def raftd(*arguments):
        result = forks.run("raftd", *arguments, "-c", "raftd.yaml", cwd=tmp_path)
        assert result.returncode == 0, result.stderr
        return result.stdout

    with ExitStack() as stack:
        start(1, 2, 3)
        assert wait_until_ready() == {"1", "2", "3"}
        raftd("init", "operator")
        raftd("put", "mail", "hello")

        # Two empty nodes are a majority, but the third node may have data.
        kill(1, 2, 3)
        shutil.rmtree(data / "1")
        (data / "2").rename(tmp_path / "unmounted")
        start(1, 2)
        wait_for(lambda: "Slot 2: the volume holds data" in (tmp_path / "1.log").read_text())
        assert [probe(nodes[1], path) for path in ("/healthz", "/readyz")] == [200, 503]
        kill(2)
        shutil.rmtree(data / "new-2")
        (tmp_path / "unmounted").rename(data / "2")
        start(2, 3)
        assert wait_until_ready() == {"101", "2", "3"}
        assert "node 101" in raftd("audit", "--by", "automatic membership")

        # Commands use the certificate of slot 1, which now stands for node 101. Node 2 has the
        # lowest id, so after its removal it has no peer connections.
        kill(2)
        wait_for(
            lambda: (
                forks.run(
                    "raftd", "member", "remove", "2", "-c", "raftd.yaml", cwd=tmp_path
                ).returncode
                == 0
            )
        )
        start(2)
        assert processes[2].wait(20) == 0
        start(2)
        wait_for(lambda: wait_until_ready() == {"101", "102", "3"})

        # After the loss of a majority, empty nodes join the recovered node.
        kill(1, 2, 3)
        shutil.rmtree(data / "101")
        shutil.rmtree(data / "3")
        raftd("recover", "--new-cluster", "--node", "102")
        start(1, 2, 3)
        assert {"102", "201"} < wait_until_ready()
        assert raftd("reserve", "mail").strip() == "hello"


def test_removed_node_keeps_its_data_when_it_joins_another_cluster(tmp_path):
    nodes = configure(tmp_path, 2, auto_membership={})

    def succeeds(command):
        return forks.run("raftd", *command.split(), cwd=tmp_path).returncode == 0

    with serve(tmp_path, 1), serve(tmp_path, 2) as removed:
        wait_for(lambda: probe(nodes[2], "/readyz") == 200)
        assert succeeds("put mail hello -c raftd.yaml")
        wait_for(lambda: succeeds("member remove 2 -c raftd.yaml"))
        assert removed.wait(20) == 0
    assert succeeds("recover --new-cluster --node 1 -c raftd.yaml")
    with serve(tmp_path, 1), serve(tmp_path, 2):
        wait_for(lambda: probe(nodes[2], "/readyz") == 200)
        (kept,) = tmp_path.glob("data/removed-*")
        wait_for(lambda: f"keeping {kept}" in (tmp_path / "2.log").read_text())
    assert succeeds(f"backup saved --directory data/{kept.name}")
    assert succeeds("restore saved -c raftd.yaml --node 1 --data restored")
    assert read_jobs(tmp_path / "restored") == {1: b"hello"}


def test_node_exits_if_it_cannot_start_with_its_new_id(tmp_path):
    port = configure(tmp_path, 1, auto_membership={})[1]["client"]
    with socket.create_server(("127.0.0.1", port)), serve(tmp_path, "auto") as process:
        assert process.wait(20) == 1
    assert f"raftd: cannot listen on 127.0.0.1:{port}" in (tmp_path / "auto.log").read_text()


@pytest.mark.load
def test_copied_and_misplaced_volumes_lose_no_job(tmp_path):
    nodes = configure(tmp_path, 3, auto_membership={})
    processes = {}

    def start(*slots):
        for slot in slots:
            (tmp_path / f"{slot}.log").write_text("")
            processes[slot] = stack.enter_context(serve(tmp_path, slot, "--data", f"v{slot}"))

    def stop(*slots):
        for slot in slots:
            processes[slot].terminate()
        for slot in slots:
            processes[slot].wait()

    def attach(image, slot):
        shutil.rmtree(tmp_path / f"v{slot}")
        shutil.copytree(tmp_path / image, tmp_path / f"v{slot}")

    def swap_volumes():
        for old, new in [("v1", "v0"), ("v2", "v1"), ("v3", "v2"), ("v0", "v3")]:
            (tmp_path / old).rename(tmp_path / new)

    def wait_for_ids(*ids):
        wait_for(lambda: all(probe(node, "/readyz") == 200 for node in nodes.values()))
        assert all((tmp_path / f"v{id % 100}/{id}").exists() for id in ids)

    def raftd(*arguments):
        return forks.run("raftd", *arguments, "-c", "raftd.yaml", cwd=tmp_path).stdout.strip()

    with ExitStack() as stack:
        start(1)
        wait_for(lambda: "waiting for an id" in (tmp_path / "1.log").read_text())
        shutil.copytree(tmp_path / "v1", tmp_path / "waiting")
        start(2, 3)
        wait_for_ids(1, 2, 3)
        raftd("init", "operator")
        raftd("put", "mail", "hello")

        # An image of a waiting node receives a new id.
        stop(1)
        attach("waiting", 1)
        start(1)
        wait_for_ids(101)

        # Volumes in other slots do not form a new cluster.
        stop(1, 2, 3)
        shutil.copytree(tmp_path / "v2", tmp_path / "old")
        swap_volumes()
        start(1, 2, 3)
        wait_for(lambda: "v3/101" in (tmp_path / "1.log").read_text())
        assert probe(nodes[1], "/readyz") == 503
        stop(1, 2, 3)
        swap_volumes()
        swap_volumes()
        start(1, 2, 3)
        wait_for_ids(101, 2, 3)

        # A node that was rolled back exits, and rejoins with a new id.
        stop(2)
        attach("old", 2)
        start(2)
        assert processes[2].wait(20) == 70
        assert "rolled back" in (tmp_path / "2.log").read_text()
        start(2)
        wait_for_ids(102)
        assert raftd("reserve", "mail") == "hello"
