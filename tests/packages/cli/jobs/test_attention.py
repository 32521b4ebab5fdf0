"""`raftd attention`, and the related parts of `raftd status` and `raftd tubes`, with real nodes."""

import json
import re
import time

import pytest

from raftd.client import Client
from raftd.testing.local_cluster import LocalCluster, free_ports, wait_for
from tests.packages.client.harness import url

MAX_WAIT_S = 0.05


def stall(queue, tube):
    """Let a job wait in a paused tube for longer than the tube allows. Return its id."""
    queue.set_policy(tube, {"max_wait_s": MAX_WAIT_S})
    queue.pause(tube)
    id = queue.put(tube, "x")
    time.sleep(4 * MAX_WAIT_S)  # the wait is the subject of the test
    return id


def wait_for_line(raftd, command, text):
    """Wait until a command shows a symptom. A node can lag, and limits the CPU time of scans."""
    wait_for(lambda: text in raftd(command, None).stdout, description=repr(text))


def test_exit_status_follows_the_worst_symptom(raftd, queue, tube):
    assert raftd("attention").output == ""
    queue.set_policy(tube, {"max_jobs": 1, "max_wait_s": 600})
    id = queue.put(tube, "x")
    wait_for_line(raftd, "attention", tube)
    assert raftd("attention", 1).stdout.startswith(f"WARNING tube {tube}: The tube is full")
    queue.delete(id)
    id = stall(queue, tube)
    (concern,) = map(json.loads, raftd("attention --json", 2).stdout.splitlines())
    (symptom,) = concern["symptoms"]
    assert (concern["name"], concern["level"], symptom["kind"]) == (tube, "critical", "stalled")
    assert f"CRITICAL tube {tube}: No job has finished" in raftd("status").stdout
    queue.delete(id)
    assert raftd("attention --json").output == ""


def test_advised_command_clears_the_alarm_and_keeps_the_policy(raftd, queue, tube):
    id = stall(queue, tube)
    queue.set_policy(tube, {"max_wait_s": MAX_WAIT_S, "max_attempts": 7})
    wait_for_line(raftd, "attention", tube)
    raftd(re.search("`raftd (.*)`", raftd("attention", 2).stdout)[1])
    assert raftd("attention").output == ""
    assert "max_attempts" in raftd(f"tube show {tube}").stdout
    queue.delete(id)


def test_unreachable_cluster_is_critical(raftd):
    (port,) = free_ports(1)
    assert "no node is reachable" in raftd(f"attention --url 127.0.0.1:{port}", 2).stderr


def test_tubes_shows_the_oldest_job_and_hides_internal_tubes(raftd, queue, tube):
    internal = ["results;shop", "kombu;a;b;c", "host.celery.pidbox", "celeryev.1"]
    for name in internal:
        queue.declare(name)
    id = queue.put(tube, "x")
    table = raftd("tubes")
    (row,) = (line.split() for line in table.stdout.splitlines() if tube in line)
    assert ("oldest" in table.stdout, row[-1][-1]) == (True, "s")
    assert "--all" in table.stderr
    for options, count in (("", 0), ("--all", 4), ("--json", 4)):
        shown = raftd(f"tubes {options}").stdout
        assert sum(name in shown for name in internal) == count
    queue.delete(id)


@pytest.mark.load
def test_list_survives_the_leader_and_reports_a_lost_quorum(raftd, tmp_path):
    with LocalCluster(tmp_path, 3) as cluster:
        leader, command = cluster.leader(), f"attention --url {url(cluster)}"
        with Client(url(cluster), timeout=20) as queue:
            stall(queue, "mail")
        cluster.kill(leader)
        successor = cluster.leader()
        for node in cluster.running:
            wait_for_line(raftd, f"attention --url {url(cluster, node)}", "tube mail")
        stalled, _advice, down = raftd(command, 2).stdout.splitlines()
        assert down == f"CRITICAL node {leader}: The node is down or unreachable."
        assert stalled.endswith("The tube is paused.")
        cluster.kill(successor)
        assert raftd(command, 2).stdout.count("is down") == 2
