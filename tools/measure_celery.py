"""Compare brokers of Celery: `python -m tools.measure_celery [BROKER ...]`.

With `--results [BROKER ...]`, measure results, groups, chords and batches in alternating rounds.
With `--slow-disk MS` as the first option, each fsync of the brokers takes MS milliseconds longer.

Requires Celery 5.7, redis-server, rabbitmq-server and `pip install redis`.
"""

import gc
import os
import signal
import sys
import time
from collections import defaultdict
from contextlib import ExitStack, contextmanager, nullcontext
from functools import partial
from itertools import product
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

import pytest
from celery import Celery, chord, group
from kombu import Exchange, Queue
from kombu.exceptions import OperationalError

from raftd.celery import configure
from raftd.cli.security.roles import find_default_tubes, find_grants
from raftd.lab.bench.servers.processes import ProcessGroup, cpu_time_s
from raftd.lab.bench.servers.rabbitmq import RabbitmqServer
from raftd.lab.bench.servers.raftd import RaftdServer
from raftd.lab.bench.servers.slow_disk import delay_syncs
from raftd.lab.secure_cluster import CLIENT_USER, SecureCluster
from raftd.protocol.connection.admin import AdminConnection
from raftd.protocol.connection.credentials import CredentialFiles
from raftd.protocol.schema import users
from raftd.protocol.schema.replies import AccessChanged
from raftd.protocol.wire.client import ChangeAccessRequest
from raftd.testing.local_cluster import free_ports, wait_for

TASKS, ROUNDS, DELAYED, DELAY_S, WAIT_S = 1_000, 3, 100, 2, 240
RESULT_ROUNDS, MEMBERS, PROCESSES = 5, 500, 8
IDLE_QUEUE = f"{CLIENT_USER}.idle"
#: Functions that combine a generator of tasks and a callback.
FORMS = {
    "chord of a list": lambda tasks, callback: chord(list(tasks), callback),
    "chord of a generator": chord,
    "group": lambda tasks, callback: group(tasks),
}


def record(due_s):
    with open("done", "a") as file:
        file.write(f"{time.time() - due_s}\n")


def echo(value):
    return value


def sleep():
    started_s = time.monotonic()
    time.sleep(0.1)  # the work of the measured task
    return started_s, time.monotonic()


def create_app(url):
    """Return an application with the settings of `configure`, whichever broker it uses."""
    app = Celery()
    configure(app, namespace=CLIENT_USER)
    app.conf.update(broker_url=url, result_backend=None if url.startswith("amqp") else url)
    app.task(sleep, name="sleep", shared=False)
    app.task(echo, name="echo", shared=False)
    if url.startswith("amqp"):
        # With quorum queues, Celery needs a topic exchange for delays.
        quorum = {"x-queue-type": "quorum"}
        queue = Queue(CLIENT_USER, Exchange("tasks", "topic"), CLIENT_USER, queue_arguments=quorum)
        app.conf.update(task_queues=[queue], broker_transport_options={"confirm_publish": True})
    return app, app.task(record, name="record", shared=False, ignore_result=True)


@contextmanager
def run_raftd(directory):
    """Yield the URL, the process ids, and a function that restarts killed processes."""
    with RaftdServer(directory) as server:
        yield server.url, server.processes(), server.restart


@contextmanager
def run_secure_raftd(directory):
    """Run nodes with TLS, and with a user who has the role `celery`."""
    grants = find_grants("celery", CLIENT_USER, find_default_tubes("celery", CLIENT_USER))
    grants.append(users.Grant(users.Right.OPERATE, users.ALL_TUBES))  # required of the first user
    changes = [users.AddUser(CLIENT_USER), *(users.AddGrant(CLIENT_USER, each) for each in grants)]

    def add_user():
        with AdminConnection(server.addresses[0], WAIT_S, server.tls, CredentialFiles()) as admin:
            answer = admin.send_request(ChangeAccessRequest(1, changes))
        return isinstance(answer.reply, AccessChanged)

    with RaftdServer(directory, protocol="raftd", create_cluster=SecureCluster) as server:
        wait_for(add_user, description="the first user")
        yield server.url, server.processes(), server.restart


@contextmanager
def run_redis(directory, options=""):
    (port,) = free_ports(1)
    command = f"redis-server --bind 127.0.0.1 --port {port} {options}".split()
    with ProcessGroup("Redis", directory) as server:
        server.start(*command)
        yield f"redis://127.0.0.1:{port}", [server.running[0].pid], server.restart


@contextmanager
def run_rabbitmq(directory):
    with RabbitmqServer(directory) as server:
        yield f"amqp://127.0.0.1:{server.addresses[0][1]}", server.processes(), server.restart


BROKERS = {
    "raftd": run_secure_raftd,
    "redis": run_redis,
    "redis-fsync": partial(run_redis, options="--appendonly yes --appendfsync always"),
    "rabbitmq": run_rabbitmq,
}


@contextmanager
def run_worker(url, processes=2):
    """Yield the process id, and a function that waits for a number of recorded times."""
    command = [sys.executable, "-m", "tools.measure_celery", "--worker", url, str(processes)]
    environment = {"PYTHONPATH": os.pathsep.join(sys.path)}
    with TemporaryDirectory() as directory:
        done = Path(directory, "done")
        done.touch()

        def wait(count):
            wait_for(lambda: worker.check() or done.read_text().count("\n") >= count, WAIT_S)
            return [float(line) for line in done.read_text().split()]

        with ProcessGroup("worker", done.parent) as worker:
            worker.start(*command, env=os.environ | environment)
            yield worker.running[0].pid, wait
            worker.running[0].terminate()
            worker.running[0].wait(WAIT_S)


class Trials:
    """The measurements of `--results` for one system. Each returns figures by title and unit."""

    def __init__(self, app, broker_pids, worker_pid):
        self.app, self.echo = app, app.tasks["echo"]
        self._pids = {"broker": broker_pids, "worker": [worker_pid]}

    def _read_cpu_s(self):
        times = {name: sum(map(cpu_time_s, pids)) for name, pids in self._pids.items()}
        return times | {"sender": time.process_time()}

    def measure_latency(self):
        times = []
        for number in range(DELAYED):
            started_s = time.monotonic()
            assert self.echo.delay(number).get(WAIT_S) == number
            times.append(time.monotonic() - started_s)
        return {("from delay() to the result", "ms"): 1000 * median(times)}

    def measure_form(self, form, size=MEMBERS):
        before_s, started_s = self._read_cpu_s(), time.monotonic()
        result = FORMS[form]((self.echo.s(number) for number in range(size)), self.echo.s()).delay()
        sent_s = time.monotonic()
        assert result.get(WAIT_S) == list(range(size))
        figures = {
            (f"{form}: sending", "ms"): 1000 * (sent_s - started_s),
            (f"{form}: until all results", "ms"): 1000 * (time.monotonic() - started_s),
        }
        for name, cpu_s in self._read_cpu_s().items():
            figures[f"{form}: CPU time of the {name}", "ms per task"] = (
                1000 * (cpu_s - before_s[name]) / size
            )
        return figures

    def measure_loop(self):
        """Send tasks to a queue without workers."""
        rates, task = [], self.app.tasks["record"]
        with self.app.producer_or_acquire() as producer:
            for block in (nullcontext, producer.batch):
                started_s = time.monotonic()
                with block():
                    for _ in range(TASKS):
                        task.apply_async([0], producer=producer, queue=IDLE_QUEUE)
                rates.append(TASKS / (time.monotonic() - started_s))
                assert producer.channel.queue_purge(IDLE_QUEUE) == TASKS
        return {
            ("loop", "per second"): rates[0],
            ("loop in producer.batch()", "per second"): rates[1],
            ("gain of producer.batch()", "%"): 100 * rates[1] / rates[0],
        }

    def measure_backlog(self):
        spans = group([self.app.tasks["sleep"].s()] * (30 * PROCESSES)).delay().get(WAIT_S)
        # Skip the first tasks, which run while the others are being sent.
        starts = sorted(start_s for start_s, _ in spans)
        first_s, last_s = starts[len(starts) // 3], starts[-1]
        busy_s = sum(max(0, min(end_s, last_s) - max(start_s, first_s)) for start_s, end_s in spans)
        return {("handlers are busy", "%"): 100 * busy_s / PROCESSES / (last_s - first_s)}


def print_rounds(rounds, unit):
    """Print the median and range of each name's values, and their ratio to the last name's."""
    reference = median([*rounds.values()][-1])
    for name, values in rounds.items():
        middle, spread = median(values), f"{min(values):.1f} to {max(values):.1f}"
        print(f"  {name}: {middle:.1f} {unit} ({spread}), ratio {middle / reference:.2f}")


def compare_results(names):
    systems, rounds = {}, defaultdict(lambda: {name: [] for name in names})
    steps = [partial(Trials.measure_form, form=form) for form in FORMS]
    steps += [Trials.measure_loop, Trials.measure_backlog, Trials.measure_latency]
    with ExitStack() as stack:
        for name in names:
            directory = Path(stack.enter_context(TemporaryDirectory()))
            url, pids, _ = stack.enter_context(BROKERS[name](directory))
            worker_pid, _ = stack.enter_context(run_worker(url, PROCESSES))
            app = stack.enter_context(create_app(url)[0])
            app.connection().ensure_connection(timeout=WAIT_S).release()
            systems[name] = Trials(app, pids, worker_pid)
            systems[name].measure_form("chord of a list", size=10 * PROCESSES)  # warm up
        for number, step in product(range(RESULT_ROUNDS), steps):
            for name in names[:: -1 if number % 2 else 1]:
                systems[name].app.set_current()
                for key, value in step(systems[name]).items():
                    rounds[key][name].append(value)
                gc.collect()  # a result contacts Redis when it is freed
    print(f"median and range of {RESULT_ROUNDS} rounds; load {os.getloadavg()[0]:.1f}")
    for (title, unit), values in rounds.items():
        print(title)
        print_rounds(values, unit)


def measure(url, pids, restart):
    app, task = create_app(url)

    def send():
        started_s = time.monotonic()
        for _ in range(TASKS):
            task.delay(0)
        return round(TASKS / (time.monotonic() - started_s))

    app.connection().ensure_connection(timeout=WAIT_S).release()
    for number in range(1, ROUNDS + 1):
        rate = send()
        with run_worker(url) as (_, wait):
            times = wait(TASKS)
            print(f"  per second: {rate} sent, {TASKS / (max(times) - min(times)):.0f} run")
            if number == ROUNDS:
                for _ in range(DELAYED):
                    task.apply_async([time.time() + DELAY_S], countdown=DELAY_S)
                    time.sleep(0.03)
                late = [1000 * late_s for late_s in wait(TASKS + DELAYED)[TASKS:]]
                print(f"  late by {min(late):.0f} to {max(late):.0f} ms, median {median(late):.0f}")
    send()
    for pid in pids:
        # Kill the whole process group, because RabbitMQ runs under a wrapper script.
        os.kill(-pid if os.getpgid(pid) == pid else pid, signal.SIGKILL)
    time.sleep(3)
    with pytest.raises(OperationalError), app.connection() as connection:
        connection.ensure_connection(max_retries=0)
    restart()
    with app.connection().ensure_connection(timeout=WAIT_S) as connection:
        time.sleep(20 if url.startswith("amqp") else 0)  # queues recover after the port is open
        kept = app.amqp.queues[CLIENT_USER](connection).queue_declare().message_count
    print(f"  lost after SIGKILL: {TASKS - kept} of {TASKS}; load {os.getloadavg()[0]:.1f}")


if __name__ == "__main__":
    if sys.argv[1:2] == ["--slow-disk"]:
        delay_syncs(float(sys.argv[2]) / 1000)
        del sys.argv[1:3]
    if sys.argv[1:2] == ["--worker"]:
        options = [f"--concurrency={sys.argv[3]}", "--without-mingle", "--without-gossip"]
        create_app(sys.argv[2])[0].worker_main(["worker", *options])
    elif sys.argv[1:2] == ["--results"]:
        compare_results(sys.argv[2:] or ["raftd", "redis"])
    else:
        for name in sys.argv[1:] or BROKERS:
            print(name)
            with TemporaryDirectory() as directory, BROKERS[name](Path(directory)) as broker:
                measure(*broker)
