"""Compare brokers of Celery: `python -m tests.frameworks.measure [BROKER ...]`.

With `--results [BROKER ...]`, measure only results and chords, in alternating rounds.

Requires redis-server, rabbitmq-server and `pip install redis`.
"""

from __future__ import annotations

import gc
import os
import signal
import sys
import time
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

import pytest
from celery import Celery, chord
from kombu import Exchange, Queue
from kombu.exceptions import OperationalError

from raftd.lab.bench.processes import ProcessGroup
from raftd.lab.bench.servers.rabbitmq import RabbitmqServer
from raftd.lab.bench.servers.raftd import RaftdServer
from raftd.testing.local_cluster import free_ports, wait_for

TASKS, ROUNDS, DELAYED, DELAY_S, WAIT_S = 1_000, 3, 100, 2, 240
RESULT_ROUNDS = 5


def record(due_s):
    with open("done", "a") as file:
        file.write(f"{time.time() - due_s}\n")


def echo(value):
    return value


def create_app(url):
    backend = None if url.startswith("amqp") else url
    app = Celery(broker=url, backend=backend, task_acks_late=True, worker_prefetch_multiplier=16)
    app.task(echo, name="echo", shared=False)
    if url.startswith("amqp"):
        # With quorum queues, Celery needs a topic exchange for delays.
        quorum = {"x-queue-type": "quorum"}
        queue = Queue("celery", Exchange("tasks", "topic"), "celery", queue_arguments=quorum)
        app.conf.update(task_queues=[queue], broker_transport_options={"confirm_publish": True})
    return app, app.task(record, name="record", shared=False, ignore_result=True)


@contextmanager
def run_raftd(directory):
    """Yield the URL, the process ids, and a function that restarts killed processes."""
    with RaftdServer(directory) as server:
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
    "raftd": run_raftd,
    "redis": run_redis,
    "redis-fsync": partial(run_redis, options="--appendonly yes --appendfsync always"),
    "rabbitmq": run_rabbitmq,
}


@contextmanager
def run_worker(url):
    """Yield a function that waits for a number of tasks, and returns all recorded times."""
    command = [sys.executable, "-m", "tests.frameworks.measure", "--worker", url]
    environment = {"PYTHONPATH": os.pathsep.join(sys.path)}
    with TemporaryDirectory() as directory:
        done = Path(directory, "done")
        done.touch()

        def wait(count):
            wait_for(lambda: worker.check() or done.read_text().count("\n") >= count, WAIT_S)
            return [float(line) for line in done.read_text().split()]

        with ProcessGroup("worker", done.parent) as worker:
            worker.start(*command, env=os.environ | environment)
            yield wait
            worker.running[0].terminate()
            worker.running[0].wait(WAIT_S)


def measure_results(task, size=TASKS):
    """Return the median time from sending a task to its result, and the time of a chord, in ms."""

    def time_ms(signature):
        started_s = time.monotonic()
        signature.delay().get(WAIT_S)
        return 1000 * (time.monotonic() - started_s)

    times = [time_ms(task.s(number)) for number in range(DELAYED)]
    return median(times), time_ms(chord([task.s(number) for number in range(size)], task.s()))


def print_rounds(rounds, unit):
    """Print the median and range of each name's values, and their ratio to the last name's."""
    reference = median([*rounds.values()][-1])
    for name, values in rounds.items():
        middle, spread = median(values), f"{min(values):.1f} to {max(values):.1f}"
        print(f"  {name}: {middle:.1f} {unit} ({spread}), ratio {middle / reference:.2f}")


def compare_results(names):
    tasks, rounds = {}, {name: [] for name in names}
    with ExitStack() as stack:
        for name in names:
            directory = Path(stack.enter_context(TemporaryDirectory()))
            url, _, _ = stack.enter_context(BROKERS[name](directory))
            stack.enter_context(run_worker(url))
            app = stack.enter_context(create_app(url)[0])
            app.connection().ensure_connection(timeout=WAIT_S).release()
            tasks[name] = app.tasks["echo"]
            measure_results(tasks[name], size=10)  # warm up
        for _ in range(RESULT_ROUNDS):
            for name, task in tasks.items():
                task.app.set_current()
                rounds[name].append(measure_results(task))
                gc.collect()  # a result contacts Redis when it is freed
    for index, title in enumerate(["from delay() to the result", f"chord of {TASKS} tasks"]):
        print(title)
        print_rounds({name: [times[index] for times in rounds[name]] for name in names}, "ms")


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
        with run_worker(url) as wait:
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
        kept = app.amqp.queues["celery"](connection).queue_declare().message_count
    print(f"  lost after SIGKILL: {TASKS - kept} of {TASKS}; load {os.getloadavg()[0]:.1f}")


if __name__ == "__main__":
    if sys.argv[1:2] == ["--worker"]:
        options = ["--concurrency=2", "--without-mingle", "--without-gossip"]
        create_app(sys.argv[2])[0].worker_main(["worker", *options])
    elif sys.argv[1:2] == ["--results"]:
        compare_results(sys.argv[2:] or ["raftd", "redis"])
    else:
        for name in sys.argv[1:] or BROKERS:
            print(name)
            with TemporaryDirectory() as directory, BROKERS[name](Path(directory)) as broker:
                measure(*broker)
