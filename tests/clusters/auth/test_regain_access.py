"""Run the commands in docs/reference/access.md, Regain access, on clusters of three nodes."""

import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml

from raftd.client import Client
from raftd.protocol.connection.tls import TlsFiles
from raftd.testing.local_cluster import LocalCluster, wait_for
from tests.packages.cli.harness import run
from tests.support.paths import ROOT

pytestmark = pytest.mark.load

DOCUMENT = ROOT / "docs/reference/access.md"
BODIES = [f"job {number}" for number in range(20)]


class LockedCluster(LocalCluster):
    """A cluster with jobs and the user `mailer`, but without the operator's token."""

    def __init__(self, directory: Path, **settings: object) -> None:
        super().__init__(directory, 3, **settings)
        #: The URL parameters for TLS.
        self.parameters = ""

    def url(self, token: str, *nodes: int) -> str:
        hosts = ",".join(self.host(node) for node in nodes or self.nodes)
        return (
            f"{'raftds' if self.parameters else 'raftd'}://{hosts}?{self.parameters}token={token}"
        )

    def host(self, node: int) -> str:
        return "{}:{}".format(*self.address(node, "client"))

    def lock_out(self) -> None:
        self.leader()
        init = ("init", "operator", "--config", "cluster.yaml", "--out", "lost")
        wait_for(lambda: run(*init).returncode == 0, description="the feature level for users")
        for command in ("user add mailer", "grant mailer put *", "token create mailer --out mail"):
            raftd(*command.split(), "--url", self.url("lost"))
        os.rename("lost", "found-by-a-stranger")
        with Client(self.url("mail"), timeout=30) as client:
            self.ids = client.put_many("mail", BODIES)

    def restart(self, node: int) -> None:
        self.running.pop(node).stop()
        self.start(node)
        self.wait_for_login("mail", node)

    def wait_for_login(self, token: str, node: int) -> None:
        command = ("user", "whoami", "--url", self.url(token, node))
        wait_for(lambda: run(*command).returncode == 0, description=f"a login on node {node}")

    def run_documented(self, procedure: str, block: int = 0) -> str:
        """Run a block of commands from the procedure with this title, and return their output."""
        text = DOCUMENT.read_text().split("## Regain access")[1].split(f"**{procedure}**")[1]
        script = re.findall(r"```sh\n(.*?)```", text, re.S)[block].replace("a:11301", self.host(1))
        path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
        result = subprocess.run(
            ["sh", "-ec", script],
            env={**os.environ, "PATH": path},
            capture_output=True,
            text=True,
            timeout=60,
            check=False,
        )
        assert result.returncode == 0, result.stderr
        return result.stdout

    def check_access_and_jobs(self) -> None:
        for node in self.nodes:
            self.wait_for_login("operator.token", node)
            with Client(self.url("operator.token", node), timeout=30) as client:
                assert [client.peek(id).text for id in self.ids] == BODIES
        raftd("user", "add", "second", "--url", self.url("operator.token"))
        assert run("user", "whoami", "--url", self.url("found-by-a-stranger")).returncode == 1


def raftd(*arguments: str) -> str:
    result = run(*arguments)
    assert result.returncode == 0, result.stderr
    return result.stdout


def read_tls_settings(output: str) -> dict[str, str]:
    """Return the settings that `raftd tls init` has printed."""
    return yaml.safe_load(output[output.index("tls:\n") :])["tls"]


@pytest.fixture(autouse=True)
def environment(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in ("RAFTD_URL", "RAFTD_TOKEN"):
        monkeypatch.delenv(name, raising=False)


@pytest.fixture(params=[{}, {"auto_membership": {}}], ids=["manual", "automatic"])
def cluster(request, tmp_path) -> Iterator[LockedCluster]:
    with LockedCluster(tmp_path, **request.param) as cluster:
        cluster.lock_out()
        yield cluster


def test_node_certificate_restores_access(tmp_path):
    cluster = LockedCluster(tmp_path)
    tls = read_tls_settings(raftd("tls", "init", "--config", "cluster.yaml"))
    cluster.config.write_text(cluster.config.read_text() + yaml.safe_dump({"tls": tls}))
    cluster.tls = TlsFiles("tls/ca.pem", "tls/operator.pem", "tls/operator.key")
    cluster.parameters = "ca=tls/ca.pem&certificate=tls/operator.pem&key=tls/operator.key&"
    with cluster:
        cluster.lock_out()
        shutil.copy("tls/operator.pem", "lost.pem")
        os.rename("tls/operator.key", "lost.key")
        os.rename("tls/ca.key", "ca.key")  # a node does not have it
        assert "operator" in cluster.run_documented("With TLS")
        os.rename("ca.key", "tls/ca.key")
        cluster.run_documented("With TLS", block=1)
        cluster.check_access_and_jobs()
        for node in cluster.nodes:
            url = f"raftds://{cluster.host(node)}?ca=tls/ca.pem&certificate=lost.pem&key=lost.key"
            wait_for(lambda url=url: "revoked" in run("user", "whoami", "--url", url).stderr)


def test_temporary_certificate_on_one_node_restores_access(cluster):
    plain = cluster.config.read_text()
    tls = read_tls_settings(cluster.run_documented("Without TLS"))
    cluster.config.write_text(plain + yaml.safe_dump({"tls": {**tls, "mode": "accept"}}))
    cluster.restart(1)
    assert "operator" in cluster.run_documented("Without TLS", block=1)
    cluster.config.write_text(plain)
    cluster.restart(1)
    shutil.rmtree("rescue")
    cluster.check_access_and_jobs()


def test_data_directory_restores_access(cluster, monkeypatch):
    with Client(cluster.url("mail", 1), timeout=30) as client:
        client.put("other", "x")  # after this reply, node 1 has all earlier entries
    cluster.close()
    cluster.run_documented("With only the data directories")
    cluster.start(1)
    cluster.wait_for_login("operator.token", 1)
    if "auto_membership" not in cluster.config.read_text():
        monkeypatch.setenv("RAFTD_TOKEN", Path("operator.token").read_text().strip())
        cluster.options = ["--join", cluster.host(1)]
    for node in (2, 3):
        os.rename(f"data/{node}", f"old-{node}")
        cluster.start(node)
        cluster.wait_for_login("operator.token", node)
    cluster.check_access_and_jobs()
    assert run("user", "whoami", "--url", cluster.url("mail")).returncode == 1
