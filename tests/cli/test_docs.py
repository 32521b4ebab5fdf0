"""`raftd docs`, which shows the installed manual."""

from __future__ import annotations

import pytest
from click.testing import CliRunner

from raftd.cli.docs import docs


def run(*arguments: str):
    return CliRunner().invoke(docs, arguments)


def test_pages_are_listed_with_their_titles():
    lines = [line.split(maxsplit=1) for line in run().output.splitlines()]
    assert ["http", "HTTP API"] in lines
    assert ["settings", "Settings"] in lines


@pytest.mark.parametrize("page", ["operations", "docs/operations.md"])
def test_whole_page_is_shown(page):
    output = run(page).output
    assert output.startswith("# Operations\n")
    assert "\n## Troubleshooting\n" in output


@pytest.mark.parametrize(
    "arguments",
    [
        ("operations", "backup"),
        ("operations", "Backup", "and", "restore"),
        ("operations.md#backup-and-restore",),
    ],
)
def test_section_is_shown_with_its_subsections(arguments):
    output = run(*arguments).output
    assert output.startswith("## Backup and restore\n")
    assert "### Test a backup" in output
    assert "## Upgrade" not in output


def test_comment_in_an_example_does_not_end_a_section():
    assert "pytest test_tasks.py" in run("workers", "testing").output


@pytest.mark.parametrize(
    ("arguments", "choice"), [(["nothing"], "operations"), (["operations", "nothing"], "disk")]
)
def test_unknown_name_is_rejected_with_the_choices(arguments, choice):
    result = run(*arguments)
    assert result.exit_code == 2
    assert "'nothing'; available: " in result.output
    assert choice in result.output
