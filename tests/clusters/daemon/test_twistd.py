"""`twistd raftd` in the foreground and as a daemon, and its startup errors."""

import os
import random
import resource
import shutil
import signal
import socket
import subprocess
from pathlib import Path

import greenstalk
import pytest
import yaml

from raftd.server import config as configuration
from raftd.server.tap import Options, port_conflict_hint
from raftd.testing.local_cluster import LocalNode, free_ports, wait_for
from tests.clusters.daemon.harness import run_twistd, try_connect, write_config
from tests.clusters.harness import TWISTD, Closed, ProcessCluster
from tests.support import forks
from tests.support.paths import ROOT

pytestmark = [pytest.mark.extended, pytest.mark.slow]

DEFAULT_DATA = "raftd-data"


def list_files(path: Path) -> list[str]:
    return sorted(str(found.relative_to(path)) for found in path.rglob("*"))


# -- starting ----------------------------------------------------------------------------------


def test_default_is_one_node_on_loopback_that_logs_its_address(tmp_path):
    log = tmp_path / "log"
    with log.open("wb") as output:
        process = forks.start(["-n", "raftd"], stdout=output, cwd=tmp_path)
    try:
        wait_for(
            lambda: process.poll() is not None or "listening on" in log.read_text(),
            description="the node listening or ending",
        )
        if "cannot listen on 127.0.0.1:1130" in log.read_text():
            pytest.skip("a default port is in use on this machine; stop what listens there")
        with greenstalk.Client(("127.0.0.1", 11300)) as client:
            id = client.put("hello")
            job = client.reserve(timeout=5)
            assert (job.id, job.body) == (id, "hello")
            client.delete(job)
    finally:
        process.terminate()
        process.wait(timeout=10)
    output = log.read_text()
    (line,) = [line for line in output.splitlines() if "listening on" in line]
    assert "127.0.0.1:11300" in line
    assert "the dashboard is at http://127.0.0.1:11303/" in output
    assert str(tmp_path / DEFAULT_DATA / "1") in line
    assert (tmp_path / DEFAULT_DATA / "1" / "vote.a").exists()
    assert "Traceback" not in output


def test_daemon_starts_serves_and_stops(tmp_path):
    config = write_config(tmp_path / "one.yaml")
    port = yaml.safe_load(config.read_text())["nodes"][1]["line"]
    started = run_twistd(
        "--logfile=node.log", "raftd", "--config", "one.yaml", "--node", "1", cwd=tmp_path
    )
    assert (started.returncode, started.stderr) == (0, "")
    pid = int((tmp_path / "twistd.pid").read_text())
    try:
        client = wait_for(lambda: try_connect(port), description="the daemon listening")
        client.put(b"kept")
        assert client.reserve(5)[1] == b"kept"
        # the storage thread and relative paths work after the fork
        assert (tmp_path / "data/1/log").is_dir()
    finally:
        os.kill(pid, signal.SIGTERM)
    wait_for(lambda: not (tmp_path / "twistd.pid").exists(), description="the daemon ending")
    assert "Traceback" not in (tmp_path / "node.log").read_text()


def test_example_configuration_files_are_valid():
    for name in ("single.yaml", "cluster.yaml"):
        loaded = configuration.load(str(ROOT / "conf" / name))
        assert loaded.data == str(
            ROOT / "conf" / {"single.yaml": "single-data", "cluster.yaml": "data"}[name]
        )
        assert loaded.max_job_size is None


def test_startup_message_names_all_listeners(tmp_path):
    line, peer, http = free_ports(3)
    write_config(
        tmp_path / "c.yaml",
        nodes={1: {"host": "127.0.0.1", "line": line, "peer": peer, "http": http}},
    )
    node = LocalNode(tmp_path / "c.yaml", 1, tmp_path / "log")
    listeners = f"listening on line 127.0.0.1:{line}, peer 127.0.0.1:{peer}, http 127.0.0.1:{http};"
    try:
        wait_for(
            lambda: listeners in (tmp_path / "log").read_text(), description="the start-up line"
        )
    finally:
        node.kill()


def test_data_option_overrides_the_configuration_file(tmp_path):
    config = write_config(tmp_path / "c.yaml")
    port = yaml.safe_load(config.read_text())["nodes"][1]["line"]
    with (tmp_path / "log").open("wb") as output:
        options = ["-n", "--pidfile=", "raftd", "-c", "c.yaml", "--data", "elsewhere"]
        process = forks.start(options, stdout=output, cwd=tmp_path)
    try:
        client = wait_for(lambda: try_connect(port), description="the line listener")
        client.put(b"x")
    finally:
        process.send_signal(signal.SIGTERM)
        process.wait(timeout=10)
    assert (tmp_path / "elsewhere/1/vote.a").exists()
    assert not (tmp_path / "data").exists()


def test_twistd_help_lists_raftd_from_any_directory():
    listed = subprocess.run(
        [*TWISTD, "--help"], cwd="/", capture_output=True, text=True, check=True
    )
    assert "raftd" in listed.stdout


def test_line_socket_replaces_a_stale_socket_but_not_one_in_use(tmp_path):
    (peer,) = free_ports(1)
    write_config(
        tmp_path / "c.yaml",
        nodes={1: {"host": "127.0.0.1", "peer": peer, "line_socket": "line.sock"}},
    )
    path = tmp_path / "line.sock"
    stale = socket.socket(socket.AF_UNIX)
    stale.bind(str(path))
    stale.close()
    node = LocalNode(tmp_path / "c.yaml", 1, tmp_path / "log")
    try:
        wait_for(
            lambda: "became leader" in (tmp_path / "log").read_text(),
            description="the node serving",
        )
        with socket.socket(socket.AF_UNIX) as client:
            client.settimeout(10)
            client.connect(str(path))
            client.sendall(b"put 0 0 9 1\r\na\r\n")
            assert client.recv(100) == b"INSERTED 1\r\n"
        second = run_twistd("-n", "--pidfile=", "raftd", "-c", "c.yaml", cwd=tmp_path)
        assert (second.returncode, "another process is listening" in second.stderr) == (1, True)
    finally:
        node.kill()


def test_listen_address_can_differ_from_the_host(tmp_path):
    peer, line = free_ports(2)
    write_config(
        tmp_path / "c.yaml",
        nodes={1: {"host": "127.0.0.3", "listen": "127.0.0.4", "peer": peer, "line": line}},
    )
    node = LocalNode(tmp_path / "c.yaml", 1, tmp_path / "log")
    try:
        wait_for(
            lambda: "became leader" in (tmp_path / "log").read_text(),
            description="the node serving",
        )
        socket.create_connection(("127.0.0.4", line), 10).close()
        for port in (line, peer):
            with pytest.raises(ConnectionRefusedError):
                socket.create_connection(("127.0.0.3", port), 10)
        assert f"line 127.0.0.4:{line}, peer 127.0.0.4:{peer}" in (tmp_path / "log").read_text()
    finally:
        node.kill()


def test_sigusr1_toggles_drain_mode(tmp_path):
    with ProcessCluster(tmp_path, 1) as cluster:
        client = cluster.client(1)
        assert client.put(b"x") == 1
        cluster.running[1].process.send_signal(signal.SIGUSR1)
        wait_for(lambda: cluster.read_stats(1)["draining"] == "true", description="draining")
        client.send(b"put 0 0 9 1\r\na\r\n")
        assert client.read_line() == b"DRAINING"
        assert client.reserve(0) == (1, b"x")
        cluster.running[1].process.send_signal(signal.SIGUSR1)
        wait_for(
            lambda: cluster.read_stats(1)["draining"] == "false",
            description="the end of the drain",
        )
        assert client.put(b"y") == 2


# -- errors that prevent a start ----------------------------------------------------------------

INVALID = {
    "no such file": (None, "No such file or directory"),
    "invalid YAML": ("nodes: [", "invalid YAML"),
    "a list": ("- 1", "must be a mapping, not a list"),
    "no nodes": ("cluster: t\ndata: d\nnodes: {}", "nodes: must have at least one node"),
    "a key missing": ("data: d\nnodes: {}", "missing key `cluster`"),
    "an unknown key": ("cluster: t\ndata: d\nnodes: {}\nfsync: off", "unknown key `fsync`"),
    "a port out of range": (
        "cluster: t\ndata: d\nnodes: {1: {host: 127.0.0.1, peer: 70000}}",
        "nodes.1.peer: must be an integer <= 65535",
    ),
    "a port that is a word": (
        "cluster: t\ndata: d\nnodes: {1: {host: 127.0.0.1, peer: p}}",
        "nodes.1.peer: must be an integer, not a string",
    ),
    "an unknown listener": (
        "cluster: t\ndata: d\nnodes: {1: {host: 127.0.0.1, peer: 1, ftp: 2}}",
        "nodes.1: unknown key `ftp`",
    ),
    "a duplicate port": (
        "cluster: t\ndata: d\nnodes: {1: {host: 127.0.0.1, peer: 9, line: 9}}",
        "nodes.1.peer: 127.0.0.1:9 is already used by nodes.1.line",
    ),
    "an id that is a word": (
        "cluster: t\ndata: d\nnodes: {one: {host: 127.0.0.1, peer: 9}}",
        "nodes: node ids must be integers",
    ),
    "an empty file": ("", "must be a mapping, not null"),
    "a duplicate key": ("cluster: t\ncluster: u", "duplicate key 'cluster'"),
    "an id of zero": (
        "cluster: t\ndata: d\nnodes: {0: {host: 127.0.0.1, peer: 9}}",
        "nodes.0: node id must be at least 1",
    ),
    "a timing": (
        "cluster: t\ndata: d\nnodes: {1: {host: 127.0.0.1, peer: 9}}\nheartbeat_ms: 200",
        "heartbeat_ms: must be at most half",
    ),
    "a session timeout": (
        "cluster: t\ndata: d\nnodes: {1: {host: 127.0.0.1, peer: 9}}\nelection_timeout_ms: 3000",
        "session_timeout_ms: must be at least twice",
    ),
    "a size": (
        "cluster: t\ndata: d\nnodes: {1: {host: 127.0.0.1, peer: 9}}\nmax_job_size: 99999999",
        "max_job_size: must be an integer <= 16777216",
    ),
}


@pytest.mark.parametrize("name", INVALID)
def test_invalid_configuration_causes_a_one_line_error_and_writes_nothing(tmp_path, name):
    text, expected = INVALID[name]
    if text is not None:
        (tmp_path / "c.yaml").write_text(text)
    before = list_files(tmp_path)
    result = run_twistd("-n", "raftd", "--config", "c.yaml", cwd=tmp_path)
    assert result.returncode == 1
    (line,) = result.stderr.splitlines()
    assert line.startswith("raftd: c.yaml: ")
    assert expected.lower() in line.lower()
    assert list_files(tmp_path) == before


@pytest.mark.parametrize("node", ["9", "x", "-1"])
def test_unknown_node_id_causes_a_one_line_error(tmp_path, node):
    write_config(tmp_path / "c.yaml")
    result = run_twistd("-n", "raftd", "--config", "c.yaml", f"--node={node}", cwd=tmp_path)
    assert (result.returncode, result.stderr) == (
        1,
        f"raftd: --node {node}: no such node in the configuration; available: 1\n",
    )


def test_node_option_is_required_with_several_nodes(tmp_path):
    shutil.copy(ROOT / "conf/cluster.yaml", tmp_path / "c.yaml")
    result = run_twistd("-n", "raftd", "--config", "c.yaml", cwd=tmp_path)
    assert (result.returncode, result.stderr) == (
        1,
        "raftd: the configuration has several nodes: specify --node with one of 1, 2, 3\n",
    )


def run_in_both_modes(cwd: Path) -> list[tuple[int, str]]:
    """Run in the foreground and as a daemon. Return the exit status and the output of each."""
    results = []
    for options in (["-n"], ["--logfile=daemon.log"]):
        result = run_twistd(*options, "raftd", "--config", "c.yaml", cwd=cwd)
        results.append((result.returncode, result.stdout + result.stderr))
    return results


def assert_start_fails(cwd: Path, expected: str) -> None:
    before = [name for name in list_files(cwd) if name != "daemon.log"]
    (status, output), (daemon_status, daemon_output) = run_in_both_modes(cwd)
    assert status == 1
    lines = [line for line in output.splitlines() if line.startswith("raftd: ")]
    assert len(lines) == 1
    assert expected in lines[0]
    assert "Traceback" not in output
    assert daemon_status == 1
    assert "An error has occurred" in daemon_output  # printed by twistd
    assert expected in (cwd / "daemon.log").read_text()
    # the daemon's child removes its pid file after its parent has ended
    wait_for(
        lambda: [name for name in list_files(cwd) if name != "daemon.log"] == before,
        description="the removal of temporary files",
    )


def test_missing_tls_file_is_reported_in_one_line(tmp_path):
    write_config(tmp_path / "c.yaml", tls={"ca": "ca.pem", "certificate": "a.pem", "key": "a.key"})
    expected = (1, f"raftd: tls: {tmp_path}/ca.pem: No such file or directory\n")
    assert run_in_both_modes(tmp_path) == [expected, expected]


@pytest.mark.parametrize("log_format", ["text", "json"])
def test_daemon_cannot_log_to_standard_output(tmp_path, log_format):
    write_config(tmp_path / "c.yaml", data="c.yaml")  # invalid, so no daemon can be left running
    options = ("--config", "c.yaml", "--log-format", log_format)
    result = run_twistd("--logfile=-", "raftd", *options, cwd=tmp_path)
    assert result.returncode == 1
    assert "a daemon cannot log to standard output" in result.stderr


def test_port_in_use_prevents_startup(tmp_path):
    config = write_config(tmp_path / "c.yaml")
    address = yaml.safe_load(config.read_text())["nodes"][1]
    with socket.socket() as other:
        other.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        other.bind(("127.0.0.1", address["line"]))
        other.listen()
        assert_start_fails(
            tmp_path,
            f"cannot listen on 127.0.0.1:{address['line']}: [Errno 98] Address already in use. To "
            "use another port, change nodes.1.line in the configuration",
        )


def test_message_about_a_default_port_has_a_configuration_with_other_ports(tmp_path):
    options = Options()
    options.parseOptions(["--data", str(tmp_path)])
    assert port_conflict_hint(options, 5) == ""
    before, _, line = port_conflict_hint(options, 11302).partition("FILE: ")
    assert "--config" in before
    (tmp_path / "file").write_text(line)
    ports = configuration.load(str(tmp_path / "file")).address(1)
    assert (ports.line, ports.client, ports.peer, ports.http) == (11310, 11311, 11312, 11313)


def test_data_directory_in_use_prevents_startup(tmp_path):
    with ProcessCluster(tmp_path, 1) as cluster:
        cluster.client(1).put(b"x")
        write_config(tmp_path / "c.yaml", cluster="test")  # other ports, the same data
        assert_start_fails(tmp_path, "the data directory is in use by another raftd process")
        assert cluster.client(1).put(b"y") == 2


def test_corrupted_log_prevents_startup_and_names_file_and_offset(tmp_path):
    with ProcessCluster(tmp_path, 1) as cluster:
        client = cluster.client(1)
        client.put(b"one")
        client.put(b"two")
        cluster.running.pop(1).stop()
    (segment,) = (tmp_path / "data/1/log").glob("*.log")
    data = bytearray(segment.read_bytes())
    data[200] ^= 1
    segment.write_bytes(data)
    write_config(tmp_path / "c.yaml", cluster="test")
    contents = {
        path: path.read_bytes() for path in (tmp_path / "data").rglob("*") if path.is_file()
    }
    assert_start_fails(tmp_path, f"{segment}, offset ")
    assert {
        path: path.read_bytes() for path in (tmp_path / "data").rglob("*") if path.is_file()
    } == contents


def test_data_directory_of_another_cluster_prevents_startup(tmp_path):
    with ProcessCluster(tmp_path, 3) as cluster:
        cluster.leader()
        for node in cluster.nodes:  # a running node could write during the comparison
            cluster.running.pop(node).stop()
        write_config(tmp_path / "c.yaml")  # a cluster of one node with the same directory
        assert_start_fails(
            tmp_path,
            "belongs to node 1 of cluster 'test' with the nodes 1, 2, 3, but the configuration is "
            "for node 1 of 't'",
        )


def test_data_directory_that_cannot_be_created_prevents_startup(tmp_path):
    (tmp_path / "data").write_text("a file, not a directory")
    write_config(tmp_path / "c.yaml")
    assert_start_fails(tmp_path, "Not a directory")


# -- ending ------------------------------------------------------------------------------------


def test_r17_a_failing_disk_ends_the_process_with_status_70(tmp_path):
    """A limit on file sizes stands in for the failing disk."""
    config = write_config(tmp_path / "c.yaml", cluster="test")
    port = yaml.safe_load(config.read_text())["nodes"][1]["line"]
    log = tmp_path / "log"
    with log.open("wb") as output:
        options = ["-n", "--pidfile=", "raftd", "-c", "c.yaml"]
        process = forks.start(options, stdout=output, cwd=tmp_path)
    client = wait_for(lambda: try_connect(port), description="the line listener")
    resource.prlimit(process.pid, resource.RLIMIT_FSIZE, (100_000, 100_000))
    acknowledged = 0
    try:
        while True:
            client.put(b"x" * 1_000)
            acknowledged += 1
    except Closed:
        pass
    assert process.wait(timeout=10) == 70
    assert "FATAL: I/O error in data directory" in log.read_text()
    assert "File too large" in log.read_text()
    with ProcessCluster(tmp_path, 1) as cluster:  # the same data, without the limit
        client = cluster.client(1)
        reserved = 0
        while client.reserve(0) is not None:
            reserved += 1
        assert reserved >= acknowledged > 0


def test_invalid_bytes_at_each_listener_do_not_stop_the_node(tmp_path):
    generator = random.Random(7)
    with ProcessCluster(tmp_path, 1) as cluster:
        client = cluster.client(1)
        for listener in ("line", "client", "peer"):
            for data in (
                b"",
                b"GET / HTTP/1.1\r\nHost: x\r\n\r\n",
                b"\xff" * 5_000,
                bytes(70_000),
                b"put 0 0 0 4000000000\r\n" + bytes(1_000),
                b"raftd-peer\x02",
                b"\x00\x00\x00\x0braftd-peer\x02",
                b"\x00\x00\x00\x0draftd-client\x01",
                *(generator.randbytes(generator.randrange(1, 400)) for _ in range(20)),
            ):
                with socket.create_connection(
                    ("127.0.0.1", cluster.addresses[1][listener]), timeout=5
                ) as connection:
                    try:
                        connection.sendall(data)
                    except OSError:
                        pass  # the node has already closed the connection
        assert client.put(b"still here") >= 1
        cluster.running.pop(1).stop()  # raises an exception if the node does not end
        assert "Traceback" not in cluster.log(1)
        assert "Unhandled" not in cluster.log(1)
