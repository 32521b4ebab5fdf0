"""The probes of `--health-port`."""

import json
import re
import socket
from contextlib import ExitStack, closing
from http.client import HTTPConnection

import pytest

from raftd.testing.local_cluster import LocalCluster, free_ports, wait_for
from tests.packages.client.harness import url
from tests.packages.work.harness import NO_SUPERVISOR

LIFESPAN = """
import contextlib, time
from tasks import notes

@contextlib.contextmanager
def wait():
    while "open" not in notes():
        time.sleep(0.02)
    yield
"""


class Probes:
    def __init__(self):
        (self.port,) = free_ports(1)
        self.flag = f"--health-port={self.port}"

    def request(self, path, method="GET"):
        with closing(HTTPConnection("127.0.0.1", self.port, timeout=20)) as connection:
            try:
                connection.request(method, path)
            except ConnectionRefusedError:
                return None
            response = connection.getresponse()
            return response.status, json.loads(response.read() or "null")

    def expect(self, reason):
        """Wait until the worker is unready for `reason`, or is ready. It must be alive."""
        reply = 503 if reason else 200, {"ready": not reason, "reason": reason}
        wait_for(lambda: self.request("/readyz") == reply, 30, f"/readyz returns {reply}")
        assert self.request("/healthz") == (200, {"alive": True})


@pytest.fixture
def probes():
    return Probes()


@pytest.mark.parametrize("processes", [2, pytest.param(None, marks=pytest.mark.extended)])
def test_worker_is_ready_from_its_lifespan_until_it_stops(workers, queue, probes, processes):
    (workers.directory / "slow.py").write_text(LIFESPAN)
    arguments = "tasks:work", "--lifespan=slow:wait", probes.flag
    if processes:
        worker = workers.start(*arguments, f"--processes={processes}")
    else:
        worker = workers.start_after(NO_SUPERVISOR, *arguments)
    probes.expect("the worker is starting")
    workers.note("open")
    queue.put(workers.tube, "wait 1")
    workers.wait_for("begun wait 1")
    probes.expect("")
    worker.terminate()
    probes.expect("the worker is stopping")
    workers.note("go 1")
    assert workers.wait(worker)[0] == 0
    assert probes.request("/healthz") is None


@pytest.mark.extended
@pytest.mark.parametrize("keeps_node", [True, False])
def test_worker_is_alive_but_not_ready_without_a_quorum(workers, probes, tmp_path, keeps_node):
    with LocalCluster(tmp_path, 3) as cluster:
        cluster.leader()
        workers.url = url(cluster)
        worker = workers.start("tasks:work", probes.flag)
        probes.expect("")
        node = int(re.search(r"node (\d) of", worker.read_until("connected to"))[1])
        others = set(cluster.running) - {node} if keeps_node else set(cluster.running)
        for node in others:
            cluster.kill(node)
        probes.expect("the worker is not connected to the cluster")
        cluster.start(min(others))
        if not keeps_node:
            cluster.start(max(others))
        probes.expect("")


@pytest.mark.extended
def test_frozen_process_is_not_ready(workers, queue, probes):
    workers.start("tasks:evaluate", probes.flag)
    probes.expect("")
    queue.put(workers.tube, "__import__('ctypes').PyDLL(None).sleep(600)")
    probes.expect("the worker process does not respond")


@pytest.mark.extended
def test_idle_connections_and_other_requests_do_not_disturb_probes(workers, probes):
    workers.start("tasks:work", probes.flag)
    probes.expect("")
    with ExitStack() as stack:
        for _ in range(50):
            stack.enter_context(socket.create_connection(("127.0.0.1", probes.port))).send(b"GET")
        assert probes.request("/metrics") == (404, {"success": False})
        assert probes.request("/readyz", "DELETE") == (405, {"success": False})
        assert probes.request("/readyz?verbose", "HEAD") == (200, None)


@pytest.mark.extended
def test_port_in_use_is_an_error(workers, probes):
    with socket.create_server(("127.0.0.1", probes.port)):
        status, log = workers.wait(workers.start("tasks:work", probes.flag))
    assert status
    assert f"cannot listen on --health-port {probes.port}: Address already in use" in log
