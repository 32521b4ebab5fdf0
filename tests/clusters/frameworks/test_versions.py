"""Test that an integration refuses to start with a framework that lacks a name."""

import re
import subprocess
import sys
from contextlib import ExitStack

import pytest

from raftd.client.brokers.versions import TESTED_VERSIONS
from tests.clusters.frameworks.harness import WAIT_S, CeleryWorker
from tests.support.modules import ROOT

pytestmark = pytest.mark.slow


def describe_versions(package):
    return "install a tested version, from {} to {}".format(*TESTED_VERSIONS[package])


def run_python(code):
    arguments = [sys.executable, "-c", code]
    return subprocess.run(arguments, capture_output=True, text=True, timeout=WAIT_S)


def test_oldest_tested_versions_are_the_oldest_allowed_versions():
    project = (ROOT / "pyproject.toml").read_text().lower()
    allowed = dict(re.findall(r'"(\w+)>=([\d.]+)"', project))
    for package, (oldest, _) in TESTED_VERSIONS.items():
        assert allowed[package] == oldest


@pytest.mark.extended
@pytest.mark.parametrize(
    ("integration", "module", "name"),
    [
        ("kombu", "celery.worker.state", "task_ready"),
        ("kombu", "kombu.transport.base", "to_rabbitmq_queue_arguments"),
        ("django", "django.db", "reset_queries"),
        ("dramatiq", "dramatiq.results.backend", "DEFAULT_TIMEOUT"),
        ("taskiq", "taskiq.exceptions", "NoResultError"),
    ],
)
def test_import_fails_if_a_name_is_missing(integration, module, name):
    package = module.split(".")[0]
    pytest.importorskip(package, reason=f"requires {package}")
    process = run_python(f"import {module}; del {module}.{name}; import raftd.{integration}")
    message = process.stderr.splitlines()[-1]
    assert name in message
    assert describe_versions(package) in message


@pytest.mark.extended
def test_kombu_works_without_celery():
    pytest.importorskip("kombu", reason="requires kombu: pip install '.[celery]'")
    process = run_python("import sys; sys.modules['celery'] = None; import raftd.kombu")
    assert process.returncode == 0, process.stderr


@pytest.mark.load
@pytest.mark.parametrize(
    "missing",
    ["celery.worker.request:Request.on_timeout", "celery.concurrency.base:BasePool.num_processes"],
    ids=["at the start", "with the first task"],
)
def test_celery_worker_runs_no_task_without_its_protection(tmp_path, missing):
    pytest.importorskip("celery", reason="requires Celery: pip install '.[celery]'")
    with ExitStack() as stack:
        worker = CeleryWorker(tmp_path, stack)
        worker.send("task")
        worker.start("--pool=solo", "--without-heartbeat", missing_name=missing)
        assert worker.process.wait(WAIT_S) == 1
        assert describe_versions("celery") in worker.read("worker.log")
        assert worker.read("started") == ""
        assert [job.attempts for job in worker.queue.find("celery", state="ready")] == [0]
