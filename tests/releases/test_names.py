"""Each name that the reference of a supported release teaches exists, or is in the changelog.

The current pages are generated from the code, or are compared with it by other tests.
"""

import re

import pytest

import raftd.client
import raftd.testing
from tests.releases.versions import SUPPORTED, extract_source
from tests.support.paths import ROOT
from tools.generate_reference import list_options, walk_commands

pytestmark = pytest.mark.extended

PAGES = ("python-api", "nodejs-api", "commands", "settings", "metrics")
_NAME = re.compile(r"(?<![\w-])-{0,2}[a-zA-Z][\w-]*")


def find_names(text):
    """Yield the heading and the name for each command, option, attribute and row of a table."""
    heading = ""
    for line in text.splitlines():
        if line.startswith("#"):
            heading = line.lstrip("# ").strip("`")
            if "`" in line or heading.startswith("raftd "):
                yield heading, re.split(r"[. ]", heading)[-1]
        elif line.startswith("| `"):
            for code in re.findall(r"`([^`]+)`", line.split(" | ")[0]):
                names = _NAME.findall(code)
                is_option = code.startswith("-")
                for name in [name for name in names if name[0] == "-"] if is_option else names[:1]:
                    yield heading * is_option, name


def find_command_names():
    """Yield the names of all commands and options, which the page does not repeat in full."""
    for context in walk_commands():
        yield context.command_path, context.info_name
        for option in list_options(context):
            yield from ((context.command_path, n) for n in [*option.opts, *option.secondary_opts])


def find_async_names(names):
    """Yield the members of the asyncio classes that the page describes for the blocking classes."""
    modules = raftd.client, raftd.testing
    classes = {name: getattr(module, name) for module in modules for name in module.__all__}
    for heading, name in names:
        owner = heading.partition(".")[0]
        twin = re.sub("^(Fake)?", r"\1Async", owner)
        if twin in classes and hasattr(classes[twin], name):
            yield f"{twin}.{name}", name


@pytest.mark.parametrize("page", PAGES)
@pytest.mark.parametrize("release", SUPPORTED, ids=str)
def test_name_exists_or_is_in_the_changelog(tmp_path, release, page):
    path = f"docs/reference/{page}.md"
    released = set(find_names((extract_source(release, tmp_path, path) / path).read_text()))
    current = set(find_names((ROOT / path).read_text()))
    if page == "commands":
        current |= set(find_command_names())
    elif page == "python-api":
        current |= set(find_async_names(current))
    lost = released - current
    changed = _NAME.findall(" ".join(re.findall(r"`[^`]+`", (ROOT / "CHANGELOG.md").read_text())))
    assert len(released) > 30
    assert sorted(item for item in lost if item[1] not in changed) == []
