"""A restored cluster does not reuse job ids or tokens, and all interfaces accept its values."""

import json
import shutil
from urllib.request import urlopen

import pytest
from click.testing import CliRunner

from raftd.cli.main import main
from raftd.client import Client, Conflict, NotFound
from tests.clusters.harness import ProcessCluster

pytestmark = [pytest.mark.extended, pytest.mark.slow]


@pytest.mark.parametrize("command", ["restore", "recover"])
def test_old_worker_cannot_delete_a_job_of_the_new_cluster(tmp_path, command):
    backup, data = str(tmp_path / "backup"), tmp_path / "data/1"

    def run(*arguments):
        result = CliRunner().invoke(main, [*arguments, "--config", str(cluster.config)])
        assert result.exit_code == 0, result.output

    with ProcessCluster(tmp_path, 1) as cluster:
        cluster.leader()
        url = "raftd://{}:{}".format(*cluster.address(1, "client"))
        run("backup", backup)
        shutil.copytree(data, tmp_path / "survivor")
        with Client(url) as client:
            client.put("mail", "old")
            old = client.reserve("mail")
            old_version = client.set_policy("mail", {"max_attempts": 3})
        cluster.running.pop(1).stop()
        shutil.rmtree(data)
        if command == "restore":
            run("restore", backup)
        else:
            (tmp_path / "survivor").rename(data)
            run("recover", "--new-cluster")
        cluster.start(1)
        with Client(url) as client:
            client.put("mail", "new")
            new = client.reserve("mail")
            assert new.id > old.id
            assert new.token > old.token
            with pytest.raises(NotFound):
                client.delete(old.id, old.token)
            version = client.set_policy("mail", {"max_attempts": 4})
            with pytest.raises(Conflict):
                client.set_policy("mail", None, version=old_version)
            client.set_policy("mail", None, version=version)
            host, port = cluster.address(1, "http")
            with urlopen(f"http://{host}:{port}/v1/jobs/{new.id}") as reply:
                assert json.load(reply, parse_int=float)["id"] == new.id
            run("bury", str(new.id), "--token", str(new.token))
        line = cluster.client(1)
        assert line.reserve_and_delete(new.id)
        line.close()
