"""Celery, `unittest.mock` and others evaluate annotations, so all their names must exist."""

import inspect
import subprocess
import sys
from importlib import import_module
from pkgutil import walk_packages

import pytest

import raftd
from tests.support.paths import ROOT


def evaluate(value, module):
    value = getattr(value, "fget", getattr(value, "__func__", value))
    if (inspect.isclass(value) or inspect.isfunction(value)) and value.__module__ == module:
        inspect.get_annotations(value)
        for member in vars(value).values() if inspect.isclass(value) else ():
            if not inspect.isclass(member):
                evaluate(member, module)


@pytest.mark.slow
@pytest.mark.extended
def test_annotations_can_be_evaluated():
    """Django can be set up only once, so this runs in a process of its own."""
    subprocess.run([sys.executable, "-m", __name__], cwd=ROOT, check=True)


if __name__ == "__main__":
    import_module("django.conf").settings.configure()
    import_module("django").setup()
    for _, name, _ in walk_packages(raftd.__path__, "raftd."):
        for value in () if name.endswith("__main__") else list(vars(import_module(name)).values()):
            evaluate(value, name)
