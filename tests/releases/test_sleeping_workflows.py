"""Workflows that a worker of 0.8.0 has begun wait through an upgrade, and then continue."""

import subprocess
import sys

import pytest

from raftd.client import Client
from raftd.protocol.schema.levels import FEATURE_LEVEL
from raftd.testing.local_cluster import wait_for
from tests.clusters.mixed_cluster import MixedCluster, make_environment
from tests.packages.client.harness import url
from tests.releases.versions import find_package, find_release
from tests.support.paths import ROOT

pytestmark = pytest.mark.load

SHOP = """
import asyncio
from raftd.tasks import App, Signal, sleep, step

app = App("shop")

async def act(order: str, name: str) -> str:
    with open(order, "a") as file:
        print(name, file=file)
    return name

@app.task
async def pack() -> str:
    return "packed"

@app.task
async def order(name: str) -> list[str]:
    done = await asyncio.gather(*[step(each, act, name, each) for each in ("charge", "reserve")])
    done.append(await (await pack.spawn("pack")).result())
    try:
        await sleep("rest", 3_600)
        done.append(await Signal("go", str).wait(timeout=3_600))
        return [*done, await step("ship", act, name, "ship")]
    except asyncio.CancelledError:
        await step("refund", act, name, "refund")
        raise
"""
ORDERS = "early", "sleeping", "waiting", "cancelled", "cleaned"


def test_workflows_of_a_released_worker_continue_through_an_upgrade(tmp_path):
    released = find_package(find_release("0.8.0-level-12"))
    (tmp_path / "shop.py").write_text(SHOP)

    def work(package):
        command = [sys.executable, "-m", "raftd", "work", "shop:app", "--burst"]
        environment = make_environment(package, url(cluster))
        subprocess.run(command, cwd=tmp_path, env=environment, check=True, timeout=120)

    def finish(name, *signals):
        for signal in signals:
            assert queue.send_signal(ids[name], signal, json=signal)
        work(ROOT)
        assert queue.wait(ids[name], 0).json == ["charge", "reserve", "packed", "go", "ship"]

    with MixedCluster(tmp_path, released) as cluster:
        wait_for(lambda: cluster.has_level(12))
        with Client(url(cluster)) as queue:
            ids = {name: queue.put("shop.order", json={"name": name}) for name in ORDERS}
            assert queue.send_signal(ids["waiting"], "rest", json=None)  # this ends the sleep
            work(released)
            assert queue.peek(ids["sleeping"]).awaits == "deadline:rest"
            assert queue.peek(ids["waiting"]).awaits == "signal:go"
            finish("early", "rest", "go")
        for node in cluster.nodes:
            cluster.upgrade(node)
        wait_for(lambda: cluster.has_level(FEATURE_LEVEL))
        with Client(url(cluster)) as queue:
            queue.cancel(ids["cancelled"])
            work(released)
            assert queue.wait(ids["cancelled"], 0).outcome == "cancelled"
            queue.cancel(ids["cleaned"])
            finish("sleeping", "rest", "go")
            finish("waiting", "go")
            assert queue.wait(ids["cleaned"], 0).outcome == "cancelled"

    ends = ["ship"], ["ship"], ["ship"], [], ["refund"]
    for name, end in zip(ORDERS, ends, strict=True):
        assert (tmp_path / name).read_text().split() == ["charge", "reserve", *end]
