"""A Django project without a database, whose task runs Python code."""

import os
import subprocess
import sys
from pathlib import Path

from tests.support.paths import ROOT

SETTINGS = """
import django
SECRET_KEY = "test"
INSTALLED_APPS = ["raftd.django", *(["django_tasks"] if django.VERSION < (6,) else [])]
TASKS = {{"default": {{"BACKEND": "raftd.django.RaftdBackend", "QUEUES": [{tube!r}]}}}}
"""
TASKS = """
import ctypes, os, time
import django
if django.VERSION >= (6,):
    from django.tasks import task
else:
    from django_tasks import task

def note(text):
    with open("notes", "a") as notes:
        notes.write(f"{{text}}\\n")

@task(queue_name={tube!r})
def run(code):
    return eval(code)
"""
ENQUEUE = """
import sys, django
django.setup()
from site_tasks import run
for code in sys.stdin:
    print(run.enqueue(code).id.partition("-")[0])
"""
WORKER = [sys.executable, "-m", "django", "raftd_worker"]


class DjangoProject:
    def __init__(self, directory: Path, url: str, tube: str) -> None:
        (directory / "site_settings.py").write_text(SETTINGS.format(tube=tube))
        (directory / "site_tasks.py").write_text(TASKS.format(tube=tube))
        variables = {"DJANGO_SETTINGS_MODULE": "site_settings", "PYTHONPATH": str(ROOT)}
        #: The arguments of `subprocess.Popen` for a process of the project.
        self.popen = {"cwd": directory, "env": os.environ | variables | {"RAFTD_URL": url}}

    def enqueue(self, *expressions: str) -> list[int]:
        """Enqueue a task for each expression, and return the ids of the jobs."""
        output = self.run([sys.executable, "-c", ENQUEUE], "\n".join(expressions)).stdout
        return [int(id) for id in output.split()]

    def run(self, command: list[str], input: str = "") -> subprocess.CompletedProcess[str]:
        result = subprocess.run(
            command, input=input, capture_output=True, text=True, timeout=60, **self.popen
        )
        assert result.returncode == 0, result.stderr
        return result
