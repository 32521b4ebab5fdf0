"""A Django project whose settings are this module, with a task whose import can fail."""

import functools
import os
import runpy

import django

from tests.clusters.application.django_settings import INSTALLED_APPS, SECRET_KEY  # noqa: F401
from tests.clusters.workers.guarantees.programs.common import Tracker, fail_once, run

os.environ["DJANGO_SETTINGS_MODULE"] = __name__
TASKS = runpy.run_module("printed", {"functools": functools, "task": print})["TASKS"]
#: Django removes the handlers that its loggers have before its setup.
LOGGING = {
    "version": 1,
    "disable_existing_loggers": False,
    "handlers": {"tracker": {"()": Tracker, "level": "ERROR"}},
    "loggers": {"django.tasks": {"handlers": ["tracker"]}},
}


def __getattr__(name):
    """Return the task `work`. Only the sender knows the task `unknown`."""
    if name != "work":
        raise AttributeError(name)
    fail_once("setup", ImportError)
    return create_task(name)


def create_task(name):
    if django.VERSION >= (6,):
        from django.tasks import task
    else:
        from django_tasks import task

    def function(name):
        run(name)

    function.__qualname__ = name
    return task(function, queue_name=os.environ["TUBE"])


def send(name):
    django.setup()
    create_task("unknown" if name == "unknown" else "work").enqueue(name)
