"""The same task in an application of each framework, for the fault tests."""

import asyncio
import os
import random
import signal
import time
from pathlib import Path

TUBE = "faults"
#: Arguments of Python that start a worker, which runs one task at a time.
WORKERS = {
    "celery": f"-m celery -A {__name__}:app worker --concurrency 1 --without-mingle",
    "dramatiq": f"-m dramatiq {__name__}:app --processes 1 --threads 1",
    "taskiq": f"-m taskiq worker {__name__}:app --workers 1 --max-async-tasks 1",
}


def work(name):
    """Record the start and the end of a task in files of the current directory.

    The task `blocked` runs until the file `unblock` exists. The task `fatal` kills the worker.
    Tasks whose names start with `brief` take up to 30 ms.
    """
    Path("pid").write_text(str(os.getpid()))
    with open("started", "a") as file:
        file.write(f"{name}\n")
    if name == "fatal":
        os.killpg(0, signal.SIGKILL)
    while name == "blocked" and not Path("unblock").exists():
        time.sleep(0.01)
    if name.startswith("brief"):
        time.sleep(random.uniform(0, 0.03))
    with open("done", "a") as file:
        file.write(f"{name}\n")


def create_celery(url, prefetch):
    from celery import Celery

    app = Celery(
        broker=url,
        set_as_current=False,
        broker_transport="raftd.kombu:Transport",
        task_default_queue=TUBE,
        task_acks_late=not os.environ.get("WORKER_EARLY_ACK"),
        task_reject_on_worker_lost=True,
        worker_prefetch_multiplier=prefetch,
    )
    return app, app.task(work, shared=False).delay


def create_dramatiq(url, prefetch):
    import dramatiq

    from raftd.dramatiq import RaftdBroker

    broker = RaftdBroker(url)  # the worker reads $dramatiq_queue_prefetch
    return broker, dramatiq.actor(work, broker=broker, queue_name=TUBE).send


def create_taskiq(url, prefetch):
    from raftd.taskiq import RaftdBroker

    broker = RaftdBroker(url, tube=TUBE, prefetch=prefetch)
    task = broker.task("work")(lambda name: work(name))

    async def send(name):
        async with broker:
            await task.kiq(name)

    return broker, lambda name: asyncio.run(send(name))


#: Functions that return an application, and a function that sends a task.
CREATE = {"celery": create_celery, "dramatiq": create_dramatiq, "taskiq": create_taskiq}

if "WORKER_FRAMEWORK" in os.environ:
    app, _ = CREATE[os.environ["WORKER_FRAMEWORK"]](
        os.environ["RAFTD_URL"], int(os.environ["WORKER_PREFETCH"])
    )
