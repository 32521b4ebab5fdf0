"""Each reader of results, with each cause for which a result can be missing."""

import asyncio
import json
import logging
import pickle
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from decimal import Decimal
from functools import partial
from itertools import count
from typing import Any
from urllib.error import HTTPError
from urllib.request import urlopen

import pytest

from raftd.client import Client, ResultGone
from raftd.tasks import App, DeadLetter, Signal, current_job
from raftd.testing import run_jobs, run_tasks
from raftd.testing.local_cluster import LocalCluster, wait_for
from tests.packages.cli.harness import run
from tests.packages.client.harness import url
from tests.packages.client.variants import VARIANTS
from tests.protocols.missing_results import CAUSES, MEMORY_BYTES, declare, lose_result

pytestmark = pytest.mark.slow

_numbers = count()


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    directory = tmp_path_factory.mktemp("results")
    with LocalCluster(directory, 1, max_memory_bytes=MEMORY_BYTES) as cluster:
        cluster.leader()
        yield cluster
        Client.shared(url(cluster)).close()


@pytest.fixture
def queue(cluster):
    return Client.shared(url(cluster))


@pytest.fixture
def app(cluster):
    return App(f"shop{next(_numbers)}", url=url(cluster))


def get(cluster, path):
    host, port = cluster.address(1, "http")
    try:
        with urlopen(f"http://{host}:{port}/v1/jobs/{path}", timeout=20) as response:
            return response.status, json.load(response)
    except HTTPError as error:
        with error:
            return error.code, json.load(error)


@pytest.mark.parametrize("cause", CAUSES)
def test_readers_of_a_job_report_the_cause(cluster, queue, app, cause):
    job = declare(app, cause).put_sync()
    assert [each.outcome for each in run_tasks(app.url, app)] == ["done"]
    lose_result(queue, job.id, cause)

    def wait(create_client):
        with closing(create_client(app.url)) as client:
            return client.wait(job.id, 20).body

    end, status = queue.wait(job.id, 20), job.status_sync()
    assert (end.outcome, status.state, status.result_gone) == ("done", "done", True)
    assert cause in end.error
    assert cause in status.error
    assert cause in repr(status)
    for read in (
        lambda: end.text,
        lambda: end.json,
        lambda: pickle.loads(pickle.dumps(end)).body,
        *(partial(wait, create_client) for create_client in VARIANTS.values()),
        lambda: queue.result(job.id),
        lambda: job.result_sync(20),
        lambda: asyncio.run(job.result(20)),
        lambda: status.result,
        lambda: asyncio.run(job.status()).result,
    ):
        with pytest.raises(ResultGone, match=cause):
            read()

    command = run("wait", str(job.id), "--url", app.url)
    assert (command.returncode, command.stdout) == (7, "")
    assert cause in command.stderr
    _, outcome = get(cluster, f"{job.id}/outcome")
    assert (outcome["outcome"], outcome["result_gone"], "body" in outcome) == ("done", True, False)
    code, problem = get(cluster, f"{job.id}/result")
    assert code == 404
    assert cause in problem["detail"]
    assert cause in outcome["error"]


# The result of a child does not expire before its parent is deleted.
@pytest.mark.parametrize("cause", [cause for cause in CAUSES if cause != "has expired"])
def test_readers_of_children_report_the_cause(cluster, queue, app, cause):
    produce = declare(app, cause)

    @app.task
    def add_up() -> None:
        assert produce.child_results_sync(partial=True) == []
        assert current_job().child_results(partial=True) == []
        with pytest.raises(ResultGone, match=cause):
            current_job().child_results()
        produce.child_results_sync()

    parent = add_up.using(open_for=60).put_sync()
    child = produce.using(parent=parent.id).put_sync()
    run_tasks(app.url, app)
    lose_result(queue, child.id, cause)
    with pytest.raises(ResultGone, match=cause):
        list(queue.child_results(parent.id))
    command = run("parent", "results", str(parent.id), "--url", app.url)
    assert command.returncode == 1
    assert cause in command.stderr
    assert run("parent", "results", str(parent.id), "--partial", "--url", app.url).returncode == 0
    code, problem = get(cluster, f"{parent.id}/children/results")
    assert code == 410
    assert cause in problem["detail"]
    assert get(cluster, f"{parent.id}/children/results?partial=true")[1]["results"] == []
    parent.close_sync()
    (ran,) = run_tasks(app.url, app, raise_errors=False)
    assert ran.outcome == "buried"
    assert cause in str(ran.error)


# The command receives the result before it can expire or be evicted.
@pytest.mark.parametrize("cause", ["not retained", "too large", "not be converted"])
def test_put_that_waits_reports_the_cause(app, cause):
    tube = declare(app, cause).tube
    with ThreadPoolExecutor() as pool:
        command = pool.submit(run, "put", tube, "{}", "--wait", "--url", app.url)
        wait_for(lambda: run_tasks(app.url, app), 20)
    assert command.result().returncode == 7
    assert cause in command.result().stderr


@pytest.mark.parametrize("cause", [cause for cause in CAUSES if cause != "has expired"])
def test_task_that_joins_its_child_is_buried(queue, app, cause):
    produce = declare(app, cause)

    @app.task
    def join() -> None:
        child = produce.spawn_sync("child")
        is_lost.wait_sync()
        child.result_sync()

    job, is_lost = join.put_sync(), Signal("lost", bool)
    run_tasks(app.url, app)
    lose_result(queue, job.id + 1, cause)
    is_lost.send_sync(job, True)
    run_tasks(app.url, app, raise_errors=False)
    end = queue.wait(job.id, 20)
    assert end.outcome == "dead"
    assert cause in end.error


@pytest.mark.parametrize("cause", ["too large", "not be converted"])
def test_plain_handler_is_done_and_logs_an_error(queue, app, cause, caplog):
    queue.set_policy(app.name, {"retain_s": 600, "history": True})
    id = queue.put(app.name, "")
    run_jobs(app.url, app.name, lambda job: CAUSES[cause][1])
    assert cause in queue.wait(id, 20).error
    assert queue.get_job(id).result is None
    (record,) = [record for record in caplog.records if record.levelno >= logging.ERROR]
    assert "the return value was not stored" in record.getMessage()


def test_result_that_would_lose_its_class_is_missing_but_its_job_is_done(app):
    @app.task
    def price() -> dict[str, Any]:
        return {"total": Decimal(5)}

    job = price.put_sync()
    assert [each.outcome for each in run_tasks(app.url, app)] == ["done"]
    with pytest.raises(ResultGone, match="not be converted"):
        job.result_sync(20)


def test_status_in_a_tube_with_a_history_has_the_cause(cluster):
    app = App("recorded", url=url(cluster), history=True)
    job = declare(app, "too large").put_sync()
    run_tasks(app.url, app)
    for status in job.status_sync(), asyncio.run(job.status()):
        assert status.result_gone
        assert "too large" in status.error


@pytest.mark.parametrize(("value", "text"), [("42", "42"), (None, "")])
def test_tube_without_a_policy_misses_no_result(cluster, queue, app, value, text):
    id = queue.put(app.name, "")
    run_jobs(app.url, app.name, lambda job: value)
    assert queue.wait(id, 20).text == text
    command = run("wait", str(id), "--url", app.url)
    assert (command.returncode, command.stdout.strip()) == (0, text)
    _, outcome = get(cluster, f"{id}/outcome")
    assert (outcome["result_gone"], outcome["body"]) == (False, text)


def test_parent_of_a_dead_child_is_buried_until_both_are_replayed(queue, app):
    unreadable = {2}

    @app.task
    def page(number: int) -> int:
        if number in unreadable:
            raise DeadLetter("unreadable page")
        return 10

    @app.task
    def report() -> int:
        return sum(page.child_results_sync())

    parent = report.using(open_for=60).put_sync()
    children = [page.using(parent=parent.id).put_sync(number) for number in (1, 2, 3)]
    parent.close_sync()
    run_tasks(app.url, app, raise_errors=False)
    assert f"child {children[1].id} has ended as dead" in queue.wait(parent.id, 20).error
    assert [each.text for each in queue.child_results(parent.id, partial=True)] == ["10", "10"]
    unreadable.clear()
    for job in children[1], parent:
        queue.kick_job(job.id)
        run_tasks(app.url, app)
    assert parent.result_sync(20) == 30


def test_task_keeps_an_operators_choice_to_discard_results(queue, app):
    task = app.task(name="one")(lambda: 1)
    queue.set_policy(task.tube, {"retain_s": 0})
    job = task.put_sync()
    run_tasks(app.url, app)
    assert "not retained" in job.status_sync().error
