"""The layers of raftd: which package can import which. Also, each rule has a test, and documents
are complete."""

import ast
import re
from collections import defaultdict
from collections.abc import Iterable
from functools import cache
from pathlib import Path

import pytest
from msgspec.structs import astuple

from raftd.protocol.schema.levels import FEATURE_LEVEL
from raftd.server.jobs.levels.rules import Rules, select_rules
from tests.support.modules import MODULES, list_nodes, parse
from tests.support.paths import ROOT

pytestmark = pytest.mark.extended

_BROKERS = ("celery", "dramatiq", "kombu", "taskiq")
#: For each top-level package: the others that it can import, besides `raftd.common`.
TOP_LEVEL = {
    **dict.fromkeys(("common", "raft"), ""),
    "protocol": "raft",
    "server": "protocol raft",
    "client": "protocol",
    **dict.fromkeys(("work", *_BROKERS), "client protocol.connection"),
    **dict.fromkeys(("tasks", "sentry", "django"), "client work protocol.connection"),
    "testing": "protocol client work tasks",
    "lab": "protocol raft server client testing",
    "cli": "protocol raft server client work testing lab",
    "__main__": "cli",
}
_NODE = "raft protocol.schema protocol.wire server.jobs server.storage server.node"
_LISTENERS = f"server.listeners server.config {_NODE}"
_FOR_COMMANDS = "server.backups server.config server.pki server.web.auth.csrf"
_LOCAL_CLUSTERS = "testing lab.secure_cluster lab.workload"
#: For the packages and modules that can import less than their top-level package: those parts.
_INNER = {
    "protocol.schema": "",
    "protocol.connection": "protocol.schema protocol.wire",
    "protocol.wire": "protocol.schema raft.messages raft.admin_results",
    **dict.fromkeys(("server", "server.config", "server.daemon.options"), ""),
    "server.pki": "server.config",
    "server.jobs": "protocol.schema",
    "server.storage": "raft.messages raft.membership raft.ready protocol.schema.levels",
    "server.node": _NODE,
    "server.backups": f"protocol.connection server.config {_NODE}",
    "server.listeners": f"protocol.connection server.pki {_LISTENERS}",
    "server.web": _LISTENERS,
    "server.daemon": f"server.web {_LISTENERS}",
    "server.tap": "server.daemon server.web server.listeners server.config protocol.connection",
    "testing": "client work tasks protocol.connection protocol.wire.client protocol.schema",
    "lab": "testing client server.pki.authority protocol",
    "lab.sim": f"client.core client.retry protocol.connection {_NODE}",
    "lab.sim_runner": "lab.sim",
    "lab.chaos": f"{_LOCAL_CLUSTERS} lab.sim client protocol {_NODE}",
    "lab.bench": f"{_LOCAL_CLUSTERS} lab.chaos client protocol {_NODE}",
    "cli": f"lab testing work client protocol {_FOR_COMMANDS} {_NODE}",
    "cli.moving": "client protocol",
    "cli.cluster.serve": "server.daemon.options server.tap",
}
#: The packages and modules that can import Twisted, and those that can also import its reactor.
_WITH_REACTOR = (
    *("server.listeners", "server.web", "server.daemon", "server.pki.certificate_loader"),
    *("client.drivers.twisted", "lab.bench", "lab.chaos", "cli"),
)
_WITH_TWISTED = (
    *_WITH_REACTOR,
    "common.system.reactor",
    "client.deferred",
    "server.tap",
    "lab.sim",
)
_WITHOUT_TWISTED = ("server.daemon.options", "cli.moving", "cli.cluster.serve")
#: Packages that take time, randomness and I/O from their callers.
PURE = (
    *(
        "raftd.raft",
        "raftd.server.jobs",
        "raftd.protocol.schema",
        "raftd.protocol.wire",
        "raftd.server.node",
    ),
    *("raftd.common.histogram", "raftd.common.note", "raftd.cli.moving.file_format"),
)
IMPURE_MODULES = {
    "os",
    "sys",
    "socket",
    "time",
    "threading",
    "subprocess",
    "asyncio",
    "select",
    "secrets",
    "uuid",
    "pickle",
}


@cache
def find_imports(path: Path) -> set[str]:
    found = set()
    for node in list_nodes(path):
        if isinstance(node, ast.Import):
            found |= {alias.name for alias in node.names}
        elif isinstance(node, ast.ImportFrom):
            assert node.level == 0, f"{path}: relative import"
            found |= {
                f"{node.module}.{alias.name}"
                if f"{node.module}.{alias.name}" in MODULES
                else node.module
                for alias in node.names
            }
    return found


def is_in(module: str, package: str) -> bool:
    return module == package or module.startswith(package + ".")


@pytest.mark.parametrize(
    "module", ["raftd.celery", "raftd.kombu", "raftd.dramatiq", "raftd.taskiq"]
)
def test_brokers_import_only_the_client(module):
    for path in (path for name, path in MODULES.items() if is_in(name, module)):
        for imported in find_imports(path):
            is_allowed = is_in_any(imported, ("client", "protocol.connection"))
            assert is_allowed or is_in(imported, module) or not is_in(imported, "raftd")


@pytest.mark.parametrize(
    "module", [module for module in MODULES if is_in(module, "raftd.server.backups")]
)
def test_backups_do_not_parse_options_or_print(module):
    path = MODULES[module]
    assert not {imported.split(".")[0] for imported in find_imports(path)} & {"click", "rich"}
    assert not re.search(r"\bprint\(", path.read_text())


def test_commands_do_not_encrypt_backups_or_write_stored_formats():
    forbidden = {
        "raftd.server.jobs.snapshot.write",
        "raftd.server.storage.log",
        "raftd.server.storage.vote",
    }
    for module, path in MODULES.items():
        if is_in(module, "raftd.cli.backups") or is_in(module, "raftd.cli.offline"):
            for imported in find_imports(path):
                assert imported not in forbidden, f"{module} imports {imported}"
                assert not is_in(imported, "cryptography"), f"{module} imports {imported}"


def test_modules_import_only_allowed_packages():
    for module in MODULES:
        check_imports(module)


def is_in_any(module: str, parts: Iterable[str]) -> bool:
    return any(is_in(module, f"raftd.{part}") for part in parts)


def check_imports(module):
    if module == "raftd":
        assert not find_imports(MODULES[module])
        return
    for rules in (TOP_LEVEL, TOP_LEVEL | _INNER):
        package = max((name for name in rules if is_in(module, f"raftd.{name}")), key=len)
        allowed = ("common", package, *rules[package].split())
        for imported in find_imports(MODULES[module]):
            if imported.startswith("raftd."):
                assert is_in_any(imported, allowed), f"{module} imports {imported}"
    for imported in find_imports(MODULES[module]):
        if is_in(imported, "twisted") or is_in(imported, "zope"):
            assert is_in_any(module, _WITH_TWISTED), f"{module} imports {imported}"
            assert not is_in_any(module, _WITHOUT_TWISTED), f"{module} imports {imported}"
        if imported in ("twisted.internet", "twisted.internet.reactor"):
            assert is_in_any(module, _WITH_REACTOR), f"{module} imports a reactor"
        assert imported.split(".")[0] != "pickle", f"{module} imports pickle"


@pytest.mark.parametrize(
    "module", [module for module in MODULES if any(is_in(module, package) for package in PURE)]
)
def test_pure_packages_do_not_use_clocks_files_sockets_or_global_random_numbers(module):
    path = MODULES[module]
    for imported in find_imports(path):
        assert imported.split(".")[0] not in IMPURE_MODULES, f"{module} imports {imported}"
        assert not is_in(imported, "raftd.common.system"), f"{module} imports {imported}"
    text = path.read_text()
    assert not re.search(r"\.(now|utcnow|today)\(", text), f"{module} reads the time"
    assert "random." not in text.replace("self._random.", ""), f"{module} uses the global random"
    assert not re.search(r"\bopen\(", text.replace("_open(", "")), f"{module} opens a file"


#: Names and strings that only Linux has, or that mean something else on macOS.
_LINUX_ONLY = re.compile(
    r"""f(data)?sync | posix_f\w+ | POSIX_FADV_\w+ | sched_\w+ | memfd_\w+ | pidfd_\w+ | eventfd\w*
    | pipe2 | prctl | prlimit | ioctl | ctypes | ru_maxrss | \w+xattr | linux | darwin
    | \S*(epoll|EPOLL|EPoll)\w* | POLLRDHUP | O_(DIRECT|NOATIME|PATH|TMPFILE) | CLOCK_BOOTTIME
    | TCP_(?!NODELAY)[A-Z_]+ | SO_(PEERCRED|REUSEPORT) | RLIMIT_(?!AS|NOFILE)\w+ | setrlimit
    | /(proc|sys|dev/shm)(/.*)? | 127\.0\.0\.(?!1$)\d+""",
    re.VERBOSE,
)


def test_only_the_system_package_and_the_lab_use_interfaces_of_linux():
    exempt = ("raftd.common.system", "raftd.lab.bench", "raftd.lab.chaos")
    found = {
        (module, name)
        for module, path in MODULES.items()
        if not any(is_in(module, package) for package in exempt)
        for node in list_nodes(path)
        if isinstance(node, ast.Attribute | ast.alias | ast.ImportFrom | ast.Constant)
        for _, name in ast.iter_fields(node)
        if isinstance(name, str) and _LINUX_ONLY.fullmatch(name)
    }
    assert not found


def test_imports_have_no_cycles():
    graph = {
        module: {imported for imported in find_imports(path) if imported in MODULES}
        for module, path in MODULES.items()
    }
    while leaves := {
        module for module, imported in graph.items() if not imported & graph.keys() - {module}
    }:
        graph = {module: imported for module, imported in graph.items() if module not in leaves}
    assert not graph


@pytest.mark.parametrize(
    "module",
    [
        module
        for module in MODULES
        if is_in(module, "raftd.lab.sim") and not is_in(module, "raftd.lab.sim.mutants")
    ],
)
def test_simulator_does_not_use_private_attributes_of_other_objects(module):
    """Mutants can, because they break internals on purpose."""
    for node in list_nodes(MODULES[module]):
        if (
            isinstance(node, ast.Attribute)
            and node.attr.startswith("_")
            and not node.attr.startswith("__")
        ):
            owner = node.value.id if isinstance(node.value, ast.Name) else ""
            assert owner in ("self", "cls", "Model", "copy"), f"{module} uses {ast.unparse(node)}"


#: The lab's mutants break internals on purpose, and its checks inspect the core of each client.
_MAY_USE_INTERNALS = "raftd.lab"
#: Private names of kombu and asyncio that the client happens to have too.
_NAMESAKES = {"self._lookup", "asyncio.Handle._run", "future._callbacks", "task._callbacks"}


def find_package(module: str) -> str:
    """Return the top-level package, or the one below it if that has its own layers."""
    parts = module.split(".")
    return ".".join(parts[: 3 if is_in_any(module, ("protocol", "server", "cli.moving")) else 2])


@cache
def find_private_names(package: str) -> set[str]:
    """Return the private attributes and methods that a package defines."""
    names = set()
    for module, path in MODULES.items():
        for node in list_nodes(path) if is_in(module, package) else ():
            if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
                names.add(node.name)
            elif isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store):
                names.add(node.id)
            elif isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store):
                names |= {node.attr} if is_own(node) else set()
    return {name for name in names if name.startswith("_") and not name.startswith("__")}


@cache
def find_imported_packages(package: str) -> set[str]:
    paths = [path for module, path in MODULES.items() if is_in(module, package)]
    names = {name for path in paths for name in find_imports(path) if name.startswith("raftd.")}
    return set(map(find_package, names)) - {package}


def is_own(node: ast.Attribute) -> bool:
    return ast.unparse(node.value) in ("self", "cls", "super()")


def list_attributes(module: str) -> list[ast.Attribute]:
    return [node for node in list_nodes(MODULES[module]) if isinstance(node, ast.Attribute)]


def test_packages_do_not_use_private_names_of_other_packages():
    """Without types, a name counts as that of another package unless this package defines it too.

    The client's names are common, so for them, that exception applies only to `self`.
    """
    found = set()
    for module, path in MODULES.items():
        package = find_package(module)
        if package in ("raftd", "raftd.protocol", "raftd.server", _MAY_USE_INTERNALS):
            continue
        others = find_imported_packages(package)
        foreign = set().union(*map(find_private_names, others)) - find_private_names(package)
        client = find_private_names("raftd.client") | {"core"}
        for node in list_attributes(module):
            is_of_client = "raftd.client" in others and node.attr in client and not is_own(node)
            if (is_of_client or node.attr in foreign) and ast.unparse(node) not in _NAMESAKES:
                found.add(f"{module}: {ast.unparse(node)}")
        for node in list_nodes(path):
            if isinstance(node, ast.ImportFrom) and find_package(node.module) in others:
                found |= {f"{module}: {item.name}" for item in node.names if item.name[0] == "_"}
    assert not found, "use raftd/client/internal.py, or make the name public"


def test_only_the_drivers_know_how_a_client_runs_its_core():
    """The brokers are in the client's package, but use the same interface as other packages."""
    drivers = find_private_names("raftd.client.drivers") - {"_client"} | {"core"}
    found = set()
    for module in MODULES:
        if is_in(module, "raftd.client") and not is_in(module, "raftd.client.drivers"):
            is_broker = is_in(module, "raftd.client.brokers")
            for node in list_attributes(module):
                is_internal = is_broker and node.attr in drivers and not is_own(node)
                if is_internal or node.attr in ("_lock", "_mailbox", "_thread"):
                    found.add(f"{module}: {ast.unparse(node)}")
    assert not found


def find_level_comparisons(path: Path) -> list[str]:
    """Return the comparisons of a state's feature level with a constant except `MIN_LEVEL`."""
    found = []
    for node in list_nodes(path):
        if isinstance(node, ast.Compare):
            operands = [ast.unparse(operand) for operand in (node.left, *node.comparators)]
            has_level = any(re.fullmatch(r".*\._?level", text) for text in operands)
            if has_level and any(
                re.search(r"^\d|(?<!MIN)_LEVEL$|\.since$", text) for text in operands
            ):
                found.append(ast.unparse(node))
    return found


def test_only_the_rules_know_the_numbers_of_feature_levels():
    found = {
        comparison
        for module, path in MODULES.items()
        if is_in(module, "raftd.server.jobs") or is_in(module, "raftd.server.node")
        for comparison in find_level_comparisons(path)
    }
    assert not found, "add a rule to raftd/server/jobs/levels/rules.py"


def test_each_rule_of_a_feature_level_is_used_and_applies_at_the_newest_level():
    source = "".join(path.read_text() for path in MODULES.values())
    assert set(re.findall(r"\brules\.(\w+)", source)) >= set(Rules.__struct_fields__)
    assert all(astuple(select_rules(FEATURE_LEVEL)))
    assert not any(astuple(select_rules(0)))


def test_all_modules_have_a_docstring():
    assert [module for module, path in MODULES.items() if not ast.get_docstring(parse(path))] == []


#: Modules that compare texts: the first three translate messages of msgspec, the others compare
#: names of faults and events.
MAY_COMPARE_TEXTS = {
    "raftd.server.config",
    "raftd.server.web.http.routing",
    "raftd.protocol.wire.policy_document",
    "raftd.lab.sim.clients.line",
    "raftd.lab.sim.seed",
    "raftd.lab.sim.plan",
    "raftd.lab.sim.auto_membership.plan",
}
_WORDS = re.compile(r"[A-Za-z]{2,} [A-Za-z]{2,}")


def find_compared_texts(path: Path) -> list[str]:
    """Return texts of two words or more that are compared, and exceptions that are compared as
    text."""
    found = []
    for node in list_nodes(path):
        compared: list[ast.expr] = []
        if isinstance(node, ast.Compare):
            compared = [node.left, *node.comparators]
        elif (
            isinstance(node, ast.Call)
            and isinstance(node.func, ast.Attribute)
            and node.func.attr in ("startswith", "endswith")
        ):
            compared = [*node.args, node.func.value]
        for operand in compared:
            if (
                isinstance(operand, ast.Constant)
                and isinstance(operand.value, str)
                and _WORDS.search(operand.value)
            ):
                found.append(operand.value)
            elif (
                isinstance(operand, ast.Call)
                and isinstance(operand.func, ast.Name)
                and operand.func.id == "str"
            ) or (isinstance(operand, ast.Attribute) and operand.attr in ("reason", "text")):
                found.append(ast.unparse(operand))
    return found


def test_code_does_not_compare_messages():
    """Messages are for people and can change; code compares enums."""
    for module, path in MODULES.items():
        assert module in MAY_COMPARE_TEXTS or not find_compared_texts(path), module


RULES_PAGE = (ROOT / "docs/reference/rules.md").read_text()
RULES, INVARIANTS = (
    sorted(map(int, re.findall(rf"^- \*\*{letter}(\d+)\*\*: ", RULES_PAGE, re.MULTILINE)))
    for letter in "RI"
)


def test_each_rule_has_a_test():
    tests = "\n".join(path.read_text() for path in (ROOT / "tests").rglob("*.py"))
    found = re.findall(r"def test_r(\d\d)_\w|^# R(\d+)\b", tests, re.MULTILINE)
    assert not set(RULES) - {int(in_name or in_comment) for in_name, in_comment in found}


@pytest.mark.parametrize(("letter", "numbers"), [("R", RULES), ("I", INVARIANTS)])
def test_all_cited_rules_and_invariants_are_documented(letter, numbers):
    source = "".join(path.read_text() for path in MODULES.values())
    highest = max(map(int, re.findall(rf"\b{letter}(\d\d?)\b", source)))
    assert numbers == list(range(1, highest + 1))


def test_each_invariant_has_a_checker():
    checked = set()
    index = (ROOT / "raftd/lab/sim/checks/__init__.py").read_text()
    # test_package_docstrings.py checks that the paths exist.
    for ranges in re.findall(r"^- `\S+(?:\.py|/)`: (.*)$", index, re.MULTILINE):
        for first, last in re.findall(r"I(\d+)(?:-I(\d+))?", ranges):
            checked.update(range(int(first), int(last or first) + 1))
    assert sorted(checked) == INVARIANTS


def test_documents_refer_only_to_files_that_exist():
    pages = [*(ROOT / "docs").rglob("*.md"), *ROOT.glob("*.md")]
    text = "\n".join(path.read_text() for path in pages)
    for path in re.findall(r"`((?:raftd|tests|tools|docs|conf)/[\w/.-]+\.\w+)`", text):
        assert (ROOT / path).exists(), path


def test_packages_have_few_entries_with_distinct_names():
    for directory in {path.parent for path in MODULES.values()} - {ROOT / "raftd"}:
        names = {path.stem for path in directory.iterdir() if not path.name.startswith("__")}
        assert len(names) <= 17, f"{directory} needs subpackages"
        plurals = {f"{name}s" for name in names} | {f"{name[:-1]}ies" for name in names}
        assert not names & plurals, f"{directory}: {names & plurals}"


#: Modules whose class names are fixed: they appear in protocols, in output or in public APIs.
FIXED_NAMES = (
    *("protocol.schema.commands", "protocol.schema.operations", "protocol.schema.replies"),
    *("protocol.wire.client", "server.web.v1"),
    *("client.blocking", "client.errors", "client.results", "client.retry"),
    *("django.backend", "django.management", "dramatiq", "kombu", "taskiq"),
)


def test_class_names_are_unique():
    modules = defaultdict(list)
    for module, path in MODULES.items():
        if not any(is_in(module, f"raftd.{fixed}") for fixed in FIXED_NAMES):
            for node in parse(path).body:
                if isinstance(node, ast.ClassDef) and not node.name.startswith("_"):
                    modules[node.name].append(module)
    assert {name: found for name, found in modules.items() if len(found) > 1} == {}
