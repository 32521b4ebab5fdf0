"""`raftd docs`, which shows the installed manual."""

from __future__ import annotations

import pytest
from click.testing import CliRunner

from raftd.cli.docs import docs, make_anchor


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
    assert "\n## Logging\n" in output


@pytest.mark.parametrize(
    "arguments",
    [("sizing", "mem"), ("sizing", "Memory"), ("sizing.md#memory",), ("operations.md#memory",)],
)
def test_section_is_shown_alone(arguments):
    output = run(*arguments).output
    assert output.startswith("## Memory\n")
    assert "## Disk" not in output


def test_section_is_shown_with_its_subsections():
    assert "### Kept data" in run("sizing", "limits").output


#: The sections of the pages that have been split since.
FORMER_SECTIONS = {
    "operations": """
        start-stop-and-reload settings add-replace-and-remove-nodes automatic-membership
        manual-membership backup-and-restore test-a-backup recover-from-the-loss-of-a-majority
        change-node-addresses upgrade logging memory kept-data disk check-for-damage commands
        troubleshooting
    """,
    "security": """
        set-up-tls connect-clients users-and-permissions credentials regain-access limits audit-log
        renew-and-revoke-certificates switch-a-running-cluster-to-tls browsers data-at-rest
        untrusted-input refused-connections-and-requests
    """,
    "queues": """
        managing-policies retries-and-dead-letters failures time-limits cancelling headers
        waiting-and-results progress search pausing limits unique-and-delayed-jobs
        putting-into-several-tubes temporary-tubes schedules terms-in-other-systems
    """,
    "frameworks": """
        celery dramatiq taskiq results several-applications moving-from-redis monitoring
        messages-sent-by-tasks failures job-size comparison-with-redis-and-rabbitmq
    """,
    "workflows": """
        groups ordered-groups effects-on-a-group parent-jobs atomic-steps replacing-a-job
        limits-and-rights transactional-outbox scaling-workers-with-keda
    """,
}


@pytest.mark.parametrize("page", FORMER_SECTIONS)
def test_sections_are_found_under_their_former_page(page):
    for anchor in FORMER_SECTIONS[page].split():
        heading = run(page, anchor).output.partition("\n")[0]
        assert make_anchor(heading.lstrip("# ")) == anchor


@pytest.mark.parametrize(
    ("former", "current"),
    [
        ("operations backup", "backups"),
        ("operations Backup and restore", "backups"),
        ("operations add-replace", "members"),
        ("operations disk", "sizing disk"),
        ("frameworks celery", "celery"),
        ("queues jobs-policies-and-schedules", "queues"),
        ("docs/protocol.md#sessions", "reference/protocol.md#sessions"),
    ],
)
def test_former_name_shows_the_current_text(former, current):
    result = run(*former.split())
    assert result.exit_code == 0
    assert result.output == run(*current.split()).output


def test_comment_in_an_example_does_not_end_a_section():
    assert "pytest test_tasks.py" in run("workers", "testing").output


@pytest.mark.parametrize(
    ("arguments", "choice"),
    [
        (["nothing"], "operations"),
        (["sizing", "nothing"], "disk"),
        (["operations", "nothing"], "sizing"),
    ],
)
def test_unknown_name_is_rejected_with_the_choices(arguments, choice):
    result = run(*arguments)
    assert result.exit_code == 2
    assert "'nothing'; available: " in result.output
    assert choice in result.output
