"""Commands and nodes of this version and of released ones work together."""

import json
import subprocess
import sys

import pytest

from raftd.protocol.schema.levels import FEATURE_LEVEL
from raftd.testing.local_cluster import LocalNode, wait_for
from tests.clusters.harness import ProcessCluster
from tests.clusters.mixed_cluster import make_environment
from tests.releases.versions import SUPPORTED, find_package
from tests.support.paths import ROOT

pytestmark = [pytest.mark.load, pytest.mark.wide]


class SourceCluster(ProcessCluster):
    """A node with the code in `source`, and commands with any code."""

    def __init__(self, directory, source=ROOT):
        super().__init__(directory, 1)
        self._source = source

    def start(self, node):
        log = self.directory / f"{node}.log"
        self.running[node] = LocalNode(self.config, node, log, env=make_environment(self._source))

    def run(self, source, command):
        """Return the output of a command, which must succeed."""
        host, port = self.address(1, "client")
        result = subprocess.run(
            [sys.executable, "-c", "from raftd.cli.main import main; main()", *command.split()],
            env=make_environment(source, f"raftd://{host}:{port}"),
            cwd=self.directory,
            capture_output=True,
            text=True,
            timeout=60,
            check=False,
        )
        assert result.returncode == 0, (command, result.stderr)
        return result.stdout


@pytest.mark.parametrize("release", SUPPORTED, ids=str)
def test_current_commands_work_with_a_released_node(tmp_path, release):
    source, level = find_package(release), release.level
    with SourceCluster(tmp_path, source) as cluster:
        cluster.leader()
        wait_for(lambda: f"({level})" in cluster.run(source, "status"))
        assert f"{release.version} ({level})" in cluster.run(ROOT, "status")
        for options in ("", " --config cluster.yaml"):
            (row,) = json.loads(cluster.run(ROOT, f"status --json{options}"))
            status = row["status"]
            assert (status["role"], status["feature_level"]) == ("leader", level)
            assert status["snapshot_failures"] == 0
            assert "leader" in cluster.run(ROOT, f"member list{options}")
        members = json.loads(cluster.run(ROOT, "member list --json"))
        assert [member["state"] for member in members["members"]] == ["voter"]
        assert "refused" not in cluster.log(1)


@pytest.mark.parametrize("release", SUPPORTED, ids=str)
def test_released_commands_work_with_a_current_node(tmp_path, monkeypatch, release):
    source = find_package(release)
    with SourceCluster(tmp_path) as cluster:
        cluster.leader()

        def run(command):
            return cluster.run(source, command)

        (row,) = json.loads(run("status --json"))
        assert row["status"]["feature_level"] == FEATURE_LEVEL
        assert f"0.9.0 ({FEATURE_LEVEL})" in run("status --config cluster.yaml")
        assert json.loads(run("member list --json"))["members"][0]["as"] == "voter"
        assert run("put mail hello").split() == ["1"]
        assert json.loads(run("tubes --json").splitlines()[1])["ready"] == 1
        job = json.loads(run("reserve mail --json"))
        assert job["body"] == "hello"
        assert json.loads(run("peek 1 --json"))["state"] == "reserved"
        run(f"delete 1 --token {job['token']}")
        run("tube set mail max_attempts=3")
        assert "max_attempts: 3" in run("tube show mail")
        run("schedule add beat health --every 3600")
        assert json.loads(run("schedule show beat --json"))["schedule"]["every_s"] == 3600
        assert json.loads(run("stats mail --json"))["ready"] == 0
        run("backup online.raftd")
        monkeypatch.setenv("RAFTD_TOKEN", run("init root").split()[-1])
        (user,) = json.loads(run("user list --json"))
        assert (user["name"], user["grants"][0]["denied"]) == ("root", False)
        assert json.loads(run("audit --json").splitlines()[0])["index"] > 0
