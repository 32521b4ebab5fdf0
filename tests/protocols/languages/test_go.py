"""The Go worker of the reference, on a cluster with TLS and users."""

import signal
import socket
from contextlib import ExitStack

import pytest

from tests.clusters.frameworks.harness import WAIT_S
from tests.protocols.languages.harness import (
    HOSTS,
    Deployment,
    find_block,
    find_commands,
    require,
    wait_until,
)

pytestmark = pytest.mark.load


@pytest.fixture
def site(tmp_path):
    require("go")
    with ExitStack() as stack:
        site = Deployment(tmp_path, stack)
        site.save("worker.go", find_block("// worker.go"))
        site.complete(" && ".join(["go vet worker.go", *find_commands("go build")]))
        site.queue.set_policy("shop.orders", {"retain_s": 600})
        yield site


def test_worker_fails_touches_cancels_survives_its_node_and_stops(site):
    queue, leader = site.queue, site.cluster.leader()
    (command,) = find_commands("RAFTD_HTTP=")
    for host, node in zip("abc", sorted(HOSTS, key=lambda node: node != leader), strict=True):
        command = command.replace(f"//{host}:11303", f"//{site.find_address(node, 'http')}")

    def start_order(seconds, **options):
        id = queue.put("shop.orders", json={"order": 18, "seconds": seconds}, **options)
        wait_until(lambda: queue.peek(id).state == "reserved", "the reservation")
        return id

    with site.start(f"exec env {command}") as worker:
        id = queue.put("shop.orders", "not JSON")
        job = wait_until(lambda: (job := queue.peek(id)).attempts and job, "a failure")
        assert job.error.startswith("invalid character")
        assert job.failed_attempts[0].worker == socket.gethostname()
        queue.cancel(id)

        id = start_order(3600, ttr=3)
        wait_until(lambda: (job := queue.peek(id)).running_for + job.left > 3.5, "a touch")
        queue.cancel(id)
        assert queue.wait(id, WAIT_S).outcome == "cancelled"

        id = start_order(2)
        # Until its node has recorded the delivery, the job would be released with that node.
        wait_until(lambda: queue.peek(id).running_for > 1, "the delivery")
        site.cluster.kill(leader)
        assert queue.wait(id, WAIT_S).text == "shipped order 18 in attempt 1"

        id = start_order(1)
        worker.process.send_signal(signal.SIGTERM)
        worker.wait()
        assert queue.wait(id, WAIT_S).outcome == "done"
