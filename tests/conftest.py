"""Configuration of all tests.

Tests that start nodes, run seeds or try many random inputs are marked as slow, so that
`pytest -m "not slow and not load"` takes less than a minute. Nodes always run the code of this
checkout. Property tests use the same examples in each run; `--hypothesis-profile=search` tries many
new examples.
"""

from __future__ import annotations

import fcntl
import gc
import importlib.metadata
import os
import shutil
import subprocess
import sys
from functools import cache, partial
from pathlib import Path

import pytest
from hypothesis import settings

from raftd.common import passwords
from raftd.testing.local_cluster import LocalNode
from tests import forks

_ROOT = Path(__file__).parent
_SLOW = (
    *("bench", "chaos", "client", "frameworks", "processes", "sim", "system", "testing", "work"),
    *("common/test_addresses.py", "deployment/test_container.py"),
    *("cli/test_commands.py", "cli/offline/test_data_directories.py"),
    *("cli/queue/test_console.py", "cli/queue/test_jobs.py", "cli/jobs"),
)
#: Only the fast tests run on the newest Python, which Django 6 requires.
_FAST = ("frameworks/test_django.py",)
#: Load tests that measure the processes of nodes. A fork shares the memory of its parent.
_MEASURED = ("bench", "chaos", "processes/overload", "processes/storage/test_compaction.py")
#: An in-memory file system, and the free space in bytes that is required to use it.
_MEMORY = Path("/dev/shm")
_MEMORY_BYTES = 4 << 30
#: The production cost of a password hash.
SCRYPT_N = passwords._N
_RANDOM = ("decoders", "jobs/test_properties.py", "storage/test_crash_states.py")

# With this variable, each process of a test would compile all modules of raftd again.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
sys.dont_write_bytecode = False

os.environ["PYTHONPATH"] = os.pathsep.join(
    filter(None, (str(_ROOT.parent), os.environ.get("PYTHONPATH")))
)

# pytest looks up Twisted's version for each test, which takes longer than most tests.
importlib.metadata.version = cache(importlib.metadata.version)

settings.register_profile("same", derandomize=True, deadline=None, max_examples=60)
settings.register_profile("search", deadline=None, max_examples=3_000)
settings.load_profile("same")


def pytest_configure(config: pytest.Config) -> None:
    """Keep the data of nodes in memory, so that tests do not wait for fsync. Load tests use the
    disk."""
    if (
        "not load" in config.option.markexpr
        and os.access(_MEMORY, os.W_OK)
        and shutil.disk_usage(_MEMORY).free >= _MEMORY_BYTES
    ):
        os.environ.setdefault("PYTEST_DEBUG_TEMPROOT", str(_MEMORY))


def pytest_xdist_auto_num_workers(config: pytest.Config) -> int:
    """Return twice the number of processors, as tests often wait for nodes.

    Each worker starts with a contiguous part of the tests, so that most modules start their nodes
    only once, and later takes tests from other workers.
    """
    if config.option.dist == "no":
        config.option.dist = "worksteal"
    return 2 * (os.cpu_count() or 1)


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        path = item.path.relative_to(_ROOT)
        if path.parts[0] == "processes":
            item.add_marker(pytest.mark.processes)
        is_random = path.parts[0] in _RANDOM or str(path) in _RANDOM
        if is_random:
            item.add_marker(pytest.mark.random)
        if is_random or (str(path) not in _FAST and {path.parts[0], str(path)} & set(_SLOW)):
            item.add_marker(pytest.mark.slow)


def pytest_collection(session: pytest.Session) -> None:
    """Collect garbage less often, except in load tests, which measure pauses."""
    if "not load" in session.config.option.markexpr:
        gc.set_threshold(50_000)


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector: pytest.Collector):
    """Let one worker import a module at a time, so that the others reuse its compiled code."""
    if not isinstance(collector, pytest.Module):
        return (yield)
    with collector.path.open() as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        return (yield)


def pytest_collection_finish() -> None:
    """Exclude the loaded modules and tests from garbage collection, which they slow down."""
    gc.freeze()


@pytest.fixture(scope="module", autouse=True)
def freeze_cached_objects(pytestconfig: pytest.Config) -> None:
    """Exclude what earlier modules have cached, such as syntax trees, from garbage collection."""
    if "not load" in pytestconfig.option.markexpr:
        gc.collect()
        gc.freeze()


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    """Fork nodes. Only load tests use the intervals and the password hashes of production."""
    is_load = item.get_closest_marker("load") is not None
    if is_load and any(item.path.is_relative_to(_ROOT / path) for path in _MEASURED):
        LocalNode.start = subprocess.Popen
    else:
        LocalNode.start = partial(forks.start, is_hastened=not is_load)
    passwords._N = SCRYPT_N if is_load else forks.CHEAP_SCRYPT_N
