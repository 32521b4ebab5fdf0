"""The files for Prometheus and Grafana, tested with real nodes and a real Prometheus."""

import json
import re
import shutil
import signal
import subprocess
import urllib.parse
import urllib.request
from pathlib import Path

import pytest
import yaml

from raftd.client import Client
from raftd.testing.local_cluster import free_ports, wait_for
from tests.clusters.harness import ProcessCluster
from tests.clusters.web.harness import get, get_metrics
from tests.packages.client.harness import url
from tests.support.paths import ROOT

pytestmark = [pytest.mark.extended, pytest.mark.slow]

MONITORING = ROOT / "conf/monitoring"
needs_prometheus = pytest.mark.skipif(
    not shutil.which("prometheus") or not shutil.which("promtool"),
    reason="prometheus is not installed",
)


def read_panel_queries() -> list[str]:
    text = (MONITORING / "grafana.json").read_text()
    text = text.replace("$cluster", "example").replace("$__rate_interval", "1m")
    panels = json.loads(text)["panels"]
    return [target["expr"] for panel in panels for target in panel.get("targets", [])]


def test_metrics_in_alerts_panels_and_manual_exist(tmp_path):
    with ProcessCluster(tmp_path, 3) as cluster:
        leader = cluster.leader()
        client = cluster.client(leader)
        assert client.reserve_and_delete(client.put(b"x"))
        with Client(url(cluster)) as queue:
            queue.set_policy("night", {"max_wait_s": 60, "max_jobs": 1})
            queue.put("night", "a symptom")
        wait_for(
            lambda: ("raftd_clock_ahead_seconds", ()) in get_metrics(cluster, leader),
            description="the comparison of the clocks",
        )
        existing = {name for name, _ in get_metrics(cluster, leader)}
    existing |= {name.removesuffix("_bucket") for name in existing}
    existing.add("raftd_certificate_expiry_seconds")  # with TLS only (test_tls.py)
    pages = ("operating/monitoring", "operating/slow-puts", "reference/alerts")
    files = [*MONITORING.iterdir(), *(MONITORING / f"../../docs/{page}.md" for page in pages)]
    used = set(re.findall(r"\b(?:raftd|process)_\w+", "".join(map(Path.read_text, files))))
    assert len(used) > 15
    assert used - existing == set()


def test_metrics_report_connections_draining_and_refused_nodes(tmp_path):
    with ProcessCluster(tmp_path, 3) as cluster:

        def read(node: int, name: str, **labels: str) -> float:
            return get_metrics(cluster, node)[f"raftd_{name}", tuple(labels.items())]

        cluster.wait_for_followers()
        assert 1 <= read(1, "client_connections") < read(1, "client_connections_limit")
        assert read(1, "draining") == read(3, "refused_by_peers_total") == 0
        cluster.running[1].process.send_signal(signal.SIGUSR1)
        wait_for(lambda: read(1, "draining"), description="draining")
        wait_for(lambda: read(1, "peer_connected", peer="3"), description="the link")
        cluster.kill(3)
        wait_for(
            lambda: not read(1, "peer_connected", peer="3"), description="the loss of the link"
        )
        shutil.rmtree(tmp_path / "data/3")
        cluster.start(3)
        wait_for(lambda: "refused this node" in cluster.log(3), description="the refusal")
        assert read(3, "refused_by_peers_total") > 0


@needs_prometheus
@pytest.mark.parametrize("command", ["check config prometheus.yml", "test rules alerts-test.yml"])
def test_promtool_accepts_the_files(command):
    subprocess.run(["promtool", *command.split()], cwd=MONITORING, check=True)


@needs_prometheus
def test_promtool_accepts_the_metrics(tmp_path):
    with ProcessCluster(tmp_path, 1) as cluster:
        client = cluster.client(cluster.leader())
        assert client.reserve_and_delete(client.put(b"x"))
        text = get(cluster, 1, "/metrics")[-1]
    assert b'quantile="0.95"' in text
    subprocess.run(["promtool", "check", "metrics"], input=text, check=True)


def test_every_alert_is_tested():
    alerts = re.findall(r"alert: (\w+)", (MONITORING / "alerts.yml").read_text())
    tested = re.findall(r'alertname="(\w+)"', (MONITORING / "alerts-test.yml").read_text())
    assert set(alerts) == set(tested)


def test_every_alert_is_documented():
    alerts = re.findall(r"alert: (\w+)", (MONITORING / "alerts.yml").read_text())
    page = (MONITORING / "../../docs/reference/alerts.md").read_text()
    assert set(alerts) == set(re.findall(r"`(Raftd\w+)`", page))


@pytest.mark.load
@needs_prometheus
def test_prometheus_scrapes_nodes_and_evaluates_alerts(tmp_path):
    with ProcessCluster(tmp_path, 3) as cluster:
        leader = cluster.leader()
        client = cluster.client(leader)
        assert client.reserve_and_delete(client.put(b"x"))
        assert get(cluster, leader, "/v1/backup")[0] == 200
        (port,) = free_ports(1)
        config = yaml.safe_load((MONITORING / "prometheus.yml").read_text())
        config["global"] = {
            "scrape_interval": "200ms",
            "scrape_timeout": "200ms",
            "evaluation_interval": "200ms",
        }
        config["rule_files"] = [str(MONITORING / "alerts.yml")]
        config["scrape_configs"][0]["static_configs"][0]["targets"] = [
            ":".join(map(str, cluster.address(node, "http"))) for node in cluster.nodes
        ]
        (tmp_path / "prometheus.yml").write_text(yaml.safe_dump(config))

        def query(path: str) -> dict:
            try:
                with urllib.request.urlopen(
                    f"http://127.0.0.1:{port}/api/v1/{path}", timeout=5
                ) as response:
                    return json.loads(response.read())["data"]
            except OSError:
                return {}

        arguments = [
            "--config.file",
            str(tmp_path / "prometheus.yml"),
            "--storage.tsdb.path",
            str(tmp_path / "tsdb"),
        ]
        with (tmp_path / "prometheus.log").open("wb") as log:
            prometheus = subprocess.Popen(
                ["prometheus", *arguments, f"--web.listen-address=127.0.0.1:{port}"],
                stdout=log,
                stderr=subprocess.STDOUT,
                cwd=tmp_path,
            )
        try:
            wait_for(
                lambda: len(query('query?query=up{job="raftd"}==1').get("result", [])) == 3,
                description="metrics of three nodes",
            )
            samples = query("query?query=max(raftd_leader)")["result"]
            assert int(samples[0]["value"][1]) == leader
            for expression in read_panel_queries():
                if "certificate" not in expression:
                    path = f"query?query={urllib.parse.quote(expression)}"
                    wait_for(lambda path=path: query(path).get("result"), description=expression)

            def list_rules() -> list[dict]:
                return [
                    rule for group in query("rules").get("groups", []) for rule in group["rules"]
                ]

            wait_for(
                lambda: list_rules() and all(rule["health"] == "ok" for rule in list_rules()),
                description="the evaluation of all rules",
            )
            assert {rule["name"] for rule in list_rules() if rule["state"] == "firing"} == set()
            for node in cluster.nodes:
                if node != leader:
                    cluster.kill(node)
            pending = {"RaftdNodeDown", "RaftdNoLeader", "RaftdOneMoreFailureStopsIt"}
            wait_for(
                lambda: (
                    pending
                    <= {rule["name"] for rule in list_rules() if rule["state"] != "inactive"}
                ),
                description="the alerts",
            )
        finally:
            prometheus.terminate()
            prometheus.wait(timeout=20)
