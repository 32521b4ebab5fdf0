"""Configuration of all tests.

Without a path, `-k` or `-m`, pytest runs the *short suite*, which omits the extended tests. Tests
that start nodes, run seeds or try many random inputs are also marked as slow. Nodes always run the
code of this checkout. Property tests use the same examples in each run;
`--hypothesis-profile=search` tries many new examples.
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
from tests.processors import count_processors

_ROOT = Path(__file__).parent
_SLOW = (
    *("bench", "chaos", "client", "frameworks", "processes", "sim", "system", "testing", "work"),
    *(f"tasks/test_{name}.py" for name in ("declarations", "tasks", "types", "worker")),
    *("common/test_addresses.py", "deployment/test_container.py"),
    "deployment/test_chart_values.py",
    *("cli/test_commands.py", "cli/offline/test_data_directories.py"),
    *("cli/queue/test_console.py", "cli/queue/test_jobs.py", "cli/jobs"),
)
#: Directories and modules whose tests are all extended. The short suite does not even import them.
_EXTENDED = (
    *("absences", "browser", "conformance", "endings", "languages", "processes", "recipes"),
    *("decoders", "system", "deployment/test_chart.py", "moving/test_beanstalkd.py"),
    "deployment/test_chart_values.py",
    *("test_architecture.py", "test_private_names.py"),
    *("cli/test_commands.py", "cli/offline/test_data_directories.py", "pki/test_revocations.py"),
    *(f"cli/queue/test_{name}.py" for name in ("console", "jobs", "large_input")),
    *("node/peers/comparison/test_rebuild.py", "node/snapshots/test_full_disk.py"),
    "web/test_attention_list.py",
    *(f"client/test_{name}.py" for name in ("imports", "interruptions", "other_systems")),
    *(f"client/drivers/test_{name}.py" for name in ("blocked_loops", "event_loops", "thread")),
    *(f"frameworks/test_{name}.py" for name in ("celery_limits", "endings", "events", "fan_outs")),
    *(f"frameworks/test_{name}.py" for name in ("faults", "hidden_bindings", "celery_backend")),
    *(f"work/test_{name}.py" for name in ("blocking", "command_processes", "endings", "leftovers")),
    *(f"work/test_{name}.py" for name in ("limits", "log", "supervisor")),
)
#: Each worker imports all tests, so more workers would only need more memory.
_MAX_WORKERS = 8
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


def _is_listed(path: Path, paths: tuple[str, ...]) -> bool:
    path = path.relative_to(_ROOT)
    return bool({*path.parts[:1], str(path)} & set(paths))


@cache
def _list_markers(path: Path) -> list[str]:
    """Return the markers of all tests in a module."""
    is_random = _is_listed(path, _RANDOM)
    markers = {
        "extended": _is_listed(path, _EXTENDED),
        "processes": _is_listed(path, ("processes",)),
        "random": is_random,
        "slow": is_random or (_is_listed(path, _SLOW) and not _is_listed(path, _FAST)),
    }
    return [name for name, applies in markers.items() if applies]


def _is_short_suite(config: pytest.Config) -> bool:
    arguments = config.invocation_params.args
    has_filter = any(str(argument).startswith(("-k", "-m")) for argument in arguments)
    return config.args_source is not pytest.Config.ArgsSource.ARGS and not has_filter


def pytest_configure(config: pytest.Config) -> None:
    """Select the short suite, and keep the data of nodes in memory, so that tests do not wait for
    fsync. Load tests use the disk."""
    if _is_short_suite(config):
        config.option.markexpr += " and not extended"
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
    return (_is_short_suite(config) and _is_listed(collection_path, _EXTENDED)) or None


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        for marker in _list_markers(item.path):
            item.add_marker(marker)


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
