"""`raftd docs`, which shows the installed manual."""

import re

import pytest
from click.testing import CliRunner

from raftd.cli.docs import docs


def run(*arguments: str):
    return CliRunner().invoke(docs, arguments)


def test_pages_are_listed_with_their_titles():
    lines = [line.split(maxsplit=1) for line in run().output.splitlines()]
    assert ["http", "HTTP API"] in lines
    assert lines.index(["Reference:"]) < lines.index(["settings", "Settings"])


@pytest.mark.parametrize("page", ["operations", "docs/operations.md"])
def test_whole_page_is_shown(page):
    output = run(page).output
    assert output.startswith("# Operations\n")
    assert "\n## Logging\n" in output


@pytest.mark.parametrize(
    "arguments",
    [("sizing", "mem"), ("sizing", "Memory"), ("sizing.md#memory",)],
)
def test_section_is_shown_alone(arguments):
    output = run(*arguments).output
    assert output.startswith("## Memory\n")
    assert "## Disk" not in output


def test_section_is_shown_with_its_subsections():
    assert "### Set the limit" in run("sizing", "memory").output


def test_behavior_at_the_limits_is_one_short_table():
    (table,) = re.findall(r"(?m)^\|---.*\n((?:\|.*\n)+)", run("sizing", "limits").output)
    assert len(table.splitlines()) <= 10


def test_comment_in_an_example_does_not_end_a_section():
    assert "pytest -q test_shop.py" in run("tasks", "test-it").output


@pytest.mark.parametrize(
    ("arguments", "choice"),
    [
        (["nothing"], "operations"),
        (["sizing", "nothing"], "disk"),
    ],
)
def test_unknown_name_is_rejected_with_the_choices(arguments, choice):
    result = run(*arguments)
    assert result.exit_code == 2
    assert "'nothing'; available: " in result.output
    assert choice in result.output
