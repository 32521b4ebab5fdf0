"""The reference pages agree with the code, and the index lists every page."""

import inspect
import re
from importlib import import_module

import pytest

import raftd.client
from raftd.cli.docs import read_section
from raftd.tasks import Task, TaskJob, TaskOptions, UsingOptions
from tests.support.paths import ROOT
from tools import generate_reference


def assert_is_current(page):
    is_current = (
        generate_reference.DIRECTORY / f"{page}.md"
    ).read_text() == generate_reference.render(page)
    assert is_current, "run `python -m tools.generate_reference`"


@pytest.mark.parametrize("page", sorted(generate_reference.PAGES.keys() - {"python-api"}))
def test_generated_page_is_current(page):
    assert_is_current(page)


@pytest.mark.extended
def test_python_api_is_current():
    pytest.importorskip("sphinx_markdown_builder", reason="requires pip install '.[docs]'")
    assert_is_current("python-api")


@pytest.mark.parametrize("module", ["raftd.tasks", "raftd.client", "raftd.work", "raftd.testing"])
def test_python_api_describes_each_public_name(module):
    headings = re.findall(r"(?m)^#+ `(\w+)`$", read_section("python-api"))
    assert set(import_module(module).__all__) <= set(headings)


@pytest.mark.parametrize("prefix", ["Async", "Twisted"])
@pytest.mark.parametrize("name", ["Client", "Job", "Jobs", "ParentJob"])
def test_other_clients_have_the_methods_that_the_python_api_describes(prefix, name):
    blocking, other = getattr(raftd.client, name), getattr(raftd.client, prefix + name)
    renamed = {"parent": "parent_job", "close": "stopService"}
    renamed = renamed if other is raftd.client.TwistedClient else {}
    for method, function in inspect.getmembers(blocking, inspect.isfunction):
        if not method.startswith("_"):
            twin = getattr(other, renamed.get(method, method))
            assert inspect.signature(twin).parameters.keys() == (
                inspect.signature(function).parameters.keys()
            ), method


def test_commands_page_names_each_option():
    for context in generate_reference.walk_commands():
        if not context.command_path.startswith(generate_reference.LAB_COMMANDS):
            section = read_section("commands", context.command_path)
            names = {*re.findall(r"--[\w-]+", section)}
            options = generate_reference.list_options(context)
            if any("--url" in option.opts for option in options):
                names.update(generate_reference.CONNECTION_OPTIONS)
            assert [option.opts for option in options if names.isdisjoint(option.opts)] == []


@pytest.mark.parametrize("kind", [Task, TaskJob])
def test_python_api_describes_coroutines_and_their_blocking_forms(kind):
    for name in (name for name in vars(kind) if name.endswith("_sync")):
        coroutine = name.removesuffix("_sync")
        assert f"\n{name}(" in read_section("python-api", f"{kind.__name__}.{name}")
        section = read_section("python-api", f"{kind.__name__}.{coroutine}")
        assert f"\nasync {coroutine}(" in section or ") -> Coroutine[" in section


@pytest.mark.parametrize("kind", [TaskOptions, UsingOptions])
def test_python_api_describes_each_option_of_a_task(kind):
    described = re.findall(r"(?m)^- `(\w+): .*`\n  \S", read_section("python-api", kind.__name__))
    assert set(described) == set(kind.__annotations__)


def test_metrics_page_lists_each_metric_of_the_alerts_and_documents():
    files = [*(ROOT / "conf/monitoring").iterdir(), *generate_reference.WRITTEN_PAGES]
    used = {
        name for file in files for name in re.findall(r"\braftd_\w+\b(?!\.py)", file.read_text())
    }
    listed = set(re.findall(r"`(raftd_\w+)`", generate_reference.render("metrics")))
    used -= {"raftd_url", "raftd_worker"}  # the pytest fixture, and the command for Django
    assert {re.sub("_(bucket|sum|count)$", "", name) for name in used} <= listed


def test_index_lists_each_page_once():
    docs = ROOT / "docs"
    listed = re.findall(r"\| \[[\w-]+\]\((\w.*?)\)", (docs / "index.md").read_text())
    pages = [str(page.relative_to(docs)) for page in docs.rglob("*.md")]
    assert sorted([*listed, "index.md"]) == sorted(pages)
