"""Measure the dashboard with 10,000 tubes and 1,000,000 jobs, and the cost of ten pages for a node
under load.

    python -m tools.measure_dashboard [--tubes N] [--jobs N]

The first paint is measured by Chromium. The cost of an update is the processor time of the node
with ten open pages, divided by the number of updates. Put rates are medians with 64 connections,
measured in turns without and with ten pages.
"""

import http.client
import json
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import click
import msgspec

from raftd.client import Client
from raftd.lab.bench.loaders.generator import LoadResult, Spec
from raftd.testing.local_cluster import wait_for
from tests.clusters.harness import ProcessCluster

PAGES = 10
ROUNDS = 3
ROUND_S = 4.0
PUT_ROUNDS = 15
IDLE_S = 20.0
_BATCH = 1_000
_IS_COMPLETE = (
    "document.querySelector('main h1') && "
    "!document.querySelector('main').textContent.includes('Loading …')"
)
VIEWS = ("#/", "#/tubes", "#/tube/t-00077", "#/nodes")


def fill(cluster: ProcessCluster, tubes: int, jobs: int) -> None:
    with Client(
        "raftd://{}:{}".format(*cluster.address(cluster.leader(), "client")), timeout=60
    ) as queue:
        per_tube = jobs // tubes
        for number in range(tubes):
            queue.put_many(f"t-{number:05}", [b'{"n": 1}'] * per_tube)


def measure_cpu_s(pid: int) -> float:
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / 100


class StreamReader:
    """A process that reads the event stream of a page, so that no browser uses processor time."""

    _CODE = """
import http.client, json, sys, time
host, port, path = sys.argv[1], int(sys.argv[2]), sys.argv[3]
connection = http.client.HTTPConnection(host, port)
connection.request("GET", path)
response = connection.getresponse()
count = size = 0
while line := response.readline():
    size += len(line)
    if line.startswith(b"data: "):
        count += 1
        print(count, size, flush=True)
"""

    def __init__(self, cluster: ProcessCluster, node: int, path: str) -> None:
        host, port = cluster.address(node, "http")
        self.process = subprocess.Popen(
            [sys.executable, "-c", self._CODE, host, str(port), path],
            stdout=subprocess.PIPE,
            text=True,
        )

    def stop(self) -> tuple[int, int]:
        """Stop reading. Return the number of updates and of bytes."""
        self.process.terminate()
        output, _ = self.process.communicate()
        count, size = output.splitlines()[-1].split() if output else ("0", "0")
        return int(count), int(size)


def start_readers(cluster: ProcessCluster, node: int) -> list[StreamReader]:
    sorts = ["ready", "ready", "in", "oldest", "name"] * (PAGES // 5)
    return [StreamReader(cluster, node, f"/summary?limit=50&sort={sort}") for sort in sorts]


def measure_first_paints(cluster: ProcessCluster, node: int) -> None:
    from playwright.sync_api import sync_playwright

    host, port = cluster.address(node, "http")
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(
            executable_path=shutil.which("chromium"), args=["--no-sandbox"]
        )
        browser.new_page().goto(f"http://{host}:{port}/")  # exclude the start of Chromium
        for view in VIEWS:
            paints, complete = [], []
            for _ in range(ROUNDS):
                page: Any = browser.new_context(viewport={"width": 1280, "height": 900}).new_page()
                page.goto(f"http://{host}:{port}/{view}")
                wait_for(lambda page=page: page.evaluate(_IS_COMPLETE), description="the page")
                complete.append(page.evaluate("performance.now()"))
                paints.append(
                    page.evaluate(
                        "performance.getEntriesByName('first-contentful-paint')[0].startTime"
                    )
                )
                page.context.close()
            click.echo(
                f"{view:15} first paint {statistics.median(paints):4.0f} ms, complete page "
                f"{statistics.median(complete):4.0f} ms"
            )
        browser.close()


def measure_updates(cluster: ProcessCluster, node: int) -> None:
    pid = cluster.running[node].process.pid

    def measure_spent_s() -> float:
        before = measure_cpu_s(pid)
        time.sleep(IDLE_S)  # the measured period
        return measure_cpu_s(pid) - before

    without_pages = measure_spent_s()
    readers = start_readers(cluster, node)
    time.sleep(2)  # exclude the start of the readers
    with_pages = measure_spent_s()
    counts = [reader.stop() for reader in readers]
    count = sum(value for value, _ in counts)
    size = sum(value for _, value in counts)
    each_ms = (with_pages - without_pages) * 1000 / (PAGES * IDLE_S)
    click.echo(
        f"an update takes {each_ms:.1f} ms of the node's processor time ({PAGES} pages, "
        f"{IDLE_S:.0f} s) and has {size / max(1, count) / 1024:.0f} KiB"
    )
    host, port = cluster.address(node, "http")
    connection = http.client.HTTPConnection(host, port)
    for path in (
        "/v1/tubes?sort=ready&limit=50",
        "/v1/tubes?contains=99&limit=50",
        "/v1/tubes/t-00077/jobs?limit=50",
        "/v1/series",
    ):
        times_ms = []
        for _ in range(10):
            started_s = time.perf_counter()
            connection.request("GET", path)
            json.loads(connection.getresponse().read())
            times_ms.append((time.perf_counter() - started_s) * 1000)
        click.echo(f"GET {path}: {statistics.median(times_ms):.1f} ms")


def measure_put_rate(cluster: ProcessCluster, node: int) -> float:
    """Return the puts per second of the load generator of `raftd bench`."""
    spec = Spec([cluster.line_address(node)], 64, 1, 200, "put", 2.0, ROUND_S)
    command = [
        sys.executable,
        "-m",
        "raftd.lab.bench.loaders.generator",
        msgspec.json.encode(spec).decode(),
    ]
    load = subprocess.run(command, input=b"\n", stdout=subprocess.PIPE, check=True)
    result = msgspec.json.decode(load.stdout.strip(), type=LoadResult)
    return sum(result.latencies.values()) / result.seconds


@click.command()
@click.option("--tubes", default=10_000, show_default=True)
@click.option("--jobs", default=1_000_000, show_default=True)
def main(tubes: int, jobs: int) -> None:
    with tempfile.TemporaryDirectory() as directory, ProcessCluster(Path(directory), 3) as cluster:
        leader = cluster.leader()
        fill(cluster, tubes, jobs)
        wait_for(
            lambda: all(cluster.stats(node) for node in cluster.nodes),
            description="replies of all nodes",
        )
        node = next(node for node in cluster.nodes if node != leader)
        measure_first_paints(cluster, node)
        measure_updates(cluster, node)
        rates: dict[str, list[float]] = {"without": [], "with": []}
        for number in range(PUT_ROUNDS):
            for mode in ("without", "with") if number % 2 else ("with", "without"):
                readers = start_readers(cluster, node) if mode == "with" else []
                rates[mode].append(measure_put_rate(cluster, node))
                for reader in readers:
                    reader.stop()
        without_pages, with_pages = (statistics.median(rates[mode]) for mode in ("without", "with"))
        click.echo(
            f"puts/s of 64 connections: {without_pages:,.0f} without pages, {with_pages:,.0f} "
            f"with {PAGES} pages ({with_pages / without_pages - 1:+.1%}); all: {rates}"
        )


if __name__ == "__main__":
    main()
