"""Schedules in the dashboard."""

from collections.abc import Iterator

import pytest

from raftd.client import Client
from tests.clusters.dashboard.conftest import get_origin
from tests.clusters.dashboard.harness import confirm, press, wait_for_problem
from tests.clusters.harness import ProcessCluster

pytestmark = [pytest.mark.browser, pytest.mark.slow]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ProcessCluster]:
    with ProcessCluster(tmp_path_factory.mktemp("schedules"), 1) as running:
        running.leader()
        yield running


@pytest.fixture(autouse=True)
def remove_schedules(queue: Client) -> None:
    for schedule in list(queue.schedules()):
        queue.set_schedule(schedule.name, None)


def test_page_that_loses_its_last_row_gives_way_to_the_previous(cluster, queue, open_page):
    for number in range(101):
        queue.set_schedule(f"s{number:03}", {"tube": "paged", "every_s": 3600})
    page = open_page(get_origin(cluster, 1), "#/schedules")
    press(page, "Next →")
    page.locator("tr", has_text="s100").get_by_role("button", name="Remove …").click()
    confirm(page, "Remove")
    page.get_by_role("rowheader", name="s000").wait_for()


def test_intervals_and_runs_are_stated_exactly(cluster, queue, open_page):
    for name, every_s in (("a", 0.4), ("b", 1.5), ("c", 604_800), ("d", 90_061)):
        queue.set_schedule(name, {"tube": name, "every_s": every_s, "overlap": "skip"})
    page = open_page(get_origin(cluster, 1), "#/schedules")
    weekly = page.locator("tr", has_text="every 7 d")
    weekly.get_by_role("button", name="Run now").click()
    weekly.get_by_role("link", name="#").wait_for()
    assert f"\t–\t#{queue.peek_next('c', 'ready').id}\t" in weekly.inner_text()
    assert page.locator("thead th").all_inner_texts()[4:6] == ["Last due", "Last job"]
    rules = page.locator("tbody th + td").all_inner_texts()
    assert rules == ["every 0.4 s", "every 1.5 s", "every 7 d", "every 1 d 1 h 1 min 1 s"]


def test_schedule_can_be_added_but_not_replaced(cluster, queue, open_page):
    queue.set_schedule("taken", {"tube": "old", "every_s": 3600})
    page = open_page(get_origin(cluster, 1), "#/schedules", allow_errors=True)
    press(page, "Add a schedule …")
    for values, problem in (
        ({"Name": "taken", "Tube": "a b", "Body": "go"}, "Enter either a cron expression"),
        ({"Cron expression": "30 6 * * 1-5"}, "“Tube” must be a name of"),
        ({"Tube": "reports"}, "The schedule taken already exists."),
        ({"Name": "report", "Time zone of the expression": "Europe/Berlin"}, ""),
    ):
        for label, value in values.items():
            page.locator("dialog").get_by_label(label, exact=True).fill(value)
        confirm(page, "Add schedule")
        if problem:
            wait_for_problem(page, problem)
    page.locator("tr", has_text="30 6 * * 1-5 in Europe/Berlin").wait_for()
    added = queue.schedule("report").schedule
    assert (added.tube, added.body) == ("reports", "go")
    assert queue.schedule("taken").schedule.tube == "old"
