"""Control of worker processes, and simulated evictions."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from contextlib import suppress

from raftd.client.core.core import Core
from raftd.wire import client as w
from tests.client.harness import url
from tests.frameworks import backlog

APP = f"{backlog.__name__}:app"
#: Arguments of Python that start a worker.
WORKERS = {
    "celery": f"-m celery -A {APP} worker --concurrency 2 --queues celery,{backlog.LAST_MEMBERS}",
    "dramatiq": f"-m dramatiq {APP} --processes 1 --threads 2",
    "taskiq": f"-m taskiq worker {APP} --workers 1",
    "django": "-m django raftd_worker --settings tests.frameworks.shop.settings --threads 2",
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


def evict_values(monkeypatch):
    """Make the clients in this process see all values of the result stores as evicted."""
    read = Core.read

    def answer(core, create_request, now_s, deadline_s, done):
        if isinstance(create_request(0), w.UniqueRequest):
            done(w.JobFound(None, is_evicted=True))
        else:
            read(core, create_request, now_s, deadline_s, done)

    monkeypatch.setattr(Core, "read", answer)
