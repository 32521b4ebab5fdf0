"""Test that failures of real workers and nodes neither lose tasks nor repeat finished tasks."""

import os
import signal
import subprocess
import sys
import time
from collections import Counter
from contextlib import ExitStack

import pytest

from raftd.client import Client
from raftd.client.brokers.support import shared_client
from raftd.testing.local_cluster import LocalCluster, wait_for
from tests.clusters.frameworks.applications import CREATE, TUBE, WORKERS
from tests.clusters.frameworks.harness import kill
from tests.clusters.frameworks.restarts import restart_worker
from tests.packages.client.harness import url

pytestmark = [pytest.mark.extended, pytest.mark.slow]

FRAMEWORKS = os.environ.get("RAFTD_FRAMEWORKS", "celery").split(",")
OUTAGE_S = float(os.environ.get("RAFTD_OUTAGE_S", "1"))
WAIT_S = 60
#: Number of tasks before and after the task that is running at the time of the fault.
OTHERS = 10


class Scenario:
    """A cluster, a producer and one worker at a time."""

    def __init__(self, framework, directory, stack):
        self.framework, self.directory, self.stack = framework, directory, stack
        self.sent = Counter()

    def start(self, task="blocked", nodes=1, prefetch=1, policy=None, **settings):
        """Send tasks, and wait until a worker has started `task`."""
        self.cluster = self.stack.enter_context(LocalCluster(self.directory, nodes, **settings))
        self.cluster.leader()
        self.url = url(self.cluster)
        self.queue = self.stack.enter_context(Client(self.url))
        self.stack.enter_context(shared_client(self.url))  # the client of the producer
        if policy:
            self.queue.set_policy(TUBE, policy)
        self.start_worker(prefetch)
        _, self._send = CREATE[self.framework](self.url, prefetch)
        for number in range(2 * OTHERS + 1):
            self.send(task if number == OTHERS else f"task-{number}")
        wait_for(lambda: self.read("started")[task], WAIT_S, f"the task {task}")

    def send(self, name):
        self._send(name)
        self.sent[name] += 1

    def start_worker(self, prefetch=1):
        environment = {
            "RAFTD_URL": self.url,
            "WORKER_FRAMEWORK": self.framework,
            "WORKER_PREFETCH": str(prefetch),
            "dramatiq_queue_prefetch": str(prefetch),
        }
        with (self.directory / "worker.log").open("w") as log:
            self.worker = subprocess.Popen(
                [sys.executable, *WORKERS[self.framework].split()],
                cwd=self.directory,
                env=os.environ | environment,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        self.stack.callback(kill, self.worker)

    def read(self, name):
        path = self.directory / name
        return Counter(path.read_text().split() if path.exists() else [])

    def wait_for_prefetch(self, count):
        def has_prefetched():
            stats = self.queue.stats(TUBE)
            return (stats.reserved, stats.ready) == (count, OTHERS + 1 - count)

        wait_for(has_prefetched, WAIT_S, "prefetched tasks")

    def unblock(self):
        (self.directory / "unblock").touch()

    def finish(self, interrupted=(), dead=()):
        """Wait until the tube is empty. Check how often each task was started and completed."""

        def is_empty():
            if self.worker.poll() is not None:
                self.start_worker()  # as a service manager does
            stats = self.queue.stats(TUBE)
            return stats is None or not stats.ready + stats.reserved + stats.delayed

        self.unblock()
        wait_for(is_empty, WAIT_S, "an empty tube")
        assert self.read("done") == self.sent - Counter(dead)
        assert self.read("started") == self.sent + Counter(interrupted)


@pytest.fixture(params=FRAMEWORKS)
def scenario(request, tmp_path):
    pytest.importorskip(request.param, reason=f"requires pip install '.[{request.param}]'")
    with ExitStack() as stack:
        yield Scenario(request.param, tmp_path, stack)


def test_killed_worker(scenario):
    """Only the running task has failed, not the prefetched tasks."""
    scenario.start(prefetch=4, session_timeout_ms=1_000)
    scenario.wait_for_prefetch(4)
    kill(scenario.worker)
    wait_for(lambda: not scenario.queue.stats(TUBE).reserved, WAIT_S, "the end of the session")
    with Client(scenario.url) as queue:
        jobs = queue.reserve_many(TUBE, count=4)
        assert [job.attempts for job in jobs] == [1, 0, 0, 0]
        assert jobs[0].ttr == 86_400  # reservations survive a long outage
    scenario.finish(interrupted=["blocked"])


@pytest.mark.load
def test_killed_pool_process(scenario):
    scenario.start()
    os.kill(int((scenario.directory / "pid").read_text()), signal.SIGKILL)
    scenario.finish(interrupted=["blocked"])


def test_killed_leader(scenario):
    scenario.start(nodes=3, prefetch=4, session_timeout_ms=60_000)
    scenario.cluster.kill(scenario.cluster.leader())
    scenario.unblock()
    scenario.send("during-election")
    scenario.finish()


@pytest.mark.load
def test_all_nodes_down(scenario):
    """Tasks finish during the outage, so their acknowledgements must wait."""
    scenario.start(nodes=3, prefetch=4)
    scenario.cluster.close()
    scenario.unblock()
    time.sleep(OUTAGE_S)
    for node in scenario.cluster.nodes:
        scenario.cluster.start(node)
    scenario.send("after-outage")
    assert scenario.worker.poll() is None
    scenario.finish()


@pytest.mark.load
def test_sigterm_with_prefetched_tasks(scenario):
    """With this policy, a failed attempt would prevent a prefetched task from running."""
    scenario.start(prefetch=4, policy={"max_attempts": 1})
    scenario.wait_for_prefetch(4)
    scenario.worker.terminate()
    time.sleep(0.3)  # the shutdown begins while the task is running
    scenario.unblock()
    assert scenario.worker.wait(WAIT_S) == 0
    scenario.finish()


@pytest.mark.load
def test_task_that_kills_its_worker_becomes_a_dead_letter(scenario):
    policy = {"max_attempts": 2, "dead_letter": "dead"}
    scenario.start("fatal", policy=policy, session_timeout_ms=1_000)
    scenario.finish(interrupted=["fatal"], dead=["fatal"])
    assert scenario.queue.stats("dead").ready == 1


@pytest.mark.load
@pytest.mark.parametrize("name", ["celery-prefork", "celery-solo", "dramatiq", "taskiq"])
def test_graceful_restarts_of_a_busy_worker(name, tmp_path):
    framework = name.partition("-")[0]
    pytest.importorskip(framework, reason=f"requires pip install '.[{framework}]'")
    outcome = restart_worker(name, 1, tmp_path, backlog=60)
    assert (outcome.repeated, outcome.lost, outcome.failed_stops) == (0, 0, 0)
