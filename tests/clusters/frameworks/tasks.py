"""A Celery application as users write it. Its tasks append lines to the file $TASKS_LOG."""

import os
import signal
import time
from contextlib import suppress

from celery import Celery

from raftd.client import TooLarge
from raftd.testing.local_cluster import wait_for

app = Celery(
    broker=os.environ["RAFTD_URL"],
    backend=os.environ["RAFTD_URL"],
    task_acks_late=True,
    task_reject_on_worker_lost=True,
    worker_prefetch_multiplier=1,
)


@app.task
def record(text, duration=0):
    time.sleep(duration)
    with open(os.environ["TASKS_LOG"], "a") as file:
        file.write(f"{text} {time.time()}\n")


@app.task
def echo(value):
    record(f"echo-{value}", duration=0.01)
    return value


@app.task
def collect(values):
    record("collected")
    return values


@app.task
def record_later(text):
    record.delay(text)


@app.task
def wait_for_file(path):
    wait_for(lambda: os.path.exists(path), 60, "the test lets the task end")


@app.task
def kill_worker():
    os.kill(os.getpid(), signal.SIGKILL)


@app.task(bind=True)
def publish_too_much(self, how, text=""):
    large = "x" * 1_100_000
    if how == "retry":
        raise self.retry(args=[how, large])
    if how in ("body", "handled"):
        with suppress(TooLarge if how == "handled" else ()):
            record.delay(large)
        return None
    if how == "children":  # as `delay` records them
        self.request.children.extend(app.AsyncResult(f"{n:036}") for n in range(25_000))
        return "sent"
    if how == "errback":
        raise ValueError
    return object() if how == "encoding" else large


@app.task(time_limit=0.1)
def exceed_time_limit():
    time.sleep(60)
