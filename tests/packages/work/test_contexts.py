"""The context variables of jobs, in a worker and in `run_tasks`."""

import asyncio
import runpy
from contextvars import Context, ContextVar
from dataclasses import dataclass
from decimal import Decimal

import pytest

from raftd.testing import run_async_tasks, run_tasks
from raftd.work.runners.contexts import WorkerContext

PROGRAM = """
import asyncio, contextlib, contextvars, decimal, logging
from concurrent.futures import ThreadPoolExecutor
from raftd.tasks import App, current_job

imported, opened, tenant, pooled = (contextvars.ContextVar("v", default="-") for _ in range(4))
imported.set("imported")
decimal.setcontext(decimal.Context(prec=9))
pool = ThreadPoolExecutor(1, initializer=pooled.set, initargs=["pooled"])

@contextlib.asynccontextmanager
async def lifespan():
    token = opened.set("opened")
    yield
    opened.reset(token)

app = App(NAME, lifespan=lifespan)

def look(name):
    seen = [imported.get(), opened.get(), tenant.get(), decimal.getcontext().prec, current_job().id]
    tenant.set(name)
    decimal.getcontext().prec = 3
    return seen

@app.task
def ordinary(name: str) -> list:
    return look(name)

@app.task
async def coroutine(name: str) -> list:
    return look(name)

@app.task
async def default_executor(name: str) -> list:
    return await asyncio.get_running_loop().run_in_executor(None, look, name)

@app.task
async def own_executor(name: str) -> list:
    call = lambda: pooled.get() == "pooled" and look(name)
    return await asyncio.get_running_loop().run_in_executor(pool, call)

def add_tenant(record):
    record.msg = f"[{tenant.get()}] {record.msg}"
    return True

if __name__ == "shop":
    logging.getLogger("raftd.work").addFilter(add_tenant)
"""
TASKS = "ordinary", "coroutine", "default_executor", "own_executor"


@pytest.fixture
def jobs(workers, queue):
    (workers.directory / "shop.py").write_text(f"NAME = {workers.tube!r}{PROGRAM}")
    names = "ada", "bob"
    return [queue.put(f"{workers.tube}.{task}", json={"name": n}) for task in TASKS for n in names]


def check_results(queue, jobs):
    results = [queue.wait(job, 20).json for job in jobs]
    assert results == [["imported", "opened", "-", 9, job] for job in jobs]


def test_each_job_starts_in_a_copy_of_the_workers_context(workers, queue, jobs):
    status, log = workers.wait(workers.start_app("shop:app", "--burst"))
    assert status == 0, log
    check_results(queue, jobs)
    for name, job in zip(["ada", "bob"] * 2, jobs, strict=False):
        assert f"[{name}] job {job} in tube" in log


@pytest.mark.extended
def test_jobs_in_greenlets_have_their_own_contexts(workers, queue, jobs):
    program = workers.directory / "shop.py"
    text = program.read_text().replace("asynccontextmanager\nasync def", "contextmanager\ndef")
    program.write_text(f"from gevent import monkey; monkey.patch_all()\n{text}")
    workers.tube += ".ordinary"
    status, log = workers.wait(workers.start_after("pass", "shop:app", "--burst", "-j", "2"))
    assert status == 0, log
    check_results(queue, jobs[:2])


@pytest.mark.parametrize("is_async", [False, True])
def test_each_job_of_a_test_starts_in_a_copy_of_its_context(workers, queue, jobs, is_async):
    async def run_in_loop():
        program = runpy.run_path(str(workers.directory / "shop.py"))
        if is_async:
            await run_async_tasks(workers.url, program["app"])
        else:
            await asyncio.to_thread(run_tasks, workers.url, program["app"])
        program["pool"].shutdown()
        assert (program["tenant"].get(), program["opened"].get()) == ("-", "-")

    asyncio.run(run_in_loop())  # this also keeps the variables of the import out of other tests
    check_results(queue, jobs)


RESOURCES = """
import asyncio, contextlib, contextvars, decimal, sqlite3, types
from concurrent.futures import ThreadPoolExecutor
from raftd.tasks import App

@contextlib.asynccontextmanager
async def lifespan():
    session.set([])
    yield

app = App(NAME, lifespan=lifespan)
connection, session = (contextvars.ContextVar("v", default=None) for _ in range(2))
fields = contextvars.ContextVar("fields", default=None)

def prepare_thread():
    decimal.setcontext(decimal.Context(prec=50))
    query()

pool = ThreadPoolExecutor(1, initializer=prepare_thread)

def query():
    if connection.get() is None:
        connection.set(sqlite3.connect(":memory:"))
    return connection.get().execute("SELECT 7").fetchone()[0]

query(), decimal.getcontext()
app.task(query)

@app.task
async def precision():
    return await asyncio.get_running_loop().run_in_executor(pool, lambda: decimal.getcontext().prec)

@app.task
async def pooled_query():
    return await asyncio.get_running_loop().run_in_executor(pool, query)

@app.task
async def default_query():
    return await asyncio.get_running_loop().run_in_executor(None, query)

def count():
    fields.set(fields.get() or types.SimpleNamespace(count=0))
    fields.get().count += 1
    return fields.get().count

count()
app.task(count)

@app.task
async def has_session():
    return session.get() is not None
"""


def test_threads_keep_their_own_resources(workers, queue):
    (workers.directory / "shop.py").write_text(f"NAME = {workers.tube!r}{RESOURCES}")
    tasks = "query", "precision", "pooled_query", "default_query", "count", "count", "has_session"
    jobs = [queue.put(f"{workers.tube}.{task}", json={}) for task in tasks]
    status, log = workers.wait(workers.start_app("shop:app", "--burst"))
    assert (status, [queue.wait(job, 1).json for job in jobs]) == (0, [7, 50, 7, 7, 1, 1, False]), (
        log
    )


class Row:
    """Like a Django model, it is mutable, and has the hash of its key."""

    def __hash__(self):
        return 1


@dataclass(frozen=True)
class Tenant:
    value: object


@pytest.mark.parametrize(
    ("value", "is_passed"),
    [(Tenant(("a", Decimal(1))), True), (Row(), False), ((Row(),), False), (Tenant([]), False)],
)
def test_only_a_value_that_cannot_change_passes_to_a_thread(value, is_passed):
    variable, context = ContextVar("tenant"), Context()
    context.run(variable.set, value)
    assert (variable in context.run(WorkerContext, for_threads=True).copy()) == is_passed
