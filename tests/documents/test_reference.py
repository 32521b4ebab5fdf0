"""The reference pages agree with the code, and the index lists every page."""

import re
from importlib import import_module

import pytest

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
