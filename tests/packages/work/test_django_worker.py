"""The supervisor and the defaults of `raftd work` in `manage.py raftd_worker`."""

import sys
from collections import Counter

import pytest

from tests.packages.work.django_project import WORKER, DjangoProject

pytest.importorskip("django", reason="requires pip install '.[django]'")

pytestmark = pytest.mark.load


@pytest.fixture
def project(workers):
    return DjangoProject(workers.directory, workers.url, workers.tube)


def test_process_is_replaced_at_its_limits(project, workers):
    leak = "globals().update(leak=b'x' * (200 << 20)) or note(os.getpid())"
    project.enqueue(leak, *["note(os.getpid())"] * 3)
    project.run([*WORKER, "--burst", "--max-jobs", "2", "--max-memory", "200"])
    assert list(Counter(workers.notes().split()).values()) == [1, 2, 1]


def test_frozen_process_is_replaced(project, queue, workers):
    queue.set_policy(workers.tube, {"max_attempts": 1, "time_limit_s": 2})
    poison, _ = project.enqueue("ctypes.PyDLL(None).sleep(600)", "note('healthy')")
    log = project.run([*WORKER, "--burst", "--stop-timeout", "0"]).stderr
    assert f"job {poison} has exceeded its time limit; killing it" in log
    assert workers.notes() == "healthy\n"


def test_retry_delay_grows(project, queue, workers):
    (id,) = project.enqueue("1 / 0")
    for _ in range(5):
        queue.reserve(workers.tube).fail(unless_backoff=True)  # without the default backoff
    project.run([*WORKER, "--burst"])
    assert queue.peek(id).delay >= 0.89 * 3**5


def test_result_that_cannot_be_stored_does_not_repeat_its_task(project, queue, workers):
    queue.set_policy(workers.tube, {"retain_s": 600})
    values = "'x' * (20 << 20)", "object()", "10 ** 5000"
    ids = project.enqueue(*(f"note({n}) or {value}" for n, value in enumerate(values)))
    log = project.run([*WORKER, "--burst"]).stderr
    assert "the return value was not stored: TooLarge" in log
    assert [job and job.state for job in map(queue.peek, ids)] == [None, "buried", "buried"]
    assert workers.notes().split() == ["0", "1", "2"]


def test_reservation_of_a_task_outlasts_a_long_outage(project, queue):
    (id,) = project.enqueue("None")
    assert queue.peek(id).ttr == 86_400


def test_call_command_runs_tasks_in_the_calling_process(project, workers):
    project.enqueue("note(os.getpid())")
    code = (
        "import django, os; from django.core.management import call_command; django.setup(); "
        "print(os.getpid()); call_command('raftd_worker', '--burst')"
    )
    assert project.run([sys.executable, "-c", code]).stdout == workers.notes()


def test_death_of_a_task_is_an_error_of_djangos_logger(project, queue, workers):
    """Django mails only the errors of its own loggers to ADMINS."""
    queue.set_policy(workers.tube, {"max_attempts": 1, "time_limit_s": 1})
    with (workers.directory / "site_settings.py").open("a") as settings:
        settings.write(
            "LOGGING = {'version': 1, 'disable_existing_loggers': False, 'handlers': {'mail': "
            "{'class': 'logging.FileHandler', 'filename': 'notes', 'level': 'ERROR'}}, 'loggers': "
            "dict.fromkeys(['django.tasks', 'django_tasks'], {'handlers': ['mail']})}"
        )
    (id,) = project.enqueue("time.sleep(1.5)")
    project.run([*WORKER, "--burst"])
    assert workers.notes() == (
        f"job {id} in tube {workers.tube}: dead after attempt 1 (max_attempts is 1): "
        "the time limit of 1 s was exceeded\n"
    )
