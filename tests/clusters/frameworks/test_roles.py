"""Applications need only the user, URL and settings that `raftd user add` prints."""

import os
import signal
import subprocess
import sys
from contextlib import ExitStack
from textwrap import dedent

import pytest

from raftd.client import Client, NotAuthorized
from raftd.testing.local_cluster import wait_for
from tests.clusters.frameworks.harness import kill
from tests.clusters.frameworks.users import add_application, run, start_cluster

pytestmark = pytest.mark.load

#: For each role: the arguments of its worker, and its program around the printed settings.
APPLICATIONS = {
    "celery": (
        "celery -A store worker --concurrency 1 --task-events",
        """
        from celery import chord
        PRINTED

        @app.task(name="echo")
        def echo(value):
            return value

        def check():
            assert chord([echo.s(1), echo.s(2)], echo.s()).delay().get(timeout=60) == [1, 2]
            assert app.control.ping(timeout=20, limit=1)
        """,
    ),
    "dramatiq": (
        "dramatiq store --processes 1 --threads 1",
        """
        PRINTED
        echo = actor(lambda value: value, actor_name="echo", store_results=True)

        def check():
            assert echo.send(1).get_result(block=True, timeout=60_000) == 1
        """,
    ),
    "taskiq": (
        "taskiq worker store:broker --workers 1",
        """
        PRINTED

        @broker.task("echo")
        async def echo(value):
            return value

        async def send():
            return (await (await echo.kiq(1)).wait_result(timeout=60)).return_value

        def check():
            assert asyncio.run(send()) == 1
        """,
    ),
    "django": (
        "django raftd_worker --settings settings",
        """
        import django
        os.environ["DJANGO_SETTINGS_MODULE"] = "settings"
        django.setup()
        tasks = "django.tasks" if django.VERSION >= (6,) else "django_tasks"
        task = importlib.import_module(tasks).task
        PRINTED

        @task
        def echo(value):
            return value

        def check():
            id = int(echo.enqueue(1).id.partition("-")[0])
            assert Client().wait(id, 60).outcome == "done"
        """,
    ),
}
IMPORTS = "import asyncio, functools, importlib, os\nfrom raftd.client import Client\n"
#: A task that records its process, and waits to be killed in its first two runs.
KILLED_TASK = """

@app.task(name="work")
def work():
    import os, time
    with open("runs", "a+") as file:
        print(os.getpid(), file=file)
        file.seek(0)
        count = len(file.readlines())
    time.sleep(120 if count < 3 else 0)
    return count
"""
DJANGO_SETTINGS = "from tests.clusters.application.django_settings import *\n"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with start_cluster(tmp_path_factory.mktemp("roles"), 1) as cluster:
        yield cluster


@pytest.mark.parametrize("role", APPLICATIONS)
def test_application_works_and_is_isolated(cluster, tmp_path, role):
    pytest.importorskip(role, reason=f"requires pip install '.[{role}]'")
    url, settings = add_application(cluster, role, name := f"{role}-shop")
    other_url, _ = add_application(cluster, role, f"{name}ping")
    arguments, program = APPLICATIONS[role]
    program = dedent(program).replace("PRINTED", settings)
    (tmp_path / "store.py").write_text(IMPORTS + program)
    if role == "django":
        (tmp_path / "settings.py").write_text(DJANGO_SETTINGS + settings.partition("task =")[0])
    place = {"cwd": tmp_path, "env": os.environ | {"RAFTD_URL": url}}
    refusals = cluster.log(1).count("not authorized")
    with ExitStack() as stack:
        command = [sys.executable, "-m", *arguments.split()]
        stack.callback(kill, subprocess.Popen(command, start_new_session=True, **place))
        subprocess.run([sys.executable, "-c", "import store; store.check()"], check=True, **place)
        assert cluster.log(1).count("not authorized") == refusals
        own, other = (stack.enter_context(Client(each)) for each in (url, other_url))
        tubes = [stats.tube for stats in own.tubes()]
        assert tubes
        assert not list(other.tubes())
        for tube in tubes:
            with pytest.raises(NotAuthorized, match=f"user {name}ping lacks the right put on"):
                other.put(tube, "")


def test_celery_task_runs_again_after_its_process_and_its_worker_are_killed(cluster, tmp_path):
    pytest.importorskip("celery", reason="requires pip install '.[celery]'")
    url, settings = add_application(cluster, "celery", "killed")
    (tmp_path / "store.py").write_text(settings + KILLED_TASK)
    (runs := tmp_path / "runs").touch()
    place = {"cwd": tmp_path, "env": os.environ | {"RAFTD_URL": url}, "start_new_session": True}

    def start(*arguments):
        process = subprocess.Popen([sys.executable, *arguments], stderr=log, **place)
        stack.callback(kill, process)
        return process

    def wait_for_run(number):
        return int(wait_for(lambda: runs.read_text().split()[number - 1 :], 60)[0])

    with ExitStack() as stack:
        log = stack.enter_context((tmp_path / "log").open("w"))
        sender = start("-c", "import store; assert store.work.delay().get(timeout=120) == 3")
        arguments = f"-m {APPLICATIONS['celery'][0]} --without-mingle".split()
        worker = start(*arguments)
        os.kill(wait_for_run(1), signal.SIGKILL)
        wait_for_run(2)
        kill(worker)
        start(*arguments)
        assert sender.wait(120) == 0, (tmp_path / "log").read_text()
    assert "can lose tasks" not in (tmp_path / "log").read_text()


def test_celery_worker_starts_although_its_quota_is_exhausted(cluster, tmp_path):
    pytest.importorskip("celery", reason="requires pip install '.[celery]'")
    from kombu import Connection
    from kombu.pidbox import Mailbox

    url, settings = add_application(cluster, "celery", "backlog")
    arguments, program = APPLICATIONS["celery"]
    (tmp_path / "store.py").write_text(IMPORTS + dedent(program).replace("PRINTED", settings))
    place = {"cwd": tmp_path, "env": os.environ | {"RAFTD_URL": url}}
    send = "import store\nfor n in range(3): store.echo.apply_async([n], ignore_result=True)"
    subprocess.run([sys.executable, "-c", send], check=True, **place)
    with ExitStack() as stack:
        other_worker = stack.enter_context(Connection(url))
        Mailbox("backlog", type="fanout").get_queue("other")(other_worker).declare()
        run(cluster, "user quota backlog --jobs 1")
        client = stack.enter_context(Client(url))
        client.put_many("backlog", ["x"] * 300, delay=600)  # the quota of five minutes
        log = stack.enter_context((tmp_path / "log").open("w+"))
        command = [sys.executable, "-m", *arguments.split()]
        worker = subprocess.Popen(command, start_new_session=True, stderr=log, **place)
        stack.callback(kill, worker)
        wait_for(lambda: worker.poll() is not None or not client.stats("backlog").ready, 60)
        text = (tmp_path / "log").read_text()
        assert worker.poll() is None, text
        assert "could not ask other workers for revoked tasks: user quota exceeded" in text
