"""SIGHUP reports changes of the configuration file that need a restart."""

import signal

import pytest
import yaml

from raftd.common.errors import ConfigError
from raftd.server import config
from raftd.testing.local_cluster import LocalCluster, wait_for

FILE = {
    "cluster": "demo",
    "data": "data",
    "nodes": {
        1: {"host": "127.0.0.1", "peer": 11313},
        2: {"host": "127.0.0.1", "peer": 11323, "line": 11321},
    },
    "tls": {"ca": "ca.pem", "certificate": "node.pem", "key": "node.key"},
}


@pytest.fixture
def path(tmp_path):
    path = tmp_path / "raftd.yaml"
    path.write_text(yaml.safe_dump(FILE))
    return path


@pytest.mark.parametrize(
    ("changes", "keys"),
    [
        ({}, []),
        ({"heartbeat_ms": 50}, []),  # the default
        ({"heartbeat_ms": 40, "http_names": ["queue.example"]}, ["heartbeat_ms", "http_names"]),
        ({"data": "elsewhere"}, ["data"]),
        ({"tls": None}, ["tls"]),
        ({"tls": {**FILE["tls"], "key": "new.key"}}, ["tls.key"]),
        (
            {"nodes": {1: {"host": "127.0.0.1", "peer": 5, "http": 6}, 3: FILE["nodes"][2]}},
            ["nodes.1.peer", "nodes.1.http", "nodes.2", "nodes.3"],
        ),
    ],
)
def test_changed_configuration_keys_are_found(path, changes, keys):
    running = config.load(str(path))
    path.write_text(yaml.safe_dump({**FILE, **changes}))
    assert config.find_changes(running, 1, str(path), has_data_override=False) == keys


def test_data_option_overrides_configuration_key(path, tmp_path):
    running = config.load(str(path), str(tmp_path / "option"))
    assert config.find_changes(running, 1, str(path), has_data_override=True) == []


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ("cluster: [", "invalid YAML"),
        pytest.param("[" * 5_000, "invalid YAML", id="nested"),
        ("cluster: demo", "missing key `data`"),
        ("{cluster: c, data: d, nodes: {2: {host: 127.0.0.1, peer: 1}}}", "no such node"),
        ("{cluster: c, data: d, nodes: {1: {host: 10.0.0.1, peer: 1}}}", "without TLS"),
    ],
)
def test_configuration_that_cannot_start_node_is_rejected(path, text, problem):
    running = config.load(str(path))
    path.write_text(text)
    with pytest.raises(ConfigError, match=problem):
        config.find_changes(running, 1, str(path), has_data_override=False)


def test_sighup_logs_changes_that_need_restart(tmp_path):
    with LocalCluster(tmp_path, 1) as cluster:
        cluster.leader()

        def hang_up(message: str) -> None:
            cluster.running[1].process.send_signal(signal.SIGHUP)
            wait_for(lambda: message in cluster.log(1), description=f"{message!r} in the log")

        hang_up("SIGHUP: no configuration changes require a restart")
        file = cluster.config.read_text()
        cluster.config.write_text(f"{file}\nheartbeat_ms: 40\ndashboard: 'off'\n")
        hang_up("restart this node to apply heartbeat_ms, dashboard")
        cluster.config.write_text(f"{file}\nheartbeat: 40\n")
        hang_up("invalid configuration file; keeping the current settings")
        assert "unknown key `heartbeat`" in cluster.log(1)
        assert cluster.stats(1)
