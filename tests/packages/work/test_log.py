"""A worker and its log survive the application's logging configuration, and a stalled reader."""

import pytest

from raftd.testing.local_cluster import wait_for
from tests.packages.work.harness import has_exited

pytestmark = [pytest.mark.extended, pytest.mark.slow]

HANDLERS = """
import io, logging.config

FILE = '''
[loggers]
keys=root
[handlers]
keys=console
[formatters]
keys=
[logger_root]
level=INFO
handlers=console
[handler_console]
class=StreamHandler
args=(sys.stderr,)
'''
CONSOLE = {"handlers": {"console": {"class": "logging.StreamHandler"}}}
ROOT = {"version": 1, **CONSOLE, "root": {"level": "INFO", "handlers": ["console"]}}

def configure_django():
    import django
    from django.conf import settings
    settings.configure(LOGGING=ROOT)
    django.setup()

def work(job):
    eval(job.text)
    logging.getLogger("raftd.client").warning("message of the client")
    raise ValueError("it broke")
"""


def run(workers, queue, at_import="", in_handler="None"):
    (workers.directory / "handlers.py").write_text(HANDLERS + at_import)
    queue.set_policy(workers.tube, {"max_attempts": 1})
    queue.put(workers.tube, in_handler)
    return workers.run_burst("handlers:work")


@pytest.mark.parametrize(
    "code",
    [
        pytest.param({"at_import": "logging.config.dictConfig(ROOT)"}, id="dictConfig"),
        pytest.param({"at_import": "logging.config.dictConfig({'version': 1})"}, id="no root"),
        pytest.param({"at_import": "logging.config.fileConfig(io.StringIO(FILE))"}, id="file"),
        pytest.param({"in_handler": "logging.config.dictConfig(ROOT)"}, id="in the handler"),
        pytest.param({"at_import": "configure_django()"}, id="Django", marks=pytest.mark.load),
    ],
)
def test_configuration_does_not_disable_the_log(code, queue, workers):
    if "configure_django()" in code.values():
        pytest.importorskip("django", reason="requires pip install '.[django]'")
    log = run(workers, queue, **code)
    for text in (" s: ValueError: it broke", "dead after attempt 1", "message of the client"):
        assert log.count(text) == 1


def test_level_of_the_application_applies(queue, workers):
    log = run(workers, queue, at_import="logging.getLogger('raftd.work').setLevel('ERROR')")
    assert log.count("it broke") == 1
    assert "dead after attempt 1 (max_attempts is 1): ValueError: it broke" in log


def test_application_can_disable_a_logger(queue, workers):
    log = run(workers, queue, at_import="logging.getLogger('raftd.work').disabled = True")
    assert "it broke" not in log
    assert "message of the client" in log


@pytest.mark.load
def test_supervisor_kills_a_process_although_the_log_is_not_read(queue, workers):
    """The write holds the GIL."""
    write = "__import__('ctypes').PyDLL(None).write(2, bytes(1 << 20), 1 << 20)"
    queue.put(workers.tube, f"note(str(os.getpid())), {write}", time_limit=0.5)
    workers.start("tasks:evaluate", "--stop-timeout", "0")
    pid = int(wait_for(workers.notes, 20))
    wait_for(lambda: has_exited(pid), 20, "the process is killed")


ALERTING = """
import asyncio, contextvars, logging, tasks

request = contextvars.ContextVar("request")
request.set("import")

def annotate(record):
    asyncio.current_task()  # raises outside the loop
    record.request = request.get()
    return True

logging.basicConfig(level="INFO", format="<%(request)s> %(message)s")
logging.root.handlers[0].addFilter(annotate)

async def work(job):
    request.set(job.text)
"""


def test_log_of_async_functions_runs_in_their_loop_and_context(queue, workers):
    (workers.directory / "handlers.py").write_text(ALERTING)
    id = queue.put(workers.tube, "mine")
    log = workers.run_burst("handlers:work")
    for text in ("<import> running jobs", "<import> connected to", f"<mine> job {id} in tube"):
        assert text in log


@pytest.mark.parametrize(
    "code",
    [
        "logging.basicConfig(level='INFO'); logging.root.handlers[0].addFilter(lambda _: 1 / 0)",
        "logging.setLogRecordFactory(lambda *_: 1 / 0)",
    ],
)
def test_failure_of_the_logging_configuration_does_not_affect_the_worker(code, queue, workers):
    (workers.directory / "handlers.py").write_text(f"import logging; from tasks import *; {code}")
    id = queue.put(workers.tube, "a")
    assert f"job {id} in tube {workers.tube}: done" in workers.run_burst("handlers:work")


@pytest.mark.load
def test_worker_releases_its_job_and_exits_although_the_log_is_not_read(queue, workers):
    id = queue.put(workers.tube, "note('begun'), print('x' * (1 << 20), file=sys.stderr)")
    process = workers.start("tasks:evaluate", "--grace", "0")
    workers.wait_for("begun")
    process.terminate()
    assert process.wait(15) == 1  # before the supervisor would kill the process
    assert (queue.peek(id).state, queue.peek(id).attempts) == ("ready", 0)


def test_time_limit_of_a_command_holds_although_the_log_is_not_read(queue, workers):
    script = "trap '' TERM; echo $$ >>notes; head -c 9000000 /dev/zero >&2; sleep 60"
    queue.set_policy(workers.tube, {"max_attempts": 1})
    queue.put(workers.tube, script, time_limit=0.5)
    workers.start("--exec", "sh", "--stop-timeout", "0.05")
    pid = int(wait_for(workers.notes, 20))
    wait_for(lambda: has_exited(pid), 20, "the command is killed")


def test_long_output_of_a_command_is_copied_completely(queue, workers):
    queue.put(workers.tube, "head -c 9000000 /dev/zero >&2")
    assert workers.run_burst("--exec", "sh").count("\0") == 9_000_000


LEAKING = """
import os, resource
from raftd.client import internal

def work(job):
    resource.setrlimit(resource.RLIMIT_NOFILE, (3, 3))
    internal.run_in_core(internal.find_client(job), lambda core, _: core.on_outage("no node"))
    os.kill(os.getppid(), 15)
"""


def test_outage_names_a_lack_of_file_descriptors(queue, workers):
    (workers.directory / "handlers.py").write_text(LEAKING)
    queue.put(workers.tube, "")
    log = workers.wait(workers.start("handlers:work"))[1]
    assert "no node; this process cannot open files: Too many open files" in log
