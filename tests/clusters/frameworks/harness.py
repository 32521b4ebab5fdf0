"""Control of worker processes, and simulated evictions."""

import json
import os
import signal
import subprocess
import sys
from contextlib import suppress
from unittest.mock import patch

from raftd.client import Client
from raftd.client.brokers.follow_ups import mark_broker_puts
from raftd.client.brokers.support import shared_client
from raftd.client.calls.attempts import TaskAttempt
from raftd.client.core.core import Core
from raftd.client.core.reservations import Reservation
from raftd.protocol.wire import client as w
from raftd.server.jobs.capacity.allowances import MIN_TUBE_ALLOWANCE
from raftd.testing.local_cluster import LocalCluster, wait_for
from tests.clusters.frameworks import backlog
from tests.packages.client.harness import url

WAIT_S = 60
APP = f"{backlog.__name__}:app"
#: Arguments of Python that start a worker.
WORKERS = {
    "celery": f"-m celery -A {APP} worker --concurrency 2 --queues celery,{backlog.LAST_MEMBERS}",
    "dramatiq": f"-m dramatiq {APP} --processes 1 --threads 2",
    "taskiq": f"-m taskiq worker {APP} --workers 1",
    "django": "-m django raftd_worker --settings tests.clusters.frameworks.shop.settings -j 2",
}


def start_workers(stack, cluster):
    """Start a worker for each application in `backlog.py`, and kill them when `stack` closes."""
    directory = cluster.directory
    (directory / "ran").touch()
    for name, arguments in WORKERS.items():
        own = {} if name == "django" else {"BACKLOG_FRAMEWORK": name}
        worker = subprocess.Popen(
            [sys.executable, *arguments.split()],
            cwd=directory,
            env=os.environ | {"RAFTD_URL": url(cluster), **own},
            stdout=stack.enter_context((directory / f"{name}.log").open("w")),
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )
        stack.callback(kill, worker)


def kill(worker):
    with suppress(ProcessLookupError):
        os.killpg(worker.pid, signal.SIGKILL)
    worker.wait()


class CeleryWorker:
    """A node, a worker, and an application that sends tasks."""

    def __init__(self, directory, stack, session_timeout_ms=60_000):
        import celery

        self.directory, self.stack = directory, stack
        cluster = LocalCluster(directory, 1, session_timeout_ms=session_timeout_ms)
        self.cluster = stack.enter_context(cluster)
        self.url = url(self.cluster)
        self.queue = stack.enter_context(Client(self.url))
        self.app = stack.enter_context(
            celery.Celery(broker=self.url, backend=self.url, set_as_current=False)
        )
        self.cluster.leader()
        stack.enter_context(shared_client(self.url))  # the client of the application

    def start(self, *options, **settings):
        self.process = subprocess.Popen(
            [
                *(
                    sys.executable,
                    "-m",
                    "celery",
                    "-A",
                    "tests.clusters.frameworks.pool_tasks",
                    "worker",
                ),
                *("--without-mingle", "--loglevel=info", "--concurrency=1", *options),
            ],
            cwd=self.directory,
            env=os.environ | {"RAFTD_URL": self.url, "WORKER_SETTINGS": json.dumps(settings)},
            stdout=self.stack.enter_context((self.directory / "worker.log").open("w")),
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )
        self.stack.callback(kill, self.process)

    def send(self, *arguments, **options):
        return self.app.send_task("work", arguments, **options)

    def read(self, name):
        path = self.directory / name
        return path.read_text() if path.exists() else ""

    def wait_for_text(self, name, text, count=1):
        wait_for(lambda: self.read(name).count(text) >= count, WAIT_S, f"{text!r} in {name}")

    def count_jobs(self):
        stats = self.queue.stats("celery")
        return stats.ready + stats.reserved + stats.delayed if stats else 0

    def terminate(self):
        self.process.terminate()
        wait_for((self.directory / "stopping").exists, WAIT_S, "the shutdown")


def evict_values(monkeypatch):
    """Make the clients in this process see all values of the result stores as evicted."""
    read = Core.read

    def answer(core, create_request, now_s, deadline_s, done, *arguments):
        if isinstance(create_request(0), w.UniqueRequest):
            done(w.JobFound(None, is_evicted=True))
        else:
            read(core, create_request, now_s, deadline_s, done, *arguments)

    monkeypatch.setattr(Core, "read", answer)


def suspend_expiry():
    """Return a context in which the clients in this process pass on jobs that have expired."""
    return patch.object(Reservation, "has_expired", return_value=False)


def use_up_allowance(client, tube):
    """Fill a tube whose `max_jobs` has just been set to 1. Return the ids of the new jobs."""
    with TaskAttempt().activate(), mark_broker_puts():
        return client.put_many(tube, ["filler"] * MIN_TUBE_ALLOWANCE[0], delay=3600)
