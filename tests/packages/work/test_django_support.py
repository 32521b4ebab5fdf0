"""Typed tasks that use Django: its setup, its database connections and its caches."""

import pytest

pytest.importorskip("django", reason="requires pip install '.[django]'")

SETTINGS = """
INSTALLED_APPS = ["django.contrib.contenttypes"]
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "db"}}
"""
PROGRAM = """
import asyncio
from asgiref.sync import sync_to_async
from django.contrib.contenttypes.models import ContentType
from django.core.cache import caches
from django.db import Error, connection, connections, transaction
from raftd.tasks import App, step_sync

app = App(NAME)
#: The objects that the jobs have used, in the order of their first use.
seen = {"connection": [], "cache": []}

def number(kind, item):
    if item not in seen[kind]:
        seen[kind].append(item)
    return seen[kind].index(item)

@app.task
def ordinary(sql: str) -> int | None:
    if sql == "break":
        return connection.connection.close()
    if sql == "drop":  # as a server does to an idle connection, which Django can detect
        dropped = connection.connection
        connection.is_usable = lambda: connection.connection is not dropped
        return dropped.close()
    if "pool" in sql:  # stands for the pool of PostgreSQL's backend
        type(connections["default"]).pool = object()
    if sql == "manual":
        return connection.set_autocommit(False)
    if sql == "atomic":
        return transaction.atomic().__enter__()
    if sql == "cache":
        return number("cache", caches["default"])
    try:
        with connection.cursor() as cursor:
            cursor.execute(sql)
    except Error:
        return None
    return number("connection", connection.connection)

@app.task
async def coroutine(sql: str) -> int | None:
    return await sync_to_async(ordinary.__wrapped__)(sql)

@app.task
def own_loop(sql: str) -> int | None:
    return asyncio.run(coroutine(sql))

@app.task
async def two_calls(sql: str) -> list[int | None]:
    return [await coroutine(each) for each in sql.split(",")]

@app.task
def in_transaction(sql: str) -> int | None:
    step_sync("inside", transaction.atomic(ordinary.__wrapped__), sql)
    with transaction.atomic():
        return step_sync("around", ordinary.__wrapped__, sql)

@app.task
async def in_thread(sql: str) -> int | None:
    return await asyncio.to_thread(ordinary.__wrapped__, sql)
"""
SETUP = "import os; os.environ['DJANGO_SETTINGS_MODULE'] = 'settings'"
QUERY = "select 1"


@pytest.fixture
def run(workers, queue):
    def run(task, *statements, threads=1):
        (workers.directory / "settings.py").write_text(SETTINGS)
        (workers.directory / "shop.py").write_text(f"NAME = {workers.tube!r}{PROGRAM}")
        workers.tube += f".{task}"
        jobs = [queue.put(workers.tube, json={"sql": sql}) for sql in statements]
        worker = workers.start_after(SETUP, "shop:app", "--burst", "-j", str(threads))
        status, log = workers.wait(worker)
        assert status == 0, log
        return [queue.wait(job, 20).json for job in jobs]

    return run


@pytest.mark.parametrize(
    "task",
    [
        "ordinary",
        *(pytest.param(name, marks=pytest.mark.extended) for name in ("coroutine", "own_loop")),
    ],
)
def test_broken_connection_is_replaced_and_a_healthy_one_stays(run, task):
    assert run(task, QUERY, QUERY, "break", QUERY, QUERY, QUERY) == [0, 0, None, None, 1, 1]


@pytest.mark.extended
@pytest.mark.parametrize(("task", "connection"), [("ordinary", 1), ("coroutine", 0)])
def test_error_closes_a_working_connection_unless_jobs_share_it(run, task, connection):
    assert run(task, QUERY, "nonsense", QUERY) == [0, None, connection]


@pytest.mark.extended
def test_dropped_connection_fails_no_job(run):
    assert run("ordinary", QUERY, "drop", QUERY, QUERY) == [0, None, 1, 1]


@pytest.mark.extended
@pytest.mark.parametrize(
    ("task", "threads", "count"),
    [("ordinary", 2, 3), ("ordinary", 1, 1), ("in_thread", 1, 3), ("coroutine", 1, 1)],
)
def test_pooled_connection_is_returned_if_other_threads_need_it(run, task, threads, count):
    assert len(set(run(task, *["select 'pool'"] * 3, threads=threads))) == count


@pytest.mark.extended
@pytest.mark.parametrize("statement", ["manual", "atomic"])
@pytest.mark.parametrize("task", ["ordinary", "coroutine", "own_loop"])
def test_next_job_does_not_inherit_a_connection_without_autocommit(run, task, statement):
    assert run(task, QUERY, statement, QUERY, QUERY) == [0, None, 1, 1]


@pytest.mark.extended
def test_step_cannot_begin_inside_a_transaction(run, workers, queue):
    with pytest.raises(ValueError, match="its outcome is 'dead'"):
        run("in_transaction", QUERY)
    [job] = queue.find(workers.tube)
    assert job.error.startswith('step "around": the step begins inside atomic()')


@pytest.mark.extended
def test_job_keeps_its_transaction_between_its_calls(run):
    assert run("two_calls", f"{QUERY},manual,{QUERY}", QUERY) == [[0, None, 0], [1]]


@pytest.mark.extended
@pytest.mark.parametrize(("setup", "line"), [(SETUP, ""), ("pass", SETUP)])
def test_function_can_import_its_models_late(setup, line, workers, queue):
    (workers.directory / "settings.py").write_text(SETTINGS)
    function = "def work(job):\n    import django.contrib.contenttypes.models"
    (workers.directory / "shop.py").write_text(f"{line}\n{function}")
    id = queue.put(workers.tube, "")
    log = workers.wait(workers.start_after(setup, "shop:work", "--burst"))[1]
    assert queue.peek(id) is None, log


@pytest.mark.extended
def test_jobs_of_a_thread_share_their_cache_backend(run):
    assert run("ordinary", "cache", "cache") == [0, 0]


@pytest.mark.extended
@pytest.mark.parametrize("line", ["", SETUP])
def test_missing_settings_are_explained(line, workers):
    (workers.directory / "settings.py").write_text(SETTINGS)
    (workers.directory / "shop.py").write_text(line + PROGRAM)
    setup = "import os; os.environ.pop('DJANGO_SETTINGS_MODULE', None)"
    status, log = workers.wait(workers.start_after(setup, "shop:app"))
    assert (status, "Traceback" in log) == (2, False)
    assert "DJANGO_SETTINGS_MODULE is not set" in log


@pytest.mark.extended
def test_other_programs_import_neither_django_nor_sentry(workers, queue):
    queue.put(workers.tube, "note(str({'django', 'sentry_sdk'} & set(sys.modules)))")
    assert workers.wait(workers.start_after("pass", "tasks:evaluate", "--burst"))[0] == 0
    assert workers.notes() == "set()\n"
