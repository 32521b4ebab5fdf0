"""`RaftdIntegration` with Sentry's SDK, whose transport writes to a file."""

import json
import subprocess
import sys

import pytest

from tests.packages.work.django_project import WORKER, DjangoProject

sentry_sdk = pytest.importorskip("sentry_sdk", reason="requires pip install '.[sentry]'")

SETUP = """
import json, logging, os, sentry_sdk
from sentry_sdk.integrations.logging import LoggingIntegration
from sentry_sdk.transport import Transport
from raftd.sentry import RaftdIntegration

class FileTransport(Transport):
    '''Like the real transport, it loses the items that are not flushed.'''
    items = []

    def capture_envelope(self, envelope):
        for item in envelope.items:
            self.items.append([item.type, json.loads(item.get_bytes())])

    def flush(self, timeout, callback=None):
        with open("sentry", "a") as file:
            while self.items:
                file.write(json.dumps(self.items.pop(0)) + "\\n")

sentry_sdk.init(
    "http://key@127.0.0.1:1/1",
    transport=FileTransport,
    integrations=[RaftdIntegration(), LoggingIntegration(event_level=logging.ERROR)],
    auto_enabling_integrations=False,
    **OPTIONS,
)
"""
HANDLERS = """
import asyncio, time
from raftd.work import Bury, DeadLetter, Retry, Snooze

def fail(error):
    raise error

def give_up():
    try:
        {}["card"]
    except KeyError as error:
        raise DeadLetter(error) from error

def handle(job):
    if "user" in job.headers:
        sentry_sdk.set_user({"id": job.headers["user"]})
    eval(job.text)

async def handle_async(job):
    handle(job)
    await asyncio.sleep(float(job.headers.get("sleep", 0)))
    eval(job.headers.get("then", "None"))
"""
STEPS = """
from raftd.tasks import App, sleep_sync, step_sync

app = App("orders")

@app.task(max_attempts=1)
@sentry_sdk.monitor("split")
def split(parts: int) -> None:
    step_sync("divide", lambda: 1 / parts)
    sleep_sync("nap", 600)
"""
WITHOUT_INTEGRATION = """
import contextlib, sys
from raftd.client import Client
from raftd.tasks import App

@contextlib.contextmanager
def report(job=None):
    try:
        yield
    except Exception:  # the application reports every error itself
        sentry_sdk.capture_exception()
        sentry_sdk.flush()

app = App("logins", middleware=[report])

@app.task
def connect(password: str) -> None:
    raise ConnectionError

if __name__ == "__main__":
    with report():
        eval(sys.argv[1])
"""


class Sentry:
    """A worker with Sentry, and the items that it has sent."""

    def __init__(self, workers):
        self.workers = workers

    def start(self, handler, *arguments, **options):
        (self.workers.directory / "shop.py").write_text(f"OPTIONS = {options}{SETUP}{HANDLERS}")
        return self.workers.start_after("pass", f"shop:{handler}", "--retry-delay=0", *arguments)

    def run(self, handler, *arguments, **options):
        status, log = self.workers.wait(self.start(handler, "--burst", *arguments, **options))
        assert status == 0, log
        return self.read()

    def read(self, kinds=("event",)):
        path = self.workers.directory / "sentry"
        items = map(json.loads, path.read_text().splitlines() if path.exists() else [])
        return [payload for kind, payload in items if kind in kinds]


def summarize(event):
    """Return the job, the attempt, and the exception's class or else the message."""
    tags = event["tags"]
    problem = event["exception"]["values"][-1]["type"] if "exception" in event else event["message"]
    return int(tags["raftd.job"]), int(tags["raftd.attempt"]), problem


@pytest.fixture
def sentry(workers):
    return Sentry(workers)


@pytest.mark.parametrize(
    "handler", ["handle", pytest.param("handle_async", marks=pytest.mark.extended)]
)
def test_each_failed_attempt_is_reported_once(sentry, workers, queue, handler):
    queue.set_policy(workers.tube, {"max_attempts": 2})
    failing = queue.put(workers.tube, "1 / 0", headers={"user": "ada"})
    dead, buried, retried, *_ = (
        queue.put(workers.tube, code)
        for code in (
            "give_up()",
            "fail(Bury('no'))",
            "fail(Retry(0, 'later'))",
            "fail(Snooze(600))",
        )
    )
    events = sorted(sentry.run(handler), key=summarize)
    assert list(map(summarize, events)) == [
        (failing, 1, "ZeroDivisionError"),
        (failing, 2, "ZeroDivisionError"),
        (dead, 1, "KeyError"),
        (buried, 1, "Bury"),
        (retried, 2, f"a job in {workers.tube} is dead: later"),
    ]
    assert [event.get("user") for event in events] == [{"id": "ada"}] * 2 + [None] * 3
    assert {event["transaction"] for event in events} == {workers.tube}
    assert len({event["contexts"]["trace"]["trace_id"] for event in events[:4]}) == 4


@pytest.mark.extended
def test_failed_step_is_reported_with_its_own_exception_and_a_wait_is_not(sentry, workers, queue):
    (workers.directory / "orders.py").write_text(f"OPTIONS = {{}}{SETUP}{STEPS}")
    failing, _ = (queue.put("orders.split", json={"parts": parts}) for parts in (0, 1))
    assert workers.wait(workers.start_app("orders:app", "--burst"))[0] == 0
    assert list(map(summarize, sentry.read())) == [(failing, 1, "ZeroDivisionError")]
    statuses = sorted(each["status"] for each in sentry.read(["check_in"]))
    assert statuses == ["error", "in_progress", "in_progress", "ok"]


@pytest.mark.extended
def test_concurrent_jobs_have_their_own_scopes(sentry, workers, queue):
    queue.put(workers.tube, "0", headers={"user": "ada", "sleep": "0.5", "then": "give_up()"})
    queue.put(workers.tube, "0", headers={"user": "bob"})
    (event,) = sentry.run("handle_async", "--concurrency=2")
    assert event["user"] == {"id": "ada"}


@pytest.mark.extended
@pytest.mark.parametrize("is_allowed", [False, True])
def test_body_is_sent_only_if_the_options_allow_it(sentry, workers, queue, is_allowed):
    id = queue.put(workers.tube, "give_up()")
    if sentry_sdk.VERSION.startswith("2."):
        (event,) = sentry.run("handle", send_default_pii=is_allowed)
    else:
        (event,) = sentry.run("handle", data_collection={"queues": is_allowed})
    body = {"body": "give_up()"} if is_allowed else {}
    assert event["contexts"]["raftd"] == {"tube": workers.tube, "job": id, "attempt": 1} | body


@pytest.mark.extended
@pytest.mark.parametrize("code", ["connect.put_sync(1, 2)", "Client(sys.argv[2]).put('', '')", ""])
def test_own_variables_are_hidden_without_the_integration(sentry, workers, queue, code):
    setup = SETUP.replace("from raftd.sentry import", "#").replace("RaftdIntegration(), ", "")
    options = {"include_local_variables": True}
    if not sentry_sdk.VERSION.startswith("2."):
        options = {"data_collection": {"stack_frame_variables": {"mode": "denylist"}}}
    (workers.directory / "logins.py").write_text(f"OPTIONS = {options}{setup}{WITHOUT_INTEGRATION}")
    if code:
        command = [sys.executable, "logins.py", code, workers.url]
        subprocess.run(command, cwd=workers.directory, check=True, timeout=60)
    else:
        queue.put("logins.connect", json={"password": "secret"})
        assert workers.wait(workers.start_app("logins:app", "--burst"))[0] == 0
    (event,) = sentry.read()
    frames = event["exception"]["values"][-1]["stacktrace"]["frames"]
    has_variables = {(each["module"].startswith("raftd."), "vars" in each) for each in frames}
    assert has_variables == {(True, False), (False, True)}


@pytest.mark.extended
def test_each_job_has_a_root_span(sentry, workers, queue):
    for code in "0", "give_up()", "fail(Snooze(600))":
        queue.put(workers.tube, code)
    sentry.run("handle", traces_sample_rate=1.0)
    spans = [(s["name"], s["status"]) for batch in sentry.read(["span"]) for s in batch["items"]]
    for event in sentry.read(["transaction"]):  # in version 2 of the SDK
        spans.append((event["transaction"], event["contexts"]["trace"]["status"]))
    assert [(name, status == "ok") for name, status in spans] == [
        (workers.tube, is_ok) for is_ok in (True, False, True)
    ]


@pytest.mark.extended
@pytest.mark.parametrize("handler", ["handle", "handle_async"])
def test_time_limit_is_reported_once(sentry, workers, queue, handler):
    queue.set_policy(workers.tube, {"max_attempts": 1, "time_limit_s": 0.3})
    body = "0" if handler == "handle_async" else "[time.sleep(0.01) for _ in range(60_000)]"
    id = queue.put(workers.tube, body, headers={"sleep": "600"})
    events = sentry.run(handler, "--stop-timeout=0.2")
    assert list(map(summarize, events)) == [(id, 1, "TimeoutError")]


@pytest.mark.extended
def test_death_in_a_crash_is_reported(sentry, workers, queue):
    queue.set_policy(workers.tube, {"max_attempts": 1})
    id = queue.put(workers.tube, "os._exit(9)")
    worker = sentry.start("handle")
    worker.read_until("dead after attempt 1")
    assert workers.stop(worker)[0] == 0
    ((job, _, message),) = map(summarize, sentry.read())
    assert (job, message.endswith("exited with status 9")) == (id, True)


@pytest.mark.extended
def test_events_are_flushed_if_the_process_skips_its_exit_handlers(sentry, workers, queue):
    id = queue.put(workers.tube, "give_up()")
    queue.put(workers.tube, "print('hanging', file=os.sys.stderr, flush=True) or time.sleep(600)")
    worker = sentry.start("handle", "--grace=0")
    worker.read_until("hanging")
    assert workers.stop(worker)[0] == 1
    assert list(map(summarize, sentry.read())) == [(id, 1, "KeyError")]


@pytest.mark.extended
def test_failure_of_a_django_task_is_reported_once(sentry, workers, queue):
    queue.set_policy(workers.tube, {"max_attempts": 1})
    project = DjangoProject(workers.directory, workers.url, workers.tube)
    ids = project.enqueue("1 / 0", "exec('from raftd.work import Bury; raise Bury(OSError())')")
    with (workers.directory / "site_settings.py").open("a") as settings:
        settings.write(f"OPTIONS = {{}}{SETUP}")
    project.run([*WORKER, "--burst"])
    expected = [(ids[0], 1, "ZeroDivisionError"), (ids[1], 1, "OSError")]
    assert list(map(summarize, sentry.read())) == expected


@pytest.mark.extended
def test_arguments_of_a_task_are_not_in_the_frames_of_raftd(sentry, workers, queue):
    program = f"""
from raftd.tasks import App
app = App({workers.tube!r})

@app.task(max_attempts=1)
def connect(password: str) -> None:
    raise ConnectionError
"""
    collection = {"queues": False, "stack_frame_variables": {"mode": "denylist"}}
    options = {} if sentry_sdk.VERSION.startswith("2.") else {"data_collection": collection}
    (workers.directory / "shop.py").write_text(f"OPTIONS = {options}{SETUP}{program}")
    workers.tube += ".connect"
    queue.put_many(workers.tube, json=[{"password": "hunter2"}, {"password": ["hunter2"]}])
    workers.wait(workers.start_after("pass", "shop:app", "--burst"))
    assert len(events := sentry.read()) == 2
    assert "hunter2" not in json.dumps(events)
