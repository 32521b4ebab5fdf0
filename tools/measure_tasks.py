"""Compare the rate of empty typed tasks with that of plain handlers, on three nodes.

    python -m tools.measure_tasks [--rounds 5] [--jobs 20000] [--sync]

In each round, each worker empties one tube, whose jobs have one argument. Tasks keep their results
by default, so the plain handler runs both without a policy and with the policy of a task. The
ratios are medians of the rounds. On a busy machine, compare the CPU times.
"""

import argparse
import os
import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

from raftd.client import Client
from raftd.common.exit_signals import exit_on_signals
from raftd.testing.local_cluster import LocalCluster, wait_for
from tests.clusters.frameworks.harness import kill
from tests.packages.client.harness import url
from tests.packages.work.harness import list_children

PROGRAM = """
from raftd.tasks import App

async def handle(job):
    job.json

async def empty(number: int) -> None:
    pass

one, many, recorded = App("one"), App("many"), App("recorded", history=True)
one.task(empty), many.task(empty), recorded.task(empty)
for number in range(299):
    many.task(name=f"other{number}")(empty)
"""
#: The tube and the argument of each worker. The first is the baseline.
WORKERS = {
    "plain handler": ("plain", "plain=program:handle"),
    "plain, same policy": ("kept", "kept=program:handle"),
    "1 task": ("one.empty", "program:one"),
    "1 task, history": ("recorded.empty", "program:recorded"),
    "300 tasks": ("many.empty", "program:many"),
}


def measure_cpu_s(pid: int) -> float:
    """Return the CPU time of a process and its children."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    own_s = (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")
    return own_s + sum(map(measure_cpu_s, list_children(pid)))


def measure(queue: Client, tube: str, jobs: int, worker: int, nodes: list[int]) -> list[float]:
    """Return the jobs per second, and the CPU time per job of the worker and of all nodes in µs."""

    def read_clocks() -> list[float]:
        return [time.perf_counter(), measure_cpu_s(worker), sum(map(measure_cpu_s, nodes))]

    queue.pause(tube)
    for _ in range(jobs // 1_000):
        queue.put_many(tube, json=[{"number": 7}] * 1_000)
    target, before = queue.stats(tube).deletes + jobs, read_clocks()
    queue.resume(tube)
    wait_for(lambda: queue.stats(tube).deletes == target, 600, "the jobs")
    seconds, *cpu_s = (end - start for start, end in zip(before, read_clocks(), strict=True))
    return [jobs / seconds, *(each * 1e6 / jobs for each in cpu_s)]


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--jobs", type=lambda text: int(text) // 1_000 * 1_000, default=20_000)
    parser.add_argument("--sync", action="store_true", help="use ordinary functions")
    options = parser.parse_args()
    exit_on_signals()
    with ExitStack() as stack:
        directory = Path(stack.enter_context(TemporaryDirectory()))
        (directory / "program.py").write_text(PROGRAM.replace("async ", "", options.sync * 2))
        (cluster := stack.enter_context(LocalCluster(directory, 3))).leader()
        nodes = [node.process.pid for node in cluster.running.values()]
        queue = stack.enter_context(Client(url(cluster)))
        queue.set_policy("kept", {"max_attempts": 10, "retain_s": 3600})
        pids, rounds = {}, {name: [] for name in WORKERS}
        for name, (tube, argument) in WORKERS.items():
            command = [sys.executable, "-m", "raftd", "work", argument, "--url", url(cluster)]
            place = {"cwd": directory, "stderr": subprocess.DEVNULL, "start_new_session": True}
            stack.callback(kill, worker := subprocess.Popen(command, **place))
            wait_for(lambda tube=tube: (stats := queue.stats(tube)) and stats.watching, 60, name)
            pids[name] = worker.pid
            measure(queue, tube, 3_000, worker.pid, nodes)  # warm up
        for number in range(options.rounds):
            for name in list(WORKERS)[:: -1 if number % 2 else 1]:
                rounds[name].append(
                    measure(queue, WORKERS[name][0], options.jobs, pids[name], nodes)
                )
            print(f"round {number + 1}:", *(f"{each[-1][0]:,.0f}" for each in rounds.values()))
    print(f"{'':20}{'jobs/s':>8}{'ratio':>7}{'range':>11}{'worker µs':>11}{'nodes µs':>10}")
    for name, values in rounds.items():
        ratios = [
            own[0] / base[0] for own, base in zip(values, rounds["plain handler"], strict=True)
        ]
        rate, worker_us, nodes_us = map(median, zip(*values, strict=True))
        spread = f"{min(ratios):.2f}–{max(ratios):.2f}"
        print(f"{name:20}{rate:8,.0f}{median(ratios):7.2f}{spread:>11}", end="")
        print(f"{worker_us:11.0f}{nodes_us:10.0f}")


if __name__ == "__main__":
    main()
