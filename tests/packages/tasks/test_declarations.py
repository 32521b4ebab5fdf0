"""The policies and schedules of tasks take effect, also if many workers start together."""

import asyncio
import logging
import shlex
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from threading import Barrier
from unittest.mock import patch

import pytest

from raftd.client import Backoff, Client, Conflict, NotAuthorized, PolicyDocument, TubeFull
from raftd.protocol.schema.policy import backoff_ms
from raftd.protocol.wire.policy_document import to_policy
from raftd.tasks import App, declarations
from raftd.testing import run_tasks
from tests.support import forks

pytestmark = pytest.mark.slow


def create_version(app, **options):
    """Return a version of `app` with one task."""
    version = App(app.name, url=app.url)
    version.task(**{"name": "mail", **options})(lambda: None)
    return version


def test_options_are_the_fields_of_a_policy():
    """A tube that expires would lose its policy while its task still exists."""
    options = declarations.TaskOptions.__optional_keys__ - {"name", "retry_on"}
    assert options - {"cron", "zone", "catch_up"} == set(PolicyDocument.__struct_fields__) - {
        "expires_s"
    }


def test_default_attempts_start_within_seconds_and_outlast_an_outage(app, queue):
    create_version(app).apply()
    policy = to_policy(queue.policy(f"{app.name}.mail").policy)
    delays_s = [
        backoff_ms(policy, 1, failures) / 1000 for failures in range(1, policy.max_attempts)
    ]
    assert sum(delays_s[:2]) < 5
    assert sum(delays_s) == pytest.approx(2 * 3600, rel=0.15)


@pytest.mark.parametrize(
    ("options", "max_s"),
    [
        ({"cron": "* * * * *"}, 60),
        ({"cron": "*/5 9-17 * * *"}, 60),
        ({"cron": "0,30 * * * *"}, 60),
        ({"cron": "0 */6 * * *"}, 3600),
        ({"cron": "0 */5 * * * *"}, 60),
        ({"cron": "*/10 0 * * * *"}, 60),
        ({"cron": "0 0 */6 * * *"}, 3600),
        ({"cron": "@hourly"}, 3600),
        ({"cron": "* * * * *", "backoff": Backoff(1, max_s=900)}, 900),
    ],
)
def test_retries_do_not_block_a_frequent_schedule_for_long(app, queue, options, max_s):
    create_version(app, **options).apply()
    assert queue.policy(f"{app.name}.mail").policy.backoff.max_s == max_s


def test_declared_fields_are_set_and_other_fields_are_kept(app, queue):
    queue.set_policy(tube := f"{app.name}.mail", {"max_attempts": 3, "concurrency": 2, "rate": 9})
    declared = create_version(app, rate=100 / 60, backoff=Backoff(10), cron="0 3 * * *")
    declared.apply()
    policy, schedule = queue.policy(tube), queue.schedule(tube)
    assert policy.policy == PolicyDocument(
        max_attempts=3, concurrency=2, rate=100 / 60, backoff=Backoff(10), retain_s=3600
    )
    assert not declarations.find_changes(queue, declared._declarations).effects
    assert queue.peek(queue.run_schedule(tube)).json == {}
    assert schedule.schedule.overlap == "skip"

    queue.set_schedule(tube, {"tube": tube, "json": {}, "every_s": 600, "priority": 5})
    queue.pause_schedule(tube)
    create_version(app, rate=None, max_attempts=None, cron="0 4 * * *", zone="Asia/Tokyo").apply()
    assert (queue.policy(tube).policy.rate, queue.policy(tube).policy.max_attempts) == (None, None)
    found = queue.schedule(tube)
    assert (found.schedule.zone, found.schedule.priority) == ("Asia/Tokyo", 5)
    assert found.is_paused


def test_slow_rate_is_set_once(app, queue):
    declared = create_version(app, rate=1 / 3600)
    declared.apply()
    assert queue.policy(f"{app.name}.mail").policy.rate == 1 / 3600
    assert not declarations.find_changes(queue, declared._declarations).effects


def test_one_of_the_workers_that_start_together_writes(app, queue, monkeypatch, caplog):
    count, write = 20, declarations.Changes.write
    barrier = Barrier(count, timeout=60)  # all workers read before the first writes
    monkeypatch.setattr(declarations.Changes, "write", lambda *a: (barrier.wait(), write(*a)))
    workers = [create_version(app, max_attempts=4) for _ in range(count)]
    with caplog.at_level(logging.INFO, "raftd.work"), ThreadPoolExecutor(count) as pool:
        list(pool.map(lambda worker: worker.prepare_cluster(queue), workers))
    backoff = '{"initial_s":1.0,"factor":3.0,"max_s":3600.0}'
    fields = f'{{"max_attempts":4,"backoff":{backoff},"retain_s":3600.0}}'
    assert caplog.messages == [f"set the policy of {app.name}.mail: {fields}"]


def test_conflict_with_a_policy_that_the_user_cannot_read_is_raised(app, queue, monkeypatch):
    queue.set_policy(f"{app.name}.mail", {"rate": 5})
    monkeypatch.setattr(Client, "policies", lambda client: [])
    with pytest.raises(Conflict):
        create_version(app).apply()


def test_jobs_and_schedule_of_a_renamed_task_are_reported(app, queue, caplog):
    create_version(app, name="old", cron="0 3 * * *").apply()
    queue.set_schedule(f"{app.name}.manual", {"tube": "other", "cron": "0 3 * * *"})
    for tube in f"{app.name}.old", f"{app.name}.dead", f"{app.name}x.old":
        queue.put_many(tube, ["{}", "{}"])
    create_version(app, dead_letter=f"{app.name}.dead").apply()
    schedule, jobs = (
        record.message for record in caplog.records if record.levelno == logging.WARNING
    )
    assert schedule.endswith(f"run `raftd schedule remove {app.name}.old`")
    assert f"the 2 jobs in tube {app.name}.old" in jobs
    assert jobs.endswith('name="old"')


def read_settings(queue, app):
    schedule = queue.schedule(tube := f"{app.name}.mail")
    return queue.policy(tube).policy, schedule and schedule.schedule


OLD = {"rate": 5, "ttl_s": 1, "cron": "0 3 * * *", "zone": "Asia/Tokyo"}
NEW = {"rate": 1, "max_attempts": 1, "backoff": [0], "time_limit_s": 1, "ordered": True}


@pytest.mark.parametrize("is_rolled_back", [False, True])
@pytest.mark.parametrize("starts", ["on", "ono", "onon", "onno"])
def test_deployment_ends_with_the_declaration_of_the_running_code(
    app, queue, starts, is_rolled_back
):
    """Old (o) and new (n) workers start in any order, and then those of one version end."""
    versions = {"o": create_version(app, **OLD), "n": create_version(app, **NEW)}
    settings, workers = {}, []
    with ExitStack() as stack:
        for name in starts:
            client = stack.enter_context(Client(app.url))
            versions[name].prepare_cluster(client)
            assert settings.setdefault(name, read_settings(queue, app)) == read_settings(queue, app)
            workers.append((name, client, client.jobs(f"{app.name}.mail")))
            client.kick(f"{app.name}.mail", 1)  # it is applied after the subscription
        assert settings["n"][0].ttl_s is settings["n"][1] is settings["o"][0].time_limit_s is None

        def check(expected):
            for name, client, _ in workers:
                versions[name].check_cluster(client)
            assert read_settings(queue, app) == settings[expected]

        version = queue.policy(f"{app.name}.mail").version
        check(starts[-1])
        assert queue.policy(f"{app.name}.mail").version == version  # the versions do not compete
        survivor = "o" if is_rolled_back else "n"
        for name, client, _ in workers:
            if name != survivor:
                client.close()
        workers = [worker for worker in workers if worker[0] == survivor]
        check(survivor)


def test_override_outlasts_restarts_and_is_shown(app, queue, caplog, tmp_path):
    def raftd(command):
        return forks.run(*shlex.split(command), "--url", app.url, cwd=tmp_path).stdout

    tube = f"{app.name}.mail"
    create_version(app, rate=50, ttl_s=9).apply()
    shown = raftd(f"raftd tube set {tube} rate=5 ttl_s= concurrency=2")
    assert "  rate: 5.0  # override; the task declares 50.0\n" in shown
    assert "  concurrency: 2  # override; the task declares none\n" in shown
    assert "  # no ttl_s: override; the task declares 9.0\n" in shown
    create_version(app, rate=50, ttl_s=9).prepare_cluster(queue)
    create_version(app, rate=50, ttl_s=9, max_attempts=2, concurrency=None).prepare_cluster(queue)
    policy = queue.policy(tube).policy
    assert (policy.rate, policy.ttl_s, policy.concurrency, policy.max_attempts) == (
        5,
        None,
        None,
        2,
    )

    warning = [record.message for record in caplog.records if record.levelno == logging.WARNING][-1]
    assert '{"ttl_s":null,"rate":5.0}' in warning
    assert "override" not in raftd(warning.split("`")[1])


def test_change_of_an_overridden_option_says_that_it_ends_the_override(
    app, queue, caplog, tmp_path
):
    create_version(app, rate=100).apply()
    forks.run(*f"raftd tube set {app.name}.mail rate=5 --url {app.url}".split(), cwd=tmp_path)
    with caplog.at_level(logging.INFO):
        create_version(app, rate=50).apply()
    assert '{"rate":50.0}, which ends the override {"rate":5.0}' in caplog.text


def test_override_that_a_declaration_makes_invalid_is_dropped(app, queue, tmp_path):
    create_version(app, rate=50).apply()
    command = f"raftd tube set {app.name}.mail burst=9 concurrency=2 --url {app.url}"
    forks.run(*command.split(), cwd=tmp_path)
    create_version(app).apply()
    policy, _ = read_settings(queue, app)
    assert (policy.rate, policy.burst, policy.concurrency) == (None, None, 2)


@pytest.mark.parametrize("policy", [None, {"rate": 1}])
def test_worker_restores_a_replaced_or_removed_policy(app, queue, policy):
    (version := create_version(app, rate=50)).apply()
    expected = read_settings(queue, app)
    queue.set_policy(f"{app.name}.mail", policy)
    version.apply()
    assert read_settings(queue, app) == expected


def test_settings_from_before_the_first_declaration_keep_their_meaning(app, queue):
    tube, options = f"{app.name}.mail", {"ordered": True, "rate": 50}
    queue.set_policy(tube, options | {"on_dead": "continue", "burst": 1})
    queue.set_schedule(tube, {"tube": tube, "cron": "@daily", "catch_up": "none"})
    create_version(app, **options).apply()
    assert queue.schedule(tube) is not None  # no task has declared it
    create_version(app, **options, cron="@daily").apply()
    policy, schedule = read_settings(queue, app)
    assert (policy.on_dead, policy.burst, schedule.catch_up) == ("continue", 1, "none")
    create_version(app, **options, on_dead="hold").apply()
    policy, schedule = read_settings(queue, app)
    assert (policy.on_dead, schedule) == ("hold", None)


def test_schedule_catches_up_unless_the_task_says_otherwise(app, queue):
    for options, expected in ({}, "one"), ({"catch_up": "none"}, "none"), ({}, "one"):
        create_version(app, cron="@daily", **options).apply()
        assert read_settings(queue, app)[1].catch_up == expected


def test_unchanged_task_writes_nothing_below_level_13(app, queue, monkeypatch):
    monkeypatch.setattr(declarations.internal, "stores_declarations", lambda client: False)
    (version := create_version(app, **OLD)).apply()
    queue.set_policy(tube := f"{app.name}.mail", read_settings(queue, app)[0])
    queue.set_schedule(tube, read_settings(queue, app)[1])
    changes = declarations.find_changes(queue, version._declarations)
    assert changes.policies == changes.schedules == []


def test_worker_without_manage_needs_the_current_or_the_previous_declaration(app, queue):
    def start(**options):
        with patch.object(declarations.Changes, "write", side_effect=NotAuthorized("no right")):
            create_version(app, **options).prepare_cluster(queue)

    with pytest.raises(NotAuthorized, match=r'"max_attempts":1.*app\.apply'):
        start(max_attempts=1)
    for options in {"max_attempts": 1}, OLD, NEW:
        create_version(app, **options).apply()
    start(**NEW)
    start(**OLD)
    for options in {"max_attempts": 1}, NEW | {"cron": "@daily"}:
        with pytest.raises(NotAuthorized):
            start(**options)


def put_in_batch(task):
    with task.app.batch():
        task.put_on_success()


@pytest.mark.parametrize("priority", [None, 7])
@pytest.mark.parametrize(
    "put", [lambda task: task.put_sync(), lambda task: asyncio.run(task.put()), put_in_batch]
)
def test_put_before_the_first_worker_stores_the_policy(app, queue, put, priority):
    task = create_version(app, max_jobs=1, default_priority=priority).tasks["mail"]
    put(task)
    (job,) = queue.find(task.tube)
    assert job.priority == (priority or 65_536)
    with pytest.raises(TubeFull):
        put(create_version(app, default_priority=priority).tasks["mail"])
    assert queue.policy(task.tube).declared.policy.max_jobs == 1


def test_successor_and_child_of_another_application_store_their_policies(app, queue):
    other = App(f"{app.name}-other", url=app.url)
    successor, child = (other.task(name=name, ttl_s=60)(lambda: None) for name in "ab")

    @app.task
    def first() -> None:
        successor.put_on_success()
        child.spawn_sync("child")

    first.put_sync()
    run_tasks(app.url, app)
    assert [queue.policy(task.tube).policy.ttl_s for task in (successor, child)] == [60, 60]
