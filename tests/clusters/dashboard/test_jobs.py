"""Finding, inspecting and changing jobs in the dashboard."""

import re
from collections.abc import Iterator
from typing import Any

import pytest

from raftd.client import Client
from raftd.testing.local_cluster import wait_for
from tests.clusters.dashboard.conftest import get_origin
from tests.clusters.dashboard.harness import confirm, press, wait_for_message
from tests.clusters.harness import ProcessCluster

pytestmark = [pytest.mark.browser, pytest.mark.slow]

MARKUP = "<img src=x onerror=alert(1)>"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ProcessCluster]:
    with ProcessCluster(tmp_path_factory.mktemp("jobs"), 1) as running:
        running.leader()
        yield running


def get_rows(page: Any) -> Any:
    return page.locator(".jobs tbody tr", has=page.locator("th"))


def kill_jobs(queue: Client, tube: str, bodies: list[str]) -> None:
    """Put jobs, and make them dead letters with their body as the error."""
    queue.set_policy(tube, {"dead_letter": f"{tube}-dead"})
    queue.put_many(tube, bodies)
    for _ in bodies:
        job = queue.reserve(tube)
        job.dead_letter(job.body.decode())


def test_running_job_shows_its_worker_and_progress_and_can_be_cancelled(cluster, queue, open_page):
    id = queue.put("running", MARKUP, headers={MARKUP: MARKUP}, time_limit=600)
    with Client("raftd://{}:{}".format(*cluster.address(1, "client")), name="<b>mailer") as worker:
        worker.reserve("running").fail("KeyError", delay=0.001, traceback=f"Traceback {MARKUP}")
        job = worker.reserve("running", timeout=20)
        page = open_page(get_origin(cluster, 1), "#/tube/running", allow_errors=True)
        row = get_rows(page).filter(has_text="of 10 min")
        row.filter(has_text=MARKUP).filter(has_text="<b>mailer").wait_for()
        job.report_progress(0.4, f"400 {MARKUP}")
        row.get_by_text(f"400 {MARKUP}").wait_for()
        assert page.locator("main img").count() == 0
        row.get_by_role("link", name=f"#{id}").click()
        # The tube's page has the same traceback, but folded, so wait for the job's page.
        page.get_by_role("heading", name="Traceback").wait_for()
        assert page.locator(".traceback").inner_text() == f"Traceback {MARKUP}"
        assert page.get_by_role("progressbar").evaluate("bar => bar.value") == 0.4
        failures = page.get_by_role("region", name="Last failed attempts")
        assert failures.locator("td").all_text_contents() == ["<b>mailer", "KeyError"]
        assert page.locator(".facts dt", has_text=MARKUP).count() == 1
        assert page.locator("main img").count() == 0
        press(page, "Cancel …")
        confirm(page, f"Cancel job {id}")
        page.locator("h1 .mark", has_text="cancelled").wait_for()
        wait_for(lambda: job.cancelled, description="the notice")
        job.release()
    page.locator(".facts div", has_text="Outcomecancelled").wait_for()


def test_dead_letters_are_filtered_and_replayed_from_their_source_tube(cluster, queue, open_page):
    kill_jobs(queue, "work", ["ValueError: a", "TimeoutError", "ValueError: b", "OSError"])
    page = open_page(get_origin(cluster, 1), "#/tube/work")
    page.get_by_text("4 jobs match.").wait_for()
    page.get_by_label("Dead since").fill("2999-01-01T00:00")
    page.get_by_text("No job matches.").wait_for()
    page.get_by_label("Dead since").fill("2000-01-01T00:00")
    page.get_by_label("Error contains").fill("valueerror")
    page.get_by_text("2 jobs match.").wait_for()
    assert get_rows(page).count() == 2
    press(page, "Replay 2 jobs …")
    page.get_by_text("with “valueerror” in the error").wait_for()
    kill_jobs(queue, "work", ["ValueError: after the question"])
    confirm(page, "Replay 2 jobs")
    wait_for_message(page, "Replayed 2 jobs.")
    assert [job.body for job in queue.find("work")] == [b"ValueError: a", b"ValueError: b"]
    page.get_by_label("Error contains").fill("")
    get_rows(page).filter(has_text="OSError").get_by_role("button", name="Delete …").click()
    page.locator("dialog [type=submit]").click()
    wait_for_message(page, "Deleted job")
    assert queue.stats("work-dead").ready == 2


def test_action_applies_to_the_matches_on_all_pages(cluster, queue, open_page):
    queue.put_many("tenants", ["x"] * 250, headers={"tenant": "17"})
    queue.put("tenants", "x", headers={"tenant": "4"})
    page = open_page(get_origin(cluster, 1), "#/tube/tenants")
    page.get_by_label("Header").fill("tenant=17")
    press(page, "Cancel 250 jobs …")
    confirm(page, "Cancel 250 jobs")
    wait_for_message(page, "Cancelled 250 jobs.")
    assert queue.stats("tenants").ready == 1


def test_long_search_and_long_action_can_be_stopped(cluster, queue, open_page):
    queue.put_many("long", ["needle"] * 201)
    page = open_page(get_origin(cluster, 1), "#/tube/long")
    held = []

    def answer_next_request() -> None:
        # Playwright calls route handlers only during its own calls.
        wait_for(lambda: page.title() and held, description="a request")
        held.pop().continue_()

    page.route(re.compile(r"/search.*after=[1-9]"), lambda route: held.append(route))
    page.get_by_label("Body contains").fill("needle")
    page.get_by_text("Searching: 200 jobs match").wait_for()
    press(page, "Stop")
    answer_next_request()
    page.get_by_text("The search is incomplete: 200 jobs match").wait_for()
    page.unroute_all()
    press(page, "Continue")
    page.route("**/jobs/delete", lambda route: held.append(route))
    press(page, "Delete 201 jobs …")
    confirm(page, "Delete 201 jobs")
    confirm(page, "Stop")
    answer_next_request()
    wait_for_message(page, "Deleted 200 of 201 jobs.")
    assert queue.stats("long").ready == 1
