"""`raftd bench worker`: the throughput of one Python worker whose jobs do nothing."""

import time
from pathlib import Path
from statistics import median

from rich import box
from rich.console import Console
from rich.table import Table

from raftd.client.blocking import Client
from raftd.common.errors import LocalError
from raftd.lab.bench.host import show_python
from raftd.lab.bench.servers.raftd import RaftdServer

_BODY = b"x" * 200
_JOBS_PER_PUT = 1_000
#: A round ends after this many seconds, even if jobs remain.
_MAX_ROUND_S = 3.0


def measure(url: str, tube: str, jobs: int, prefetch: int, wait: bool) -> tuple[float, float]:
    """Fill a new tube and consume its jobs. Raises LocalError if a delete did not take effect.

    Return the jobs per second, and the worker's CPU time per job in µs.
    """
    with Client(url) as producer:
        # Put one extra job so that the tube and its statistics are not removed.
        for remaining in range(jobs + 1, 0, -_JOBS_PER_PUT):
            producer.put_many(tube, [_BODY] * min(remaining, _JOBS_PER_PUT))
        done = 0
        started_s, started_cpu_s = time.perf_counter(), time.process_time()
        with Client(url) as worker:  # closing waits for the outstanding deletes
            for job in worker.jobs(tube, prefetch=prefetch):
                job.delete(wait=wait)
                done += 1
                if done == jobs or time.perf_counter() - started_s > _MAX_ROUND_S:
                    break
        seconds, cpu_s = time.perf_counter() - started_s, time.process_time() - started_cpu_s
        stats = producer.stats(tube)
        deletes = stats.deletes if stats else 0
        if deletes != done:
            raise LocalError(f"the cluster counted {deletes:,} deletes, but expected {done:,}")
    return done / seconds, cpu_s * 1e6 / done


def run(jobs: int, prefetch: int, rounds: int, data: Path | None, console: Console) -> None:
    """Measure deletes with and without `wait`, and print the medians. Raises LocalError."""
    show_python(console)
    results: dict[bool, list[tuple[float, float]]] = {False: [], True: []}
    with RaftdServer(data) as server, console.status("measuring"):
        for number in range(rounds):
            for wait, values in results.items():
                values.append(measure(server.url, f"bench-{number}-{wait}", jobs, prefetch, wait))
    caption = f"{len(_BODY)}-byte jobs, prefetch {prefetch}, three nodes, medians."
    table = Table("worker", caption=caption, box=box.SIMPLE)
    for heading in ("jobs/s", "worker CPU µs per job"):
        table.add_column(heading, justify="right")
    for wait, values in results.items():
        rate, cpu_us = map(median, zip(*values, strict=True))
        table.add_row(f"job.delete(wait={wait})", f"{rate:,.0f}", f"{cpu_us:.1f}")
    console.print(table)
