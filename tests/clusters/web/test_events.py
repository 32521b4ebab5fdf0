"""`/events` and the JSON log of real nodes."""

import http.client
import json
import os
import signal
from collections.abc import Iterator

import pytest

from raftd.testing.local_cluster import free_ports, wait_for
from tests.clusters.daemon.harness import run_twistd, try_connect, write_config
from tests.clusters.harness import ProcessCluster
from tests.support import forks

pytestmark = [pytest.mark.extended, pytest.mark.slow]


def open_events(
    cluster: ProcessCluster, node: int, path: str = "/events", **headers: str
) -> Iterator[tuple[str, str, dict]]:
    """Return an iterator over the id, name and data of each event, until the connection ends."""
    connection = http.client.HTTPConnection(*cluster.address(node, "http"), timeout=20)
    connection.request("GET", path, headers=headers)
    response = connection.getresponse()
    assert (response.status, response.getheader("Content-Type")) == (
        200,
        "text/event-stream; charset=utf-8",
    )
    return _read_events(response)


def _read_events(response: http.client.HTTPResponse) -> Iterator[tuple[str, str, dict]]:
    fields: dict[str, str] = {}
    while line := response.readline():
        text = line.decode().rstrip("\n")
        if text:
            name, _, value = text.partition(": ")
            fields[name] = value
        elif "event" in fields:
            yield fields.get("id", ""), fields["event"], json.loads(fields["data"])
            fields = {}


def test_event_stream_resumes_at_another_node_after_the_leader_is_killed(tmp_path):
    with ProcessCluster(tmp_path, 3) as cluster:
        leader = cluster.leader()
        other, third = [node for node in cluster.nodes if node != leader]
        client = cluster.client(other)
        events = open_events(cluster, leader, "/events?kind=job&tube=default")
        first = open_events(cluster, other)
        assert next(first)[1:2] == ("role",)
        client.put(b"one")
        id, event, data = next(events)
        assert (event, data["what"], data["job"], data["tube"]) == ("job", "put", 1, "default")
        cluster.kill(leader)
        client = wait_for(
            lambda: try_connect(cluster.addresses[third]["line"]), description="another node"
        )
        client.put(b"two")
        client.reserve_and_delete(2)
        resumed = open_events(cluster, third, "/events?kind=job", **{"Last-Event-ID": id})
        received = [next(resumed) for _ in range(3)]
        assert [(data["what"], data["job"]) for _, _, data in received] == [
            ("put", 2),
            ("reserved", 2),
            ("deleted", 2),
        ]
        positions = [tuple(map(int, id.split("."))) for id, _, _ in received]
        assert positions == sorted(positions)
        assert any(
            event == "role" and data["leader"] not in (0, leader) for _, event, data in first
        )  # the election was reported


@pytest.mark.parametrize("mode", ["foreground", "daemon"])
def test_json_log_has_the_fields_of_events(tmp_path, mode):
    config = write_config(tmp_path / "one.yaml")
    (port,) = free_ports(1)
    config.write_text(
        config.read_text().replace("host: 127.0.0.1", f"host: 127.0.0.1\n    http: {port}")
    )
    line = int(config.read_text().split("line: ")[1].split()[0])
    options = ["--logfile=node.log", "raftd", "--config", "one.yaml", "--log-format", "json"]
    if mode == "daemon":
        started = run_twistd(*options, cwd=tmp_path)
        assert (started.returncode, started.stderr) == (0, "")
        pid = int((tmp_path / "twistd.pid").read_text())
    else:
        with (tmp_path / "output").open("wb") as output:
            process = forks.start(["-n", *options], stdout=output, cwd=tmp_path)
        pid = process.pid
    try:
        wait_for(lambda: try_connect(line), description="the line listener").put(b"x")
    finally:
        os.kill(pid, signal.SIGTERM)
    wait_for(lambda: not (tmp_path / "twistd.pid").exists(), description="the end of the node")
    if mode == "foreground":
        process.wait(timeout=10)
        assert (tmp_path / "output").read_text() == ""
    lines = [json.loads(text) for text in (tmp_path / "node.log").read_text().splitlines()]
    assert all(line.keys() >= {"time", "level", "system", "message"} for line in lines)
    (became_leader,) = [
        line for line in lines if line.get("event") == "role" and line["role"] == "leader"
    ]
    assert (
        became_leader["node"],
        became_leader["term"],
        became_leader["leader"],
        became_leader["level"],
    ) == (1, 1, 1, "info")
    assert "became leader" in became_leader["message"]


def test_json_log_can_be_written_to_standard_output(tmp_path):
    config = write_config(tmp_path / "one.yaml")
    line = int(config.read_text().split("line: ")[1].split()[0])
    with (tmp_path / "output").open("wb") as output:
        options = ["-n", "--pidfile=", "raftd", "--config", "one.yaml", "--log-format=json"]
        process = forks.start(options, stdout=output, cwd=tmp_path)
    try:
        wait_for(lambda: try_connect(line), description="the line listener").put(b"x")
    finally:
        process.send_signal(signal.SIGTERM)
    process.wait(timeout=10)
    lines = (tmp_path / "output").read_text().splitlines()
    assert any(json.loads(line)["message"].startswith("node 1 of cluster") for line in lines)


@pytest.mark.parametrize(
    ("options", "message"),
    [
        (["raftd", "--log-format", "xml"], "must be text or json"),
        (
            ["--syslog", "raftd", "--log-format", "json"],
            "cannot be combined with twistd's --syslog",
        ),
    ],
)
def test_invalid_log_format_is_rejected_with_a_one_line_error(tmp_path, options, message):
    result = run_twistd("-n", *options, cwd=tmp_path)
    assert result.returncode == 1
    assert message in result.stderr
    assert len(result.stderr.splitlines()) == 1
