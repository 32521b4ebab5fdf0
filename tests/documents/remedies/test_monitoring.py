"""The recipes that report a failure to a person, and the remedies for a tube without workers."""

import json
import re
import shutil
import urllib.request

import pytest
import yaml

from raftd.testing.local_cluster import free_ports, wait_for
from tests.documents.remedies.guide_reader import (
    PROGRAMS,
    WAIT_S,
    Terminal,
    fill_in,
    find_command,
    has_text,
    read_page,
    start_site,
)
from tests.documents.remedies.guide_reader import queue as queue
from tests.documents.remedies.guide_reader import site as site
from tests.documents.remedies.guide_reader import terminal as terminal

pytestmark = [pytest.mark.load, pytest.mark.long]


def is_alarm(terminal, tube):
    output = terminal.run("raftd attention", status=None)
    return re.search(rf"(?m)^(WARNING|CRITICAL) tube {tube}:", output) is not None


def test_worker_ends_the_alarm_for_a_job_that_does_not_run(terminal, queue):
    id = int(terminal.follow("troubleshooting", "raftd put mail ada"))
    terminal.follow("troubleshooting", "raftd tube set mail max_wait_s")
    wait_for(lambda: is_alarm(terminal, "mail"), WAIT_S, "the alarm", interval_s=1)
    terminal.follow("troubleshooting", "raftd work --tube mail --exec cat")
    assert queue.wait(id, WAIT_S).outcome == "done"
    wait_for(lambda: not is_alarm(terminal, "mail"), WAIT_S, "the end of the alarm", interval_s=1)


def test_acceptable_wait_ends_a_false_alarm(terminal, queue):
    id = queue.put("reports", "for the night")
    # Without max_wait_s, the alarm begins after a minute.
    wait_for(lambda: is_alarm(terminal, "reports"), 60 + WAIT_S, "the alarm", interval_s=5)
    terminal.follow("monitoring", "raftd tube set reports")
    wait_for(lambda: not is_alarm(terminal, "reports"), WAIT_S, "its end", interval_s=1)
    assert queue.peek(id).state == "ready"


def test_cron_has_output_to_mail_only_during_a_failure(tmp_path):
    (line,) = re.findall(r"(?m)^\*/10 \* \* \* \* (.*)", read_page("monitoring"))
    assert has_text("deployment", "ln -s /opt/raftd/bin/raftd /usr/local/bin")
    with start_site(tmp_path) as cluster:
        paths = {"/usr/local/bin": PROGRAMS, "/etc/raftd/raftd.yaml": cluster.config}
        command = fill_in(line, paths)
        (home := tmp_path / "home").mkdir()
        cron = Terminal(home, cluster.url)
        cron.environment = {"PATH": "/usr/bin:/bin", "PYTHONPATH": cron.environment["PYTHONPATH"]}
        wait_for(lambda: cron.run(command, None) == "", WAIT_S, "no output", interval_s=1)
        cluster.kill(1)
        wait_for(lambda: "node 1:" in cron.run(command, None), WAIT_S, "a report", interval_s=1)
        cluster.close()
        assert "no node is reachable" in cron.run(command, status=2)


@pytest.mark.skipif(not shutil.which("prometheus"), reason="prometheus is not installed")
def test_prometheus_alerts_on_a_cluster_with_tls_and_users(tmp_path):
    (port,) = free_ports(1)

    def query(expression):
        try:
            url = f"http://127.0.0.1:{port}/api/v1/query?query={expression}"
            with urllib.request.urlopen(url, timeout=5) as response:
                return [sample["metric"] for sample in json.load(response)["data"]["result"]]
        except OSError:
            return []

    with start_site(tmp_path) as cluster, Terminal(tmp_path, cluster.url) as terminal:
        terminal.run("raftd put mail hello")
        terminal.follow("monitoring", "raftd user add prometheus")
        terminal.directory /= "prometheus"
        terminal.run(find_command("monitoring", "raftd example monitoring/alerts"))
        config = yaml.safe_load(re.search(r"(?s)```yaml\n(.*?)```", read_page("monitoring"))[1])
        targets = ["{}:{}".format(*cluster.address(node, "http")) for node in cluster.nodes]
        config["scrape_configs"][0]["static_configs"][0]["targets"] = targets
        config["global"] = {"evaluation_interval": "1s"}  # the default adds two minutes
        terminal.write("prometheus.yml", yaml.safe_dump(config))
        terminal.start(
            "prometheus --config.file=prometheus.yml --storage.tsdb.path=tsdb "
            f"--web.listen-address=127.0.0.1:{port}"
        )
        wait_for(lambda: len(query("raftd_leader")) == 3, WAIT_S, "three nodes", interval_s=1)
        assert query('{tube="mail"}')
        firing = 'ALERTS{alertname="RaftdNodeDown",alertstate="firing"}'
        assert not query(firing)
        cluster.kill(1)
        # The rule waits for a minute.
        (alert,) = wait_for(lambda: query(firing), 60 + WAIT_S, "the alert", interval_s=1)
        assert (alert["instance"], alert["cluster"]) == (targets[0], "production")
