"""Short waits of jobs with many checkpoints, which stay in `raftd work`."""

import os
import signal

import pytest

from tests.packages.client.harness import url
from tests.packages.work.harness import Workers

pytestmark = pytest.mark.slow

PROGRAM = """
import asyncio
from raftd.tasks import App, Cancelled, Signal, sleep, sleep_sync, step, step_sync
from tasks import note, notes

app = App("NAME")

def poll() -> bool:
    note("poll")
    return "end" in notes()

@app.task
def ordinary(steps: int) -> None:
    note("attempt")
    for _ in range(steps):
        step_sync("fill", int)
    try:
        while not step_sync("poll", poll):
            sleep_sync("pause", 0.02)
    except Cancelled:
        step_sync("undo", note, "undo")
        raise

@app.task
async def awaited(steps: int) -> None:
    note("attempt")
    await asyncio.gather(*(step("fill", int) for _ in range(steps)))
    try:
        while not await step("poll", poll):
            await sleep("pause", 0.02)
    except Cancelled:
        await step("undo", note, "undo")
        raise

@app.task
def other() -> None: ...

@app.task
async def mistaken(mistake: str) -> None:
    await asyncio.gather(*(step("fill", int) for _ in range(100)))
    if mistake == "put":
        await other.put()
    async with asyncio.timeout(600 if mistake == "timeout" else None):
        await sleep("pause", 0.9)

@app.task
def listening() -> None:
    for _ in range(100):
        step_sync("fill", int)
    note("attempt")
    while Signal("inbox", int, repeats=True).wait_sync(timeout=0.9) is None:
        note("poll")
"""
each_kind = pytest.mark.parametrize("kind", ["ordinary", "awaited"])


class Shop(Workers):
    """The workers of an application whose name is `tube`."""

    def begin(self, *arguments):
        (self.directory / "shop.py").write_text(PROGRAM.replace("NAME", self.tube))
        return self.start_app("shop:app", *arguments)

    def wait_for_polls(self, count=3):
        self.wait_for("poll", self.notes().count("poll") + count)


@pytest.fixture
def shop(tmp_path, cluster, app):
    shop = Shop(tmp_path, url(cluster), app.name)
    yield shop
    shop.close()


@pytest.mark.extended
@each_kind
def test_short_sleeps_replay_nothing_and_yield_to_another_job(shop, queue, kind):
    id = queue.put(f"{shop.tube}.{kind}", json={"steps": 100})
    shop.begin()
    shop.wait_for_polls(10)
    assert shop.notes().count("attempt") == 1
    assert queue.wait(queue.put(f"{shop.tube}.other", json={}), 30).outcome == "done"
    shop.wait_for_polls()
    shop.note("end")
    assert (queue.wait(id, 60).outcome, shop.notes().count("attempt")) == ("done", 2)


@pytest.mark.extended
@pytest.mark.parametrize(("steps", "options"), [(0, {}), (100, {"time_limit": 600})])
def test_job_with_few_checkpoints_or_a_time_limit_is_suspended(shop, queue, steps, options):
    id = queue.put(f"{shop.tube}.ordinary", json={"steps": steps}, **options)
    shop.begin()
    shop.wait_for("attempt", 3)
    shop.note("end")
    assert queue.wait(id, 60).outcome == "done"


@pytest.mark.extended
@each_kind
def test_stay_ends_at_sigterm_survives_a_crash_and_cleans_up(shop, queue, kind):
    id, worker = queue.put(f"{shop.tube}.{kind}", json={"steps": 100}), shop.begin()
    shop.wait_for_polls()
    assert shop.stop(worker)[0] == 0
    assert (job := queue.peek(id)).state != "reserved"
    assert job.attempts == 0
    worker = shop.begin()
    shop.wait_for_polls()
    os.killpg(worker.pid, signal.SIGKILL)
    shop.begin()
    shop.wait_for("attempt", 3)
    shop.wait_for_polls()
    queue.cancel(id)
    assert (queue.wait(id, 60).outcome, shop.notes().count("undo")) == ("cancelled", 1)


@pytest.mark.extended
def test_signal_ends_the_stay_of_an_ordinary_function(shop, queue):
    id = queue.put(f"{shop.tube}.listening", json={})
    shop.begin()
    shop.wait_for_polls(1)
    queue.send_signal(id, "inbox", json=1)
    assert (queue.wait(id, 60).outcome, shop.notes().count("attempt")) == ("done", 1)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("mistake", "error"), [("put", "outside of steps"), ("timeout", "an asyncio timeout")]
)
def test_mistake_is_one_before_a_short_wait_too(shop, queue, mistake, error):
    shop.begin("--concurrency", "2")
    assert (
        error in queue.wait(queue.put(f"{shop.tube}.mistaken", json={"mistake": mistake}), 60).error
    )
