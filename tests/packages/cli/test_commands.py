"""`raftd demo`, `bench` and `status` as a user runs them, with real nodes and a real beanstalkd."""

import json
import os
import re
import shutil
import signal
import subprocess
import sys

import pytest

from raftd.testing.local_cluster import free_ports, wait_for
from tests.clusters.harness import ProcessCluster
from tests.packages.cli.harness import RAFTD, processes_below, run

pytestmark = [pytest.mark.extended, pytest.mark.slow, pytest.mark.timed]


def test_module_and_command_are_the_same_program():
    assert run("--help").stdout.startswith("Usage: raftd ")
    module = subprocess.run(
        [sys.executable, "-m", "raftd", "--help"], capture_output=True, text=True, check=True
    )
    assert module.stdout == run("--help").stdout
    assert run("--version").stdout == "raftd, version 0.9.0\n"


# -- demo --------------------------------------------------------------------------------------


@pytest.mark.load
def test_demo_loses_no_jobs_and_cleans_up(tmp_path, capsys):
    result = run("demo", env={**os.environ, "TMPDIR": str(tmp_path)})
    with capsys.disabled():
        print(f"\n{result.stdout}")
    assert (result.returncode, result.stderr) == (0, "")
    rows = [
        line.rsplit(maxsplit=1)
        for line in result.stdout.splitlines()
        if line.startswith("  ") and line.strip()
    ]
    table = {row[0].strip(): row[1] for row in rows if len(row) == 2}
    assert table["lost"] == table["duplicated (deleted twice)"] == "0"
    jobs = int(table["jobs put and acknowledged"].replace(",", ""))
    assert jobs > 100
    backlog = result.stdout.partition("draining the queue (")[2].split()[0]
    assert int(backlog.replace(",", "")) < jobs / 5, "the workers keep up with the producers"
    assert table["of these, processed and deleted"] == table["jobs put and acknowledged"]
    assert result.stdout.count("killed the leader, node") == 2
    assert list(tmp_path.iterdir()) == []
    assert processes_below(tmp_path) == []


def test_demo_stops_its_nodes_when_interrupted_during_the_start(tmp_path):
    """A signal can arrive between the start of a process and its registration."""
    for nodes in (1, 2, 3):
        demo = subprocess.Popen(
            [*RAFTD, "demo"],
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            env={**os.environ, "TMPDIR": str(tmp_path)},
        )
        wait_for(
            lambda nodes=nodes: len(processes_below(tmp_path)) >= nodes,
            description=f"{nodes} nodes",
        )
        demo.send_signal(signal.SIGINT)
        demo.communicate(timeout=20)
        assert demo.returncode == 130
        assert processes_below(tmp_path) == []


def test_signal_during_a_destructor_ends_the_process():
    """Python ignores exceptions in destructors, including those of signal handlers."""
    script = (
        "import signal, time\nfrom raftd.common import exit_signals\n"
        "exit_signals.exit_on_signals()\n"
        "class Signaling:\n    def __del__(self):\n        signal.raise_signal(signal.SIGINT)\n"
        "value = Signaling()\ndel value\ntime.sleep(20)\n"
    )
    result = subprocess.run(
        [sys.executable, "-c", script], timeout=10, check=False, capture_output=True, text=True
    )
    assert (result.returncode, result.stderr) == (130, "")


@pytest.mark.parametrize(("number", "status"), [(signal.SIGTERM, 143), (signal.SIGINT, 130)])
def test_stopped_demo_ends_its_nodes_and_cleans_up(tmp_path, number, status):
    demo = subprocess.Popen(
        [*RAFTD, "demo"],
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        env={**os.environ, "TMPDIR": str(tmp_path)},
    )
    wait_for(lambda: len(processes_below(tmp_path)) == 3, description="three nodes")
    demo.send_signal(number)
    output, _ = demo.communicate(timeout=20)
    assert demo.returncode == status
    assert b"Traceback" not in output
    assert processes_below(tmp_path) == []
    assert list(tmp_path.iterdir()) == []


# -- bench -------------------------------------------------------------------------------------


@pytest.mark.load
@pytest.mark.skipif(
    shutil.which("beanstalkd") is None,
    reason="beanstalkd is not installed, so there is no server to compare with",
)
def test_bench_alternates_between_two_servers(tmp_path):
    result = run(
        "bench",
        "--against",
        "beanstalkd",
        "--rounds",
        "2",
        "--warm-up",
        "0.3",
        "--seconds",
        "0.2",
        "-c",
        "4",
        "-k",
        "2",
        "--data",
        ".",
        "--json",
        "figures.json",
        cwd=tmp_path,
    )
    assert result.returncode == 0, result.stderr
    lines = result.stdout.splitlines()
    rounds = [line.split()[:8] for line in lines if re.search(r" round \d", line)]
    servers = ["raftd,", "beanstalkd"]
    workloads = ("put,", "cycle,")
    expected = [
        [work, "4", "×", "2", "conns", "round", str(number), server]
        for work in workloads
        for number in (1, 2)
        for server in servers
    ]
    assert rounds == expected
    saved = json.loads((tmp_path / "figures.json").read_text())
    assert [(row["row"]["work"], row["server"][:5]) for row in saved["rows"]] == [
        (work, server) for work in ("put", "cycle") for server in ("raftd", "beans")
    ]
    assert all(len(row["rates"]) == 2 and row["operations"] for row in saved["rows"])
    (tmp_path / "figures.json").unlink()
    assert list(tmp_path.iterdir()) == []
    assert processes_below(tmp_path) == []


def test_bench_skips_servers_that_are_not_installed(tmp_path):
    options = (
        "--work",
        "put",
        "--rounds",
        "1",
        "--seconds",
        "0.2",
        "-c",
        "2",
        "--nodes",
        "1",
        "--data",
        str(tmp_path),
    )
    result = run("bench", "--against", "beanstalkd", *options, env={**os.environ, "PATH": ""})
    assert result.returncode == 0, result.stderr
    assert (
        "skipped: beanstalkd is not installed (Debian: apt-get install beanstalkd)" in result.stdout
    )
    assert [line.split()[5] for line in result.stdout.splitlines() if " round " in line] == [
        "raftd,"
    ]


def test_bench_rejects_invalid_options():
    result = run("bench", "--connections", "2", "--processes", "3")
    assert (result.returncode, "must be at least --processes" in result.stderr) == (
        2,
        True,
    )
    assert run("bench", "--rounds", "0").returncode == 2
    for invalid_options in (
        ("--rate", "nan"),
        ("--to", "followers", "--nodes", "1"),
        ("--comparison", "--rate", "5"),
        ("--json", "missing/f.json"),
        ("--work", "handoff", "-c", "1"),
    ):
        assert run("bench", *invalid_options).returncode == 2, invalid_options
    result = run("bench", "--against", "nats", "--waiting", "5")
    assert (
        result.returncode,
        "cannot be combined with --against" in result.stderr,
    ) == (2, True)


def test_bench_rejects_more_connections_than_the_limit_on_open_files(tmp_path):
    limited = ["bash", "-c", 'ulimit -n 1000; exec "$@"', "_", *RAFTD]
    options = (
        "bench",
        "--rounds",
        "1",
        "--seconds",
        "0.1",
        "--nodes",
        "1",
        "--idle",
        "5000",
        "--data",
        str(tmp_path),
    )
    result = subprocess.run(
        [*limited, *options], capture_output=True, text=True, timeout=60, check=False
    )
    assert (result.returncode, "raise it with ulimit -Hn" in result.stderr) == (1, True)
    assert list(tmp_path.iterdir()) == []


# -- status ------------------------------------------------------------------------------------


def test_status_shows_leader_lag_and_jobs(tmp_path):
    with ProcessCluster(tmp_path, 3) as cluster:
        leader = cluster.leader()
        wait_for(
            lambda: all(
                (stats := cluster.stats(node)) and stats["leader"] == str(leader)
                for node in (1, 2, 3)
            )
        )
        client = cluster.client(1)
        client.put(b"x")
        wait_for(
            lambda: all(
                (stats := cluster.stats(node)) and stats["current-jobs-ready"] == "1"
                for node in (1, 2, 3)
            )
        )
        result = run("status", "--config", str(cluster.config))
        assert (result.returncode, result.stderr) == (0, "")
        header, *rows = [line.split() for line in result.stdout.splitlines()]
        assert header[2:7] == ["node", "pid", "role", "term", "applied"]
        assert {int(row[1]): row[3] for row in rows} == {
            node: "leader" if node == leader else "follower" for node in (1, 2, 3)
        }
        assert {int(row[1]): int(row[2]) for row in rows} == {
            node: process.process.pid for node, process in cluster.running.items()
        }
        addresses = [":".join(map(str, cluster.address(node, "client"))) for node in (1, 2)]
        one, two = json.loads(run("status", "--json", *addresses).stdout)
        assert [one["address"], two["address"]] == addresses
        assert list(one["status"]["job_counts"].values()) == [1, 0, 0, 0, 0]
        assert one["status"]["leader"] == two["status"]["leader"] == leader
        gateways = {
            row["node"]: row["clients"] for row in one["status"]["gateway_list"] if row["is_open"]
        }
        assert gateways == {1: 1, 2: 0, 3: 0}
        (leader_status,) = json.loads(
            run("status", "--json", ":".join(map(str, cluster.address(leader, "client")))).stdout
        )
        assert leader_status["status"]["match"].keys() == {
            str(node) for node in (1, 2, 3) if node != leader
        }
        alias = f"localhost:{cluster.address(leader, 'client')[1]}"
        assert len(json.loads(run("status", "--json", "--url", alias).stdout)) == 3
        cluster.kill(leader % 3 + 1)
        assert (run("status", "--url", alias).returncode, run("status", alias).returncode) == (1, 0)


def test_status_watch_repeats_until_it_is_interrupted(tmp_path):
    with ProcessCluster(tmp_path, 1) as cluster:
        cluster.leader()
        process = subprocess.Popen(
            [*RAFTD, "status", "--watch", "--config", str(cluster.config)],
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
        )
        headers = [
            line
            for line in (process.stdout.readline() for _ in range(4))
            if b"client listener" in line
        ]
        assert len(headers) == 2  # the table was printed twice
        process.send_signal(signal.SIGINT)
        process.communicate(timeout=20)
        assert process.returncode == 130


def test_status_shows_nodes_that_do_not_reply():
    (port,) = free_ports(1)
    result = run("status", f"127.0.0.1:{port}")
    assert (result.returncode, result.stdout) == (
        1,
        f"127.0.0.1:{port} is not responding: Connection refused\n",
    )
    (one,) = json.loads(run("status", "--json", f"127.0.0.1:{port}").stdout)
    assert one == {"address": f"127.0.0.1:{port}", "error": "Connection refused"}


def test_status_rejects_an_invalid_address_and_a_missing_configuration(tmp_path):
    result = run("status", "host:port")
    assert (result.returncode, "invalid address 'host:port'" in result.stderr) == (2, True)
    result = run("status", "--config", str(tmp_path / "none.yaml"))
    assert (result.returncode, result.stderr) == (
        1,
        f"raftd: {tmp_path}/none.yaml: No such file or directory\n",
    )
