"""Workers for several applications, for patterns of tubes, and for hundreds of tasks."""

import os
import signal
from concurrent.futures import ThreadPoolExecutor

import pytest

from raftd.client import Client
from raftd.testing.local_cluster import LocalCluster, wait_for
from tests.packages.client.harness import url
from tests.packages.work.harness import NO_SUPERVISOR
from tests.support import forks

PROGRAM = """
import contextlib, os, time
from raftd.tasks import App, current_job
from tasks import note, notes

def create(name, tasks):
    @contextlib.contextmanager
    def lifespan():
        note(f"entered {name}")
        yield

    app = App(f"{NAME}.{name}", lifespan=lifespan)
    for task in tasks:
        app.task(name=task, **OPTIONS.get(task, {}))(run)
    return app

def run(text: str = "", waits: bool = False) -> int:
    if text:
        note(text)
    while waits and "go" not in notes().split():
        time.sleep(0.02)
    return os.getpid()

OPTIONS = {"t298": {"max_attempts": 1}}
shop = create("shop", ["mail.send", "mail.bounce", "charge"])
billing = create("billing", ["invoice"])
twin = create("billing", ["invoice"])
large = create("large", [f"t{number:03}" for number in range(300)])
"""


@pytest.fixture
def put(workers, queue):
    (workers.directory / "apps.py").write_text(f"NAME = {workers.tube!r}{PROGRAM}")

    def put(task, text="", waits=False, **options):
        name = f"large.t{task:03}" if isinstance(task, int) else task
        return queue.put(f"{workers.tube}.{name}", json={"text": text, "waits": waits}, **options)

    return put


@pytest.fixture
def start_large(workers, put):
    """Return a function that starts one process for 300 tasks, and a future for its end."""

    def start(*arguments):
        workers.tube, name = "default", workers.tube
        worker = workers.start_after(NO_SUPERVISOR, "apps:large", *arguments)
        workers.tube = name
        return worker, pool.submit(workers.wait, worker)  # the log does not fit in its pipe

    with ThreadPoolExecutor() as pool:
        yield start
        for worker in workers.processes:
            worker.kill()


def list_runs(workers):
    return [line for line in workers.notes().splitlines() if not line.startswith(("entered", "go"))]


def list_reserved(queue, jobs):
    return [job for job in jobs if (found := queue.peek(job)) and found.state == "reserved"]


@pytest.mark.parametrize(
    ("patterns", "notes"),
    [
        ([], {"entered shop", "entered billing", "send", "charge", "invoice"}),
        (["shop.mail.*"], {"entered shop", "send"}),
        (["shop.charge", "*.inv*"], {"entered shop", "entered billing", "charge", "invoice"}),
    ],
)
def test_patterns_select_the_tasks_of_several_applications(workers, put, patterns, notes):
    for task in "shop.mail.send", "shop.charge", "billing.invoice":
        put(task, task.rpartition(".")[2])
    tubes = [f"--tube={workers.tube}.{pattern}" for pattern in patterns]
    status, log = workers.wait(workers.start_app("apps:shop", "apps:billing", *tubes, "--burst"))
    assert (status, set(workers.notes().splitlines())) == (0, notes), log


@pytest.mark.extended
@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        (["apps:shop", "apps:billing", "-t", "mail.*"], "no task for tube 'mail.*'; their tubes"),
        (["apps:billing", "apps:twin"], "two applications have a task for tube"),
        (["apps:shop", "tasks:work"], "has several functions"),
        (["tasks:work", "-t", "mail.*"], "can only select the tasks of an application"),
        (["--exec", "cat", "-t", "mail.*"], "tube"),
    ],
)
def test_invalid_selection(workers, put, arguments, error):
    status, log = workers.wait(workers.start_app(*arguments))
    assert (status, error in log, "Traceback" in log) == (2, True, False), log


@pytest.mark.extended
def test_every_process_serves_a_busy_task(workers, queue, put):
    jobs = [put(250, "started", waits=True) for _ in range(3)]
    worker = workers.start_app("apps:large", "--processes=3")
    with ThreadPoolExecutor() as pool:
        end = pool.submit(workers.wait, worker)
        try:
            workers.wait_for("started", 3)
            workers.note("go")
            assert len({queue.wait(job, 20).json for job in jobs}) == 3
        finally:
            worker.send_signal(signal.SIGTERM)
    assert end.result()[0] == 0


@pytest.mark.extended
@pytest.mark.parametrize("arguments", [[], ["--prefetch=4"], ["--burst"], ["--burst", "-j4"]])
def test_one_process_runs_each_job_of_300_busy_tasks_once(
    workers, queue, put, start_large, arguments
):
    jobs = [put(number % 300, str(number)) for number in range(600)]
    worker, end = start_large(*arguments)
    assert {queue.wait(job, 50).json for job in jobs} == {worker.pid}
    if "--burst" not in arguments:
        worker.terminate()
    assert end.result()[0] == 0
    assert sorted(map(int, list_runs(workers))) == list(range(600))


@pytest.mark.extended
def test_priorities_and_turns_apply_to_all_tasks(workers, queue, put, start_large):
    put(0, "first", waits=True)
    start_large("--prefetch=1")
    workers.wait_for("first")
    jobs = [put(task, str(task), priority=9) for task in (1, 1, 150, 150, 299, 299)]
    jobs.append(put(200, "urgent", priority=1))
    workers.note("go")
    for job in jobs:
        queue.wait(job, 20)
    _, urgent, *others = list_runs(workers)
    assert (urgent, set(others[:3])) == ("urgent", {"1", "150", "299"})


@pytest.mark.extended
def test_only_running_jobs_are_reserved_and_lose_an_attempt(workers, queue, put, start_large):
    jobs = [put(task, "started", waits=True) for task in (0, 1, 120, 121, 250, 251)]
    worker, _ = start_large("--concurrency=2")
    workers.wait_for("started", 2)
    running = list_reserved(queue, jobs)
    assert len(running) == sum(queue.peek(job).reserves for job in jobs) == 2
    os.kill(worker.pid, signal.SIGKILL)
    wait_for(lambda: not list_reserved(queue, jobs), 20, "the sessions have ended")
    assert [job for job in jobs if queue.peek(job).attempts] == running
    assert list_runs(workers) == ["started"] * 2


@pytest.mark.extended
def test_job_of_a_limited_task_is_reserved_only_to_run(workers, queue, put, start_large):
    start_large()
    queue.wait(put(299), 30)
    job = put(298, "started", waits=True)
    workers.wait_for("started")
    assert queue.peek(job).reserves == 1


@pytest.mark.extended
def test_backlog_of_short_jobs_does_not_hide_another_task(workers, queue, put, start_large):
    start_large()
    queue.wait(put(0), 30)
    for _ in range(20):
        queue.put_many(f"{workers.tube}.large.t000", [b"{}"] * 1_000)
    queue.wait(put(299), 30)
    assert queue.stats(f"{workers.tube}.large.t000").ready


@pytest.mark.extended
def test_stopping_worker_leaves_the_jobs_of_all_tasks_alone(workers, queue, put, start_large):
    put(299, "started", waits=True)
    worker, end = start_large()
    workers.wait_for("started")
    tube = f"{workers.tube}.large.t200"
    wait_for(lambda: queue.stats(tube).watching, 20, "the tube is watched")
    worker.terminate()
    wait_for(lambda: not queue.stats(tube).watching, 20, "the watch has ended")
    job = put(200)
    workers.note("go")
    assert (end.result()[0], queue.peek(job).reserves) == (0, 0)


@pytest.mark.extended
@pytest.mark.parametrize("arguments", [[], ["--prefetch=4"]])
def test_each_rate_limit_is_spent_only_on_a_run(workers, queue, put, start_large, arguments):
    start_large(*arguments)
    queue.wait(put(0), 30)
    for task in range(1, 300):
        queue.set_policy(f"{workers.tube}.large.t{task:03}", {"rate": 0.001, "retain_s": 600})
    for job in [put(task) for task in range(1, 300)]:
        queue.wait(job, 20)


@pytest.mark.extended
def test_waiting_job_keeps_its_unique_key(workers, queue, put, start_large):
    put(0, "first", waits=True)
    start_large("--prefetch=1")
    workers.wait_for("first")
    tube = f"{workers.tube}.large.t250"
    job, _ = queue.put_unique(tube, "{}", "key", until="reserved")
    assert tuple(queue.put_unique(tube, "{}", "key", until="reserved")) == (job, False)


@pytest.mark.extended
def test_one_process_with_one_subscription_serves_all_tasks(workers, queue, put):
    worker = workers.start_app("apps:large")
    with ThreadPoolExecutor() as pool:
        end = pool.submit(workers.wait, worker)
        try:
            assert len({queue.wait(put(task), 30).json for task in range(0, 300, 10)}) == 1
            stats = [each for each in queue.tubes() if each.tube.startswith(workers.tube)]
            assert [each.watching for each in stats] == [1] * 300
        finally:
            worker.terminate()
    assert end.result()[0] == 0


@pytest.mark.extended
def test_worker_without_the_read_right_serves_all_tasks(tmp_path, workers, put, start_large):
    def run(*arguments):
        forks.run("raftd", *arguments, cwd=tmp_path).check_returncode()

    with LocalCluster(tmp_path, 1) as cluster:
        cluster.leader()
        admin_url = f"{url(cluster)}?token={tmp_path / 'admin.token'}"
        run("init", "admin", "--config", cluster.config, "--out", tmp_path / "admin.token")
        run("user", "add", "worker", "--url", admin_url)
        run("grant", "worker", "work", "*", "--url", admin_url)
        run("token", "create", "worker", "test", "--out", "worker.token", "--url", admin_url)
        workers.url = f"{url(cluster)}?token=worker.token"
        start_large()
        with Client(admin_url) as queue:
            for task in 299, 0, 150:
                queue.put(f"{workers.tube}.large.t{task:03}", json={"text": f"ran {task}"})
                workers.wait_for(f"ran {task}")
