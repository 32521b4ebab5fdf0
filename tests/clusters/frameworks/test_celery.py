"""Test Celery with real workers and nodes."""

import os
import signal
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from importlib import import_module

import pytest

from raftd.client import Client, TooLarge
from raftd.testing.local_cluster import LocalCluster, wait_for
from tests.clusters.frameworks.harness import kill
from tests.packages.client.harness import SHORT_TIME_LIMIT, wait_for_states
from tests.support.paths import ROOT

pytestmark = [pytest.mark.slow, pytest.mark.timed]

chord = pytest.importorskip("celery", reason="requires Celery: pip install '.[celery]'").chord

WAIT_S = 60
#: The size of the chord during which a worker and the leader are killed.
CHORD_SIZE = int(os.environ.get("RAFTD_CHORD_SIZE", "40"))


class Celery:
    """A cluster, and a Celery application whose workers use it."""

    def __init__(self, cluster, directory):
        self.cluster = cluster
        self.url = "raftd://" + ",".join(
            f"127.0.0.1:{cluster.address(node, 'client')[1]}" for node in cluster.nodes
        )
        self.log = directory / "tasks.log"
        self.log.touch()
        self.environment = {**os.environ, "RAFTD_URL": self.url, "TASKS_LOG": str(self.log)}
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("RAFTD_URL", self.url)
            # A process that returns to this module has another cluster, and needs another app.
            sys.modules.pop("tests.clusters.frameworks.tasks", None)
            self.tasks = import_module("tests.clusters.frameworks.tasks")
        self.directory = directory
        self.workers = []

    def start_worker(self, name, *options):
        """Start a worker and wait until it replies."""
        with (self.directory / f"{name}.log").open("w") as log:
            worker = subprocess.Popen(
                [
                    *(
                        sys.executable,
                        "-m",
                        "celery",
                        "-A",
                        "tests.clusters.frameworks.tasks",
                        "worker",
                    ),
                    *("--concurrency", "1", "--hostname", f"{name}@test"),
                    *(options or ["--without-mingle"]),  # mingle waits for a second
                ],
                stdout=log,
                stderr=log,
                env=self.environment,
                start_new_session=True,
            )
        self.workers.append(worker)
        ping = self.tasks.app.control.ping
        wait_for(
            lambda: ping([f"{name}@test"], timeout=0.5), timeout_s=WAIT_S, description="a worker"
        )
        return worker

    def wait_for(self, texts):
        """Wait until these texts are recorded. Return the time of each, and all repeated texts."""

        def find():
            times = dict(line.split() for line in self.log.read_text().splitlines())
            return set(texts) <= times.keys() and times

        times = wait_for(find, timeout_s=WAIT_S, description=f"{len(texts)} tasks")
        count = Counter(line.split()[0] for line in self.log.read_text().splitlines())
        return times, [text for text in texts if count[text] > 1]


@pytest.fixture(scope="module")
def celery(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Celery]:
    directory = tmp_path_factory.mktemp("celery")
    with LocalCluster(directory, 3, session_timeout_ms=1_000) as cluster:
        cluster.leader()
        celery = Celery(cluster, directory)
        try:
            celery.start_worker("first")
            yield celery
        finally:
            for worker in celery.workers:
                if worker.poll() is None:
                    os.killpg(worker.pid, signal.SIGKILL)
                    worker.wait()


@pytest.fixture
def queue(celery):
    with Client(celery.url) as queue:
        yield queue


def test_tasks_can_send_tasks(celery):
    celery.tasks.record_later.delay("later")
    assert celery.wait_for(["later"])[1] == []


def test_time_limit_of_the_tube_starts_with_the_task(celery, queue):
    queue.set_policy("celery", SHORT_TIME_LIMIT)
    end = celery.directory / "end"
    celery.tasks.wait_for_file.delay(str(end))
    try:
        wait_for_states(queue, "celery", "buried")
    finally:
        end.touch()
        queue.set_policy("celery", None)
        queue.clear("celery", "buried")


def test_countdown_waits_in_the_queue(celery, queue):
    sent_s = time.time()
    celery.tasks.record.apply_async(["countdown"], countdown=1)
    assert queue.stats("celery").delayed == 1
    times, _ = celery.wait_for(["countdown"])
    assert 1 <= float(times["countdown"]) - sent_s < 3


def test_inspect_lists_the_delayed_tasks_of_the_queue(celery, queue):
    def list_scheduled():
        inspect = celery.tasks.app.control.inspect(["first@test"], timeout=WAIT_S)
        return {task["request"]["id"]: task for task in inspect.scheduled()["first@test"]}

    record, now = celery.tasks.record, datetime.now(UTC)
    etas = {f"in-{hours}": now + timedelta(hours=hours) for hours in (2, 1)}
    try:
        for name, eta in etas.items():
            record.apply_async([name], task_id=name, eta=eta)
        # The worker must skip these two jobs, and must not unpickle the second.
        queue.put("celery", "not a message", delay=10_000)
        record.apply_async(["pickled"], serializer="pickle", countdown=10_000)
        tasks = wait_for(lambda: len(found := list_scheduled()) > 1 and found, WAIT_S)
        assert {id: (task["eta"], task["request"]["args"]) for id, task in tasks.items()} == {
            name: (eta.isoformat(), [name]) for name, eta in etas.items()
        }
        for _ in range(3):  # together, they do not fit in a reply
            record.apply_async(["x" * 300_000], countdown=1_000)
        assert len(list_scheduled()) <= 3
    finally:
        queue.clear("celery", "delayed")


@pytest.mark.extended
def test_task_that_kills_its_process_becomes_a_dead_letter(celery, queue):
    queue.set_policy("celery", {"max_attempts": 1, "dead_letter": "celery.dead"})
    celery.tasks.kill_worker.delay()
    celery.tasks.record.delay("after")
    celery.wait_for(["after"])
    job = queue.reserve("celery.dead", timeout=WAIT_S)
    assert job.json["headers"]["task"].endswith("kill_worker")
    job.delete()
    queue.set_policy("celery", None)


@pytest.mark.parametrize("how", ["body", "retry", "callback", "encoding", "errback"])
def test_task_that_cannot_publish_is_buried_with_the_error(celery, queue, how):
    task = celery.tasks.publish_too_much.s(how)
    if how == "errback":
        task.link_error(celery.tasks.app.signature("elsewhere", queue="too-long" * 100))
    else:
        task.link(celery.tasks.record.s())
    task.delay()
    job = wait_for(lambda: queue.peek_next("celery", "buried"))
    queue.delete(job.id)
    assert job.error.startswith("could not publish a message: ")


def test_task_with_an_oversized_result_fails_and_is_buried(celery, queue):
    result = celery.tasks.publish_too_much.delay("result")
    with pytest.raises(TooLarge):
        result.get(timeout=WAIT_S)
    job = wait_for(lambda: queue.peek_next("celery", "buried"))
    queue.delete(job.id)
    assert job.error.startswith("could not store the result: TooLarge")


def test_task_with_too_many_children_for_its_result_succeeds(celery, queue):
    assert celery.tasks.publish_too_much.delay("children").get(timeout=WAIT_S) == "sent"
    wait_for(lambda: not (stats := queue.stats("celery")).ready + stats.reserved)
    assert queue.peek_next("celery", "buried") is None


def test_task_can_handle_a_publish_error(celery, queue):
    celery.tasks.publish_too_much.delay("handled")
    wait_for(lambda: not (stats := queue.stats("celery")).ready + stats.reserved)
    assert queue.peek_next("celery", "buried") is None


def test_task_that_exceeds_its_hard_time_limit_is_buried(celery, queue):
    """Celery cannot send the errback, and then omits the signal `task_failure`."""
    errback = celery.tasks.app.signature("elsewhere", queue="too-long" * 100)
    celery.tasks.exceed_time_limit.apply_async(link_error=errback)
    job = wait_for(lambda: queue.peek_next("celery", "buried"))
    queue.delete(job.id)
    assert job.error.startswith("TimeLimitExceeded")


@pytest.mark.load
def test_revoked_task_does_not_run_on_a_later_worker(celery, queue):
    """The new worker learns from the running worker that the task is revoked."""
    revoked = celery.tasks.record.apply_async(["revoked"], countdown=600, queue="later")
    celery.tasks.app.control.revoke(revoked.id, reply=True, limit=1, timeout=WAIT_S)
    worker = celery.start_worker("later", "--queues=later", "--pool=solo")
    inspect = celery.tasks.app.control.inspect(["later@test"], timeout=WAIT_S)
    assert revoked.id in inspect.revoked()["later@test"]
    queue.kick("later", 1, "delayed")
    wait_for(lambda: queue.stats("later").deletes, WAIT_S)
    kill(worker)
    assert "revoked" not in celery.log.read_text()


@pytest.mark.load
def test_gevent_pool_runs_tasks_concurrently(celery, queue):
    pytest.importorskip("gevent", reason="requires gevent: pip install gevent")
    options = "--queues=gevent", "--pool=gevent", "--concurrency=20", "--without-mingle"
    worker = celery.start_worker("gevent", *options)
    end = celery.directory / "end-gevent"
    for _ in range(19):
        celery.tasks.wait_for_file.apply_async([str(end)], queue="gevent")
    celery.tasks.record_later.apply_async(["from-greenlet"], queue="gevent").get(WAIT_S)
    celery.wait_for(["from-greenlet"])
    end.touch()
    wait_for(lambda: queue.stats("gevent").deletes == 20, WAIT_S)
    worker.terminate()
    assert worker.wait(WAIT_S) == 0


def test_killed_worker_and_leader_lose_no_tasks(celery, queue):
    """Only the task that the killed worker was running can be done twice.

    If the worker's node failed before it has reported the loss, that task would wait for a minute
    (docs/start/guarantees.md: Silent workers). `tests/clusters/workers/unresponsive` covers this
    case.
    """

    def count_connected():
        return sum(each.node is not None and "celery" in each.tubes for each in queue.workers())

    second = celery.start_worker("second")
    values = list(range(CHORD_SIZE))
    texts = [f"echo-{value}" for value in values]
    # The last member waits for both kills. Otherwise, the killed worker could run the callback.
    killed = celery.directory / "killed"
    members = [*map(celery.tasks.echo.s, values), celery.tasks.wait_for_file.s(str(killed))]
    queue.pause("celery")
    result = chord(members, celery.tasks.collect.s()).delay()
    queue.resume("celery")
    celery.wait_for(texts[: CHORD_SIZE // 6])
    connected = count_connected()
    os.killpg(second.pid, signal.SIGKILL)
    wait_for(lambda: count_connected() < connected, WAIT_S, "the loss of the worker")
    celery.cluster.kill(celery.cluster.leader())
    killed.touch()
    celery.tasks.record.delay("without-leader")
    assert result.get(timeout=WAIT_S + CHORD_SIZE) == [*values, None]
    wait_for(lambda: not (stats := queue.stats("celery")).ready + stats.reserved, WAIT_S)
    _, repeated = celery.wait_for([*texts, "without-leader", "collected"])
    assert len(repeated) <= 1
    assert "collected" not in repeated


@pytest.mark.load
def test_example_in_the_documentation():
    example = ROOT / "docs/celery_example.py"
    output = subprocess.check_output([sys.executable, example], text=True)
    assert "killed the leader" in output
    assert output.endswith("square(9) = 81\nall 10 tasks are done\n")
