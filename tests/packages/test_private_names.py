"""Private names of dependencies that raftd uses.

A release of a dependency can remove or rename them without notice. `USED` lists them all, so that
the failing test names the incompatible change. Undocumented names without an underscore can be
listed, too. Those of Twisted are in `raftd/server/daemon/private_names.py`, because a node checks
them.
"""

import ast
import importlib
import re
import sys
from collections import defaultdict
from importlib.machinery import PathFinder
from importlib.metadata import version

import pytest

from raftd.server.daemon.private_names import (
    TESTED_VERSION,
    TWISTED_NAMES,
    find_class_names,
    find_missing_names,
)
from tests.support.modules import MODULES, parse
from tests.support.paths import ROOT

pytestmark = pytest.mark.extended

#: The module of raftd, the class or module of the dependency, and the attributes or keys.
USED = [
    *TWISTED_NAMES,
    ("raftd.server.listeners.tls.transport", "ssl:SSLObject", ("_sslobj",)),
    ("raftd.work.runners.executor", "asyncio:BaseEventLoop", ("_default_executor",)),
    (
        "raftd.work.runners.executor",
        "concurrent.futures:ThreadPoolExecutor",
        ("_max_workers", "_shutdown"),
    ),
    ("raftd.work.runners.awaits", "asyncio:Task", ("_log_traceback",)),
    ("raftd.tasks.workflows.branches", "asyncio:Task", ("_callbacks", "_exception", "_fut_waiter")),
    ("raftd.tasks.workflows.branches", "asyncio.tasks:_GatheringFuture", ("_children",)),
    ("raftd.work.startup.launch", "queue", ("_PySimpleQueue",)),
    ("raftd.client.drivers.mailbox", "_thread:RLock", ("_is_owned",)),
    (
        "raftd.kombu.channel",
        "kombu.transport.virtual:Channel",
        (
            *("_active_queues", "_get", "_get_message_priority", "_inplace_augment_message"),
            *("_lookup", "_new_queue", "_purge", "_queue_bind", "_restore", "_size"),
        ),
    ),
    ("raftd.kombu.channel", "kombu.transport.virtual:Transport", ("_deliver",)),
    (
        "raftd.celery.backend",
        "celery.backends.base:KeyValueStoreBackend",
        (
            "_ensure_not_eager",
            "_get_result_meta",
            "_get_task_meta_for",
            "_set_with_state",
            "_store_result",
        ),
    ),
    (
        "raftd.celery.backend",
        "celery.result:AsyncResult",
        ("_cache", "_maybe_reraise_parent_error", "_maybe_set_cache"),
    ),
    ("raftd.celery.follow_ups", "celery.app.trace:TraceInfo", ("handle_error_state",)),
    ("raftd.celery.groups", "celery.result:AsyncResult", ("_cache",)),
    ("raftd.celery.groups", "celery.canvas:group", ("_apply_tasks",)),
    ("raftd.celery.settings", "celery.app:defaults", ("_TO_OLD_KEY",)),
    ("raftd.celery.settlement", "celery.worker.request:Request", ("_on_ack",)),
    ("raftd.celery.worker", "celery.worker.request:Request", ("_on_ack",)),
    ("raftd.celery.pools", "celery.concurrency.asynpool:AsynPool", ("_cache",)),
    ("raftd.celery.pools", "billiard.pool:ApplyResult", ("_write_to",)),
    ("raftd.celery.pools", "celery.concurrency.gevent:TaskPool", ("_pool",)),
    ("raftd.django.task_results", "raftd.django.api:TaskResult", ("_return_value",)),
    ("raftd.django.worker", "raftd.django.api:signals", ("logger",)),
    ("raftd.taskiq", "taskiq:SimpleRetryMiddleware", ("_retries",)),
    ("raftd.taskiq", "taskiq:SmartRetryMiddleware", ("_retries",)),
    ("raftd.taskiq", "asyncio:Semaphore", ("_value",)),
    ("raftd.taskiq", "concurrent.futures:ThreadPoolExecutor", ("_max_workers",)),
    ("raftd.dramatiq", "dramatiq.results:ResultBackend", ("_store",)),
    ("raftd.lab.sim_runner", "concurrent.futures:ProcessPoolExecutor", ("_processes",)),
]
FRAMEWORKS = ("celery", "django", "dramatiq", "kombu", "taskiq")
#: Modules whose framework is not installed.
MISSING = {
    module
    for name in FRAMEWORKS
    if PathFinder.find_spec(name) is None
    for module in MODULES
    if module.split(".")[1:2] == [name]
}
if "raftd.celery" not in MISSING and not re.match(r"5\.[3-6]\.", version("celery")):
    USED.append(("raftd.celery.request", "celery.worker.request:Request", ("_success_was_stored",)))
#: Names with an underscore that the manual of Python documents.
DOCUMENTED = {"_asdict", "_current_frames", "_exit", "_fields", "_replace", "_value_"}


def is_private(name):
    return name.startswith("_") and not name.startswith("__")


def find_own_names(tree):
    """Return the attributes of `self` in `tree`, and the names that it assigns or defines."""
    found = set()
    for node in ast.walk(tree):
        if isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name):
            found |= {node.attr} if node.value.id in ("self", "cls") else set()
        elif isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
            found.add(node.name)
        elif isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store):
            found.add(node.id)
    return found


def find_package(module):
    return "".join(module.split(".")[1:2])


def is_dependency(class_):
    return class_.__module__.split(".")[0] not in {"raftd", *sys.stdlib_module_names}


def find_private_names(module, own):
    """Return the private names of dependencies in a module of raftd, whose own names are `own`."""
    found = set()
    tree = parse(MODULES[module])
    for node in ast.walk(tree):
        if isinstance(node, ast.Attribute):
            found |= {node.attr} - own
        elif isinstance(node, ast.Constant) and find_package(module) in FRAMEWORKS:
            found |= set(re.findall(r"^_[a-z]\w*$", str(node.value))) - own
        elif isinstance(node, ast.ImportFrom) and not node.module.startswith("raftd"):
            found |= {*node.module.split("."), *(alias.name for alias in node.names)}
        elif isinstance(node, ast.Call) and isinstance(node.func, ast.Name):
            if node.func.id in ("getattr", "hasattr") and isinstance(node.args[1], ast.Constant):
                found.add(node.args[1].value)
        elif isinstance(node, ast.ClassDef) and node.bases:
            class_ = getattr(importlib.import_module(module), node.name, object)
            for base in filter(is_dependency, class_.__mro__):
                found |= find_own_names(node) & find_class_names(base)
    return set(filter(is_private, found)) - DOCUMENTED - {"__future__"}


@pytest.mark.parametrize(("module", "class_", "names"), USED, ids=str)
def test_dependencies_have_the_private_names_that_raftd_uses(module, class_, names):
    if module in MISSING:
        pytest.skip(f"{module} requires a framework that is not installed")
    missing = find_missing_names(class_, names)
    assert not missing, f"{module} uses {', '.join(missing)}, which no longer exists"


def test_all_names_of_twisted_are_checked_at_startup():
    assert [entry for entry in USED if entry[1].startswith("twisted")] == TWISTED_NAMES


def test_recommended_version_of_twisted_is_the_tested_version():
    assert f"twisted=={TESTED_VERSION}" in (ROOT / "constraints.txt").read_text().split()


def test_all_used_private_names_of_dependencies_are_listed():
    modules = MODULES.keys() - MISSING
    listed = {
        (module, name)
        for module, _, names in USED
        for name in names
        if module in modules and is_private(name)
    }
    own = defaultdict(set)
    for module, path in MODULES.items():
        own[find_package(module)] |= find_own_names(parse(path))
    all_own = set().union(*own.values())
    used = set()
    for module in modules:
        package = find_package(module)
        # A name in a package that an integration does not use must not hide a framework's name.
        visible = own[package] | own["client"] if package in FRAMEWORKS else all_own
        used |= {(module, name) for name in find_private_names(module, visible)}
    assert used - listed == set(), "add these to USED, with the class that defines them"
    assert listed - used == set(), "raftd no longer uses these: remove them from USED"
