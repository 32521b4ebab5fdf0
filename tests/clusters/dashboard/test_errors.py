"""Kinds of errors, retries and ended jobs on a tube's page."""

import pytest

from raftd.client.calls.base import Call
from raftd.protocol.schema import operations as o
from tests.clusters.dashboard.conftest import get_origin
from tests.clusters.dashboard.harness import confirm, press, wait_for_message, wait_for_tile
from tests.support.paths import ROOT

pytestmark = [pytest.mark.browser, pytest.mark.slow]

MARKUP = "<img src=x onerror=alert(x)><b>bold</b>"


def test_dead_jobs_of_one_kind_can_be_listed_replayed_and_deleted(cluster, queue, open_page):
    queue.set_policy("kinds", {"max_attempts": 1, "dead_letter": "kinds-dead"})
    for error in ("KeyError: order 1", "KeyError: order 2", "OSError: full", "EOFError: short"):
        queue.put("kinds", "x")
        queue.reserve("kinds").fail(error)
    page = open_page(get_origin(cluster, 1), "#/tube/kinds")
    kind = page.locator(".errors li", has_text="KeyError")
    kind.get_by_text("2 failures").wait_for()
    kind.get_by_role("button", name="List dead jobs").click()
    page.get_by_text("2 jobs match.").wait_for()
    assert "OSError" not in page.locator(".jobs").inner_text()
    press(page, "Show all errors")
    page.get_by_text("4 jobs match.").wait_for()
    kind.get_by_role("button", name="Replay them …").click()
    confirm(page, "Replay 2 jobs")
    wait_for_message(page, "Replayed 2 jobs.")
    kind.get_by_role("button", name="Delete them …").click()
    wait_for_message(page, "No dead job has this error.")
    page.locator(".errors li", has_text="OSError").get_by_role("button", name="Delete").click()
    confirm(page, "Delete 1 job")
    wait_for_message(page, "Deleted 1 job.")
    assert (queue.stats("kinds").ready, queue.stats("kinds-dead").ready) == (2, 1)


def test_replay_is_offered_only_for_jobs_that_can_exist(cluster, queue, open_page):
    queue.put("discarded", "waits", delay=3_000)
    queue.put("discarded", "x")
    job = queue.reserve("discarded")
    report = o.AttemptReport("failed", error="KeyError: discarded")  # as Celery sends it
    queue._call(Call(o.Delete([(job.id, job.token)], reports={job.id: report}), object, str))
    queue.put("discarded", "y")
    queue.reserve("discarded").fail("OSError: retried", delay=3_000)
    page = open_page(get_origin(cluster, 1), "#/tube/discarded")
    discarded = page.locator(".errors li", has_text="KeyError")
    discarded.get_by_text("cannot be replayed").wait_for()
    page.locator(".errors li", has_text="OSError").wait_for()
    assert page.locator(".errors button").count() == 0
    queue.put("discarded", "z")
    queue.reserve("discarded").bury()
    page.get_by_role("button", name="Replay them …").first.wait_for()
    assert discarded.get_by_role("button").count() == 0


def test_recipe_for_a_bad_deployment_loses_no_job(cluster, queue, open_page):
    guide = (ROOT / "docs/operating/dashboard.md").read_text()
    assert "1. Pause the tube" in guide
    assert "3. Resume the tube, and select *Replay them*" in guide
    queue.set_policy("billing", {"max_attempts": 1, "dead_letter": "billing.dead"})
    ids = queue.put_many("billing", ["failed", "failed", "remaining"])
    for _ in range(2):
        queue.reserve("billing").fail("KeyError: 'card'")
    page = open_page(get_origin(cluster, 1), "#/tube/billing")
    press(page, "Pause …")
    confirm(page, "Pause tube")
    page.get_by_text("The tube is paused until resumed.").wait_for()
    assert queue.reserve("billing", timeout=0) is None  # the faulty worker
    press(page, "Resume")
    wait_for_message(page, "Resumed billing.")
    press(page, "Replay them …")
    confirm(page, "Replay 2 jobs")
    wait_for_message(page, "Replayed 2 jobs.")
    for _ in ids:
        queue.reserve("billing", timeout=0).delete()
    assert [queue.wait(id, 20).outcome for id in ids] == ["done"] * 3


def test_retries_and_ended_jobs_are_listed(cluster, queue, open_page):
    queue.set_policy("lists", {"backoff": [3_000]})
    retried, done = queue.put("lists", "x"), queue.put("lists", "y")
    queue.put("lists", "only delayed", delay=3_000)
    queue.reserve("lists").fail("OSError: no route")
    queue.reserve("lists").delete()
    page = open_page(get_origin(cluster, 2), "#/tube/lists")
    wait_for_tile(page, "Failed", "50%")
    press(page, "waiting for a retry")
    page.get_by_role("columnheader", name="Next attempt").wait_for()
    (row,) = page.locator(".jobs tbody tr").all_inner_texts()
    assert all(text in row for text in (f"#{retried}", "OSError: no route", " min"))
    press(page, "recently ended")
    cells = page.locator(".ended tbody tr", has_text=f"#{done}").inner_text().split("\t")
    assert (cells[1], cells[-1]) == ("done", "1")
    page.get_by_role("link", name="Tubes").click()
    page.locator("tbody tr", has_text="lists").get_by_text("50%").wait_for()


def test_html_in_errors_is_shown_as_text(cluster, queue, open_page):
    queue.set_policy("markup", {"max_attempts": 1})
    for _ in range(5):
        queue.put("markup", "x")
        queue.reserve("markup").fail(MARKUP, traceback=MARKUP)
    page = open_page(get_origin(cluster, 1))
    concern = page.locator(".concerns li", has_text="markup")
    concern.get_by_text(MARKUP).wait_for()
    concern.get_by_role("link", name="markup").click()
    assert page.locator(".errors .traceback").inner_text() == MARKUP
    press(page, "recently ended")
    page.locator(".ended").get_by_text(MARKUP).first.wait_for()
    assert page.locator("main img, main b b, main code b").count() == 0


def test_name_cannot_reverse_a_sentence(cluster, queue, open_page):
    queue.set_policy("reversed", {"max_attempts": 1})
    for _ in range(5):
        queue.put("reversed", "x")
        queue.reserve("reversed").fail("Key\u202eError")
    page = open_page(get_origin(cluster, 1), "#/tube/reversed")
    page.locator(".errors li", has_text="Key").first.wait_for()
    text = page.locator("main").inner_text()
    assert "\u202e" not in text
    assert r"Key\u202eError" in text
    press(page, "recently ended")
    tooltip = page.locator(".ended [title^=Key]").first.get_attribute("title")
    assert tooltip == r"Key\u202eError"


def test_history_can_cover_a_week(cluster, queue, open_page):
    queue.put("week", "x")
    page = open_page(get_origin(cluster, 1), "#/tube/week")
    with page.expect_response("**/v1/tubes/week/series?span=1w") as reply:
        press(page, "1 week")
    series = reply.value.json()
    points = 7 * 86_400 // series["step_s"]
    week = {name: [1] * points for name in series} | {"step_s": series["step_s"]}
    page.route("**/series?span=1w", lambda route: route.fulfill(json=week))
    press(page, "1 week")
    page.locator(".chart", has_text="Running time").get_by_text("7 d ago").wait_for()


def test_confirmation_states_each_message_of_a_kind(cluster, queue, open_page):
    traceback = (
        'Traceback (most recent call last):\n  File "pay.py", line 8, in pay\n    rates[c]\n'
    )
    queue.set_policy("rates", {"max_attempts": 1})
    for currency in ("USD", "USD", "GBP"):
        queue.put("rates", "x")
        queue.reserve("rates").fail(f"KeyError: '{currency}'", traceback=traceback)
    page = open_page(get_origin(cluster, 1), "#/tube/rates")
    assert page.locator(".error-title").inner_text() == "KeyError: …"
    press(page, "Delete them …")
    page.get_by_role("heading", name="Delete 3 jobs?").wait_for()
    messages = page.locator("dialog .excerpt").all_inner_texts()
    assert messages == ["2 jobs: KeyError: 'USD'", "1 job: KeyError: 'GBP'"]
