"""The timeline that `raftd job` shows for real workflows, and the remedies that it prints."""

import asyncio
import re

import pytest

from raftd.tasks import App, Signal, sleep, step
from raftd.testing import run_tasks
from tests.packages.client.harness import url
from tests.packages.work.harness import Workers

pytestmark = pytest.mark.slow

paid = Signal("paid", int)

INTERRUPTED = """
import asyncio, os
from raftd.tasks import App, step

app = App("timeline")

async def render(crashes: bool) -> None:
    os._exit(9) if crashes else await asyncio.sleep(600)

@app.task(max_attempts=2, backoff=[0], time_limit_s=2)
async def order(crashes: bool) -> None:
    await step("charge", int)
    await step("render", render, crashes)
"""


@pytest.fixture
def app(cluster, tube):
    return App(tube, url=url(cluster))


def run(app):
    run_tasks(app.url, app, raise_errors=False)


def list_rows(raftd, id):
    """Return the name, the kind and the state of each row."""
    lines = raftd(f"job {id}").output.splitlines()
    return [" ".join(line.split(" +")[0].split()) for line in lines if re.search(r" \+\d", line)]


def follow_remedy(raftd, id, value=""):
    remedy = re.search("to continue, run: (.*)", raftd(f"job {id}").output)[1]
    for command in remedy.replace("VALUE", value).split(" && "):
        raftd(command.removeprefix("raftd "))


def test_race_shows_all_its_waits_and_then_its_losers(raftd, app):
    @app.task
    async def review() -> None:
        await sleep("nap", 3600)

    @app.task
    async def order() -> None:
        child = await review.spawn("review")
        waits = sleep("timer", 3600), child.wait(timeout=7200), paid.wait()
        branches = list(map(asyncio.ensure_future, waits))
        for loser in (await asyncio.wait(branches, return_when=asyncio.FIRST_COMPLETED))[1]:
            loser.cancel()
        await sleep("delivery", 3600)

    id = order.put_sync().id
    run(app)
    child = f"review child {id + 1}"
    assert list_rows(raftd, id) == [f"{child} waiting", "timer sleep waiting", "paid wait waiting"]
    (awaits,) = re.findall(".*awaits.*", raftd(f"job {id}").output)
    assert re.search("deadline:timer, .*signal:paid", awaits)
    raftd(f"signal {id} paid 5")
    run(app)
    assert list_rows(raftd, id) == [
        *(f"{child} started", "timer wait abandoned"),
        *("paid wait received", "delivery sleep waiting"),
    ]


def test_dead_child_and_its_parent_continue_after_the_remedy(raftd, app):
    stock = []

    @app.task(max_attempts=1)
    async def pack() -> str:
        return stock.pop()

    @app.task(max_attempts=1)
    async def order() -> str:
        return await (await pack.spawn("pack")).wait(timeout=3600)

    job = order.put_sync()
    run(app)
    assert list_rows(raftd, job.id) == [f"pack child {job.id + 1} dead", "job failed", "job dead"]
    stock.append("tea")
    follow_remedy(raftd, job.id)
    run(app)
    assert job.result_sync(timeout=0) == "tea"


def test_early_signal_of_the_wrong_type_is_replaced_without_a_second_charge(raftd, app):
    charges = []

    @app.task
    async def order() -> int:
        await step("charge", lambda: charges.append(1))
        return await paid.wait(timeout=3600)

    job = order.put_sync()
    raftd(f"""signal {job.id} paid '"five"'""")
    assert list_rows(raftd, job.id) == ["paid wait received"]
    run(app)
    assert list_rows(raftd, job.id) == ["paid wait invalid", "charge step done", "job dead"]
    follow_remedy(raftd, job.id, "5")
    run(app)
    assert (job.result_sync(timeout=0), charges) == (5, [1])


@pytest.mark.extended
@pytest.mark.parametrize("crashes", [True, False], ids=["crash", "time limit"])
def test_interrupted_step_is_named(raftd, cluster, queue, tmp_path, crashes):
    (tmp_path / "shop.py").write_text(INTERRUPTED)
    id = queue.put("timeline.order", json={"crashes": crashes})
    workers = Workers(tmp_path, url(cluster), "")
    try:
        worker = workers.start_app("shop:app")
        assert queue.wait(id, 60).outcome == "dead"
        worker.terminate()  # a killed worker could still be sent the next test's job
        worker.wait(60)
    finally:
        workers.close()
    assert list_rows(raftd, id) == ["charge step done", "render step failed", "job dead"]
