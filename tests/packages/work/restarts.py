"""Restart busy workers gracefully, and count the jobs that run twice or never.

python -m tests.packages.work.restarts COUNT [POOL]...
"""

import os
import signal
import subprocess
import sys
from collections import Counter
from contextlib import suppress
from itertools import count
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from typing import NamedTuple

from raftd.client import Client
from raftd.testing.local_cluster import LocalCluster, wait_for
from tests.packages.client.harness import url
from tests.packages.work.django_project import WORKER, DjangoProject

HANDLERS = """
import asyncio, time

def note(job):
    with open("notes", "a") as notes:
        notes.write(job.text.split()[0] + "\\n")
    return float(job.text.split()[1])

def work(job):
    time.sleep(note(job))  # keeps the worker busy
    return "result"

async def work_async(job):
    await asyncio.sleep(note(job))
    return "result"
"""
WORK = [sys.executable, "-m", "raftd", "work"]
#: The command of each kind of worker. All serve the tube `default`.
POOLS = {
    "threads": [*WORK, "handlers:work"],
    "asyncio": [*WORK, "handlers:work_async"],
    "mixed": [*WORK, "default=handlers:work_async", "other=handlers:work"],
    "exec": [*WORK, "--exec", "sh -c 'read name time; echo $name >>notes; sleep $time'"],
    "processes": [*WORK, "handlers:work", "--processes", "2"],
    "recycling": [*WORK, "handlers:work", "--processes", "2", "--max-jobs", "7"],
    "django": WORKER,
    "django-processes": [*WORKER, "--processes", "2"],
}
#: Number of ready jobs that keeps a worker busy until it is stopped.
BACKLOG = 200
TIMEOUT_S = 60


class Figures(NamedTuple):
    jobs: int
    repeated: int
    lost: int
    #: Number of workers that have exited with a status other than 0.
    failed_exits: int


def restart_workers(pool: str, restarts: int, directory: Path, address: str) -> Figures:
    """Run `restarts` workers in turn, and then one for the remaining jobs."""
    (directory / "handlers.py").write_text(HANDLERS)
    (notes := directory / "notes").touch()
    project = DjangoProject(directory, address, "default")
    command = [*POOLS[pool], "--concurrency", "4", "--prefetch", "8"]
    random, names, failed_exits = Random(), count(), 0

    def read_runs() -> list[int]:
        return [int(name) for name in notes.read_text().split()]

    with Client(address) as queue, open(directory / "worker.log", "ab") as log:
        queue.set_policy("default", {"retain_s": 60})
        for number in range(restarts):
            stats = queue.stats("default")
            if stats is None or stats.ready < BACKLOG:
                jobs = [(next(names), random.choice([0, 0.005, 0.03])) for _ in range(BACKLOG)]
                if pool.startswith("django"):
                    project.enqueue(*(f"note({name}) or time.sleep({s})" for name, s in jobs))
                else:
                    queue.put_many("default", [f"{name} {s}\n" for name, s in jobs])
            target = len(read_runs()) + random.randint(1, 40)
            worker = subprocess.Popen(command, stderr=log, start_new_session=True, **project.popen)
            try:
                wait_for(lambda target=target: len(read_runs()) >= target, TIMEOUT_S, "jobs run")
                # Docker signals the supervisor, and systemd all processes.
                os.kill(worker.pid if number % 2 else -worker.pid, signal.SIGTERM)
                failed_exits += worker.wait(TIMEOUT_S) != 0
            finally:
                with suppress(ProcessLookupError):
                    os.killpg(worker.pid, signal.SIGKILL)
        # A job that was not released properly becomes ready when its session expires.
        wait_for(lambda: not queue.stats("default").reserved, TIMEOUT_S, "no job is reserved")
        queue.kick("default", BACKLOG, "delayed")
        project.run([*command, "--burst", "--concurrency", "8"])
    runs, total = Counter(read_runs()), next(names)
    return Figures(total, runs.total() - len(runs), total - len(runs), failed_exits)


def main(restarts: int, pools: list[str]) -> int:
    status = 0
    for pool in pools or POOLS:
        with TemporaryDirectory() as name, LocalCluster(Path(name), 1) as cluster:
            cluster.leader()
            figures = restart_workers(pool, restarts, Path(name), url(cluster))
            print(f"{pool}: {restarts} restarts, {figures}", flush=True)
            if any(figures[1:]):
                status = 1
                lines = (Path(name) / "worker.log").read_text().splitlines(keepends=True)
                sys.stderr.writelines(line for line in lines if ": done, " not in line)
    return status


if __name__ == "__main__":
    sys.exit(main(int(sys.argv[1]), sys.argv[2:]))
