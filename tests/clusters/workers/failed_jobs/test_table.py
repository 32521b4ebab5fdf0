"""Every kind of worker against every way in which a job can end badly.

Each cell has a real worker and a tube with a healthy job, two bad jobs (one for a hang), and two
more healthy jobs. The healthy jobs must run once and finish without a failure. The table gives the
fate of the bad jobs:

    failed    kept, with a failed attempt and its error
    buried    kept, with its error, until it is kicked
    released  kept, without a failure, because the handler has handed it back
    running   still reserved: nothing can interrupt it, so a second worker runs the other jobs
    retried   counted as failed, and replaced by the framework with a new job
    resent    the same without a failure, because the handler has handed it back
    acked     counted as failed, and deleted by the framework's rule for tasks that raise an error
    done      deleted without a result, by the worker's documented rule
    deleted   (Redis) acknowledged or discarded
    looping   (Redis) requeued without a delay
    hidden    (Redis) unacknowledged until the visibility timeout
    !         the worker exits, and the test restarts it
    #         (Redis) the healthy jobs do not run
    -N        the cell does not exist, for the reason N in `IMPOSSIBLE`

All settings are the defaults or those of the manual, and no tube has a policy, except that:

- workers run one job at a time, because a crash counts against all running jobs;
- the session timeout is one second, and Celery starts without mingle and gossip;
- the job that hangs has a time limit of one second: the framework's, if it has its own;
- the jobs that stop Node.js have a time to run of three seconds.
"""

import re
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from tests.clusters.workers.failed_jobs.harness import POOLS, Cell, RedisCell, Servers
from tests.protocols.languages.harness import require
from tests.support.paths import ROOT

pytestmark = pytest.mark.extended

TABLE = """
               exception exit      group   crash   hang    requeue  unknown unreadable unencodable
work-threads   failed    failed    failed  failed  failed  released -1      failed     done
work-asyncio   failed    failed    failed  failed  failed  released -1      failed     done
work-command   failed    failed    -2      failed  failed  -3       -1      failed     -4
loop-blocking  failed    failed!   failed  failed! running released -1      failed     failed
loop-asyncio   failed    failed!   failed  failed! failed  released -1      failed     failed
loop-twisted   failed    failed!   failed  failed! failed  released -1      failed     failed
django         failed    failed    failed  failed  failed  released failed  buried     buried
node           failed    failed!   failed  failed! failed  -3       -1      failed     done
dramatiq       retried   retried   retried failed! retried retried  buried  buried     buried
taskiq         acked     acked     acked   failed  acked   resent   buried  buried     buried
celery-prefork acked     failed    acked   failed  buried  failed   buried  buried     acked
celery-solo    acked     failed    acked   failed! running failed   buried  buried     acked
celery-threads acked     failed    acked   failed! running failed   buried  buried     acked
celery-gevent  acked     failed    acked   failed! buried  failed   buried  buried     acked
redis-prefork  deleted   looping   deleted looping deleted looping  deleted deleted!   deleted
redis-solo     deleted   looping!# deleted hidden! running looping  deleted deleted!   deleted
redis-threads  deleted   hidden#   deleted hidden! running looping  deleted deleted!   deleted
redis-gevent   deleted   hidden#   deleted hidden! deleted looping  deleted deleted!   deleted
"""
IMPOSSIBLE = {
    "-1": "the worker has one handler for the tube, so a job names no task",
    "-2": "a command has no task groups, only an exit status",
    "-3": "the worker offers its handler no way to hand a job back",
    "-4": "the result of a command is its output, which needs no encoding",
}
ENDINGS, *_ROWS = map(str.split, TABLE.strip().splitlines())
FATES = {
    (worker, ending): fate
    for worker, *fates in _ROWS
    for ending, fate in zip(ENDINGS, fates, strict=True)
    if fate not in IMPOSSIBLE
}
#: The fates on Redis and on raftd that have the same effect.
EQUIVALENT = {("deleted", "acked"), ("running", "running")}
#: The words that identify an ending in the manual's table of differences, and those for each fate.
SUBJECTS = {
    "exit": "`SystemExit`",
    "crash": "process is killed",
    "hang": "hard time limits",
    "requeue": "a requeued task",
    "unknown": "unknown tasks",
    "unreadable": "not a Celery message",
}
PHRASES = {
    "failed": "backoff",
    "buried": "buried",
    "deleted": "discarded",
    "looping": "without a delay",
    "hidden": "visibility timeout",
    "!": "worker exits",
    "#": "block",
}
#: Number of cells that run at the same time. Most of them wait for a delay or a timeout.
CONCURRENT_CELLS = 10


@pytest.fixture(scope="module")
def runs(request, tmp_path_factory):
    """The future of each selected cell. The slowest cells start first."""
    require("node", "redis-server")
    items = (item for item in request.session.items if item.path == request.path)
    cells = [item.callspec.params["cell"] for item in items if "runs" in item.fixturenames]
    with ExitStack() as stack:
        servers = Servers(tmp_path_factory.mktemp("endings"), stack)
        pool = ThreadPoolExecutor(CONCURRENT_CELLS)
        stack.callback(pool.shutdown, cancel_futures=True)

        def run(worker, ending):
            kind = RedisCell if worker.startswith("redis") else Cell
            kind(servers, worker, ending).run(FATES[worker, ending])

        cells.sort(key=lambda cell: cell[1] not in ("hang", "crash"))
        yield {cell: pool.submit(run, *cell) for cell in cells}


@pytest.mark.load
@pytest.mark.parametrize("cell", FATES, ids="-".join)
def test_bad_job_does_not_stop_the_others(runs, cell):
    runs[cell].result()


@pytest.mark.parametrize("ending", ENDINGS)
def test_each_difference_from_redis_is_in_the_manual(ending):
    manual = (ROOT / "docs/reference/framework-behavior.md").read_text()
    rows = re.findall(r"(?m)^\| (.*) \| (.*) \| (.*) \|$", manual.partition("| Redis | raftd |")[2])
    for pool in POOLS:
        fates = FATES[f"redis-{pool}", ending], FATES[f"celery-{pool}", ending]
        if fates in EQUIVALENT:
            continue
        ((_, *texts),) = (row for row in rows if SUBJECTS[ending] in row[0])
        for fate, other, text in zip(fates, reversed(fates), texts, strict=True):
            for term in re.findall(r"\w+|\W", fate):
                assert term in other or PHRASES[term] in text, f"{pool}: {fate}"
