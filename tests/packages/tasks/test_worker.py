"""`raftd work MODULE:APP`."""

import re
import shlex
import signal
from concurrent.futures import ThreadPoolExecutor

import pytest

from raftd.client import Client
from raftd.testing.local_cluster import LocalCluster, free_ports, wait_for
from tests.packages.client.harness import url
from tests.packages.work.harness import Worker, Workers
from tests.support import forks

pytestmark = pytest.mark.slow

PROGRAM = """
import asyncio, os
from contextlib import asynccontextmanager
from raftd.tasks import App, current_job
from tasks import note

@asynccontextmanager
async def lifespan():
    assert not os.path.exists("database-is-down")
    yield asyncio.get_running_loop()
    note("left")

app = App(NAME, lifespan=lifespan)

@app.task(max_attempts=2)
async def forward(number: int) -> int:
    assert app.state is asyncio.get_running_loop()
    return await (await double.put(number)).result(20)

@app.task
def double(number: int) -> int:
    return 2 * number

@app.task(max_attempts=1)
def crash() -> None:
    os._exit(9)

for number in range(MORE):
    app.task(name=f"pid{number}")(lambda: os.getpid())
"""


@pytest.fixture
def start(app, tmp_path):
    """Return a function that starts a worker of an application with the name of `app`."""

    def start(*arguments, url=app.url, more=0, prelude=""):
        (tmp_path / "shop.py").write_text(f"NAME, MORE = {app.name!r}, {more}\n{prelude}{PROGRAM}")
        workers.processes.append(Worker("--url", url, *arguments, cwd=tmp_path))
        return workers.processes[-1]

    start.workers = workers = Workers(tmp_path, app.url, "")
    yield start
    workers.close()


def test_worker_runs_all_tasks_and_they_put_into_its_cluster(app, queue, start):
    worker = start("shop:app", "--concurrency", "2")
    job = queue.put(f"{app.name}.forward", json={"number": 4})
    assert queue.wait(job, 60).json == 8
    status, log = start.workers.stop(worker)
    assert (status, start.workers.notes()) == (0, "left\n"), log
    assert f'set the policy of {app.name}.forward: {{"max_attempts":2,' in log
    assert "Warning" not in log


@pytest.mark.extended
def test_next_process_logs_the_death_of_a_task_that_has_crashed(app, queue, start):
    job = queue.put(tube := f"{app.name}.crash", "{}")
    start("shop:app").read_until(f"job {job} in tube {tube}: dead after attempt 1")


@pytest.mark.extended
def test_replacement_process_keeps_the_changes_of_an_operator(app, queue, start):
    start("shop:app", "--concurrency", "2", "--max-jobs", "2").read_until("running jobs from")
    queue.set_policy(tube := f"{app.name}.forward", {"max_attempts": 7, "retain_s": 60})
    for number in range(2):  # each call is two jobs, so a replacement runs the second call
        assert queue.wait(queue.put(tube, json={"number": number}), 60).json == 2 * number
    assert queue.policy(tube).policy.max_attempts == 7


@pytest.mark.extended
def test_version_that_cannot_start_changes_no_policy(app, queue, start, tmp_path):
    (tmp_path / "database-is-down").touch()
    start("shop:app").read_until("the lifespan has failed to start")
    assert not [found for found in queue.policies() if found.tube.startswith(f"{app.name}.")]


def test_undefined_annotation_is_reported_without_a_traceback(start, tmp_path):
    program = "from shop import app\n@app.task\ndef charge(amount: 'Decimal'): ..."
    (tmp_path / "billing.py").write_text(program)
    status, log = start.workers.wait(start("billing:app"))
    assert (status, "TYPE_CHECKING" in log, "Traceback" in log) == (2, True, False), log


@pytest.mark.extended
def test_tube_option_selects_tasks(app, queue, start):
    jobs = [queue.put(f"{app.name}.{name}", json={"number": 1}) for name in ("double", "forward")]
    assert start.workers.wait(start("shop:app", "-t", f"{app.name}.double", "--burst"))[0] == 0
    assert [queue.peek(job) is None for job in jobs] == [True, False]
    for arguments, error in (
        (["shop:app", "-t", "double"], f"its tubes are {app.name}.crash, {app.name}.double, "),
        (["shop:double"], "is a task; name its application instead"),
    ):
        status, log = start.workers.wait(start(*arguments))
        assert (status, error in log) == (2, True), log


@pytest.mark.extended
@pytest.mark.parametrize("arguments", [[], ["--burst"], ["--max-jobs", "60"]])
def test_300_tasks_have_one_process(app, queue, start, arguments):
    jobs = [queue.put(f"{app.name}.pid{number}", "{}") for number in range(297)]
    worker = start("shop:app", *arguments, more=297)
    with ThreadPoolExecutor() as pool:
        end = pool.submit(start.workers.wait, worker)  # the log does not fit in its pipe
        pids = {queue.wait(job, 60).json for job in jobs}
        if "--burst" not in arguments:
            worker.send_signal(signal.SIGTERM)
    status, log = end.result()
    assert (status, "processes" in log) == (0, False)
    assert len(pids) >= 5 if "--max-jobs" in arguments else len(pids) == 1


@pytest.mark.extended
def test_worker_that_starts_in_an_outage_waits_and_can_be_stopped(app, tmp_path, start):
    (port,) = free_ports(1)
    worker = start("shop:app", url=f"raftd://127.0.0.1:{port}")
    worker.read_until("no node is reachable")
    assert start.workers.stop(worker, signal.SIGTERM)[0] == 0


@pytest.mark.extended
def test_roles(app, tmp_path, start):
    def run(line, url):
        output = forks.run("raftd", *shlex.split(line), "--url", url, cwd=tmp_path)
        found = re.search("export RAFTD_URL=(.*)", output.stdout + output.stderr)
        return shlex.split(found[1])[0], output.stdout

    with LocalCluster(tmp_path, 1) as cluster:
        cluster.leader()
        root, _ = run("init root --out root.token", url(cluster))
        runner, _ = run(f"user add runner --role worker --tubes '{app.name}.*' --out a", root)
        owner, output = run(f"user add {app.name} --role tasks --out b", root)
        assert f'app = App("{app.name}")' in output

        status, log = start.workers.wait(start("shop:app", "--burst", url=runner))
        assert status == 1
        assert "running jobs" not in log
        assert f'cannot set the policy of {app.name}.forward: {{"max_attempts":2,' in log
        assert "raftd grant runner manage" in log
        assert "set the policy" in start.workers.wait(start("shop:app", "--burst", url=owner))[1]
        assert "policy" not in start.workers.wait(start("shop:app", "--burst", url=runner))[1]

        with Client(owner) as queue:
            job = queue.put(tube := f"{app.name}.step", "a")
            queue.set_policy(tube, {"max_attempts": 1})
            start.workers.wait(start(f"{tube}=tasks:step", "--burst", url=runner))
            assert "successors needs the role tasks" in queue.peek(job).error


def test_running_worker_restores_its_declaration_after_an_aborted_deployment(app, queue, start):
    def is_in_force():
        found = queue.policy(tube)
        return found and found.policy.max_attempts == 2 and queue.stats(tube).watching

    tube = f"{app.name}.forward"
    start(
        "shop:app", prelude="from raftd.work.startup import launch; launch._CHECK_INTERVAL_S = 0.05"
    )
    wait_for(is_in_force, 30)
    app.task(name="forward", max_attempts=1, cron="@daily")(lambda: None)
    app.apply()
    wait_for(lambda: is_in_force() and not queue.schedule(tube), 30)
