"""`raftd work --lifespan`."""

import signal

import pytest

pytestmark = pytest.mark.slow

LIFESPANS = """
import asyncio, threading, time
from contextlib import asynccontextmanager, contextmanager
from tasks import note, notes

@contextmanager
def ordinary():
    asyncio.run(asyncio.sleep(0))  # no loop is running
    note("entered")
    yield
    assert threading.current_thread() is threading.main_thread()
    note("left")

@asynccontextmanager
async def asynchronous():
    global loop
    loop, task = asyncio.get_running_loop(), asyncio.current_task()
    note("entered")
    yield
    assert task is asyncio.current_task()
    note("left")

instance = asynchronous()

async def check_loop(job):
    assert loop is asyncio.get_running_loop()

@asynccontextmanager
async def wrong_password():
    raise PermissionError("wrong password")
    yield

@contextmanager
def database():
    if notes().count("down") > notes().count("up"):
        raise ConnectionError("the database is down")
    note("entered")
    yield

async def undecorated():
    yield

@asynccontextmanager
async def hanging():
    note("entering")
    await asyncio.sleep(600)
    yield

@asynccontextmanager
async def with_relay():
    async def relay():
        while "begun" not in notes():
            await asyncio.sleep(0.02)
        raise ConnectionError("the relay has failed")

    try:
        async with asyncio.TaskGroup() as group:
            group.create_task(relay())
            yield
    finally:
        note("left")
"""


@pytest.fixture(autouse=True)
def module(workers):
    (workers.directory / "resources.py").write_text(LIFESPANS)


@pytest.mark.parametrize(
    "lifespan", [pytest.param("ordinary", marks=pytest.mark.extended), "asynchronous"]
)
def test_lifespan_ends_after_the_last_handler(workers, queue, function, lifespan):
    queue.put(workers.tube, "wait 1")
    worker = workers.start(function, "--lifespan", f"resources:{lifespan}")
    workers.wait_for("begun wait 1")
    worker.send_signal(signal.SIGTERM)
    worker.read_until("stopping:")
    workers.note("go 1")
    assert workers.wait(worker)[0] == 0
    assert workers.notes() == "entered\nbegun wait 1\ngo 1\ndone wait 1\nleft\n"


@pytest.mark.extended
def test_lifespan_runs_in_the_loop_of_the_handlers(workers, queue):
    queue.put(workers.tube, "")
    assert ": done" in workers.run_burst("resources:check_loop", "--lifespan", "resources:instance")


@pytest.mark.extended
def test_after_the_grace_period_only_a_process_without_handlers_leaves(workers, queue, function):
    queue.put(workers.tube, "wait 1")
    worker = workers.start(function, "--lifespan", "resources:asynchronous", "--grace", "0")
    workers.wait_for("begun wait 1")
    assert workers.stop(worker)[0] == 1
    end = "cancelled wait 1\nleft\n" if "async" in function else ""
    assert workers.notes() == f"entered\nbegun wait 1\n{end}"


@pytest.mark.extended
@pytest.mark.parametrize(
    ("lifespan", "processes", "error"),
    [
        ("wrong_password", "1", "PermissionError: wrong password"),
        ("wrong_password", "2", "PermissionError: wrong password"),
        ("undecorated", "1", "decorate it with contextlib"),
    ],
)
def test_failed_lifespan_stops_the_worker_and_uses_no_attempt(
    workers, queue, lifespan, processes, error
):
    job = queue.put(workers.tube, "a")
    arguments = "--lifespan", f"resources:{lifespan}", "--processes", processes
    status, log = workers.wait(workers.start("tasks:work", *arguments))
    assert (status, error in log, queue.peek(job).reserves) == (3, True, 0), log


@pytest.mark.extended
@pytest.mark.parametrize("processes", [1, 2])
def test_replacement_whose_lifespan_fails_is_restarted(workers, queue, processes):
    arguments = "--lifespan", "resources:database", "--processes", str(processes), "--max-jobs", "1"
    worker = workers.start("tasks:work", *arguments)
    workers.wait_for("entered", processes)
    workers.note("down")
    queue.put(workers.tube, "a")
    worker.read_until("exited with status 3; restarting it")
    workers.note("up")
    workers.wait_for("entered", processes + 1)
    queue.put(workers.tube, "b")
    workers.wait_for("done b")


EXITING_IMPORT = """
import os, sys
from contextlib import suppress
from tasks import note, work

with suppress(FileNotFoundError):
    os.remove("exit")
    sys.exit(3)
note("imported")
"""


@pytest.mark.extended
def test_import_that_exits_with_status_3_is_restarted_beside_other_processes(workers):
    (workers.directory / "exiting.py").write_text(EXITING_IMPORT)
    (workers.directory / "exit").touch()
    worker = workers.start("exiting:work", "--processes", "2")
    worker.read_until("exited with status 3; restarting it")
    workers.wait_for("imported", 2)


@pytest.mark.extended
def test_import_that_exits_with_status_3_ends_a_worker_with_one_process(workers, queue):
    (workers.directory / "exiting.py").write_text(EXITING_IMPORT)
    worker = workers.start("exiting:work", "--max-jobs", "1", "--concurrency", "1")
    workers.wait_for("imported")
    (workers.directory / "exit").touch()
    queue.put(workers.tube, "a")
    assert workers.wait(worker)[0] == 3


@pytest.mark.extended
def test_signal_ends_a_lifespan_that_hangs(workers):
    worker = workers.start("tasks:work", "--lifespan", "resources:hanging")
    workers.wait_for("entering")
    assert workers.stop(worker)[0] == 0


@pytest.mark.extended
def test_process_finishes_its_jobs_and_is_replaced_if_its_lifespan_breaks(workers, queue):
    queue.put(workers.tube, "wait 1")
    worker = workers.start("tasks:work_async", "--lifespan", "resources:with_relay")
    worker.read_until("stopping:")
    workers.note("go 1")
    assert "the relay has failed" in worker.read_until("exited with status 3; restarting it")
    assert workers.notes().startswith("begun wait 1\ngo 1\ndone wait 1\nleft\n")
