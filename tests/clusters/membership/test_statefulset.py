"""The lifecycle of a StatefulSet under load, without any membership command."""

import os
import shutil
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from threading import Event

import pytest

from raftd.cli.support.cluster_options import ClusterClient
from raftd.client.blocking import Client
from raftd.common.addresses import SLOTS
from raftd.common.limits import PEER_TCP_TIMEOUT_MS
from raftd.protocol.wire.client import MembersRequest
from raftd.testing.local_cluster import wait_for
from tests.clusters.membership.statefulset import ISOLATED, NAMESPACE, REMOVE_AFTER_S, StatefulSet
from tests.support.paths import ROOT


@pytest.mark.load
@pytest.mark.skipif(os.geteuid() != 0, reason="network namespaces require root")
@pytest.mark.skipif(not shutil.which("ip"), reason="iproute2 is not installed")
def test_statefulset_keeps_all_acknowledged_jobs(tmp_path):
    if subprocess.run([*ISOLATED, "true"]).returncode:
        pytest.skip("this system does not permit new namespaces")
    try:
        subprocess.run(
            [*ISOLATED, sys.executable, "-m", __name__, tmp_path], cwd=ROOT, check=True, timeout=240
        )
    finally:
        for log in sorted(tmp_path.glob("*.log")):
            print(log.name, log.read_text(), sep="\n")


def produce(url, stopped):
    """Put jobs until `stopped` is set. Return their bodies by id. No put may fail."""
    jobs = {}
    with Client(url, timeout=60) as client:
        while not stopped.wait(0.01):
            body = os.urandom(100)
            id = client.put("mail", body)
            assert id not in jobs
            jobs[id] = body
    return jobs


def change_pods(pods, url):
    def find_voters():
        with ClusterClient(url).connect(30) as connection:
            members = connection.send_request(MembersRequest(1)).reply
        return set(members.configuration.voters if members.is_settled else ())

    def settle():
        """Wait until the voters are exactly the pods, and return their ids."""
        pods.publish()
        pods.wait_for_probes("readinessProbe")
        slots = sorted(pod + 1 for pod in pods.processes)
        wait_for(lambda: sorted(id % SLOTS for id in find_voters()) == slots, 60, f"slots {slots}")
        return find_voters()

    assert settle() == {1, 2, 3}

    print("the pod that bootstrapped the cluster crashes and loses its volume")
    pods.processes[0].kill()
    pods.delete(0)
    shutil.rmtree(pods.volume(0))
    pods.create(0)
    assert settle() == {101, 2, 3}

    print("scale to 5")
    pods.create(3, 4)
    five = settle()

    print("the highest pod is partitioned")
    pods.set_link(4, "down")
    time.sleep(PEER_TCP_TIMEOUT_MS / 1000 + REMOVE_AFTER_S + 2)
    pods.set_link(4, "up")
    assert settle() == five

    print("rolling restart, with new addresses")
    for pod in reversed(range(5)):
        pods.delete(pod)
        pods.create(pod)
        assert settle() == five

    print("scale to 3, where two pods are a quorum")
    pods.delete(3, 4)
    assert settle() == {101, 2, 3}
    pods.delete(2)
    pods.raftd("put", "other", "hello")
    assert pods.restarts == []

    print("scale to 4, with the volume of a removed node")
    pods.create(2, 3)
    assert len(settle() - five) == 1
    assert pods.restarts == [3]


def fail_over(pods, query):
    """Check that a client reaches a member whose name it has learned from the cluster."""
    url = f"raftds://raftd-client.{NAMESPACE}?{query}"
    with Client(url, timeout=20) as client:
        client.put("other", "before")
        pods.processes[0].terminate()
        pods.processes[0].wait()
        client.put("other", "after")
    pods.wait_for_probes("readinessProbe")
    pods.restarts.clear()


def main(directory):
    pods = StatefulSet(directory)
    tls = directory / "tls"
    query = f"ca={tls}/ca.pem&certificate={tls}/operator.pem&key={tls}/operator.key"
    url = f"raftds://{','.join(map(pods.host, range(3)))}?{query}"

    print("first start, with names that resolve late")
    pods.create(0, 1, 2)
    pods.wait_for_probes("startupProbe")
    wait_for(lambda: "waiting for an id" in (directory / "raftd-0.log").read_text())
    assert [pods.probe(pod, "readinessProbe") for pod in range(3)] == [503] * 3
    pods.publish()
    pods.wait_for_probes("readinessProbe")
    pods.raftd("init", "operator", "--out", "token", pod=1)

    print("a client in another namespace loses its node")
    fail_over(pods, query)

    stopped = Event()
    with ThreadPoolExecutor() as pool:
        producer = pool.submit(produce, url, stopped)
        try:
            change_pods(pods, url)
        finally:
            stopped.set()
    found = {}
    with Client(f"raftds://{pods.host(3)}?{query}") as client:
        while jobs := client.reserve_many("mail", count=1000, timeout=0):
            found |= {job.id: job.body for job in jobs}
    assert found == producer.result()
    assert len(found) > 100
    assert not any("Traceback" in log.read_text() for log in directory.glob("*.log"))
    print(f"all {len(found)} jobs were found")


if __name__ == "__main__":
    main(Path(sys.argv[1]))
