"""Steps in `raftd work`: when the worker stops, and when the cluster cannot store them."""

import os
import signal

import pytest

from raftd.client import Client
from raftd.testing.local_cluster import LocalCluster, wait_for
from tests.packages.client.harness import url
from tests.packages.work.harness import Workers

pytestmark = pytest.mark.slow

PROGRAM = """
import time
from raftd.tasks import App, sleep_sync, step_sync
from tasks import note, notes

app = App("shop")

def act(name: str, size: int) -> str:
    note(name)
    while f"end {name}" not in notes():
        time.sleep(0.02)
    return "x" * size

@app.task
def order(names: str, size: int = 1) -> None:
    for name in names:
        step_sync(name, act, name, size)

@app.task
def split(names: str) -> None:
    for child in [order.spawn_sync(name, name) for name in names]:
        child.result_sync()
    sleep_sync("nap", 600)
"""


@pytest.fixture
def start(tmp_path):
    """Return a function that starts a worker on a cluster, once its steps `ended` may end."""

    def start(cluster, *arguments, ended=""):
        (tmp_path / "shop.py").write_text(PROGRAM)
        start.end(*ended)
        start.workers.url = url(cluster)
        return start.workers.start_app("shop:app", *arguments)

    def end(*names):
        with (tmp_path / "notes").open("a") as notes:
            notes.writelines(f"end {name}\n" for name in names)

    start.workers, start.end = Workers(tmp_path, "", ""), end
    start.list_runs = lambda: [n for n in start.workers.notes().splitlines() if len(n) == 1]
    yield start
    start.workers.close()


def test_stopping_worker_hands_the_job_back_after_its_current_step(cluster, queue, start):
    id, worker = queue.put("shop.order", json={"names": "ab"}), start(cluster)
    wait_for(start.list_runs)
    worker.send_signal(signal.SIGTERM)
    worker.read_until("stopping")
    start.end("a")
    assert worker.wait(60) == 0
    job = queue.peek(id)
    assert (job.state, job.attempts, job.checkpoints) == ("ready", 0, 1)
    worker = start(cluster, ended="b")
    assert (queue.wait(id, 60).outcome, start.list_runs()) == ("done", ["a", "b"])
    worker.send_signal(signal.SIGTERM)  # a killed worker could still be sent the next test's job
    assert worker.wait(60) == 0


@pytest.mark.extended
def test_burst_waits_for_children_but_not_for_a_sleep(cluster, queue, start):
    id = queue.put("shop.split", json={"names": "ab"})
    assert start(cluster, "--burst", ended="ab").wait(60) == 0
    assert (queue.peek(id).awaits, sorted(start.list_runs())) == ("deadline:nap", ["a", "b"])


@pytest.mark.extended
def test_worker_keeps_a_result_through_an_outage(tmp_path, start):
    with LocalCluster(tmp_path, 1) as cluster, Client(url(cluster)) as queue:
        id = queue.put("shop.order", json={"names": "ab"})
        start(cluster, ended="b")
        wait_for(start.list_runs)
        cluster.kill(1)
        start.end("a")
        cluster.start(1)
        assert (queue.wait(id, 60).outcome, start.list_runs()) == ("done", ["a", "b"])


@pytest.mark.extended
def test_worker_keeps_a_result_until_the_cluster_has_room_for_it(tmp_path, start):
    with (
        LocalCluster(tmp_path, 1, max_memory_bytes=4 << 20) as cluster,
        Client(url(cluster)) as queue,
    ):
        blockers = [id for _ in range(4) for id in queue.put_many("other", [b""] * 1_000)]
        id = queue.put("shop.order", json={"names": "abcd", "size": 1_000_000})
        start(cluster, ended="abcd").read_until("waiting for the cluster: cannot store 'step:d'")
        queue.delete_many(blockers)
        assert (queue.wait(id, 60).outcome, start.list_runs()) == ("done", list("abcd"))


GIVING_UP = """
import asyncio
from contextlib import suppress
from raftd.tasks import App, step
from tasks import note

app = App("shop")

async def export() -> int:
    note("begun")
    with suppress(asyncio.CancelledError):
        await asyncio.sleep(600)
    return 1

@app.task
async def notify() -> None: ...

@app.task(max_attempts=1)
async def in_step() -> None:
    await step("export", export)

@app.task(max_attempts=1)
async def with_successors() -> None:
    await export()
    notify.put_on_success()
    notify.using(unique="once").put_on_success()
"""


@pytest.mark.extended
@pytest.mark.parametrize("time_limit", [None, 0.2])
def test_task_that_gives_up_stores_no_step_and_puts_no_job(tmp_path, start, time_limit):
    (tmp_path / "giving_up.py").write_text(GIVING_UP)
    with LocalCluster(tmp_path, 1) as cluster, Client(url(cluster)) as queue:
        tubes = "shop.in_step", "shop.with_successors"
        ids = [queue.put(tube, "{}", time_limit=time_limit) for tube in tubes]
        start.workers.url = url(cluster)
        process = start.workers.start_app("giving_up:app", "-j", "2", "--grace", "0")
        start.workers.wait_for("begun", 2)
        if time_limit:
            assert [queue.wait(id, 20).outcome for id in ids] == ["dead"] * 2
        process.send_signal(signal.SIGTERM)
        process.wait(20)
        state = "buried" if time_limit else "ready"
        assert [queue.peek(id).state for id in ids] == [state] * 2
        assert "step:export" not in [each.name for each in queue.checkpoints(ids[0])]
        assert queue.put("shop.probe", "") == ids[-1] + 1


LONG_STEP = """
import asyncio
from raftd.tasks import App, step
from tasks import note

app = App("shop")

async def export() -> None:
    note("begun")
    await asyncio.sleep(600)

@app.task
async def order(max_attempts: int) -> None:
    await step.using(max_attempts=max_attempts, backoff=[0])("export", export)
"""


@pytest.mark.extended
def test_only_a_crash_uses_a_try_unless_the_step_runs_at_most_once(tmp_path, start):
    (tmp_path / "long_step.py").write_text(LONG_STEP)
    with LocalCluster(tmp_path, 1) as cluster, Client(url(cluster)) as queue:
        once, twice = (queue.put("shop.order", json={"max_attempts": n}) for n in (1, 2))
        start.workers.url = url(cluster)
        for begun, stop in enumerate([signal.SIGTERM] * 2 + [signal.SIGKILL] * 2, 2):
            process = start.workers.start_app("long_step:app", "-j", "2", "--grace", "0")
            start.workers.wait_for("begun", begun)
            assert begun == 2 or "StepInterrupted" in queue.wait(once, 20).error
            # A worker that outlives its supervisor hands its jobs back, which is no crash.
            (os.killpg if stop == signal.SIGKILL else os.kill)(process.pid, stop)
            process.wait(20)
        start.workers.start_app("long_step:app")
        assert "StepInterrupted" in queue.wait(twice, 20).error
