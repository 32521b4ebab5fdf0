"""Schedules in the dashboard."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from raftd.client import Client
from tests.clusters.dashboard.conftest import get_origin
from tests.clusters.dashboard.harness import confirm, press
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
        queue.remove_schedule(schedule.name)


def test_page_that_loses_its_last_row_gives_way_to_the_previous(cluster, queue, open_page):
    for number in range(101):
        queue.set_schedule(f"s{number:03}", {"tube": "paged", "every_s": 3600})
    page = open_page(get_origin(cluster, 1), "#/schedules")
    press(page, "Next →")
    page.locator("tr", has_text="s100").get_by_role("button", name="Remove …").click()
    confirm(page, "Remove")
    page.get_by_role("rowheader", name="s000").wait_for()
