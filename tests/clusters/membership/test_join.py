"""New nodes that join through the address of one member, also as a replacement for another node."""

import json
import shutil
import signal
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from raftd.testing.local_cluster import free_ports, wait_for
from tests.clusters.harness import LineClient, ProcessCluster
from tests.packages.cli.harness import run
from tests.support import forks

pytestmark = [pytest.mark.extended, pytest.mark.slow]


def build_arguments(
    cluster: ProcessCluster, node: int, seed: int, ports: list[int], *more_options: str
) -> list[str]:
    line, client, peer = map(str, ports)
    (http,) = map(str, free_ports(1))
    listener = ":".join(map(str, cluster.address(seed, "client")))
    node_options = [
        "--data",
        str(cluster.directory / "joined"),
        "--line",
        line,
        "--client",
        client,
        "--peer",
        peer,
        "--http",
        http,
    ]
    return [
        "twistd",
        "-n",
        "--pidfile=",
        "raftd",
        "--join",
        listener,
        "--node",
        str(node),
        *node_options,
        *more_options,
    ]


@contextmanager
def run_node(cluster: ProcessCluster, arguments: list[str]) -> Iterator[forks.ForkedProcess]:
    with (cluster.directory / "joined.log").open("ab") as log:
        process = forks.start(arguments, stdout=log, cwd=cluster.directory)
    try:
        yield process
    finally:
        process.kill()
        process.wait()


def list_members(cluster: ProcessCluster) -> dict[int, str]:
    listed = json.loads(run("member", "list", "--json", "--config", str(cluster.config)).stdout)
    return {row["node"]: row["state"] for row in listed["members"]}


def has_ready_jobs(port: int, ready: int) -> bool:
    client = LineClient(port)
    stats = client.stats()
    client.close()
    return int(stats["current-jobs-ready"]) == ready


def wait_until_voter(cluster: ProcessCluster, node: int) -> None:
    wait_for(lambda: list_members(cluster).get(node) == "voter", description=f"node {node} voting")


def test_node_joins_through_one_member_and_restarts_without_it(tmp_path: Path):
    with ProcessCluster(tmp_path, 3) as cluster:
        cluster.leader()
        client = cluster.client(1)
        client.put(b"before the join")
        ports = free_ports(3)
        arguments = build_arguments(cluster, 7, 2, ports)
        with run_node(cluster, arguments):
            wait_until_voter(cluster, 7)
            wait_for(lambda: has_ready_jobs(ports[0], 1), description="the job at the new node")
        cluster.kill(2)  # the member through which it joined
        with run_node(cluster, arguments):
            client.put(b"while it was stopped")
            wait_for(lambda: has_ready_jobs(ports[0], 2), description="both jobs at the new node")
        duplicate_id = run_twistd(build_arguments(cluster, 3, 1, free_ports(3)), tmp_path)
        assert duplicate_id.returncode == 1
        assert "node 3 is already a member at 127.0.0.1:" in duplicate_id.stderr
        assert "Traceback" not in duplicate_id.stderr
        unreachable = run_twistd(build_arguments(cluster, 8, 2, free_ports(3)), tmp_path)
        assert unreachable.returncode == 1
        assert unreachable.stderr.startswith("raftd: --join 127.0.0.1:")
        assert unreachable.stderr.endswith("no reply: Connection refused\n")
        assert not (tmp_path / "joined/8").exists()


def test_single_node_cluster_grows_by_a_join(tmp_path: Path):
    with ProcessCluster(tmp_path, 1) as cluster:
        cluster.leader()
        cluster.client(1).put(b"alone")
        ports = free_ports(3)
        with run_node(cluster, build_arguments(cluster, 2, 1, ports)):
            wait_until_voter(cluster, 2)
            wait_for(lambda: has_ready_jobs(ports[0], 1), description="the job at the second node")


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (
            ["--join", "nowhere", "--node", "4"],
            "--join nowhere: must be HOST:PORT of a member's client listener",
        ),
        (
            ["--join", "raftd://nowhere?token=secret", "--node", "4"],
            "--join raftd://nowhere: must be HOST:PORT of a member's client listener",
        ),
        (
            ["--join", "127.0.0.1:1"],
            "--join requires --node ID, a positive integer that the cluster has never used",
        ),
        (
            ["--join", "127.0.0.1:1", "--node", "x"],
            "--join requires --node ID, a positive integer that the cluster has never used",
        ),
        (
            ["--join", "127.0.0.1:1", "--node", "4", "--line", "many"],
            "--line many: must be a port number",
        ),
        (
            ["--join", "127.0.0.1:1", "--node", "4", "--line", "11301"],
            "127.0.0.1:11301 is already used by nodes.4.line",
        ),
        (
            ["--line", "11300"],
            "--line requires --join, and cannot be combined with --config: set it in the "
            "configuration file instead",
        ),
    ],
)
def test_invalid_join_options_cause_a_one_line_error(
    tmp_path: Path, arguments: list[str], message: str
):
    started = run_twistd(["twistd", "-n", "--pidfile=", "raftd", *arguments], tmp_path)
    assert started.returncode == 1
    assert message in started.stderr
    assert len(started.stderr.splitlines()) == 1
    assert list(tmp_path.iterdir()) == []


def test_member_replace_replaces_a_lost_node(tmp_path: Path):
    with ProcessCluster(tmp_path, 3) as cluster:
        cluster.leader()
        client = cluster.client(1)
        for number in range(10):
            client.put(b"job %d" % number)
        cluster.kill(3)
        wait_for(
            lambda: all(
                (stats := cluster.stats(node)) and stats["leader"] in ("1", "2") for node in (1, 2)
            ),
            description="a leader known to both nodes",
        )
        ports = free_ports(3)
        address_options = (
            "--host",
            "127.0.0.1",
            "--peer",
            str(ports[2]),
            "--client",
            str(ports[1]),
            "--config",
            str(cluster.config),
        )
        config = ("--config", str(cluster.config))
        for arguments, reason in (
            (("9", "4", *address_options), "node 9 is not a member"),
            (("3", "3", *address_options), "node id 3 has been used before"),
            (("3", "2", *address_options), "node 2 is already a member with a different address"),
            (
                ("3", "2", *config),
                "node 2 is already a voter: to remove node 3, run `raftd member remove 3`",
            ),
            (("3", "4", *config), "node 4 is not a member: specify its address"),
        ):
            refused = run("member", "replace", *arguments)
            assert (refused.returncode, reason in refused.stderr) == (1, True), refused.stderr
        assert list_members(cluster) == {1: "voter", 2: "voter", 3: "voter"}
        timed_out = run("member", "replace", "3", "4", *address_options, "--wait", "1")
        assert timed_out.returncode == 1
        assert "did not catch up within 1 s: check that it is running" in timed_out.stderr
        with run_node(cluster, build_arguments(cluster, 4, 1, ports)):
            replaced = run("member", "replace", "3", "4", *address_options)
            assert (replaced.returncode, replaced.stderr) == (0, "")
            assert replaced.stdout.splitlines() == [
                "node 4 is a member; waiting for it to catch up and become a voter",
                "node 4 has caught up and is a voter",
                "node 3 has been removed",
            ]
            assert list_members(cluster) == {1: "voter", 2: "voter", 4: "voter"}
            cluster.kill(2)
            assert client.put(b"with the new one") == 11


def run_twistd(arguments: list[str], tmp_path: Path) -> subprocess.CompletedProcess:
    return forks.run(*arguments, cwd=tmp_path)


def test_join_checks_the_node_before_it_adds_a_member(tmp_path: Path):
    """A node that cannot start would remain a learner and use up its id."""
    with ProcessCluster(tmp_path, 1) as cluster:
        cluster.leader()
        ports = free_ports(3)
        port_in_use = run_twistd(
            build_arguments(cluster, 4, 1, [cluster.addresses[1]["line"], *ports[1:]]), tmp_path
        )
        assert (
            port_in_use.returncode,
            "this node cannot listen on 127.0.0.1:" in port_in_use.stderr,
        ) == (
            1,
            True,
        )
        (tmp_path / "joined").write_text("in the way")
        directory_blocked = run_twistd(build_arguments(cluster, 4, 1, ports), tmp_path)
        assert (
            directory_blocked.returncode,
            "cannot create the data directory" in directory_blocked.stderr,
        ) == (
            1,
            True,
        )
        (tmp_path / "joined").unlink()
        invalid_host = run_twistd(
            build_arguments(cluster, 4, 1, ports, "--host", "fe80::1%missing", "--insecure"),
            tmp_path,
        )
        assert (
            invalid_host.returncode,
            "cannot listen on [fe80::1%missing]:" in invalid_host.stderr,
        ) == (
            1,
            True,
        )
        without_tls = run_twistd(
            build_arguments(cluster, 4, 1, ports, "--host", "0.0.0.0"), tmp_path
        )
        assert (
            without_tls.returncode,
            "without TLS every client has full access" in without_tls.stderr,
        ) == (1, True)
        wildcard_host = run_twistd(
            build_arguments(cluster, 4, 1, ports, "--host", "0.0.0.0", "--insecure"), tmp_path
        )
        assert (
            wildcard_host.returncode,
            "is not an address at which other nodes can reach this node" in wildcard_host.stderr,
        ) == (1, True)
        assert list_members(cluster) == {1: "voter"}


def test_join_rejects_data_of_another_cluster(tmp_path: Path):
    """Otherwise old nodes could continue the old cluster after a restore."""
    (tmp_path / "old").mkdir()
    (tmp_path / "new").mkdir()
    with ProcessCluster(tmp_path / "old", 1) as old, ProcessCluster(tmp_path / "new", 1) as new:
        old.leader()
        new.leader()
        ports = free_ports(3)
        with run_node(old, build_arguments(old, 2, 1, ports)):
            wait_until_voter(old, 2)
        arguments = build_arguments(new, 2, 1, ports)
        arguments[arguments.index("--data") + 1] = str(tmp_path / "old/joined")
        refused = run_twistd(arguments, tmp_path)
        assert refused.returncode == 1
        assert "data from another cluster, 'test'" in refused.stderr
        assert "move the directory elsewhere" in refused.stderr
        assert list_members(new) == {1: "voter"}


def test_member_list_skips_a_node_that_does_not_reply(tmp_path: Path):
    with ProcessCluster(tmp_path, 3) as cluster:
        cluster.leader()
        cluster.running[1].process.send_signal(signal.SIGSTOP)
        try:
            wait_for(
                lambda: list_members(cluster) == {1: "voter", 2: "voter", 3: "voter"},
                description="a reply",
            )
        finally:
            cluster.running[1].process.send_signal(signal.SIGCONT)


def test_error_for_a_line_listener_suggests_the_client_listener(tmp_path: Path):
    with ProcessCluster(tmp_path, 1) as cluster:
        cluster.leader()
        result = run("member", "list", "--url", ":".join(map(str, cluster.line_address(1))))
        assert (
            result.returncode,
            "is this a client port?" in result.stderr,
        ) == (1, True)


def test_cluster_moves_to_new_addresses(tmp_path: Path):
    """The log has only the old addresses, so the nodes cannot find each other at the new ones."""
    with ProcessCluster(tmp_path, 3) as cluster:
        client = cluster.client(1)
        client.put(b"before")
        wait_for(
            lambda: has_ready_jobs(cluster.addresses[3]["line"], 1), description="the job on node 3"
        )
        client.close()
        for node in (1, 2, 3):
            cluster.running.pop(node).stop()
        cluster.addresses = ProcessCluster(tmp_path, 3).addresses  # in the same file
        config = ("--config", str(cluster.config))
        result = run("recover", "--new-cluster", *config, "--node", "3")
        assert (result.returncode, result.stderr) == (0, ""), result
        cluster.start(3)
        cluster.client(3).close()  # it replies now
        seed = ":".join(map(str, cluster.address(3, "client")))
        assert f"--join {seed}" in result.stdout
        with ExitStack() as nodes:
            for node in (1, 2):
                shutil.rmtree(tmp_path / "data" / str(node))
                options = ("raftd", *config, "--node", str(node), "--join", seed)
                nodes.enter_context(run_node(cluster, ["twistd", "-n", "--pidfile=", *options]))
                wait_until_voter(cluster, node)
            assert has_ready_jobs(cluster.addresses[1]["line"], 1)
            assert list_members(cluster) == dict.fromkeys((1, 2, 3), "voter")
