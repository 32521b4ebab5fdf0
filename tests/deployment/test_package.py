"""The descriptions that package indexes show. An index has none of the repository's files."""

import runpy
import sys
import tomllib
from unittest.mock import MagicMock
from urllib.parse import urlsplit

import pytest
from markdown_it import MarkdownIt

from tests.support.paths import ROOT


@pytest.fixture
def setuptools(monkeypatch):
    """A replacement for setuptools, which is installed only while a package is built."""
    monkeypatch.setitem(sys.modules, "setuptools", module := MagicMock())
    return module


@pytest.fixture
def setup_script(setuptools):
    return runpy.run_path(str(ROOT / "setup.py"))


def find_relative_links(text):
    tokens = [child for token in MarkdownIt().parse(text) for child in token.children or ()]
    targets = [token.attrs.get("href") or token.attrs.get("src") for token in tokens]
    return [target for target in targets if target and not urlsplit(target).scheme]


def test_description_of_the_wheel_has_no_relative_links(setuptools, setup_script):
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    if "readme" in project:
        description = (ROOT / project["readme"]).read_text()
    else:
        description = setuptools.setup.call_args.kwargs["long_description"]
    assert "## Quick start" in description
    assert find_relative_links(description) == []


def test_description_of_the_npm_package_has_no_relative_links():
    assert find_relative_links((ROOT / "clients/node/README.md").read_text()) == []


@pytest.mark.parametrize(
    ("readme", "description"),
    [
        ("See [the\nguide](docs/a.md#b), or [`c`](#c).", "See the\nguide, or `c`."),
        ("Open it:\n\n![A page](docs/a.png)\n\n## Next\n", "Open it.\n\n## Next\n"),
        ("## Title\n\n![A chart](docs/a.svg)\n\nText\n", "## Title\n\nText\n"),
        ("[Raft](https://example.com/raft)", None),
        ("`calls[0](job)`, and\n\n```python\ncalls[1](job)\n```\n", None),
    ],
)
def test_only_relative_links_and_images_are_removed(setup_script, readme, description):
    assert setup_script["remove_relative_links"](readme) == (description or readme)
