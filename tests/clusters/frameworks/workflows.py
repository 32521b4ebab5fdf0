"""Tasks that publish other tasks, in an application of each framework.

A task's name is `RUN.STEP`. Each task appends its name to the file `started` in the current
directory, and then waits until the file `RUN` exists.
"""

import asyncio
import ctypes
import os
import time
from pathlib import Path

from raftd.client.drivers.base import Driver
from raftd.client.drivers.thread import ThreadDriver

#: The tasks that an application's function `send` starts, and the tasks that follow from each.
WORKFLOWS = {
    "chain": ["chain", "chain+", "chain++"],
    "flaky": ["flaky", "flaky"],
    "parent": ["parent", "child"],
    "large": ["large"],
    "stall": ["stall"],
}
#: Exceeds a node's default silence limit and the session timeout of the tests.
STALL_S = int(os.environ.get("RAFTD_STALL_S", "34"))
#: Timeout of the workers' clients. An outage must last for several of these.
TIMEOUT_S = float(os.environ.get("RAFTD_TIMEOUT_S", "0.5"))


class Flaky(Exception):
    pass


def work(name):
    """Run a task, and return the name of the next task in its chain."""
    run, step = name.split(".")
    with open("started", "a") as file:
        file.write(f"{name}\n")
    while not Path(run).exists():
        time.sleep(0.02)
    if step == "stall":
        ctypes.PyDLL(None).sleep(STALL_S)  # does not release the GIL
    if step == "flaky" and Path("started").read_text().split().count(name) == 1:
        raise Flaky
    return "x" * 1_100_000 if step == "large" else f"{name}+"


def is_chain(name):
    return name.endswith((".chain", ".large"))


def create_celery(url, tube):
    from celery import Celery

    app = Celery(
        broker=url,
        set_as_current=False,
        broker_transport="raftd.kombu:Transport",
        task_default_queue=tube,
        task_acks_late="early" not in tube,
        worker_enable_remote_control=False,
    )

    @app.task(bind=True, name="task", shared=False)
    def task(self, name):
        try:
            result = work(name)
        except Flaky as error:
            raise self.retry(countdown=0) from error
        if name.endswith(".parent"):
            task.delay(name.replace("parent", "child"))
        return result

    def send(name):
        (task.s(name) | task.s() | task.s() if is_chain(name) else task.s(name)).delay()

    return app, send


def create_dramatiq(url, tube):
    import dramatiq

    from raftd.dramatiq import RaftdBroker

    broker = RaftdBroker(url)

    @dramatiq.actor(broker=broker, queue_name=tube, min_backoff=1)
    def task(name):
        result = work(name)
        if name.endswith(".parent"):
            task.send(name.replace("parent", "child"))
        return result

    def send(name):
        steps = [task.message(), task.message()] if is_chain(name) else []
        dramatiq.pipeline([task.message(name), *steps], broker=broker).run()

    return broker, send


def create_taskiq(url, tube):
    from taskiq import SimpleRetryMiddleware

    from raftd.taskiq import RaftdBroker

    retries = SimpleRetryMiddleware(default_retry_label=True, types_of_exceptions=[Flaky])
    broker = RaftdBroker(url, tube=tube).with_middlewares(retries)

    @broker.task("task")
    async def task(name):
        result = await asyncio.to_thread(work, name)
        if name.endswith(".parent"):
            await task.kiq(name.replace("parent", "child"))
        elif is_chain(name) or name.endswith(".chain+"):
            await task.kiq(result)

    async def send(name):
        async with broker:
            await task.kiq(name)

    return broker, lambda name: asyncio.run(send(name))


#: Functions that return an application, and a function that starts a workflow.
CREATE = {"celery": create_celery, "dramatiq": create_dramatiq, "taskiq": create_taskiq}

if tube := os.environ.get("WORKER_TUBE"):
    for driver in (Driver, ThreadDriver):
        driver.__init__.__kwdefaults__["timeout"] = TIMEOUT_S
    framework = tube.partition("-")[0]
    app, _ = CREATE[framework](os.environ["RAFTD_URL"], tube)
    if framework == "celery":
        app.conf.broker_connection_timeout = min(TIMEOUT_S, 4)
