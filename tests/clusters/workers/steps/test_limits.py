"""Workflows on a real node, in the cases in which they could stall or never rest."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from raftd.client import Client
from raftd.common.limits import MAX_STEP_NAME_LENGTH
from raftd.testing.local_cluster import LocalCluster, wait_for
from tests.packages.client.harness import url
from tests.packages.work.harness import Workers

pytestmark = [pytest.mark.slow, pytest.mark.extended]

WAIT_S = 120
PROGRAM = """
from raftd.tasks import App, Signal, sleep, step

app = App("shop")

@App("manual").task(max_attempts=1)
def label() -> int: ...

@app.task
async def late() -> int:
    first, _ = [await label.spawn(name) for name in "ab"]
    await Signal("go", bool).wait()
    return await first.wait()

@app.task(max_attempts=1)
async def listen(prefix: str, count: int, continues: bool) -> int:
    total = sum([await Signal(f"{prefix}{number}", int).wait() for number in range(count)])
    if continues:
        listen.using(unique="listen").put_on_success("", 0, False)
    return total

def fetch() -> str:
    return "x" * 4_000

@app.task
async def pack() -> int:
    return len(await step("fetch", fetch))

@app.task
async def grow() -> int:
    for _ in range(3):
        await step("fetch", fetch)
        await sleep("pause", 0.1)
    return sum([await child.result() for child in [await pack.spawn(name) for name in "ab"]])
"""


@pytest.fixture
def start(tmp_path):
    """Return a function that starts a node, and returns a client and a starter of workers."""

    def start(**settings):
        cluster = stack.enter_context(LocalCluster(tmp_path, 1, **settings))
        (tmp_path / "shop.py").write_text(PROGRAM)
        workers = Workers(tmp_path, url(cluster), "")
        stack.callback(workers.close)
        queue = stack.enter_context(Client(url(cluster)))
        return queue, lambda: workers.start_app("shop:app", "--concurrency", "20")

    with ExitStack() as stack:
        yield start


def test_wait_for_a_replayed_child_rests_until_that_child_ends(start):
    queue, start_worker = start()
    id = queue.put("shop.late", json={})
    start_worker()
    wait_for(lambda: queue.peek(id).awaits == "signal:go", WAIT_S)
    (child := queue.reserve("manual.label")).dead_letter()
    assert queue.kick("manual.label", 1) == 1
    queue.send_signal(id, "go", json=True)
    wait_for(lambda: queue.peek(id).reserves > 9 or queue.peek(id).awaits == "result:a", WAIT_S)
    assert queue.peek(id).reserves == 2
    children = [queue.reserve("manual.label") for _ in range(2)]
    next(each for each in children if each.id == child.id).delete(json=7)
    assert queue.wait(id, WAIT_S).json == 7


@pytest.mark.parametrize("continues", [False, True])
def test_job_ends_although_the_names_of_its_signals_exceed_a_frame(start, continues):
    queue, start_worker = start()
    prefix, count = "\N{PACKAGE}" * (MAX_STEP_NAME_LENGTH - 4), 3_500
    arguments = {"prefix": prefix, "count": count, "continues": continues}
    id = queue.put_unique("shop.listen", json=arguments, unique="listen").id
    with ThreadPoolExecutor(50) as pool:
        assert all(pool.map(lambda n: queue.send_signal(id, f"{prefix}{n}", json=1), range(count)))
    start_worker()
    end = queue.wait(id, WAIT_S)
    if continues:  # the successor could not be told which signals are unread
        assert end.outcome == "dead"
        assert "use one mailbox" in end.error
    else:
        assert end.json == count


@pytest.mark.load
def test_backlog_of_growing_workflows_with_children_drains_at_the_memory_limit(start):
    queue, start_worker = start(max_memory_bytes=1 << 20)
    ids = queue.put_many("shop.grow", json=[{}] * 120)  # their steps need twice the limit
    start_worker()
    wait_for(lambda: queue.stats("shop.grow").deletes == len(ids), WAIT_S)
    assert queue.stats("shop.pack").deletes == 2 * len(ids)
    assert queue.put("mail", "hello")
