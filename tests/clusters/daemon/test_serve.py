"""`raftd serve` under a supervisor: checks, notifications, the journal and health probes."""

import json
import os
import re
import shlex
import signal
import socket
from contextlib import ExitStack

import pytest
import yaml

from raftd.cli.support.cluster_options import find_listeners
from raftd.common.errors import ConfigError
from raftd.server import config
from raftd.server.listeners.health import MAX_PROBES
from raftd.testing.local_cluster import wait_for
from tests.clusters.daemon.harness import configure, probe, serve
from tests.support import forks

pytestmark = [pytest.mark.extended, pytest.mark.slow]


def check(directory):
    return forks.run("raftd", "serve", "-c", "raftd.yaml", "--check", cwd=directory)


def test_check_reads_certificates_without_using_ports_or_data(tmp_path):
    with socket.create_server(("127.0.0.1", configure(tmp_path, 1)[1]["peer"])):
        assert check(tmp_path).returncode == 0
    assert not (tmp_path / "data").exists()
    (tmp_path / "tls/node-1.key").unlink()
    result = check(tmp_path)
    assert (result.returncode, "node-1.key" in result.stderr) == (1, True)


@pytest.mark.skipif(os.geteuid() != 0, reason="changing the owner of a file requires root")
def test_only_root_can_share_key_with_group(tmp_path):
    configure(tmp_path, 1)
    for owner, mode, status in [(0, 0o440, 0), (0, 0o660, 1), (0, 0o444, 1), (1, 0o440, 1)]:
        os.chown(tmp_path / "tls/node-1.key", owner, 0)
        os.chmod(tmp_path / "tls/node-1.key", mode)
        assert check(tmp_path).returncode == status, (owner, oct(mode))


def test_commands_suggested_at_startup_work(tmp_path):
    address = configure(tmp_path, 1)[1]
    with serve(tmp_path, 1):
        wait_for(lambda: probe(address, "/readyz") == 200)
        commands = re.findall(r": (raftd .*)", (tmp_path / "1.log").read_text())
        outputs = [forks.run(*shlex.split(command), cwd=tmp_path).stdout for command in commands]
    assert [output.strip() for output in outputs] == ["1", "hello"]


@pytest.mark.parametrize("log_format", ["text", "json"])
def test_systemd_receives_notifications_and_priorities(tmp_path, log_format):
    configure(tmp_path, 3)
    log = tmp_path / "1.log"
    log.touch()
    name = f"raftd-test-{os.urandom(8).hex()}"
    variables = {
        "NOTIFY_SOCKET": f"@{name}",
        "WATCHDOG_USEC": "600000",
        "JOURNAL_STREAM": f"{log.stat().st_dev}:{log.stat().st_ino}",
    }
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind(f"\0{name}")
        systemd.settimeout(20)
        received = (systemd.recv(100) for _ in range(200))
        states = (message for message in received if message != b"WATCHDOG=1")
        with serve(tmp_path, 1, "--log-format", log_format, **variables) as process:
            assert next(states) == b"READY=1"
            assert next(received) == b"WATCHDOG=1"
            (tmp_path / "raftd.yaml").write_text("invalid")
            process.send_signal(signal.SIGHUP)
            assert re.fullmatch(rb"RELOADING=1\nMONOTONIC_USEC=\d+", next(states))
            assert next(states) == b"READY=1"
            process.terminate()
            assert next(states) == b"STOPPING=1"
            assert process.wait(20) == 0
    lines = log.read_text().splitlines()
    assert all(re.match(r"<[346]>", line) for line in lines)
    (error,) = [line[3:] for line in lines if line.startswith("<3>")]
    assert (json.loads(error)["message"] if log_format == "json" else error).startswith("SIGHUP")


def test_health_listener_serves_only_probes_without_tls(tmp_path):
    address = configure(tmp_path, 3)[1]
    with serve(tmp_path, 1) as process, ExitStack() as stack:
        wait_for(lambda: probe(address, "/healthz") == 200)
        for _ in range(2 * MAX_PROBES):
            stack.enter_context(socket.create_connection((address["host"], address["health"])))
            assert probe(address, "/readyz") == 503
        wait_for(lambda: probe(address, "/readyz?exclude=leader", "HEAD") == 200)
        assert probe(address, "/metrics") == 404
        assert probe(address, "/healthz", "POST") == 405
        assert probe(address, "/healthz?" + "x" * 10_000) is None
        stack.enter_context(serve(tmp_path, 2))
        wait_for(lambda: probe(address, "/readyz") == 200)
        process.send_signal(signal.SIGUSR1)
        wait_for(lambda: probe(address, "/readyz?exclude=leader") == 503)


@pytest.mark.parametrize(
    ("machine", "host"),
    [("q-1", "q-1.raftd"), ("q-1.example", "Q-1"), ("other", "127.0.0.1")],
)
def test_node_defaults_to_entry_of_this_machine(monkeypatch, machine, host):
    monkeypatch.setattr(socket, "gethostname", lambda: machine)
    nodes = {1: {"host": "q-10.raftd", "peer": 1}, 3: {"host": "q", "peer": 1}}
    values = {"cluster": "t", "data": "data", "nodes": nodes}
    with pytest.raises(ConfigError, match="none matches the host name"):
        config.choose_node(config.check(values), None)
    nodes[2] = {"host": host, "peer": 1}
    assert config.choose_node(config.check(values), None) == 2


def test_commands_try_node_of_this_machine_first(tmp_path, monkeypatch):
    monkeypatch.setattr(socket, "gethostname", lambda: "b")
    nodes = {id: {"host": host, "peer": 1, "client": 2} for id, host in enumerate("abc", 1)}
    path = tmp_path / "raftd.yaml"
    path.write_text(yaml.safe_dump({"cluster": "t", "data": "data", "nodes": nodes}))
    assert find_listeners(str(path), "client") == [("b", 2), ("a", 2), ("c", 2)]
