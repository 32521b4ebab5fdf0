"""The endings that are the same in all Python programs, and the sender of a cell's jobs."""

import asyncio
import os
import signal
import sys
import time

from tests.clusters.workers.failed_jobs.programs import absence

URL, TUBE = os.environ["BROKER_URL"], os.environ["TUBE"]
#: The time limit in seconds of a job that hangs. Healthy jobs have no limit.
LIMIT_S = 1
_HANG_S = 600


def record_start(name):
    with open("started", "a") as file:
        file.write(f"{name}\n")


def _end(name):
    if name == "exception":
        raise ValueError("invalid order")
    if name == "exit":
        sys.exit(2)
    if name == "crash":
        os.kill(os.getpid(), signal.SIGKILL)
    return object() if name == "unencodable" else name


async def _fail_task_group():
    async def fail():
        raise ValueError("invalid order")

    async with asyncio.TaskGroup() as group:
        group.create_task(fail())


def run(name, requeue):
    """Run the task `name`. `requeue` is the framework's way to hand a task back."""
    record_start(name)
    if name == "group":
        asyncio.run(_fail_task_group())
    if name == "hang":
        for _ in range(_HANG_S * 10):  # Dramatiq cannot interrupt a system call
            time.sleep(0.1)  # the job hangs
    if name == "requeue":
        requeue()
    if name == "absence":
        absence.run()
    return _end(name)


async def run_async(name, requeue):
    record_start(name)
    if name == "group":
        await _fail_task_group()
    if name == "hang":
        await asyncio.sleep(_HANG_S)
    if name == "requeue":
        await requeue()
    if name == "absence":
        for pause_s in absence.list_pauses():
            await asyncio.sleep(pause_s)
    return _end(name)


def put(body, **options):
    """Put a message without a framework. Each program imports only the client of its broker."""
    if URL.startswith("redis:"):
        from redis import Redis

        Redis.from_url(URL).lpush(TUBE, body)
    else:
        from raftd.client import Client

        Client.shared(URL).put(TUBE, body, **options)
