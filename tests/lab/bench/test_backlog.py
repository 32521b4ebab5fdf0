"""Test the workload that empties a backlog. `test_servers.py` runs it against the other systems."""

import json

import pytest
from click.testing import CliRunner

from raftd.cli.testing.bench import bench
from raftd.lab.bench import measurement, throughput
from raftd.lab.bench.loaders import generator
from raftd.lab.bench.rounds import Row
from raftd.lab.bench.servers.raftd import RaftdServer
from raftd.testing.node_stats import fetch_stats
from tests.packages.cli.harness import run

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("tubes", [1, 2])
def test_node_deletes_the_jobs_that_are_counted(tubes, tmp_path):
    row = Row("backlog", 2, 8, 20, jobs=500)
    options = measurement.LoadOptions(seconds=0, tubes=tubes)
    with RaftdServer(tmp_path, 1) as server:
        assert server.find_worker_listeners()[0] == "raftd"
        counted = measurement.measure(server, row, options).operations
        stats = fetch_stats(server.addresses[0], 30)
    left = int(stats["current-jobs-ready"]) + int(stats["current-jobs-reserved"])
    assert 500 <= counted <= int(stats["total-jobs"]) - left <= 500 + 2 * 8


def test_worker_requests_jobs_when_half_of_its_prefetch_is_free(monkeypatch):
    requests = []

    class Connection:
        """A connection on which each read completes one delete."""

        puts_done = deletes_done = 0
        reserve = requests.append
        fileno = int

        def __init__(self, *arguments):
            self.socket = self

        def receive(self):
            self.deletes_done = 1

    monkeypatch.setitem(generator.CONNECTIONS, "nats", Connection)
    spec = generator.Spec([("", 0)], 1, 8, 20, "backlog", 0, 0, protocol="nats", jobs=100)
    load = generator._Load(spec, lambda: 0)
    load.begin()
    for _ in range(11):
        load.receive(load.clients[0])
    assert (requests, load.completed, load.unanswered) == ([8, 4, 4], 11, 5)


def test_comparison_has_a_backlog(monkeypatch):
    rows = []
    monkeypatch.setattr(throughput, "run", lambda options, console: rows.extend(options.rows))
    assert CliRunner().invoke(bench, ["--comparison", "--jobs", "300"]).exit_code == 0
    assert [row.jobs for row in rows] == [300, 0, 0, 0, 0, 0, 0]


@pytest.mark.parametrize("option", ["--rate", "--processes"])
def test_backlog_needs_one_closed_loop(option):
    result = CliRunner().invoke(bench, ["--work", "backlog", option, "2"])
    assert (result.exit_code, "cannot be combined with --rate" in result.output) == (2, True)


@pytest.mark.load
@pytest.mark.wide
def test_command_empties_a_backlog_in_each_round(tmp_path):
    options = "--work backlog --jobs 2000 -c 4 -k 16 --rounds 2 --against raftd-production"
    done = run("bench", *options.split(), "--json", "results.json", cwd=tmp_path)
    assert (done.returncode, done.stderr) == (0, "")
    plain, production = json.loads((tmp_path / "results.json").read_text())["rows"]
    for row in (plain, production):
        assert 2 * 2000 <= row["operations"] <= 2 * (2000 + 4 * 16)
