"""A Celery application whose settings are in $WORKER_SETTINGS, for the tests of its pools."""

import json
import os
import signal
import threading
import time
from pathlib import Path
from pkgutil import resolve_name

from celery import Celery, signals
from celery.exceptions import Reject

from raftd.client.calls import attempts
from raftd.client.drivers.base import Driver
from raftd.client.drivers.thread import ThreadDriver

app = Celery(broker=os.environ["RAFTD_URL"], **json.loads(os.environ["WORKER_SETTINGS"]))

attempts.ROOM_TIMEOUT_S = app.conf.get("room_timeout_s", attempts.ROOM_TIMEOUT_S)
if timeout_s := app.conf.get("client_timeout_s"):
    for driver in (Driver, ThreadDriver):
        driver.__init__.__kwdefaults__["timeout"] = timeout_s
if max_wait_s := app.conf.get("early_job_wait_s"):
    resolve_name("raftd.celery.early_jobs")._MAX_WAIT_S = max_wait_s
if missing_name := app.conf.get("missing_name"):
    owner, _, attribute = missing_name.rpartition(".")
    delattr(resolve_name(owner), attribute)


@app.task(name="work")
def work(name, is_blocked=False):
    """Record the start of the task. If it is blocked, run until the file `name` exists."""
    Path("pid").write_text(str(os.getpid()))
    with open("started", "a") as file:
        file.write(f"{name}\n")
    while is_blocked and not Path(name).exists():
        time.sleep(0.01)  # the test creates the file in another process


@app.task(name="linger", on_success=lambda *_: work("hook", is_blocked=True))
def linger():
    """Return after 20 ms, and then stay in a hook until the file `hook` exists."""
    time.sleep(0.02)


@app.task(name="fail", ignore_result=True)
def fail():
    raise ValueError


@app.task(name="crash")
def crash():
    os.kill(os.getpid(), signal.SIGKILL)


@app.task(name="raise")
def raise_error(name):
    errors = {"exit": SystemExit(2), "memory": MemoryError(), "requeue": Reject("later", True)}
    raise errors[name]


@app.task(name="pay", autoretry_for=(KeyError,), max_retries=1, default_retry_delay=0)
def pay(order, error=""):
    time.sleep(0.05)  # a known running time for the report
    if error:
        raise {"key": KeyError, "value": ValueError}[error](f"order {order}")


@app.task(name="postpone", bind=True)
def postpone(task):
    raise task.retry(exc=TimeoutError("later"), countdown=600)


@app.task(name="forward", bind=True)
def forward(task, how):
    """Send a message to the queue `full`, unless it is a callback that the sender has added."""
    if how == "task":
        app.send_task("work", queue="full")
    elif how == "retry" and not task.request.retries:
        raise task.retry(countdown=600, queue="full")
    return how


@app.task(name="poll", bind=True)
def poll(task):
    if not task.request.retries:
        raise task.retry(countdown=0)


def stall_acknowledgements_of_the_loop():
    """Let the event loop take each acknowledgement that is left to it, and never send it."""
    request, channel = map(resolve_name, ("celery.worker.request:Request", "raftd.kombu.channel"))
    initialize, delete = request.__init__, channel.delete_reported

    def initialize_request(self, message, on_ack, **options):
        def pass_to_the_loop_and_yield(*arguments):
            on_ack(*arguments)
            while message.channel.find_job(message.delivery_tag):
                time.sleep(0.01)  # the loop runs in another thread

        initialize(self, message, pass_to_the_loop_and_yield, **options)

    def delete_in_the_pool(*arguments, **options):
        if threading.current_thread() is threading.main_thread():
            threading.Event().wait()
        delete(*arguments, **options)

    request.__init__, channel.delete_reported = initialize_request, delete_in_the_pool


if app.conf.get("has_slow_loop"):
    stall_acknowledgements_of_the_loop()


@signals.worker_ready.connect
def worker_started(sender, **options):
    """Create the file `stopping` as soon as the worker has stopped consuming."""
    stop = sender.pool.stop

    def stop_pool():
        Path("stopping").touch()
        stop()

    sender.pool.stop = stop_pool


@app.task(name="oversized")
def send_oversized_task():
    work.delay("x" * 2_000_000)


@signals.task_postrun.connect
def task_ended(sender, **options):
    if sender.name == "oversized":
        crash()
