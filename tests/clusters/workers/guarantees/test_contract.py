"""The contract of docs/frameworks/frameworks.md, for each kind of Python worker.

Each row is an application with two threads or processes, and with the user and the settings that
`raftd user add` prints, on three nodes with TLS. The columns check the sentences of the contract.

A worker takes only jobs that it will start soon, and none once it is stopping:

    busy       the jobs of a backlog that it `holds` while all of its tasks are running
    stopping   the same after SIGTERM, and after one of these tasks has ended

A job whose function has not run is never deleted:

    setup      the result database, middleware or an import fails once, before the function
    hook       the application's own code for the start of a task raises an exception
    unknown    the worker does not know the task

Each job that dies is logged once as an error. `logged` counts the errors for a job that has one
attempt, and is then buried:

    exception  the function raises an exception, which Celery's `on_failure` raises again
    limit      it exceeds the job's time limit
    kill       its process is killed

A letter refers to the reason in `EXCEPTIONS` why a cell differs from the contract, or is empty.
"""

import re
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from tests.clusters.frameworks.users import start_cluster
from tests.clusters.workers.guarantees.harness import WORKERS, Application
from tests.support.paths import ROOT

TABLE = """
               busy      stopping setup   hook      unknown  exception limit    kill
work           holds-0   holds-0  :a      :a        :a       logged-1  logged-1 logged-1
django         holds-0   holds-0  retried :a        logged-1 logged-1  logged-1 logged-1
celery-prefork holds-0   holds-0  retried deleted:c logged-1 deleted:f logged-1 logged-1
celery-threads holds-0   holds-0  retried deleted:c logged-1 deleted:f logged-1 logged-0:g
dramatiq       holds-2:b holds-0  retried deleted:d logged-1 logged-1  logged-1 logged-0:g
taskiq         holds-0   holds-0  retried deleted:e logged-1 deleted:f logged-1 logged-0:g
"""
EXCEPTIONS = {
    "a": "the worker has no such step",
    "b": "Dramatiq takes two messages for each thread, unless `$dramatiq_queue_prefetch` is set",
    "c": "an exception in `before_start` is a failure of the task, as with Redis",
    "d": "middleware that raises `SkipMessage` wants the message to be discarded",
    "e": "an exception in a `TaskiqDepends` dependency is a failure of the task, as with Redis",
    "f": "the framework logs the exception, stores it as the result, and acknowledges the task",
    "g": "the framework holds its jobs in the process that runs them, so none is left to log",
}
CONTRACT = ("holds-0", "retried", "logged-1")
COLUMNS, *_ROWS = map(str.split, TABLE.strip().splitlines())
CELLS = {
    (worker, column): cell.partition(":")[::2]
    for worker, *cells in _ROWS
    for column, cell in zip(COLUMNS, cells, strict=True)
}
EXPECTED = {cell: text for cell, (text, _) in CELLS.items() if text}


def check_row(cluster, worker):
    """Return the observation or the exception of each column. The checks share a worker."""
    found = {}
    with ExitStack() as stack:
        application = Application(cluster, worker, stack)
        for column in COLUMNS:
            if expected := EXPECTED.get((worker, column)):
                try:
                    found[column] = getattr(application, f"check_{column}")(expected)
                except Exception as error:
                    found[column] = error
    return found, application.directory


@pytest.fixture(scope="module")
def rows(request, tmp_path_factory):
    """The future of each selected row."""
    for name in "celery", "django", "dramatiq", "taskiq":
        pytest.importorskip(name, reason=f"requires pip install '.[{name}]'")
    items = (item for item in request.session.items if item.path == request.path)
    workers = {item.callspec.params["cell"][0] for item in items if "rows" in item.fixturenames}
    with (
        start_cluster(tmp_path_factory.mktemp("contract"), 3) as cluster,
        ThreadPoolExecutor(len(workers)) as pool,
    ):
        yield {worker: pool.submit(check_row, cluster, worker) for worker in workers}


@pytest.mark.load
@pytest.mark.parametrize("cell", EXPECTED, ids="-".join)
def test_worker_keeps_the_contract(rows, cell):
    worker, column = cell
    found, directory = rows[worker].result()
    if isinstance(found[column], Exception):
        raise found[column]
    assert found[column] == EXPECTED[cell], f"see {directory}"


def test_each_difference_from_the_contract_has_a_reason():
    assert {worker for worker, _ in CELLS} == WORKERS.keys()
    assert {letter for text, letter in CELLS.values() if text not in CONTRACT} == EXCEPTIONS.keys()


def test_manual_names_the_exceptions_to_the_contract():
    page = (ROOT / "docs/reference/framework-behavior.md").read_text()
    section = page.partition("### Exceptions to the contract")[2].partition("\n#")[0]
    names = re.findall("`.*?`", " ".join(EXCEPTIONS.values()))
    assert [name for name in names if name not in section] == []
