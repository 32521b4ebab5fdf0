"""An action of the dashboard runs once, and its error is visible."""

from collections.abc import Iterator

import pytest

from raftd.testing.local_cluster import wait_for
from tests.clusters.dashboard.conftest import get_origin
from tests.clusters.dashboard.harness import confirm, press, wait_for_message, wait_for_problem
from tests.clusters.harness import ProcessCluster

pytestmark = [pytest.mark.browser, pytest.mark.slow]

LAPTOP = {"viewport": {"width": 1280, "height": 800}}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ProcessCluster]:
    with ProcessCluster(tmp_path_factory.mktemp("actions"), 1) as running:
        running.leader()
        yield running


def lose_reply(route):
    route.fetch()
    route.abort()


def test_dialog_shows_its_error_and_puts_one_job(cluster, queue, open_page):
    queue.set_policy("small", {"max_jobs": 2})
    ids = queue.put_many("small", ["x", "y"])
    page = open_page(get_origin(cluster, 1), "#/tube/small", allow_errors=True, **LAPTOP)
    press(page, "Put a job …")
    confirm(page, "Put job")
    wait_for_problem(page, "The tube is full")
    for id in ids:
        queue.cancel(id)
    page.route("**/v1/tubes/small/jobs", lose_reply, times=1)
    confirm(page, "Put job")
    wait_for_problem(page, "The action may have taken effect")
    page.get_by_label("Body", exact=True).fill("changed")
    confirm(page, "Put job")
    wait_for_problem(page, "The earlier attempt has put a job")
    page.get_by_label("Body", exact=True).fill("")
    confirm(page, "Put job")
    wait_for_message(page, f"Job {ids[-1] + 1} created.")
    assert queue.stats("small").ready == 1


def test_dialog_outlasts_its_request_and_returns_the_focus(cluster, open_page):
    page = open_page(get_origin(cluster, 1), "#/tube/hanging", allow_errors=True)
    held = []
    page.route("**/v1/tubes/hanging/jobs", lambda route: held.append(route))

    def start_put():
        press(page, "Put a job …")
        confirm(page, "Put job")
        # Playwright calls route handlers only during its own calls.
        return wait_for(lambda: page.title() and held).pop()

    request = start_put()
    for _ in range(3):
        page.keyboard.press("Escape")
    request.abort()
    wait_for_problem(page, "This node is not responding")
    page.keyboard.press("Escape")
    page.locator("button:focus", has_text="Put a job …").wait_for()
    request = start_put()
    page.evaluate("location.hash = '#/workers'")
    page.locator("dialog").wait_for(state="detached")
    request.abort()
    wait_for_message(page, "Put a job into hanging: This node is not responding")


def test_double_click_acts_once(cluster, queue, open_page):
    queue.set_schedule("twice", {"tube": "twice", "every_s": 3600})
    page = open_page(get_origin(cluster, 1), "#/schedules")
    posts = []
    page.on("request", lambda request: request.method == "POST" and posts.append(request.url))
    row = page.locator("tr", has_text="twice")
    # The second click comes after the action has ended.
    for name, effect in (
        ("Run now", page.locator(".toast", has_text=" created.")),
        ("Pause", row.get_by_role("button", name="Resume")),
    ):
        row.get_by_role("button", name=name).click()
        effect.wait_for()
        row.locator("button:focus").hover()
        page.mouse.down(click_count=2)
        page.mouse.up(click_count=2)
    # Two separate clicks come during the action.
    row.get_by_role("button", name="Resume").evaluate(
        "button => { button.click(); button.click() }"
    )
    wait_for_message(page, "Resumed twice.")
    assert [url.rpartition("/")[2] for url in posts] == ["run", "pause", "pause"]
    assert queue.stats("twice").ready == 1


def test_policy_form_explains_errors_and_recovers_from_a_conflict(cluster, queue, open_page):
    queue.put("limited", "x")
    page = open_page(get_origin(cluster, 1), "#/tube/limited", allow_errors=True)
    press(page, "Set a policy …")
    field = page.get_by_label("Policy (JSON)")
    assert field.input_value() == "{}"
    queue.set_policy("limited", {"max_jobs": 9})
    for text, problem in (
        ('{"rate": 5,}', "The policy must be JSON"),
        ('{"rate": 0}', "“rate” must be at least 0.00000001."),
        ('{"max_jobs": "9"}', "“max_jobs” must be a whole number."),
        ('{"rat": 5}', "The input has the unknown field “rat”."),
        ('{"rate": 5}', 'The policy was meanwhile changed to {"max_jobs":9}.'),
    ):
        field.fill(text)
        confirm(page, "Save")
        wait_for_problem(page, problem)
    confirm(page, "Save")
    wait_for_message(page, "Saved the policy.")
    policy = queue.policy("limited").policy
    assert (policy.rate, policy.max_attempts) == (5, None)


def test_dead_job_runs_again_with_a_corrected_argument(cluster, queue, open_page):
    queue.set_policy("prices", {"dead_letter": "prices-dead"})
    id = queue.put("prices", '{"currency": "UDS"}')
    queue.reserve("prices").dead_letter("KeyError")
    page = open_page(get_origin(cluster, 1), f"#/job/{id}")
    press(page, "Run again …")
    body = page.locator("dialog").get_by_label("Body")
    body.fill('{"currency": USD}')
    confirm(page, "Put job")
    wait_for_problem(page, "The body must be JSON")
    body.fill('{"currency": "USD"}')
    confirm(page, "Put job")
    wait_for_message(page, " created.")
    assert [job.body for job in queue.find("prices")] == [b'{"currency": "USD"}']
