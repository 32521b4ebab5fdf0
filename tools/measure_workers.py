"""Compare default workers: `python -m tools.measure_workers [ROUNDS [SECONDS]]`.

Each round fills an empty queue, starts a worker whose handler does nothing, and counts the jobs
that leave the queue while it runs. raftd has three nodes, and Redis has one that syncs each write.
Requires redis-server and `pip install redis dramatiq huey rq`.
"""

import os
import sys
import time
from contextlib import contextmanager
from importlib import import_module
from importlib.metadata import version
from pathlib import Path
from tempfile import TemporaryDirectory

from raftd.client import Client
from raftd.lab.bench.servers.processes import ProcessGroup
from raftd.lab.bench.servers.redis import RedisServer
from raftd.testing.local_cluster import wait_for
from tools.measure_celery import print_rounds, run_raftd

ROUNDS, WARM_UP_S, MEASURE_S, WAIT_S = 5, 1, 5, 60
BODY = "x" * 200
#: The handlers append a byte to a file, so that their calls can be counted.
COUNTER = """
import os
calls = os.open({calls!r}, os.O_WRONLY | os.O_APPEND | os.O_CREAT)
def nothing(body):
    os.write(calls, b".")
"""


class Raftd:
    #: `max_rate` is a number of jobs per second that the worker does not reach.
    package, max_rate, source = "raftd", 15_000, ""

    def __init__(self, url, module):
        self.command = ["raftd", "work", f"{module.__name__}:nothing", "--url", url]
        self._client = Client.shared(url)

    def fill(self, jobs):
        for _ in range(jobs // 1_000):
            self._client.put_many("default", [BODY] * 1_000)

    def count_unfinished(self):
        stats = self._client.stats("default")
        return stats.ready + stats.reserved + stats.delayed + stats.buried


class Dramatiq:
    package, max_rate = "dramatiq", 5_000
    source = """
import dramatiq
from dramatiq.brokers.redis import RedisBroker
broker = RedisBroker(url={url!r})
dramatiq.set_broker(broker)
actor = dramatiq.actor(nothing)
"""

    def __init__(self, url, module):
        self.command = ["dramatiq", module.__name__]
        self._module, self._redis = module, module.broker.client

    def fill(self, jobs):
        for _ in range(jobs):
            self._module.actor.send(BODY)

    def count_unfinished(self):
        return self._redis.hlen("dramatiq:default.msgs")


class Huey:
    """Huey removes a job before it runs, so a crash loses it."""

    package, max_rate = "huey", 5_000
    source = """
from huey import RedisHuey
huey = RedisHuey(url={url!r})
task = huey.task()(nothing)
"""

    def __init__(self, url, module):
        self.command = ["huey.bin.huey_consumer", f"{module.__name__}.huey"]
        self._module = module

    def fill(self, jobs):
        for _ in range(jobs):
            self._module.task(BODY)

    def count_unfinished(self):
        return self._module.huey.pending_count()


class Rq:
    package, max_rate = "rq", 1_000
    source = """
import redis, rq
queue = rq.Queue(connection=redis.from_url({url!r}))
"""

    def __init__(self, url, module):
        self.command = ["rq.cli", "worker", "--url", url]
        self._queue, self._function = module.queue, module.nothing
        self._jobs = 0

    def fill(self, jobs):
        self._jobs += jobs
        self._queue.enqueue_many([self._queue.prepare_data(self._function, [BODY])] * jobs)

    def count_unfinished(self):
        return self._jobs - self._queue.finished_job_registry.count


@contextmanager
def run_broker(kind, directory):
    """Yield the URL, and a function to call after filling. Until then, Redis does not sync."""
    if kind is Raftd:
        with run_raftd(directory) as (url, _, _), Client.shared(url):
            yield url, lambda: None
        return
    with RedisServer(directory) as server:
        url = "redis://{}:{}".format(*server.addresses[0])
        with import_module("redis").from_url(url) as connection:
            connection.config_set("appendfsync", "no")
            yield url, lambda: connection.config_set("appendfsync", "always")


def measure(kind, number, seconds, directory):
    """Return the jobs per second in one round."""
    name, calls = f"{kind.package}_tasks_{number}", directory / "calls"
    jobs = kind.max_rate * (WARM_UP_S + seconds)
    with run_broker(kind, directory) as (url, start_syncing):
        source = (COUNTER + kind.source).format(url=url, calls=str(calls))
        (directory / f"{name}.py").write_text(source)
        sys.path.append(str(directory))
        queue = kind(url, import_module(name))
        queue.fill(jobs)
        start_syncing()
        environment = os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)}
        with ProcessGroup(kind.package, directory) as worker:
            worker.start(sys.executable, "-m", *queue.command, env=environment)
            wait_for(lambda: worker.check() or calls.stat().st_size, WAIT_S, "the first job")
            time.sleep(WARM_UP_S)  # exclude the start of the worker
            before, started_s = queue.count_unfinished(), time.monotonic()
            time.sleep(seconds)  # the measured interval
            after, elapsed_s = queue.count_unfinished(), time.monotonic() - started_s
            worker.running[0].terminate()
            worker.running[0].wait(WAIT_S)
        finished, called = jobs - queue.count_unfinished(), calls.stat().st_size
    if not after:
        raise SystemExit(f"{kind.package} has emptied its queue; increase its max_rate")
    # Huey's worker exits at SIGTERM even if it has just removed a job.
    if not 0 <= finished - called <= (kind is Huey):
        raise SystemExit(f"{kind.package} has finished {finished} jobs with {called} calls")
    return (before - after) / elapsed_s


def main(rounds=ROUNDS, seconds=MEASURE_S):
    rates = {kind: [] for kind in (Raftd, Huey, Rq, Dramatiq)}
    for number in range(rounds):
        for kind in list(rates)[:: -1 if number % 2 else 1]:
            with TemporaryDirectory() as directory:
                rates[kind].append(measure(kind, number, seconds, Path(directory)))
    print(f"median and range of {rounds} rounds of {seconds} s; load {os.getloadavg()[0]:.1f}")
    named = {f"{kind.package} {version(kind.package)}": rates[kind] for kind in rates}
    print_rounds(named, "jobs per second")


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
