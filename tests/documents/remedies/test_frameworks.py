"""The remedies for tasks that fail or that kill their worker, in each framework."""

import os
from importlib.metadata import version

import pytest

from raftd.testing.local_cluster import wait_for
from tests.documents.remedies.guide_reader import (
    WAIT_S,
    fill_in,
    find_command,
    find_file,
    kill_group,
)
from tests.documents.remedies.guide_reader import queue as queue
from tests.documents.remedies.guide_reader import site as site
from tests.documents.remedies.guide_reader import terminal as terminal

pytestmark = [pytest.mark.load, pytest.mark.long]

TUBES = {"celery": "celery", "dramatiq": "default", "taskiq": "taskiq"}
SENDERS = {
    "celery": "for path in sys.argv[1:]: count_words.delay(path)",
    "dramatiq": "for path in sys.argv[1:]: count_words.send(path)",
    "taskiq": """async def main():
    await count_words.broker.startup()
    for path in sys.argv[1:]:
        await count_words.kiq(path)
    await count_words.broker.shutdown()
asyncio.run(main())""",
}
BODY = "    return len(Path(path).read_text().split())"
RECORD = '    Path(path).read_text()\n    Path(f"{path}.done").touch()'
#: Until the file `fixed` exists, one task kills the whole worker while another task is running.
CRASH = """    import os, time
    Path(f"{path}.{os.getpgrp()}").touch()
    while not Path("fixed").exists():
        if path == "fatal" and Path(f"innocent.{os.getpgrp()}").exists():
            os.killpg(0, 9)
        time.sleep(0.05)  # the tasks can be in different processes
    Path(f"{path}.done").touch()"""


def save_application(terminal, framework, body):
    pytest.importorskip(framework, reason=f"requires pip install '.[{framework}]'")
    text = fill_in(find_file(framework, "shop.py"), {BODY: body})
    url = terminal.environment["RAFTD_URL"]
    terminal.write("shop.py", text.replace('"raftd://127.0.0.1:11301"', repr(url)))
    sender = f"import asyncio, sys\nfrom shop import count_words\n{SENDERS[framework]}"
    terminal.write("send.py", sender)


def start_worker(terminal, framework):
    return terminal.start(find_command(framework, f"{framework} "))


def wait_until_done(terminal, queue, tube, *names):
    files = [terminal.directory / f"{name}.done" for name in names]
    wait_for(lambda: all(map(os.path.exists, files)) and not list(queue.find(tube)), WAIT_S)


def replay(terminal, framework):
    terminal.follow(framework, f"raftd jobs {TUBES[framework]} --state failed --replay")


def count_jobs(queue, tube, state):
    return getattr(queue.stats(tube), state, 0)


@pytest.mark.parametrize("framework", ["celery", "dramatiq"])
def test_replay_reruns_all_failed_tasks(terminal, queue, framework):
    save_application(terminal, framework, RECORD)
    start_worker(terminal, framework)
    terminal.run("python send.py a b c")
    wait_for(lambda: count_jobs(queue, TUBES[framework], "buried") == 3, WAIT_S)
    terminal.run("touch a b c")
    replay(terminal, framework)
    wait_until_done(terminal, queue, TUBES[framework], "a", "b", "c")


def test_replay_runs_all_tasks_that_an_older_taskiq_worker_did_not_know(terminal, queue):
    save_application(terminal, "taskiq", RECORD)
    terminal.run("touch a b c; python send.py a b c")
    terminal.write("shop.py", terminal.read("shop.py").replace("count_words", "older_task"))
    older = start_worker(terminal, "taskiq")
    wait_for(lambda: count_jobs(queue, "taskiq", "buried") == 3, WAIT_S)
    kill_group(older)
    save_application(terminal, "taskiq", RECORD)
    start_worker(terminal, "taskiq")
    page = "reference/framework-behavior"
    terminal.follow(page, "raftd jobs QUEUE --state failed", {"QUEUE": "taskiq"})
    wait_until_done(terminal, queue, "taskiq", "a", "b", "c")


@pytest.mark.parametrize("framework", TUBES)
def test_task_that_kills_its_worker_is_set_aside_with_its_neighbor(terminal, queue, framework):
    tube = TUBES[framework]
    save_application(terminal, framework, CRASH)
    terminal.follow(framework, "raftd tube set")
    terminal.run(f"raftd tube set {tube} 'backoff=[0]'")  # instead of six minutes
    terminal.run("python send.py innocent fatal")
    for _ in range(5):
        assert count_jobs(queue, f"{tube}.dead", "ready") == 0
        assert start_worker(terminal, framework).wait(WAIT_S) == -9
    wait_for(lambda: count_jobs(queue, f"{tube}.dead", "ready") == 2, WAIT_S)
    terminal.write("fixed", "")
    start_worker(terminal, framework)
    replay(terminal, framework)
    wait_until_done(terminal, queue, tube, "innocent", "fatal")


@pytest.fixture
def django_project(terminal):
    """Create a project with the files of the Django guide."""
    pytest.importorskip("django", reason="requires pip install '.[django]'")
    terminal.run("django-admin startproject shop .")
    settings = terminal.read("shop/settings.py") + find_file("django", "settings.py")
    tasks = find_file("django", "tasks.py")
    if version("django").startswith("5."):
        settings += 'INSTALLED_APPS += ["django_tasks"]\n'
        tasks = tasks.replace("django.tasks", "django_tasks")
    terminal.write("shop/settings.py", settings)
    terminal.write("tasks.py", tasks)
    terminal.run("python manage.py migrate auth")


@pytest.mark.usefixtures("django_project")
def test_dead_django_task_runs_after_a_replay(terminal, queue):
    terminal.follow("django", "python manage.py shell -v 0 -c 'import tasks; tasks.welcome.enqueue")
    (job,) = queue.find("mail")
    terminal.run("raftd tube set mail 'backoff=[0]'")  # instead of two hours
    terminal.start("python manage.py raftd_worker")
    wait_for(lambda: count_jobs(queue, "mail", "buried"), WAIT_S)
    terminal.run("""python manage.py shell -c 'User.objects.create(username="bob")'""")
    terminal.follow("django", "raftd jobs")
    assert "welcome, bob" in queue.wait(job.id, WAIT_S).text


@pytest.mark.usefixtures("django_project")
@pytest.mark.parametrize(("last_line", "jobs"), [("pass", 1), ("1 / 0", 0), ("os._exit(9)", 0)])
def test_django_task_is_sent_only_after_a_commit(terminal, queue, last_line, jobs):
    code = f"import os, tasks\nwith tasks.transaction.atomic(): tasks.sign_up('ada'); {last_line}"
    terminal.run(f'python manage.py shell -c "{code}"', {"pass": 0, "1 / 0": 1}.get(last_line, 9))
    assert count_jobs(queue, "mail", "ready") == jobs
