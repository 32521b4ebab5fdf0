"""Backups and recovery of a real node that has body files."""

import shutil

import pytest

from raftd.testing.local_cluster import wait_for
from tests.clusters.harness import ProcessCluster
from tests.packages.cli.harness import run
from tests.packages.server.backups.harness import body

pytestmark = pytest.mark.load

#: 20 MB, which is more than a node keeps in memory.
JOBS = 1_000


def succeed(*arguments: object) -> str:
    result = run(*map(str, arguments))
    assert (result.returncode, result.stderr) == (0, "")
    return result.stdout


def check_jobs(cluster: ProcessCluster) -> None:
    """Start the node, and compare all bodies."""
    cluster.start(1)
    client = cluster.client(1)
    for first in range(1, JOBS, 50):
        client.send(b"".join(b"peek %d\r\n" % id for id in range(first, first + 50)))
        for id in range(first, first + 50):
            assert client.read_body(int(client.read_line().split()[2])) == body(id)
    client.close()


def test_bodies_survive_backups_and_recovery(tmp_path):
    (tmp_path / "passphrase").write_text("secret")
    encrypted = ("--passphrase-file", tmp_path / "passphrase")
    with ProcessCluster(tmp_path, 1) as cluster:
        config, directory = ("--config", cluster.config), tmp_path / "data/1"
        client = cluster.client(1)
        for first in range(1, JOBS, 50):
            bodies = [body(id) for id in range(first, first + 50)]
            client.send(b"".join(b"put 0 0 60 %d\r\n%b\r\n" % (len(each), each) for each in bodies))
            assert {client.read_line().split()[0] for _ in bodies} == {b"INSERTED"}
        client.close()
        wait_for(lambda: "wrote a snapshot" in cluster.log(1), description="a snapshot")
        assert ".bodies: OK" in succeed("log", "verify", *config)
        cluster.kill(1)
        succeed("recover", "--new-cluster", *config)
        check_jobs(cluster)
        succeed("backup", tmp_path / "online", *config, *encrypted)
        cluster.kill(1)
        succeed("backup", tmp_path / "offline", "--directory", directory)
        for arguments in ((tmp_path / "online", *encrypted), (tmp_path / "offline",)):
            shutil.rmtree(directory)
            succeed("restore", *arguments, *config)
            check_jobs(cluster)
            cluster.kill(1)
