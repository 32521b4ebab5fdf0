"""Test chains, retries and tasks that send tasks, with real workers and faults.

The workers of all frameworks share a cluster and experience each fault at the same time.
"""

import os
import signal
import subprocess
import sys
import time
from collections import Counter
from contextlib import ExitStack, contextmanager, suppress

import pytest

from raftd.client import Client
from raftd.testing.local_cluster import LocalCluster, LocalError, wait_for
from tests.clusters.frameworks import workflows
from tests.clusters.frameworks.harness import kill, use_up_allowance
from tests.clusters.frameworks.workflows import CREATE, WORKFLOWS
from tests.packages.client.harness import url

for framework in CREATE:
    pytest.importorskip(framework, reason=f"requires pip install '.[{framework}]'")

pytestmark = pytest.mark.load

APP = f"{workflows.__name__}:app"
#: Arguments of Python that start a worker, by the worker's tube.
WORKERS = {
    "celery-prefork": f"-m celery -A {APP} worker --concurrency 3",
    "celery-early-ack": f"-m celery -A {APP} worker --concurrency 3",
    "celery-threads": f"-m celery -A {APP} worker --concurrency 3 --pool threads",
    "celery-solo": f"-m celery -A {APP} worker --pool solo",
    "dramatiq": f"-m dramatiq {APP} --processes 1 --threads 3",
    "taskiq": f"-m taskiq worker {APP} --workers 1",
}
LATE_WORKERS = [tube for tube in WORKERS if "early" not in tube]
OUTAGE_S = float(os.environ.get("RAFTD_OUTAGE_S", "6"))
WAIT_S = 60


class Workers:
    """A cluster of three nodes, and the workers in `WORKERS`."""

    def __init__(self, directory, stack):
        self.directory = directory
        self.cluster = stack.enter_context(LocalCluster(directory, 3, session_timeout_ms=2_500))
        self.cluster.leader()
        self.url = url(self.cluster)
        self.queue = stack.enter_context(Client(self.url))
        self.senders = {}
        for tube, arguments in WORKERS.items():
            (directory / tube).mkdir()
            (directory / tube / "started").touch()
            worker = subprocess.Popen(
                [sys.executable, *arguments.split()],
                cwd=directory / tube,
                env=os.environ | {"RAFTD_URL": self.url, "WORKER_TUBE": tube},
                stdout=stack.enter_context((directory / f"{tube}.log").open("w")),
                stderr=subprocess.STDOUT,
                start_new_session=True,
            )
            stack.callback(kill, worker)
            _, self.senders[tube] = CREATE[tube.partition("-")[0]](self.url, tube)

    def count_started(self, tube, run):
        names = (self.directory / tube / "started").read_text().split()
        return Counter(name.partition(".")[2] for name in names if name.startswith(f"{run}."))

    def start(self, run, *steps):
        """Send tasks to each worker, and wait until they are running."""
        for send in self.senders.values():
            for step in steps:
                send(f"{run}.{step}")

        def are_running():
            return all(
                len(self.count_started(tube, run)) == (1 if "solo" in tube else len(steps))
                for tube in WORKERS
            )

        wait_for(are_running, WAIT_S, "running tasks")

    def unblock(self, run):
        for tube in WORKERS:
            (self.directory / tube / run).touch()

    def finish(self, run, steps, timeout_s=30):
        """Wait for the tasks that follow from `steps`. Return the number of starts, by tube."""

        def is_done(tube):
            stats = self.queue.stats(tube)
            is_empty = stats is None or not stats.ready + stats.reserved + stats.delayed
            return is_empty and self.count_started(tube, run) >= count_expected(steps)

        with suppress(LocalError):  # the test of each worker reports its missing tasks
            wait_for(lambda: all(map(is_done, WORKERS)), timeout_s)
        return {tube: self.count_started(tube, run) for tube in WORKERS}


def count_expected(steps):
    return Counter(name for step in steps for name in WORKFLOWS[step])


@pytest.fixture(scope="module")
def workers(tmp_path_factory):
    with ExitStack() as stack:
        yield Workers(tmp_path_factory.mktemp("workflows"), stack)


@contextmanager
def no_quorum(workers):
    for node in (1, 2):
        workers.cluster.kill(node)
    yield OUTAGE_S
    for node in (1, 2):
        workers.cluster.start(node)


@contextmanager
def drained(workers, nodes):
    def toggle(state):
        for node in nodes:
            workers.cluster.running[node].process.send_signal(signal.SIGUSR1)
        wait_for(lambda: all(workers.cluster.stats(node)["draining"] == state for node in nodes))

    toggle("true")
    yield 2
    toggle("false")


@contextmanager
def full_tubes(workers, has_allowance=False):
    fillers = [workers.queue.put(tube, "filler", delay=3600) for tube in WORKERS]
    workers.queue.set_policies({tube: {"max_jobs": 1} for tube in WORKERS})
    for tube in () if has_allowance else WORKERS:
        fillers += use_up_allowance(workers.queue, tube)
    yield 2
    workers.queue.set_policies(dict.fromkeys(WORKERS))
    workers.queue.delete_many(fillers)


FAULTS = {
    "outage": no_quorum,  # first, so that pool processes make their first connection during it
    "drained-node": lambda workers: drained(workers, [1]),
    "drained-cluster": lambda workers: drained(workers, [1, 2, 3]),
    "full-tube": full_tubes,
}
STEPS = ("chain", "flaky", "parent")


@pytest.fixture(scope="module", params=FAULTS)
def started_during_fault(request, workers):
    workers.start(request.param, *STEPS)
    with FAULTS[request.param](workers) as duration_s:
        workers.unblock(request.param)
        time.sleep(duration_s)
    return workers.finish(request.param, STEPS)


@pytest.mark.parametrize("tube", WORKERS)
def test_publishes_outlast_a_fault(started_during_fault, tube):
    assert started_during_fault[tube] == count_expected(STEPS)


def test_tasks_finish_in_a_full_tube(workers):
    def have_started():
        return all(workers.count_started(tube, "room") == count_expected(STEPS) for tube in WORKERS)

    workers.start("room", *STEPS)
    with full_tubes(workers, has_allowance=True):
        workers.unblock("room")
        wait_for(have_started, 30, "the next steps")
    assert workers.finish("room", STEPS) == dict.fromkeys(WORKERS, count_expected(STEPS))


@pytest.fixture(scope="module")
def tubes_that_stay_full(workers):
    """The errors of the jobs while their tubes are full, and the tasks started in the end."""
    errors = {}

    def have_failed():
        for tube, ids in jobs.items():
            found = [job.error for id in ids if (job := workers.queue.peek(id)) and job.error]
            errors[tube] = found
        # Wait for the chains: a flaky task starts twice, whether it is retried or requeued.
        chains = [workers.queue.peek(jobs[tube][0]) for tube in LATE_WORKERS]
        return all(errors[tube] for tube in LATE_WORKERS) and all(c and c.error for c in chains)

    first = workers.queue.put("ids", "")
    workers.start("full", *STEPS)
    ids = range(first, workers.queue.put("ids", ""))
    found = [job for id in ids if (job := workers.queue.peek(id))]
    jobs = {tube: [job.id for job in found if job.tube == tube] for tube in WORKERS}
    with full_tubes(workers):
        for tube in WORKERS:  # the second run of a flaky task would finish, and make room
            workers.queue.pause(tube, WAIT_S)
        workers.unblock("full")
        with suppress(LocalError):
            wait_for(have_failed, 25)
    for tube in WORKERS:
        workers.queue.pause(tube, 0)
    return errors, workers.finish("full", STEPS)


@pytest.mark.parametrize("tube", WORKERS)
def test_task_is_requeued_if_its_tube_stays_full(tubes_that_stay_full, tube):
    """A task that has already been acknowledged keeps waiting instead."""
    errors, started = tubes_that_stay_full
    if tube in LATE_WORKERS:
        assert errors[tube][0].startswith("could not publish a message: TubeFull")
        assert started[tube] > count_expected(STEPS)
    else:
        assert started[tube] == count_expected(STEPS)


@pytest.fixture(scope="module")
def started_with_large_results(workers):
    workers.start("large", "large")
    workers.unblock("large")
    return workers.finish("large", ["large"])


@pytest.mark.parametrize("tube", LATE_WORKERS)
def test_task_is_buried_if_its_successor_is_too_large(workers, started_with_large_results, tube):
    job = workers.queue.peek_next(tube, "buried")
    assert job.error.startswith("could not publish a message: TooLarge")
    assert started_with_large_results[tube] == {"large": 1}


@pytest.fixture(scope="module")
def started_with_stalls(workers):
    workers.start("stall", "stall")
    workers.unblock("stall")
    return workers.finish("stall", ["stall"], workflows.STALL_S + 10)


@pytest.mark.parametrize("tube", WORKERS)
def test_task_that_holds_the_gil_runs_once(workers, started_with_stalls, tube):
    assert started_with_stalls[tube] == {"stall": 1}
    assert not workers.queue.stats(tube).reserved
