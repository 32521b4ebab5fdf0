"""Check that graceful restarts of busy workers run no task twice and lose none.

    python -m tests.clusters.frameworks.restarts 50 [WORKER ...]

Each worker receives SIGTERM at a random moment while its queue has a backlog.
"""

import argparse
import os
import random
import subprocess
import sys
import tempfile
import time
from collections import Counter
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

from raftd.client import Client
from raftd.client.brokers.support import shared_client
from raftd.testing.local_cluster import LocalCluster, wait_for
from tests.clusters.frameworks import applications
from tests.clusters.frameworks.applications import CREATE, TUBE
from tests.clusters.frameworks.harness import kill
from tests.packages.client.harness import url
from tests.support.paths import ROOT

#: The options of each worker, whose name starts with that of its framework.
WORKERS = {
    **{
        f"celery-{pool}{suffix}": f"--pool {pool} --concurrency 3"
        for pool in ("prefork", "threads", "gevent", "solo")
        for suffix in ("", "-early-ack")
    },
    "dramatiq": "--threads 3",
    "taskiq": "--max-async-tasks 3 --shutdown-timeout 60",
}
WAIT_S = 120
#: Number of tasks in the queue when a worker starts.
BACKLOG = 300
PREFETCH = 4


class Outcome(NamedTuple):
    """Numbers of tasks, and of the workers that had no backlog left or failed when they stopped."""

    sent: int
    repeated: int
    lost: int
    idle_stops: int
    failed_stops: int


def restart_worker(name, count, directory, backlog=BACKLOG):
    """Restart a worker `count` times, let it empty the queue, and return the outcome."""
    framework, sent = name.partition("-")[0], Counter()
    for file in ("started", "done"):
        (directory / file).touch()

    def read(file):
        return Counter((directory / file).read_text().split())

    def count_jobs():
        stats = queue.stats(TUBE)
        return stats.ready + stats.reserved + stats.delayed + stats.buried if stats else 0

    def run_worker(should_stop):
        worker = subprocess.Popen(
            [sys.executable, *applications.WORKERS[framework].split(), *WORKERS[name].split()],
            cwd=directory,
            env=environment,
            stdout=log,
            stderr=log,
            start_new_session=True,
        )
        try:
            wait_for(should_stop, WAIT_S, "the progress of the worker")
            time.sleep(random.uniform(0, 0.05))  # varies the moment of the signal
            worker.terminate()
            return worker.wait(WAIT_S)
        finally:
            kill(worker)

    with ExitStack() as stack:
        cluster = stack.enter_context(LocalCluster(directory, 1))
        cluster.leader()
        queue = stack.enter_context(Client(url(cluster)))
        stack.enter_context(shared_client(url(cluster)))  # the client of the producer
        log = stack.enter_context((directory / "worker.log").open("w"))
        environment = os.environ | {
            "PYTHONPATH": str(ROOT),
            "RAFTD_URL": url(cluster),
            "WORKER_FRAMEWORK": framework,
            "WORKER_PREFETCH": str(PREFETCH),
            "WORKER_EARLY_ACK": "1" if name.endswith("early-ack") else "",
        }
        _, send = CREATE[framework](url(cluster), PREFETCH)
        idle_stops = failed_stops = 0
        for _ in range(count):
            for _ in range(backlog - count_jobs()):
                send(task := f"brief-{len(sent)}")
                sent[task] += 1
            goal = read("done").total() + 10
            failed_stops += run_worker(lambda goal=goal: read("done").total() >= goal) != 0
            idle_stops += not count_jobs()
        run_worker(lambda: not count_jobs())
    repeated, lost = read("started") - sent, sent - read("done")
    return Outcome(len(sent), repeated.total(), lost.total(), idle_stops, failed_stops)


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("count", type=int, help="number of restarts of each worker")
    parser.add_argument("workers", nargs="*", help=f"default: {' '.join(WORKERS)}")
    arguments = parser.parse_args()
    if unknown := set(arguments.workers) - WORKERS.keys():
        parser.error(f"unknown workers: {', '.join(unknown)}")
    has_failed = False
    for name in arguments.workers or WORKERS:
        started_s = time.monotonic()
        with tempfile.TemporaryDirectory() as directory:
            outcome = restart_worker(name, arguments.count, Path(directory))
        print(f"{name}: {outcome} in {time.monotonic() - started_s:.0f} s", flush=True)
        has_failed |= any(outcome[1:])
    sys.exit(has_failed)


if __name__ == "__main__":
    main()
