"""Compare steps on three nodes with TLS with those of DBOS on a local PostgreSQL.

    python -m tools.measure_steps postgresql://USER@127.0.0.1/DATABASE [--rounds 5]

Requires `pip install dbos`. Each round measures the steps per second of 64 concurrent workflows of
ten steps, and the time of one step of a lone workflow. The steps do nothing. Both systems run
ordinary and `async def` functions, and the faster kind counts. DBOS calls its workflows directly,
which is faster than through its queue. Finally, this measures the memory of sleeping jobs.
"""

import argparse
import asyncio
import os
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

from raftd.client import Client
from raftd.common.exit_signals import exit_on_signals
from raftd.tasks import App, sleep, step, step_sync
from raftd.testing.local_cluster import wait_for
from tests.clusters.frameworks.harness import kill
from tests.clusters.secure import SecureCluster
from tests.support.paths import ROOT

CONCURRENCY, STEPS, WORKFLOWS = 64, 10, 640
LONE_STEPS = 300
SLEEPERS = 100_000
KINDS = "ordinary", "async"

app = App("steps")


def work(number: int) -> int:
    return number


async def work_async(number: int) -> int:
    return number


@app.task(name="ordinary")
def flow(steps: int) -> None:
    for number in range(steps):
        step_sync(f"step-{number}", work, number)


@app.task(name="async")
async def flow_async(steps: int) -> None:
    for number in range(steps):
        await step(f"step-{number}", work_async, number)


@app.task
async def nap(order: int) -> None:
    await sleep("nap", 86_400)


class Raftd:
    def __init__(self, stack: ExitStack) -> None:
        directory = Path(stack.enter_context(TemporaryDirectory()))
        self._cluster = cluster = stack.enter_context(SecureCluster(directory, 3))
        cluster.leader()
        self._queue = stack.enter_context(Client(cluster.url()))
        command = [sys.executable, "-m", "raftd", "work", "tools.measure_steps:app"]
        command += ["--url", cluster.url(), "--concurrency", str(CONCURRENCY)]
        place = {"cwd": ROOT, "stderr": subprocess.DEVNULL, "start_new_session": True}
        stack.callback(kill, subprocess.Popen(command, **place))

    def run(self, kind: str, workflows: int, steps: int) -> None:
        for id in self._queue.put_many(f"steps.{kind}", json=[{"steps": steps}] * workflows)[::-1]:
            assert self._queue.wait(id, 600).outcome == "done"

    def measure_sleeper_bytes(self) -> float:
        """Return the growth of a node's resident memory for each sleeping job."""
        before = self._read_resident_bytes()
        for first in range(0, SLEEPERS, 1_000):
            self._queue.put_many(nap.tube, json=[{"order": first + n} for n in range(1_000)])
        wait_for(lambda: self._queue.stats(nap.tube).delayed == SLEEPERS, 1_200, "the sleeps", 1)
        pairs = zip(before, self._read_resident_bytes(), strict=True)
        return max(end - start for start, end in pairs) / SLEEPERS

    def _read_resident_bytes(self) -> list[int]:
        files = (Path(f"/proc/{node.process.pid}/statm") for node in self._cluster.running.values())
        return [int(file.read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE") for file in files]


class Dbos:
    def __init__(self, stack: ExitStack, url: str) -> None:
        from dbos import DBOS

        settings = {"name": "steps", "system_database_url": url, "log_level": "ERROR"}
        DBOS(config=settings | {"sys_db_pool_size": CONCURRENCY})
        ordinary, awaited = DBOS.step()(work), DBOS.step()(work_async)

        @DBOS.workflow()
        def flow(steps: int) -> None:
            for number in range(steps):
                ordinary(number)

        @DBOS.workflow()
        async def flow_async(steps: int) -> None:
            for number in range(steps):
                await awaited(number)

        self._flow, self._flow_async = flow, flow_async
        self._runner = stack.enter_context(asyncio.Runner())
        DBOS.launch()
        stack.callback(DBOS.destroy)

    def run(self, kind: str, workflows: int, steps: int) -> None:
        if kind == "async":
            self._runner.run(self._run_async(workflows, steps))
        else:
            with ThreadPoolExecutor(CONCURRENCY) as pool:
                list(pool.map(self._flow, [steps] * workflows))

    async def _run_async(self, workflows: int, steps: int) -> None:
        slots = asyncio.Semaphore(CONCURRENCY)

        async def run_one() -> None:
            async with slots:
                await self._flow_async(steps)

        await asyncio.gather(*(run_one() for _ in range(workflows)))


def measure_step_s(system: Raftd | Dbos, kind: str, workflows: int, steps: int) -> float:
    began_s = time.perf_counter()
    system.run(kind, workflows, steps)
    return (time.perf_counter() - began_s) / (workflows * steps)


def measure(system: Raftd | Dbos) -> tuple[float, float]:
    """Return the steps per second, and the milliseconds of a lone step."""
    busy_s = min(measure_step_s(system, kind, WORKFLOWS, STEPS) for kind in KINDS)
    return 1 / busy_s, 1000 * min(measure_step_s(system, kind, 1, LONE_STEPS) for kind in KINDS)


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("database", help="the URL of a PostgreSQL database for DBOS")
    parser.add_argument("--rounds", type=int, default=5)
    options = parser.parse_args()
    exit_on_signals()
    with ExitStack() as stack:
        systems = {"raftd": Raftd(stack), "DBOS": Dbos(stack, options.database)}
        for system in systems.values():
            for kind in KINDS:
                system.run(kind, CONCURRENCY, STEPS)  # warm up
        rounds = {name: [] for name in systems}
        for number in range(options.rounds):
            for name in list(systems)[:: -1 if number % 2 else 1]:
                rounds[name].append(measure(systems[name]))
        for index, (title, form) in enumerate([("steps/s", ",.0f"), ("ms per lone step", ".2f")]):
            ours, theirs = ([each[index] for each in rounds[name]] for name in systems)
            ratios = [own / other for own, other in zip(ours, theirs, strict=True)]
            print(f"{title}: raftd {median(ours):{form}}, DBOS {median(theirs):{form}}; ", end="")
            print(f"ratio {median(ratios):.2f} ({min(ratios):.2f}–{max(ratios):.2f})", flush=True)
        print(f"bytes per sleeping job: {systems['raftd'].measure_sleeper_bytes():,.0f}")


if __name__ == "__main__":
    main()
