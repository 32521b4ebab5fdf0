"""Test `raftd bench capacity`."""

import re
import shutil
import zlib
from types import SimpleNamespace

import pytest
from rich.console import Console

from raftd.common.errors import LoadError, LocalError
from raftd.lab.bench import capacity
from raftd.lab.bench.capacity.load import Backlog
from raftd.testing.local_cluster import LocalCluster
from tests.packages.cli.harness import run

pytestmark = [pytest.mark.slow, pytest.mark.measured, pytest.mark.wide]


@pytest.mark.load
def test_command_measures_each_step(tmp_path):
    done = run("bench", "capacity", "--jobs", "200", "--size", "2000", "--data", str(tmp_path))
    assert done.returncode == 0, done.stderr
    for step in (
        "putting",
        "restarting",
        "search",
        "backing up",
        "fourth node",
        "draining",
        "freeing",
    ):
        assert re.search(rf"{step}.* \d+\.\d s", done.stdout), step
    assert len(re.findall(r"peak memory of a node +[1-9]", done.stdout)) == 7
    assert re.search(r"with pings +\d+ ms", done.stdout)
    assert re.search(r"bodies equal .* all 200", done.stdout)
    assert list(tmp_path.iterdir()) == []


@pytest.mark.load
def test_wrong_and_missing_jobs_are_detected(tmp_path):
    backlog = Backlog(3, 100)
    with LocalCluster(tmp_path, 1) as cluster:
        address = cluster.line_address(cluster.leader())
        backlog.put([address], churn=True, on_halfway=lambda: None)
        with pytest.raises(LoadError, match="3 of 3 jobs were not delivered"):
            backlog.drain([address])
    backlog.check(1, backlog.make_body(0))
    with pytest.raises(LoadError, match="body of job 1 differs"):
        backlog.check(1, backlog.make_body(1))


def test_bodies_are_distinct_and_incompressible():
    bodies = [*map(Backlog(100, 1_000).make_body, range(100))]
    assert (len(set(bodies)), {*map(len, bodies)}) == (100, {1_000})
    assert len(zlib.compress(b"".join(bodies))) > 99_000


def test_free_space_is_checked_first(tmp_path, monkeypatch):
    monkeypatch.setattr(shutil, "disk_usage", lambda path: SimpleNamespace(free=0))
    with pytest.raises(LocalError, match=r"needs [\d,]+ MB of disk space"):
        capacity.run(10, 200, False, tmp_path, Console())
