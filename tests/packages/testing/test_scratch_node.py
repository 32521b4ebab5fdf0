"""The node behind `empty_node`, and the pytest plugin."""

import os
import socket
import subprocess
import sys

import pytest

from raftd.client import Client
from raftd.testing.local_cluster import wait_for

pytestmark = pytest.mark.slow


def assert_is_empty(queue):
    assert [*queue.policies(), *queue.schedules(), *queue.tubes(only_declared=True)] == []
    for stats in queue.tubes():
        counts = stats.ready, stats.reserved, stats.delayed, stats.buried, stats.pause_left
        assert (stats.tube, *counts) == ("default", 0, 0, 0, 0, 0)


def test_reset_deletes_the_contents_without_a_restart(node):
    node.reset()
    with Client(node.url) as queue:
        queue.set_policy("mail", {"dead_letter": "mail.dead", "max_attempts": 1})
        queue.set_schedule("nightly", {"tube": "reports", "every_s": 3600})
        queue.declare("declared")
        queue.put_many("mail", ["dead", "buried", "ready"])
        queue.reserve("mail").fail("broken")
        queue.reserve("mail").bury()
        queue.put_unique("default", "delayed", "only", delay=3600)
        queue.pause("default", 3600)
        queue.pause("mail", 3600)
        session = queue.session
        node.reset()
        assert_is_empty(queue)
        assert queue.put_unique("default", "again", "only").is_new
        assert queue.session == session


def test_one_time_schedule_runs_again_after_a_reset(node):
    for _ in range(2):
        node.reset()
        with Client(node.url) as queue:
            queue.set_schedule("launch", {"tube": "mail", "at": "2020-01-01T00:00:00Z"})
            queue.reserve("mail", timeout=10).delete()


@pytest.mark.extended
def test_reset_removes_idempotency_keys_and_reserved_jobs(node):
    node.reset()
    with Client(node.url) as queue:
        queue.put("mail", "first", key="order-1")
        node.reset()
        assert_is_empty(queue)  # the client of an earlier test can still be used
        queue.put("mail", "second", key="order-1")
    node.reset()
    with Client(node.url) as queue:
        queue.put("mail", "reserved")
        job = queue.reserve("mail")
        node.reset()
        assert_is_empty(queue)
        assert job.lost


APPLICATION_TESTS = """
import os, signal, sys
import pytest

def test_plugin_imports_nothing_else():
    assert {name for name in sys.modules if name.startswith("raftd.")} == {
        "raftd.testing", "raftd.testing.plugin"
    }

@pytest.mark.parametrize("number", range(4))
def test_node_is_empty(raftd_url, number):
    from raftd.client import Client
    with Client() as queue:
        queue.put("mail", "a")
        assert queue.stats("mail").ready == 1

def test_application_with_its_own_url(raftd_url):
    from raftd.client import Client
    from raftd.tasks import App
    App("shop", url="raftd://127.0.0.1:1").task(name="mail")(lambda: None).put_sync()
    with Client() as queue:
        assert queue.stats("shop.mail").ready == 1

def test_killed(raftd_url):
    open("url", "w").write(raftd_url)
    os.kill(os.getpid(), signal.SIGKILL)
"""


UNITTEST_TESTS = """
import os, sys, unittest
sys.modules["pytest"] = None
from raftd.client import Client
from raftd.testing import empty_node

def put_and_count():
    with Client() as queue:
        queue.put("mail", "a")
        return queue.stats("mail").ready

class EachTest(unittest.TestCase):
    def setUp(self):
        self.url = self.enterContext(empty_node())

    def test_first(self):
        assert (os.environ["RAFTD_URL"], os.environ.get("RAFTD_TOKEN")) == (self.url, None)
        assert put_and_count() == 1

    test_second = test_first

class WholeClass(unittest.TestCase):
    @classmethod
    def setUpClass(cls):
        cls.enterClassContext(empty_node())

    def test_first(self):
        assert put_and_count() == 1

    def test_second(self):
        assert put_and_count() == 2

def tearDownModule():
    assert (os.environ.get("RAFTD_URL"), os.environ["RAFTD_TOKEN"]) == (None, "other")
"""


def test_empty_node_works_without_pytest_and_leaves_no_files(tmp_path):
    (tmp_path / "test_application.py").write_text(UNITTEST_TESTS)
    environment = os.environ | {"RAFTD_TOKEN": "other", "TMPDIR": str(tmp_path)}
    environment.pop("RAFTD_URL", None)
    command = [sys.executable, "-Werror", "-m", "unittest"]
    result = subprocess.run(
        command, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=120
    )
    assert "Ran 4 tests" in result.stderr
    assert result.stderr.endswith("\nOK\n"), result.stderr
    assert not list(tmp_path.glob("raftd-*"))


def run_pytest(directory, *arguments):
    (directory / "test_application.py").write_text(APPLICATION_TESTS)
    return subprocess.run(
        [sys.executable, "-m", "pytest", "-p", "raftd.testing", "--basetemp=tmp", *arguments],
        cwd=directory,
        env={**os.environ, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "RAFTD_TOKEN": "other"},
        capture_output=True,
        text=True,
        timeout=120,
    )


@pytest.mark.load
def test_fixture_works_with_xdist(tmp_path):
    result = run_pytest(tmp_path, "-p", "xdist.plugin", "-n2", "-Werror", "-k", "not test_killed")
    assert result.returncode == 0, result.stdout
    assert "6 passed" in result.stdout


@pytest.mark.load
def test_node_ends_with_a_killed_test_process(tmp_path):
    assert run_pytest(tmp_path, "-k", "test_killed").returncode < 0
    port = int((tmp_path / "url").read_text().rpartition(":")[2])

    def is_closed():
        with socket.socket() as connection:
            return connection.connect_ex(("127.0.0.1", port)) != 0

    assert wait_for(is_closed, 20, "the node to exit")


@pytest.mark.extended
def test_pytest_does_not_warn_if_raftd_is_already_imported(tmp_path):
    """kombu imports raftd's entry point as soon as a program creates a Celery application."""
    (tmp_path / "test_application.py").write_text("def test_nothing(): pass")
    # pytest makes this call for the package of each installed plugin.
    (tmp_path / "conftest.py").write_text("import pytest; pytest.register_assert_rewrite('raftd')")
    code = "import raftd, pytest; raise SystemExit(pytest.main(['-Werror']))"
    result = subprocess.run(
        [sys.executable, "-c", code],
        cwd=tmp_path,
        env={**os.environ, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        capture_output=True,
        text=True,
        timeout=120,
    )
    assert result.returncode == 0, result.stdout + result.stderr
