"""The move of a Celery application from Redis to a cluster with TLS and users."""

import json
import re
import textwrap

import pytest

from raftd.testing.local_cluster import free_ports, wait_for
from tests.documents.remedies.guide_reader import WAIT_S, Terminal, fill_in, find_command, read_page
from tests.documents.remedies.guide_reader import queue as queue
from tests.documents.remedies.guide_reader import site as site
from tests.documents.remedies.guide_reader import terminal as terminal
from tests.protocols.languages.harness import require

pytestmark = [pytest.mark.load, pytest.mark.long]

REFERENCE = "reference/framework-behavior"
TASK = """
@app.task(name="touch")
def touch(path):
    open(path, "w").close()
"""
SENDER = """from shop import touch
touch.delay("plain")
touch.apply_async(["mail"], queue="mail")
touch.apply_async(["distant"], countdown=3600, task_id="distant-task")
"""
WORKER = "celery -A shop worker --concurrency 1 --queues celery,mail"


@pytest.fixture
def redis_url(terminal):
    pytest.importorskip("celery", reason="requires pip install '.[celery]'")
    require("redis-server")
    (port,) = free_ports(1)
    terminal.start(f"redis-server --bind 127.0.0.1 --port {port} --save ''")
    wait_for(lambda: "Ready to accept" in terminal.read("background.log"), WAIT_S)
    return f"redis://127.0.0.1:{port}"


def test_user_with_the_role_moves_its_waiting_tasks(site, terminal, queue, redis_url):
    old_settings = f"from celery import Celery\napp = Celery('shop', broker='{redis_url}')\n"
    terminal.write("shop.py", old_settings + TASK)
    terminal.run(f"python -c '{SENDER}'")

    output = terminal.run(f"{find_command('celery', 'raftd user add')} --config {site.config}")
    url = re.search(r"RAFTD_URL='(.*)'", output)[1]
    terminal.write("shop.py", textwrap.dedent(output.partition("settings:\n")[2]) + TASK)
    with Terminal(terminal.directory, url) as user:
        user.start(WORKER)
        migrate = re.search(r"(?m)^celery migrate .*", read_page(REFERENCE))[0]
        user.run(fill_in(migrate, {"redis://old": redis_url}))
        user.run("""python -c 'from shop import touch; touch.delay("new").get()'""")
        files = [user.directory / name for name in ("plain", "mail", "new")]
        wait_for(lambda: all(file.exists() for file in files), WAIT_S)

        assert "distant-task" in user.run("celery -A shop inspect scheduled --timeout 5")
        names = {"QUEUE": "celery", "TASK_ID": "distant-task"}
        user.follow(REFERENCE, "raftd jobs QUEUE --state delayed", names)
        assert not list(queue.find("celery", state="delayed"))


def test_delayed_task_moves_back(site, terminal, queue, redis_url):
    settings = "import celery, raftd.celery\nraftd.celery.configure(app := celery.Celery())\n"
    terminal.write("shop.py", settings + TASK)
    terminal.run(f"python -c '{SENDER}'")
    terminal.follow(REFERENCE, "raftd kick QUEUE --delayed", {"QUEUE": "celery"})
    migrate = re.search(r"(?m)^celery migrate .*", read_page(REFERENCE))[0]
    terminal.run(fill_in(migrate, {'redis://old "$RAFTD_URL"': f'"$RAFTD_URL" {redis_url}'}))
    assert not list(queue.find("celery", state="delayed"))
    messages = map(
        json.loads, terminal.run(f"redis-cli -u {redis_url} lrange celery 0 -1").splitlines()
    )
    assert [each["headers"]["id"] for each in messages if each["headers"]["eta"]] == [
        "distant-task"
    ]


def test_worker_that_stays_on_redis_names_the_variable(terminal, redis_url):
    settings = "import celery, raftd.celery\nraftd.celery.configure(app := celery.Celery())\n"
    terminal.write("shop.py", settings + TASK)
    terminal.environment["CELERY_BROKER_URL"] = redis_url
    terminal.start(WORKER)
    wait_for(lambda: "variable CELERY_BROKER_URL" in terminal.read("background.log"), WAIT_S)
