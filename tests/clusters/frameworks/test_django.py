"""Test the backend for Django's tasks with the project in `shop`."""

import logging
import math
import os
import runpy
import signal
import subprocess
import sys
from contextlib import ExitStack, nullcontext, suppress
from datetime import timedelta
from functools import partial
from importlib import import_module
from uuid import uuid4

import pytest

django = pytest.importorskip("django", reason="requires pip install '.[django]'")

from asgiref.sync import async_to_sync, sync_to_async  # noqa: E402
from django.conf import settings  # noqa: E402
from django.core import checks  # noqa: E402
from django.core.exceptions import ImproperlyConfigured  # noqa: E402
from django.core.management import CommandError, call_command  # noqa: E402
from django.db import connection, connections, transaction  # noqa: E402
from django.test import override_settings  # noqa: E402
from django.utils import timezone  # noqa: E402

from raftd.cli.security.roles import describe_settings  # noqa: E402
from raftd.client import Client, Refused  # noqa: E402
from raftd.client.calls.rights import ReadRights  # noqa: E402
from raftd.django import api, run_task  # noqa: E402
from raftd.django.api import InvalidTask, TaskResultDoesNotExist, signals  # noqa: E402
from raftd.django.worker import run_task_like_request  # noqa: E402
from raftd.tasks import App  # noqa: E402
from raftd.testing import run_jobs, run_tasks  # noqa: E402
from raftd.testing.local_cluster import LocalCluster, wait_for  # noqa: E402
from raftd.work.outcome import Attempt  # noqa: E402
from tests.clusters.frameworks.harness import kill  # noqa: E402
from tests.clusters.frameworks.shop import settings as shop  # noqa: E402
from tests.packages.client.harness import record_puts, url  # noqa: E402

BACKEND = shop.TASKS["default"]
RETAIN = {"retain_s": 600}


@pytest.fixture(scope="session")
def project(tmp_path_factory):
    """The directory of the project's database."""
    directory = tmp_path_factory.mktemp("shop")
    values = {name: value for name, value in vars(shop).items() if name.isupper()}
    values["DATABASES"] = {"default": {**shop.DATABASES["default"]}}
    values["DATABASES"]["default"]["NAME"] = directory / "shop.sqlite3"
    values["DATABASES"]["other"] = {**shop.DATABASES["default"], "NAME": ":memory:"}
    # With $DJANGO_SETTINGS_MODULE, the Celery applications of other tests would load Django.
    settings.configure(**values, LOGGING_CONFIG=None)
    django.setup()
    call_command("migrate", run_syncdb=True, verbosity=0)
    connection.close()
    return directory


@pytest.fixture
def tasks(project, node_url, raftd):
    with override_settings(TASKS={"default": {**BACKEND, "OPTIONS": {"URL": node_url}}}):
        raftd.set_policies(dict.fromkeys(BACKEND["QUEUES"], RETAIN))
        yield import_module("tests.clusters.frameworks.shop.tasks")
    for tube in (*BACKEND["QUEUES"], "default.dead"):
        raftd.delete_many(raftd.find(tube))
    raftd.set_policies(dict.fromkeys(BACKEND["QUEUES"]))
    connection.close()


@pytest.fixture
def work(node_url):
    """A function that runs each ready task once."""
    return partial(run_jobs, node_url, "default", run_task, raise_errors=False)


def refresh(result):
    result.refresh()
    return result


def job_id(result):
    return int(result.id.partition("-")[0])


def test_result_follows_the_task(tasks, work):
    arguments = ["é\ud800", 10**30, math.inf, None]
    result = tasks.echo.enqueue(*arguments, to=("a",))
    assert tasks.echo.get_result(result.id) == result
    assert (result.status, result.attempts, result.started_at) == ("READY", 0, None)
    work()
    found = tasks.echo.get_result(result.id)
    assert (found.status, found.attempts, found.errors) == ("SUCCESSFUL", 1, [])
    assert found.return_value == [found.args, found.kwargs] == [arguments, {"to": ["a"]}]
    assert result.enqueued_at == found.enqueued_at <= found.started_at <= found.finished_at


def test_running_task_has_a_context_with_its_job(tasks, work):
    task = tasks.inspect.using(headers={"tenant": "17"}, time_limit=600).using(priority=1)
    result = task.enqueue()
    work()
    assert refresh(result).return_value == ["RUNNING", result.worker_ids, {"tenant": "17"}, 600]
    assert result.worker_ids[0].endswith(f":{os.getpid()}")


def test_priorities_and_queues(tasks, work, raftd):
    results = [tasks.echo.using(priority=priority).enqueue() for priority in (-100, 0, 1, 100)]
    other = tasks.echo.using(queue_name="mail", priority=5).enqueue()
    assert [run.id for run in work()] == [job_id(result) for result in reversed(results)]
    task = tasks.echo.get_result(other.id).task
    assert (task.queue_name, task.priority, raftd.stats("mail").ready) == ("mail", 5, 1)


def test_groups_are_served_in_turn(tasks, work):
    results = [tasks.echo.using(group=group).enqueue() for group in "aaab"]
    assert job_id(results[-1]) in [run.id for run in work()[:2]]


@pytest.mark.parametrize("use_tz", [True, False])
def test_run_after_delays_the_job(tasks, raftd, use_tz):
    with override_settings(USE_TZ=use_tz, TIME_ZONE="Asia/Tokyo"):
        run_after = timezone.now() + timedelta(days=1)
        result = tasks.echo.using(run_after=run_after).enqueue()
        assert tasks.echo.get_result(result.id).task.run_after == run_after
    assert raftd.peek(job_id(result)).delay == pytest.approx(86_400, abs=600)


def test_policy_retries_a_task_and_its_result_has_the_errors(tasks, work):
    result = tasks.fail.enqueue(2)
    work()
    assert (refresh(result).status, result.attempts, result.finished_at) == ("READY", 1, None)
    work()
    work()
    assert (refresh(result).return_value, result.attempts) == (3, 3)
    assert [error.exception_class for error in result.errors] == [KeyError, tasks.OutOfStock]
    assert "in fail\n" in result.errors[-1].traceback


@pytest.mark.parametrize(("dead_letter", "attempts"), [(None, 6), ("default.dead", 1)])
def test_task_fails_after_its_last_attempt(tasks, work, raftd, dead_letter, attempts):
    raftd.set_policy("default", {"max_attempts": attempts, "dead_letter": dead_letter})
    result = tasks.fail.enqueue(attempts)
    for _ in range(attempts):
        work()
    assert (refresh(result).status, result.attempts) == ("FAILED", attempts)
    errors = [error.exception_class for error in result.errors]
    assert errors == ([KeyError] if attempts == 1 else [tasks.OutOfStock] * 5)
    assert result.finished_at is not None


@pytest.mark.parametrize(("policy", "attempts"), [({}, 10), ({"max_attempts": 12}, 12)])
def test_attempts_are_limited_unless_the_policy_limits_them(tasks, work, raftd, policy, attempts):
    raftd.set_policy("default", {"dead_letter": "default.dead", **policy})
    result = tasks.fail.enqueue(99)
    assert sum(len(work()) for _ in range(13)) == attempts
    assert (refresh(result).status, result.attempts) == ("FAILED", attempts)
    assert result.errors[-1].exception_class is tasks.OutOfStock
    assert raftd.peek(job_id(result)).tube == "default.dead"
    raftd.replay_jobs(raftd.find("default.dead"))
    assert [run.outcome for run in work()] == ["failed"]


def test_task_does_not_start_after_ten_attempts_that_its_worker_has_not_ended(tasks, work, raftd):
    result = tasks.echo.enqueue()
    for _ in range(10):
        raftd.reserve("default").fail("the process has crashed", 0)
    assert [run.outcome for run in work()] == ["dead-lettered"]
    assert refresh(result).status == "FAILED"


@pytest.mark.parametrize(("policy", "delay_s"), [({}, 81), ({"backoff": [600]}, 600)])
def test_delay_triples_unless_the_policy_has_a_backoff(tasks, raftd, policy, delay_s):
    result = tasks.fail.enqueue(99)
    for _ in range(4):
        raftd.reserve("default").fail("", 0)
    raftd.set_policy("default", RETAIN | policy)
    attempt = Attempt(raftd.reserve("default"))
    attempt.call(run_task)
    attempt.conclude(retry_delay_s=None)
    attempt.report(wait=True)
    assert raftd.peek(job_id(result)).left == pytest.approx(delay_s, rel=0.25)


@pytest.mark.parametrize(
    ("name", "status", "errors"),
    [
        ("bury", "FAILED", ["builtins.Exception"]),
        ("dead", "FAILED", ["builtins.Exception"]),
        ("snooze", "READY", []),
        ("a value that is not JSON", "FAILED", ["builtins.TypeError"]),
    ],
)
def test_task_can_decide_its_outcome(tasks, work, name, status, errors):
    result = tasks.end_with.enqueue(name)
    work()
    assert (refresh(result).status, result.attempts) == (status, len(errors))
    assert [error.exception_class_path for error in result.errors] == errors


def test_time_limit_cancels_a_coroutine(tasks, work, raftd):
    raftd.set_policy("default", {"max_attempts": 1})
    result = tasks.hang.using(time_limit=0.05).enqueue()
    work()
    assert refresh(result).status == "FAILED"
    (error,) = result.errors
    assert error.exception_class is Exception
    assert ", in hang\n" in error.traceback
    assert error.traceback.endswith("\n\nthe time limit of 0.05 s was exceeded")


def test_signals_are_sent_and_their_receivers_cannot_fail_a_task(tasks, work):
    events = []

    def receive(signal, task_result, **options):
        events.append((signal, task_result.id, task_result.status, len(task_result.errors)))
        if signal is not signals.task_enqueued:
            raise ValueError("broken")

    with ExitStack() as stack:
        for sent in signals.task_enqueued, signals.task_started, signals.task_finished:
            sent.connect(receive)
            stack.callback(sent.disconnect, receive)
        id = tasks.fail.enqueue(1).id
        assert [run.outcome for run in work() + work()] == ["failed", "done"]
    assert events == [
        (signals.task_enqueued, id, "READY", 0),
        (signals.task_started, id, "RUNNING", 0),
        (signals.task_finished, id, "FAILED", 1),
        (signals.task_started, id, "RUNNING", 1),
        (signals.task_finished, id, "SUCCESSFUL", 1),
    ]


def test_results_that_do_not_exist(tasks, work, raftd):
    raftd.set_policy("default", {"retain_s": 0})
    finished = tasks.echo.enqueue()
    work()
    waiting, key = tasks.echo.enqueue(), "0" * 32
    other = raftd.put("default", "not a task")
    for id in finished.id, f"{job_id(waiting)}-{key}", f"{other}-{key}", f"{'9' * 30}-{key}", "", 7:
        with pytest.raises(TaskResultDoesNotExist, match="retain_s"):
            tasks.echo.get_result(id)


def test_result_is_kept_without_a_policy(tasks, work, raftd):
    raftd.set_policy("default", None)
    finished = tasks.echo.enqueue()
    work()
    assert tasks.echo.get_result(finished.id).status == "SUCCESSFUL"


@pytest.mark.parametrize(("retain_s", "cause"), [(0, "not retained"), (0.001, "has expired")])
def test_missing_result_has_its_cause(tasks, work, raftd, retain_s, cause):
    raftd.set_policy("default", {"retain_s": retain_s})
    finished = tasks.echo.enqueue()
    work()
    wait_for(lambda: raftd.wait(job_id(finished)).result_gone, 20)
    with pytest.raises(TaskResultDoesNotExist, match=cause):
        tasks.echo.get_result(finished.id)


def test_result_that_is_too_large_has_its_cause(tasks, work):
    finished = tasks.echo.enqueue("x" * 600_000)  # the result contains the call too
    work()
    with pytest.raises(TaskResultDoesNotExist, match="too large"):
        tasks.echo.get_result(finished.id)


@pytest.mark.extended
def test_evicted_result_has_its_cause(tasks, tmp_path):
    with LocalCluster(tmp_path, 1, max_memory_bytes=4 << 20) as cluster, ExitStack() as stack:
        queue = stack.enter_context(Client(address := url(cluster)))
        backends = {"default": {**BACKEND, "OPTIONS": {"URL": address}}}
        stack.enter_context(override_settings(TASKS=backends))
        finished = tasks.echo.enqueue()
        run_jobs(address, "default", run_task)

        def flood():
            queue.put("flood", "")
            queue.reserve("flood").delete(bytes(500_000))
            return queue.wait(job_id(finished)).result_gone

        wait_for(flood, 20)
        with pytest.raises(TaskResultDoesNotExist, match="was evicted"):
            tasks.echo.get_result(finished.id)


def test_missing_result_can_be_hidden_from_the_user(tasks, monkeypatch):
    monkeypatch.setattr(ReadRights, "find_gap", lambda rights: "no right")
    with pytest.raises(TaskResultDoesNotExist, match=r"only the tubes that user .* may read"):
        tasks.echo.get_result(f"{1 << 40}-{'0' * 32}")


def test_worker_calls_only_tasks(tasks, work, raftd):
    call = raftd.peek(job_id(tasks.echo.enqueue())).json
    for path in "os.getpid", "tests.clusters.frameworks.shop.tasks.missing":
        raftd.put("default", json={**call, "task_path": path})
    raftd.put("default", "[" * 100_000)
    _, function, missing, other = work()
    assert (function.outcome, str(function.error)) == ("failed", "'os.getpid' is not a task")
    assert (missing.outcome, type(missing.error)) == ("failed", ImportError)
    assert other.outcome == "buried"


def test_task_is_enqueued_on_commit(tasks, raftd):
    for rolls_back in True, False:
        with transaction.atomic():
            transaction.on_commit(partial(tasks.echo.enqueue, rolls_back))
            transaction.set_rollback(rolls_back)
    assert [job.json["args"] for job in raftd.find("default")] == [[False]]


@pytest.fixture
def configure(tasks, node_url):
    """A function that sets `ENQUEUE_ON_COMMIT` for the rest of a test."""

    def configure(value):
        backend = {**BACKEND, "OPTIONS": {"URL": node_url, "ENQUEUE_ON_COMMIT": value}}
        stack.enter_context(override_settings(TASKS={"default": backend}))

    with ExitStack() as stack:
        yield configure


def find_arguments(raftd):
    return [argument for job in raftd.find("default") for argument in job.json["args"]]


def test_printed_settings_send_no_task_after_a_rollback(tasks, raftd, node_url, monkeypatch):
    monkeypatch.setenv("RAFTD_URL", node_url)
    printed = describe_settings("django", "default", ["default"])
    exec(printed.partition("task =")[0], names := {})
    with override_settings(TASKS=names["TASKS"]):
        for rolls_back in True, False:
            with transaction.atomic():
                tasks.echo.enqueue(rolls_back)
                transaction.set_rollback(rolls_back)
    assert find_arguments(raftd) == [False]


@pytest.mark.parametrize("value", [None, True, "True", "1"])
def test_tasks_are_deferred_until_the_commit(tasks, work, raftd, configure, value):
    configure(value)
    announced = []

    def receive(task_result, **options):
        announced.append(task_result.id)

    signals.task_enqueued.connect(receive)  # a weak reference, which ends with the test
    with transaction.atomic():
        result = tasks.echo.enqueue("committed")
        with transaction.atomic():
            tasks.echo.enqueue("rolled back")
            transaction.set_rollback(True)
        async_to_sync(tasks.echo.aenqueue)("from a coroutine")
        assert (result.status, "READY" in repr(result)) == ("READY", True)
        assert find_arguments(raftd) == announced == []
    tasks.echo.enqueue("outside")
    assert find_arguments(raftd) == ["committed", "from a coroutine", "outside"]
    assert (announced[0], len(announced)) == (result.id, 3)
    assert tasks.echo.get_result(result.id) == result
    work()
    assert refresh(result).return_value == [["committed"], {}]


@pytest.mark.parametrize("rolls_back", [False, True])
def test_id_of_a_deferred_task_can_be_read_before_the_commit(
    tasks, work, raftd, configure, rolls_back
):
    configure(True)
    with transaction.atomic():
        result = tasks.echo.enqueue()
        id = result.id
        assert (refresh(result).status, work()) == ("READY", [])
        transaction.set_rollback(rolls_back)
    wait_for(lambda: rolls_back or not raftd.peek(job_id(result)).waits_for, 30)
    assert [run.id for run in work()] == ([] if rolls_back else [job_id(result)])
    assert result.id == id
    assert tasks.echo.get_result(id).status == ("READY" if rolls_back else "SUCCESSFUL")


def test_deferred_task_keeps_its_delay_if_its_id_is_read(tasks, work, raftd, configure):
    configure(True)
    with transaction.atomic():
        id = job_id(tasks.echo.using(run_after=timezone.now() + timedelta(days=1)).enqueue())
    wait_for(lambda: not raftd.peek(id).waits_for, 30)
    assert work() == []
    assert raftd.peek(id).left == pytest.approx(86_400, abs=600)


def test_task_that_was_rolled_back_does_not_block_its_group(tasks, work, raftd, configure):
    configure(True)
    raftd.set_policy("default", {"ordered": True})
    task = tasks.echo.using(group="a")
    with transaction.atomic():
        assert task.enqueue().id
        transaction.set_rollback(True)
    later = task.enqueue()
    assert [run.id for run in work()] == [job_id(later)]


def test_deferred_task_waits_for_all_databases(tasks, raftd, configure):
    configure(True)
    for rolls_back in True, False:
        with transaction.atomic("other"):
            with transaction.atomic():
                tasks.echo.enqueue(rolls_back)
            assert find_arguments(raftd) == []
            transaction.set_rollback(rolls_back, "other")
    connections["other"].close()
    assert find_arguments(raftd) == [False]


@pytest.mark.parametrize("value", [False, "False"])
def test_option_enqueues_before_the_commit(tasks, raftd, configure, value):
    configure(value)
    with transaction.atomic():
        tasks.echo.enqueue(1)
        assert find_arguments(raftd) == [1]


def test_invalid_options_are_reported_before_the_commit(tasks, configure):
    configure(True)
    with transaction.atomic(), pytest.raises(Refused, match="time_limit"):
        tasks.echo.using(time_limit="30").enqueue()
    configure("perhaps")
    with pytest.raises(ImproperlyConfigured, match="must be True or False"):
        tasks.echo.enqueue()


@pytest.fixture
def index(tasks, node_url):
    """A typed task."""
    return App(uuid4().hex, url=node_url).task(name="index")(lambda id: None)


def list_ids(raftd, task):
    return [job.json["id"] for job in raftd.find(task.tube)]


def put_in_savepoints(task):
    for id in 1, 2, 3:
        with transaction.atomic():
            task.put_on_success(id)
            transaction.set_rollback(id == 2)


@pytest.mark.parametrize("rolls_back", [False, True])
@pytest.mark.parametrize(
    "blocks",
    ["batch atomic", "atomic batch", "batch atomic batch", "atomic batch batch", "batch other"],
)
def test_batch_puts_only_committed_jobs(index, raftd, blocks, rolls_back):
    alias = "other" if "other" in blocks else "default"
    with ExitStack() as stack:
        for name in blocks.split():
            stack.enter_context(index.app.batch() if name == "batch" else transaction.atomic(alias))
        put_in_savepoints(index)
        transaction.set_rollback(rolls_back, alias)
    assert list_ids(raftd, index) == ([] if rolls_back else [1, 3])


@pytest.mark.parametrize("has_failed", [False, True])
@pytest.mark.parametrize("is_async", [False, True])
def test_batch_waits_for_a_later_commit(index, raftd, is_async, has_failed):
    def put():
        index.put_on_success(1)
        assert not has_failed

    async def put_from_coroutine():
        async with index.app.batch():
            await sync_to_async(put)()

    with transaction.atomic():
        with pytest.raises(AssertionError) if has_failed else nullcontext():
            if is_async:
                async_to_sync(put_from_coroutine)()
            else:
                with index.app.batch():
                    put()
        assert list_ids(raftd, index) == []
    assert list_ids(raftd, index) == ([] if has_failed else [1])


@pytest.mark.parametrize("outer", ["", "batch", "atomic", "batch atomic", "atomic batch"])
def test_failed_batch_puts_the_jobs_of_its_committed_blocks(index, raftd, outer):
    with ExitStack() as stack:
        for name in outer.split():
            stack.enter_context(index.app.batch() if name == "batch" else transaction.atomic())
        with suppress(KeyError), index.app.batch():
            index.put_on_success(0)
            put_in_savepoints(index)
            raise KeyError
    assert list_ids(raftd, index) == [1, 3]


def test_batch_puts_its_jobs_if_a_later_commit_callback_fails(index, raftd):
    with suppress(ZeroDivisionError), index.app.batch(), transaction.atomic():
        index.put_on_success(1)
        transaction.on_commit(lambda: 1 / 0)
    assert list_ids(raftd, index) == [1]


def test_batch_does_not_wait_for_a_commit_that_django_cannot_report(index, raftd, monkeypatch):
    connection.close()
    monkeypatch.setitem(connection.settings_dict, "AUTOCOMMIT", False)
    with index.app.batch(), transaction.atomic():
        index.put_on_success(1)
    assert list_ids(raftd, index) == [1]


@pytest.mark.parametrize("has_batch", [False, True])
def test_typed_task_puts_only_committed_jobs(index, raftd, node_url, has_batch):
    app = App(uuid4().hex, url=node_url)

    @app.task
    def load() -> None:
        with app.batch() if has_batch else nullcontext(), transaction.atomic():
            put_in_savepoints(index)

    load.put_sync()
    run_tasks(node_url, app)
    assert list_ids(raftd, index) == [1, 3]
    load.put_sync()
    with transaction.atomic():  # as in a TestCase
        run_tasks(node_url, app)
        assert list_ids(raftd, index).count(1) == 2


@pytest.mark.parametrize(
    ("max_attempts", "levels"),
    [(None, ["WARNING"] * 9 + ["ERROR"]), (3, ["WARNING", "WARNING", "ERROR"])],
)
def test_one_failure_of_a_task_is_an_error(tasks, work, raftd, caplog, max_attempts, levels):
    """Django's handler for the mail to ADMINS accepts only errors."""
    raftd.set_policy("default", {"max_attempts": max_attempts})
    tasks.fail.enqueue(99)
    for _ in levels:
        work()
    tasks.end_with.enqueue("bury")
    raftd.delete_many(raftd.find("default", body="tasks.fail"))
    work()
    logged = [item for item in caplog.records if item.name == signals.logger.name]
    failures = [logging.getLevelName(item.levelno) for item in logged if item.exc_info]
    assert failures == [*levels, "ERROR"]


def test_task_of_a_result_has_the_options_of_its_job(tasks, work):
    task = tasks.echo.using(group="a", headers={"tenant": "17"}, time_limit=600)
    id = task.enqueue().id
    assert tasks.echo.get_result(id).task == task
    work()
    assert tasks.echo.get_result(id).task == task
    id = task.using(group=17, time_limit=timedelta(minutes=1)).enqueue().id
    assert tasks.echo.get_result(id).task == task.using(group="17", time_limit=60)


def test_class_is_distinguished_from_a_built_in_class_with_its_name(tasks, work):
    result, expected = tasks.disconnect.enqueue(), []
    for kind in [tasks.ConnectionError, ConnectionError] * 2:
        work()
        expected.append(kind)
        assert [error.exception_class for error in refresh(result).errors] == expected


@pytest.mark.parametrize(
    ("policy", "reason"),
    [
        ({"ttl_s": 0.01, "on_expire": "dead_letter"}, "has expired"),
        ({"max_jobs": 1, "overflow": "dead_letter_oldest"}, "full tube"),
    ],
)
def test_task_that_is_dead_without_an_attempt_has_an_error(tasks, raftd, policy, reason):
    raftd.set_policy("default", {"dead_letter": "default.dead", **policy})
    result, _ = tasks.echo.enqueue(), tasks.echo.enqueue()
    wait_for(lambda: refresh(result).is_finished, 30)
    assert (result.status, result.attempts) == ("FAILED", 0)
    assert reason in result.errors[-1].traceback


def test_missing_result_reports_how_its_job_has_ended(tasks, raftd):
    cancelled = tasks.echo.enqueue()
    raftd.cancel(job_id(cancelled))
    raftd.set_policy("default", {"ttl_s": 0.01})
    expired = tasks.echo.enqueue()
    raftd.wait(job_id(expired), 30)
    for result, reason in (cancelled, "was cancelled"), (expired, "has expired"):
        with pytest.raises(TaskResultDoesNotExist, match=reason):
            result.refresh()


@pytest.mark.extended
@pytest.mark.skipif(api.IS_BUILT_IN, reason="Django 6 does not need django-tasks")
def test_exception_can_have_the_name_that_it_has_in_django(monkeypatch):
    monkeypatch.delattr("django_tasks.exceptions.InvalidTaskError", raising=False)
    monkeypatch.setattr("django_tasks.exceptions.InvalidTask", InvalidTask, raising=False)
    assert runpy.run_path(api.__file__)["InvalidTask"] is InvalidTask


@pytest.mark.parametrize(("max_age_s", "is_reused"), [(0, False), (None, True)])
def test_connections_are_closed_as_after_a_request(
    tasks, node_url, monkeypatch, max_age_s, is_reused
):
    monkeypatch.setitem(connection.settings_dict, "CONN_MAX_AGE", max_age_s)
    item = f"reused: {is_reused}"
    *_, last = (tasks.order.enqueue(item) for _ in range(2))
    count = tasks.count_orders.enqueue(item)
    for tube in BACKEND["QUEUES"]:
        run_jobs(node_url, tube, run_task_like_request)
        assert (connection.connection is not None) == is_reused
    assert (refresh(last).return_value, refresh(count).return_value) == (is_reused, 2)


@pytest.mark.parametrize(
    ("change", "ids"),
    [
        ({"OPTIONS": {"URL": "raftds://127.0.0.1?token=missing"}}, []),
        ({"OPTIONS": {"URL": "raftd://127.0.0.1:port"}}, ["raftd.E001"]),
        ({"OPTIONS": {"URL": "raftd://127.0.0.1?ca=ca.pem"}}, ["raftd.E001"]),
        ({"OPTIONS": {"url": "raftd://127.0.0.1"}}, ["raftd.E002"]),
        ({"OPTIONS": {"ENQUEUE_ON_COMMIT": True}}, []),
        ({"OPTIONS": {"ENQUEUE_ON_COMMIT": "perhaps"}}, ["raftd.E004"]),
        ({"QUEUES": ["two words"]}, ["raftd.E003"]),
    ],
)
def test_system_checks(project, change, ids):
    with override_settings(TASKS={"default": BACKEND | change}):
        assert {message.id for message in checks.run_checks()} == set(ids)


def test_system_checks_of_the_installed_applications(project):
    with override_settings(INSTALLED_APPS=["django_tasks"]):
        ids = {message.id for message in checks.run_checks()}
    assert ids == ({"raftd.W001", "raftd.W002"} if django.VERSION >= (6,) else {"raftd.W001"})


def test_queue_must_have_the_name_of_a_tube(tasks):
    with override_settings(TASKS={"default": BACKEND | {"QUEUES": []}}):
        with pytest.raises(InvalidTask, match="queue 'two words'"):
            tasks.echo.using(queue_name="two words")


@pytest.mark.parametrize(
    ("argument", "error"),
    [
        ("--backend=other", "no backend 'other'"),
        ("--queue=other", "'other' is not in the QUEUES"),
        ("--concurrency=0", "--concurrency"),
    ],
)
def test_command_rejects_invalid_options(tasks, argument, error):
    with pytest.raises(CommandError, match=error):
        call_command("raftd_worker", argument)


def test_command_accepts_options_as_keywords(tasks):
    with pytest.raises(CommandError, match=r"at least the value of --concurrency \(4\)"):
        call_command("raftd_worker", prefetch=2, concurrency=4)


@pytest.mark.load
def test_command_runs_tasks_in_processes_until_it_is_stopped(tasks, project, node_url, capfd):
    orders = [tasks.order.enqueue("book") for _ in range(6)]
    environment = {"DJANGO_SETTINGS_MODULE": shop.__name__, "RAFTD_URL": node_url}
    worker = subprocess.Popen(
        [sys.executable, "-m", "django", "raftd_worker", "--processes", "2", "-j", "2"],
        cwd=project,
        env=os.environ | environment,
        start_new_session=True,
    )
    try:
        wait_for(lambda: all(refresh(result).is_finished for result in orders), 60)
        count = tasks.count_orders.enqueue("book")
        wait_for(lambda: refresh(count).is_finished, 60)
        worker.send_signal(signal.SIGTERM)
        assert worker.wait(60) == 0
    finally:
        kill(worker)
    assert [result.return_value for result in (*orders, count)] == [False] * 6 + [6]
    assert capfd.readouterr().err.count("state=SUCCESSFUL") == 7


def test_only_puts_of_tasks_are_follow_ups(tasks, work, monkeypatch):
    puts = record_puts(monkeypatch)
    tasks.enqueue_echo.enqueue()
    work()
    assert [put.is_follow_up for put in puts] == [False, True]
    assert [put.running_job > 0 for put in puts] == [False, True]
