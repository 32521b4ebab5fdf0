"""What the dashboard says about dead, delayed and waiting jobs."""

from collections.abc import Iterator
from datetime import UTC, datetime, timedelta

import pytest

from tests.clusters.dashboard.conftest import get_origin
from tests.clusters.dashboard.harness import confirm, press, wait_for_message, wait_for_tile
from tests.clusters.harness import ProcessCluster

pytestmark = [pytest.mark.browser, pytest.mark.slow]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ProcessCluster]:
    with ProcessCluster(tmp_path_factory.mktemp("states"), 1) as running:
        running.leader()
        yield running


def test_dead_job_is_not_counted_as_buried(cluster, queue, open_page):
    queue.set_policy("moves", {"dead_letter": "moved"})
    queue.put("moves", "x")
    queue.reserve("moves").dead_letter("no route")
    _, dead, _ = queue.put_many("stays", ["x"] * 3)
    for _ in range(2):
        queue.reserve("stays").dead_letter("no route")
    queue.reserve("stays").bury()
    page = open_page(get_origin(cluster, 1))
    wait_for_tile(page, "Buried", "1")
    page.get_by_role("link", name="stays", exact=True).last.click()
    page.get_by_text("2 jobs are dead").wait_for()
    page.get_by_text("1 job is buried").wait_for()
    wait_for_tile(page, "Buried", "1")
    press(page, "buried 1")
    page.get_by_role("button", name="Delete all buried and dead jobs …").wait_for()
    page.locator(".jobs").get_by_role("link", name=f"#{dead}", exact=True).click()
    page.get_by_role("heading", name=f"Job {dead} dead", exact=True).wait_for()


def test_delayed_job_shows_its_time_and_a_parent_is_not_kicked(cluster, queue, open_page):
    due = datetime.now(UTC).replace(hour=12) + timedelta(days=27)
    queue.put("later", "x", delay=(due - datetime.now(UTC)).total_seconds())
    page = open_page(get_origin(cluster, 1), "#/tube/later", locale="en-US", timezone_id="UTC")
    page.locator(".jobs td", has_text=f"at {due.month}/{due.day}/{due.year}").wait_for()
    press(page, "Put a job …")
    page.get_by_label("Open for children (seconds)").fill("600")
    confirm(page, "Put job")
    wait_for_tile(page, "Delayed", "2")
    press(page, "Kick delayed jobs …")
    confirm(page, "Kick jobs")
    wait_for_message(page, "Kicked 1 job. A kick skips a parent that waits for its children")
