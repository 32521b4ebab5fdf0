"""An application with its own user and worker, and the observations of the contract's table."""

import os
import subprocess
import sys
from collections import Counter
from contextlib import suppress
from typing import NamedTuple

from raftd.client import Client
from raftd.common.errors import LocalError
from raftd.testing.local_cluster import wait_for
from tests.clusters.frameworks.harness import WAIT_S, kill
from tests.clusters.frameworks.users import add_application

CONCURRENCY = 2
#: A copy for the threads of the applications, because pytest changes it for each test.
_ENVIRONMENT = dict(os.environ)
_PACKAGE = "tests.clusters.workers.guarantees.programs"
_TASKS = ("blocked-1", "blocked-2", "healthy", "unknown", "exception", "slow", "kill")
_BACKLOG = 6


class WorkerKind(NamedTuple):
    role: str
    module: str
    command: str  # the arguments of `python -m`


def _celery(pool):
    options = f"--pool {pool} --concurrency {CONCURRENCY} --without-mingle"
    return WorkerKind("celery", "celery_app", f"celery -A {{module}} worker {options}")


WORKERS = {
    "work": WorkerKind(
        "worker", "handlers", f"raftd work {{tube}}={{module}}:work -j {CONCURRENCY}"
    ),
    "celery-prefork": _celery("prefork"),
    "celery-threads": _celery("threads"),
    "dramatiq": WorkerKind(
        "dramatiq", "dramatiq_app", f"dramatiq {{module}} --processes 1 --threads {CONCURRENCY}"
    ),
    "taskiq": WorkerKind(
        "taskiq",
        "taskiq_app",
        f"taskiq worker {{module}}:broker --workers 1 --max-async-tasks {CONCURRENCY}",
    ),
    "django": WorkerKind(
        "django", "django_app", f"django raftd_worker --settings {{module}} -j {CONCURRENCY}"
    ),
}


class Application:
    """The application of one row. Each check waits for the `expected` text, and returns its own."""

    def __init__(self, cluster, name, stack):
        self._kind, self._tube, self._stack = WORKERS[name], name, stack
        self._module = f"{_PACKAGE}.{self._kind.module}"
        self._queue = stack.enter_context(Client(cluster.url(), timeout=WAIT_S))
        url, settings = add_application(cluster, self._kind.role, name)
        self.directory = cluster.directory / f"{name}.application"
        self.directory.mkdir()
        (self.directory / "printed.py").write_text(settings)
        self._log = stack.enter_context((self.directory / "log").open("a"))
        self._environment = _ENVIRONMENT | {"RAFTD_URL": url, "TUBE": name}
        self._bodies = self._record_bodies(cluster.url() if self._kind.role == "worker" else url)
        self._worker = None

    def _start(self, *arguments, **environment):
        process = subprocess.Popen(
            [sys.executable, *arguments],
            cwd=self.directory,
            env=self._environment | environment,
            stdout=self._log,
            stderr=self._log,
            start_new_session=True,
        )
        self._stack.callback(kill, process)
        return process

    def _record_bodies(self, url):
        """Return the message of each task, so that only one process has to import the sender."""
        program = f"from {self._module} import send\nfor name in {_TASKS}: send(name)"
        assert self._start("-c", program, RAFTD_URL=url).wait(WAIT_S) == 0, self.directory
        jobs = sorted(self._queue.find(self._tube), key=lambda job: job.id)
        self._queue.delete_many(jobs)
        return {name: job.body for name, job in zip(_TASKS, jobs, strict=True)}

    def _put(self, name, **options):
        if self._worker is None or self._worker.poll() is not None:
            command = self._kind.command.format(module=self._module, tube=self._tube)
            self._worker = self._start("-m", *command.split())
        return self._queue.put(self._tube, self._bodies[name], **options)

    def _read(self, name):
        path = self.directory / name
        return path.read_text().splitlines() if path.exists() else []

    def _count_starts(self):
        return Counter(self._read("started"))

    def _list_jobs(self):
        return list(self._queue.find(self._tube))

    def _wait_until_empty(self):
        wait_for(lambda: not self._list_jobs(), WAIT_S, f"the last job of {self._tube}")

    def _observe(self, observe, expected):
        with suppress(LocalError):  # the test reports the last observation
            wait_for(lambda: observe() == expected, WAIT_S, interval_s=0.05)
        return observe()

    # -- a worker takes only jobs that it will start soon -----------------------------------------

    def _count_waiting(self, running):
        return f"holds-{self._queue.stats(self._tube).reserved - running}"

    def check_busy(self, expected):
        for name in "blocked-1", "blocked-2":
            self._put(name)
        wait_for(lambda: self._count_starts().total() == CONCURRENCY, WAIT_S, "the first tasks")
        for _ in range(_BACKLOG):
            self._put("healthy")
        return self._observe(lambda: self._count_waiting(CONCURRENCY), expected)

    def check_stopping(self, expected):
        """Stop the worker of `check_busy`, let one of its tasks end, and put another job."""
        self._worker.terminate()
        self._observe(lambda: self._queue.stats(self._tube).watching, 0)
        (self.directory / "blocked-1").touch()
        wait_for(lambda: len(self._list_jobs()) <= 1 + _BACKLOG, WAIT_S, "the end of a task")
        self._put("healthy")
        observed = self._observe(lambda: self._count_waiting(1), expected)
        (self.directory / "blocked-2").touch()
        assert self._worker.wait(WAIT_S) == 0
        assert [job.attempts for job in self._list_jobs()] == [0] * (_BACKLOG + 1)
        return observed

    # -- a job whose function has not run is never deleted ----------------------------------------

    def _check_fault(self, fault):
        self._put("healthy")
        self._wait_until_empty()
        starts = self._count_starts()["healthy"]
        (self.directory / fault).touch()
        self._put("healthy")
        self._wait_until_empty()
        assert not (self.directory / fault).exists()
        return ["deleted", "retried"][self._count_starts()["healthy"] - starts]

    def check_setup(self, expected):
        return self._check_fault("setup")

    def check_hook(self, expected):
        return self._check_fault("hook")

    # -- each job that dies is logged once as an error --------------------------------------------

    def _check_death(self, name, expected, **options):
        def observe():
            if (job := self._queue.peek(id)) is None:
                return "deleted"
            count = len(self._read("errors")) - earlier
            return f"logged-{count}" if job.state == "buried" else job.state

        self._queue.set_policy(self._tube, {"max_attempts": 1})
        earlier, id = len(self._read("errors")), self._put(name, **options)
        self._observe(observe, expected)
        if self._worker.poll() is None:  # a second error would precede the end of the next job
            self._queue.wait(self._put("healthy"), WAIT_S)
        return observe()

    def check_unknown(self, expected):
        return self._check_death("unknown", expected)

    def check_exception(self, expected):
        return self._check_death("exception", expected)

    def check_limit(self, expected):
        return self._check_death("slow", expected, time_limit=0.5)

    def check_kill(self, expected):
        return self._check_death("kill", expected)
