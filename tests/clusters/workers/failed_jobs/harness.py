"""The run of one cell: a worker, and a tube with bad jobs between healthy ones."""

import os
import re
import signal
import subprocess
import threading
import time
from collections import Counter
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path
from typing import NamedTuple

from redis import ConnectionError as RedisError
from redis import Redis

from raftd.client import Client
from raftd.common.errors import LocalError
from raftd.protocol.connection.admin import AdminConnection
from raftd.protocol.wire import client as w
from raftd.testing.local_cluster import LocalCluster, free_ports, wait_for
from tests.clusters.frameworks.harness import kill
from tests.packages.client.harness import url
from tests.protocols.languages.harness import HTTP_WORKER
from tests.support import forks

WAIT_S = 120
#: Seconds for which a blocked queue must stay blocked. Celery can delay an acknowledgement by two.
_BLOCKED_S = 3
_POLL_S = 0.25
#: Number of lines of the log that a failure shows, and seconds for processes to print their stacks.
_LOG_LINES = 40
_STACKS_S = 2
#: A copy for the threads of the cells, because pytest changes the environment for each test.
_ENVIRONMENT = dict(os.environ)
_PACKAGE = "tests.clusters.workers.failed_jobs.programs"
_PROGRAMS = Path(__file__).parent / "programs"
_HEALTHY = ("before", "behind", "last")
#: The events of a job whose attempt has failed, or that is set aside.
_FAILURES = {"failed", "given-back", "timed-out", "buried", "dead"}


class Worker(NamedTuple):
    application: str  # the module in `programs` that sends its jobs
    command: str  # the arguments of `python -m`, or "node"
    imports: str  # the modules that its fork server imports


_WORK = "raftd.cli.main raftd.work.worker raftd.work.commands.runner raftd.work.supervisor"
_LOOPS = "raftd.client.asynchronous raftd.client.deferred raftd.work twisted.internet.epollreactor"
_CELERY = (
    "celery.bin.celery celery.apps.worker celery.worker.consumer celery.worker.strategy "
    "celery.worker.components celery.app.amqp celery.app.control celery.concurrency.prefork "
    "celery.events.state cffi.cparser"
)
_CELERY_ON_RAFTD = f"{_CELERY} raftd.kombu raftd.celery.backend raftd.celery.remote_control"
_CELERY_ON_REDIS = f"{_CELERY} kombu.transport.redis celery.backends.redis"


def _work(arguments):
    return Worker("handlers", f"raftd work --tube {{tube}} {arguments}", _WORK)


def _celery(pool, imports):
    options = f"--pool={pool} --concurrency=1 --without-mingle --without-gossip"
    command = f"celery -A {_PACKAGE}.celery_app worker {options}"
    return Worker("celery_app", command, f"gevent {imports}" if pool == "gevent" else imports)


POOLS = ("prefork", "solo", "threads", "gevent")
WORKERS = {
    "work-threads": _work(f"{_PACKAGE}.handlers:handle"),
    "work-asyncio": _work(f"{_PACKAGE}.handlers:handle_async --concurrency 1"),
    "work-command": _work("--exec {programs}/command.sh"),
    **{
        f"loop-{client}": Worker("loops", f"{_PACKAGE}.loops {client}", _LOOPS)
        for client in ("blocking", "asyncio", "twisted")
    },
    **{f"celery-{pool}": _celery(pool, _CELERY_ON_RAFTD) for pool in POOLS},
    **{f"redis-{pool}": _celery(pool, _CELERY_ON_REDIS) for pool in POOLS},
    "dramatiq": Worker(
        "dramatiq_app",
        f"dramatiq {_PACKAGE}.dramatiq_app --processes 1 --threads 1",
        "dramatiq.cli raftd.dramatiq",
    ),
    "taskiq": Worker(
        "taskiq_app",
        f"taskiq worker {_PACKAGE}.taskiq_app:broker --workers 1 --max-async-tasks 1",
        "taskiq.cli.worker.cmd raftd.taskiq",
    ),
    "django": Worker(
        "django_app",
        f"django raftd_worker --settings {_PACKAGE}.django_settings",
        f"{_WORK} django.db.migrations django.test",
    ),
    "node": Worker("node_app", "node", _WORK),
}


class Servers:
    """The node, the Redis server and the fork servers that all cells share."""

    def __init__(self, directory, stack):
        self.directory, self._stack = directory, stack
        self.cluster = stack.enter_context(LocalCluster(directory, 1, session_timeout_ms=1_000))
        self.cluster.leader()
        self.queue = stack.enter_context(Client(url(self.cluster)))
        self._fork_servers, self._lock = {}, threading.Lock()
        (port,) = free_ports(1)
        command = ["redis-server", "--bind", "127.0.0.1", "--port", str(port), "--save", ""]
        options = {"cwd": directory, "stdout": subprocess.DEVNULL, "start_new_session": True}
        stack.callback(kill, subprocess.Popen(command, **options))
        self.redis_url = f"redis://127.0.0.1:{port}"
        self.redis = stack.enter_context(closing(Redis.from_url(self.redis_url)))
        wait_for(self._ping_redis, WAIT_S, "Redis")

    def _ping_redis(self):
        with suppress(RedisError):
            return self.redis.ping()

    def find_fork_server(self, imports):
        with self._lock:
            if imports not in self._fork_servers:
                server = forks.start_server("-m", _PACKAGE, *imports.split())
                self._fork_servers[imports] = self._stack.enter_context(server)
            return self._fork_servers[imports]


class Cell:
    """A worker that is restarted when it exits, as by systemd, and its jobs on raftd."""

    def __init__(self, servers, worker, ending):
        self._servers, self._queue = servers, servers.queue
        self._worker, self._ending = WORKERS[worker], ending
        self._tube = f"{worker}.{ending}"
        self._directory = servers.directory / self._tube
        # Two bad jobs can take turns, and so block a tube although each of them waits.
        self._bad_count = 1 if ending == "hang" else 2
        self._processes = []
        self._has_exited, self._observed = False, ""
        self._url = url(servers.cluster)

    def run(self, expected):
        """Run the jobs until their fate is `expected`. Raises AssertionError."""
        self._directory.mkdir()
        (self._directory / "started").touch()
        with ExitStack() as stack:
            self._log = stack.enter_context((self._directory / "log").open("a"))
            stack.callback(lambda: [kill(process) for process in self._processes])
            stack.enter_context(self._explain_failure())
            self._send(_HEALTHY[0], *[self._ending] * self._bad_count, *_HEALTHY[1:])
            self._processes.append(self._start_worker())
            if expected == "running":  # nothing interrupts the job, so it keeps its worker
                self._wait(lambda: self._count_starts()[self._ending])
                self._processes.append(self._start_worker())
            self._wait(lambda: self._observe() == expected)
            if expected.endswith("#"):
                self._wait(lambda: self._observe() != expected, _BLOCKED_S)
            assert self._observed == expected, f"{self._observed}; see {self._directory}"
            self._check_healthy_jobs()

    @contextmanager
    def _explain_failure(self):
        """Add the end of the log and the stacks of the Python processes to an exception."""
        try:
            yield
        except Exception as error:
            with (self._directory / "log").open(errors="replace") as log:
                error.add_note(f"End of the log:\n{''.join(log.readlines()[-_LOG_LINES:])}")
                for process in self._processes:
                    with suppress(ProcessLookupError):
                        os.killpg(process.pid, signal.SIGRTMIN)
                    time.sleep(_STACKS_S)  # the processes do not report the end of their output
                    error.add_note(f"Stacks of process group {process.pid}:\n{log.read()}")
            raise

    def _wait(self, condition, timeout_s=WAIT_S):
        def poll():
            for index, process in enumerate(self._processes):
                if process.poll() is not None:
                    kill(process)  # its child processes
                    self._has_exited, self._processes[index] = True, self._start_worker()
            return condition()

        with suppress(LocalError):  # the caller reports the last observed state
            wait_for(poll, timeout_s, interval_s=_POLL_S)

    def _observe(self):
        """Return the state of the cell, in the notation of the table."""
        is_blocked = not self._have_healthy_jobs_finished()
        fates = "/".join(sorted(self._find_fates()))
        self._observed = fates + "!" * self._has_exited + "#" * is_blocked
        return self._observed

    def _count_starts(self):
        return Counter((self._directory / "started").read_text().split())

    # -- processes ------------------------------------------------------------------------------

    @property
    def _environment(self):
        return _ENVIRONMENT | {
            "TUBE": self._tube,
            "BROKER_URL": self._url,
            "RAFTD_URL": url(self._servers.cluster),
            "RAFTD_HTTP": "http://{}:{}".format(*self._servers.cluster.address(1, "http")),
        }

    def _fork(self, *arguments):
        server = self._servers.find_fork_server(self._worker.imports)
        with open(os.devnull) as nothing:
            files = nothing, self._log, self._log
            return forks.ForkedProcess(arguments, files, self._directory, self._environment, server)

    def _start_worker(self):
        if self._worker.command != "node":
            words = self._worker.command.split()
            return self._fork(*(word.format(tube=self._tube, programs=_PROGRAMS) for word in words))
        handler = (_PROGRAMS / "handle.mjs").read_text()
        source = re.sub(r"(?ms)^async function handle.*?^}", "", HTTP_WORKER)
        return subprocess.Popen(
            [
                "node",
                "--input-type=module",
                "-e",
                handler + source.replace("shop.orders", self._tube),
            ],
            cwd=self._directory,
            env=self._environment,
            stdout=self._log,
            stderr=self._log,
            start_new_session=True,
        )

    def _send(self, *names):
        sender = self._fork(f"{_PACKAGE}.sender", f"{_PACKAGE}.{self._worker.application}", *names)
        self._processes.append(sender)
        assert sender.wait(WAIT_S) == 0, f"the sender has failed; see {self._directory}"
        self._processes.remove(sender)
        self._jobs_sent()

    # -- the state of the broker ----------------------------------------------------------------

    def _jobs_sent(self):
        ids = sorted(job.id for job in self._queue.find(self._tube))
        self._bad = ids[1 : 1 + self._bad_count]
        self._healthy = [id for id in ids if id not in self._bad]
        assert len(self._healthy) == len(_HEALTHY)

    def _have_healthy_jobs_finished(self):
        return not any(self._queue.peek(id) for id in reversed(self._healthy))

    def _find_fates(self):
        jobs = list(self._queue.find(self._tube))
        kept = [job for job in jobs if job.id in self._bad]
        if len(kept) == self._bad_count:
            return set(map(_describe, kept))
        if kept:
            return {"partly deleted"}
        is_counted = sum(error.count for error in self._queue.errors(self._tube)) >= len(self._bad)
        if sum(job.id not in self._healthy for job in jobs) >= self._bad_count:
            return {"retried" if is_counted else "resent"}
        return {"acked" if is_counted else "done"}

    def _check_healthy_jobs(self):
        starts = self._count_starts()
        assert [starts[name] for name in _HEALTHY] == [1] * len(_HEALTHY), starts
        assert not {error.job for error in self._queue.errors(self._tube)} & set(self._healthy)
        with AdminConnection(self._servers.cluster.address(1, "client"), WAIT_S) as connection:
            for id in self._healthy:
                history = connection.send_request(w.JobEventsRequest(0, id)).reply
                events = [event.what for event in history.events]
                assert events[-1] == "deleted", events
                assert not _FAILURES & set(events), events


def _describe(job):
    """Return the fate of a job that is still in its tube."""
    if job.state == "buried":
        return "buried" if job.error else "buried without an error"
    if job.attempts:
        return "failed" if job.error else "failed without an error"
    if job.releases:
        return "released"
    return "running" if job.running_for is not None else "waiting"


class RedisCell(Cell):
    """A cell whose broker is Redis, which counts no failures."""

    def __init__(self, servers, worker, ending):
        super().__init__(servers, worker, ending)
        self._url = servers.redis_url

    def _jobs_sent(self):
        assert self._count_messages() == (len(_HEALTHY) + self._bad_count, 0)

    def _count_messages(self):
        """Return the number of queued and of unacknowledged messages."""
        queued, held = self._servers.redis.pipeline().llen(self._tube).hvals("unacked").execute()
        return queued, sum(f'"{self._tube}"'.encode() in message for message in held)

    def _have_healthy_jobs_finished(self):
        return self._count_starts().keys() >= set(_HEALTHY)

    def _find_fates(self):
        queued, held = self._count_messages()
        if self._count_starts()[self._ending] > self._bad_count:
            return {"looping"}
        if held and held == self._count_starts()[self._ending]:
            return {"running" if self._ending == "hang" else "hidden"}
        return {f"{queued} queued and {held} held" if queued or held else "deleted"}

    def _check_healthy_jobs(self):
        assert max(self._count_starts()[name] for name in _HEALTHY) == 1
