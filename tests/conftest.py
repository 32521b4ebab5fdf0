"""Configuration of all tests.

Without a path or `-m`, pytest runs the *short suite*. With a path, it also runs the extended tests
there. Each module declares its own markers, which `pyproject.toml` describes. Nodes always run the
code of this checkout. Property tests use the same examples in each run;
`--hypothesis-profile=search` tries many new examples.
"""

import fcntl
import gc
import importlib.metadata
import os
import re
import shutil
import subprocess
import sys
from functools import cache, partial
from pathlib import Path

import pytest
from hypothesis import settings

from raftd.common import passwords
from raftd.testing.local_cluster import LocalNode
from tests.support import forks
from tests.support.paths import ROOT
from tests.support.processors import count_processors

#: The default value of `-m`, from `pyproject.toml`.
_SHORT_SUITE = "not extended and not load and not browser"
#: A statement that excludes a whole module from the short suite.
_EXCLUDING_MARKER = re.compile(r"(?m)^pytestmark = (\[[^]]*)?pytest\.mark\.(extended|load|browser)")
#: Each worker imports all tests, so more workers would only need more memory.
_MAX_WORKERS = 8
#: An in-memory file system, and the free space in bytes that is required to use it.
_MEMORY = Path("/dev/shm")
_MEMORY_BYTES = 4 << 30
#: The production cost of a password hash.
SCRYPT_N = passwords._N

# With this variable, each process of a test would compile all modules of raftd again.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
sys.dont_write_bytecode = False

os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, (str(ROOT), os.environ.get("PYTHONPATH"))))

# pytest looks up Twisted's version for each test, which takes longer than most tests.
importlib.metadata.version = cache(importlib.metadata.version)

settings.register_profile("same", derandomize=True, deadline=None, max_examples=60)
settings.register_profile("search", deadline=None, max_examples=3_000)
settings.load_profile("same")


def pytest_configure(config: pytest.Config) -> None:
    """Add the extended tests if the command names a path. Keep the data of nodes in memory, so
    that tests do not wait for fsync; only load tests use the disk."""
    if config.option.markexpr == _SHORT_SUITE and config.args_source is config.ArgsSource.ARGS:
        config.option.markexpr = "not load and not browser"
    if (
        "not load" in config.option.markexpr
        and os.access(_MEMORY, os.W_OK)
        and shutil.disk_usage(_MEMORY).free >= _MEMORY_BYTES
    ):
        os.environ.setdefault("PYTEST_DEBUG_TEMPROOT", str(_MEMORY))


def pytest_xdist_auto_num_workers(config: pytest.Config) -> int:
    """Return one more than the number of processors, as tests often wait for nodes.

    Each worker starts with a contiguous part of the tests, so that most modules start their nodes
    only once, and later takes tests from other workers.
    """
    if config.option.dist == "no":
        config.option.dist = "worksteal"
    return min(count_processors() + 1, _MAX_WORKERS)


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Save each worker the time to import modules that have no tests for the short suite."""
    if config.option.markexpr == _SHORT_SUITE and collection_path.match("test_*.py"):
        return bool(_EXCLUDING_MARKER.search(collection_path.read_text())) or None
    return None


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
    if is_load and item.get_closest_marker("measured"):
        # A fork shares the memory of its parent, which would distort the measurements.
        LocalNode.start = subprocess.Popen
    else:
        LocalNode.start = partial(forks.start, is_hastened=not is_load)
    passwords._N = SCRYPT_N if is_load else forks.CHEAP_SCRYPT_N
