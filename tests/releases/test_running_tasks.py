"""The typed tasks of 0.8.0 run through an upgrade, and then as the children of a workflow."""

import json
import subprocess
import sys
from collections import Counter
from contextlib import ExitStack, contextmanager

import pytest

from raftd.client import Client, Refused
from raftd.protocol.schema.levels import FEATURE_LEVEL
from raftd.tasks import App, Signal, TaskBody, sleep_sync, step_sync
from raftd.testing import run_tasks
from raftd.testing.local_cluster import wait_for
from tests.clusters.mixed_cluster import MixedCluster, make_environment
from tests.packages.client.harness import url
from tests.releases.versions import find_package, find_release

pytestmark = pytest.mark.load

SHOP = """
import os
from raftd.tasks import App

app = App("shop")

@app.task(max_attempts=1)
def double(number: int) -> int:
    with open("ran", "a") as file:
        print(number, file=file)
    return 2 * number

if __name__ == "__main__":
    count = 0
    while not os.path.exists("stop"):
        numbers = range(count, count + 10)
        jobs = [double.put_sync(number) for number in numbers]
        assert [job.result_sync(30) for job in jobs] == [2 * number for number in numbers]
        count += 10
    print(count)
"""
#: A program for the tube of the workflows. Two of its jobs wait for a signal, and one is done.
INSPECT = """
import sys
from raftd.client import Client

waiting, unwanted, done = map(int, sys.argv[1:])
with Client() as queue:
    assert [job.id for job in queue.find("orders.order")] == [waiting, unwanted]
    assert queue.peek(waiting).state == "delayed"
    assert queue.stats("orders.order").delayed == 2
    assert queue.reserve("orders.order", timeout=0) is None
    assert (queue.peek(done), queue.wait(done).json) == (None, -2)
    queue.cancel(unwanted)
    cleanup = queue.reserve("orders.order", timeout=30)
    assert (cleanup.id, cleanup.cancelled) == (unwanted, True)
    cleanup.release()
    assert (queue.result(unwanted), queue.wait(unwanted).outcome) == (None, "cancelled")
    print(queue.put("orders.order", json={"number": -4}))
"""


@contextmanager
def started(command, **options):
    with subprocess.Popen(command, stdout=subprocess.PIPE, **options) as process:
        try:
            yield process
        finally:
            process.kill()


def declare_order(cluster, charges):
    app, approval = App("orders", url=url(cluster), history=True), Signal("approval", bool)

    @App("shop", url=url(cluster)).task
    def double(number: int) -> int:
        raise AssertionError("only the released worker runs this task")

    @app.task
    def order(number: int) -> int:
        step_sync("charge", charges.append, number)
        sleep_sync("rest", 0.1)
        approval.wait_sync()
        return double.spawn_sync("double", number).result_sync()

    return app, order, approval


def test_released_tasks_run_through_an_upgrade_and_serve_a_workflow(tmp_path):
    released, charges = find_package(find_release("0.8.0-level-12")), []
    (tmp_path / "shop.py").write_text(SHOP)
    (ran := tmp_path / "ran").touch()

    def run_released(*arguments):
        return subprocess.check_output([sys.executable, *map(str, arguments)], **options)

    def wait_for_more_jobs():
        size = ran.stat().st_size
        wait_for(lambda: ran.stat().st_size > size + 200, description="more jobs")

    def run_until(condition):
        wait_for(lambda: run_tasks(app.url, app) is not None and condition())

    def finish(job):
        assert approval.send_sync(job, True)
        run_until(lambda: job.status_sync().state == "done")
        return job.result_sync()

    with ExitStack() as stack:
        cluster = stack.enter_context(MixedCluster(tmp_path, released))
        wait_for(lambda: cluster.has_level(12))
        options = {"cwd": tmp_path, "env": make_environment(released, url(cluster))}
        work = [sys.executable, "-m", "raftd", "work", "shop:app", "--concurrency", "4"]
        stack.enter_context(started(work, **options))
        producer = stack.enter_context(started([sys.executable, "shop.py"], **options))
        body = TaskBody(b'{"number":-5}', b'{"number":"UTC"}')
        for node in cluster.nodes:
            wait_for_more_jobs()
            with Client(url(cluster)) as queue, pytest.raises(Refused, match="upgrade all nodes"):
                queue.put("shop.double", body)
            cluster.upgrade(node)
        wait_for(lambda: cluster.has_level(FEATURE_LEVEL))
        queue = stack.enter_context(Client(url(cluster)))
        queue.set_policy("shop.double", {"history": True, "retain_s": 600, "max_attempts": 1})
        assert queue.wait(queue.put("shop.double", body), 30).json == -10
        wait_for_more_jobs()

        app, order, approval = declare_order(cluster, charges)
        done, waiting, unwanted = jobs = [order.put_sync(number) for number in (-1, -2, -3)]
        run_until(lambda: all(job.status_sync().awaits == "signal:approval" for job in jobs))
        assert finish(done) == -2
        listed = run_released("-m", "raftd", "jobs", "orders.order", "--json").splitlines()
        assert [json.loads(line)["id"] for line in listed] == [waiting.id, unwanted.id]
        late = order.job(int(run_released("-c", INSPECT, waiting.id, unwanted.id, done.id)))
        assert (finish(waiting), finish(late), charges) == (-4, -8, [-1, -2, -3, -4])

        (tmp_path / "stop").touch()
        count = int(producer.communicate(timeout=60)[0])
        assert Counter(map(int, ran.read_text().split())) == Counter(
            [-1, -2, -4, -5, *range(count)]
        )
        assert next(queue.find("shop.double", outcome="done"), None)
