"""The history of a tube in the dashboard."""

import pytest

from raftd.testing.local_cluster import wait_for
from tests.clusters.dashboard.conftest import get_origin
from tests.clusters.dashboard.harness import (
    PHONE,
    confirm,
    find_violations,
    press,
    wait_for_message,
)

pytestmark = [pytest.mark.browser, pytest.mark.slow]

MARKUP = "<img src=x onerror=alert(1)>"
HISTORY = {"history": True, "retain_s": 600}


def wait_for_ids(page, ids):
    cells = page.locator(".jobs tbody th a")
    wait_for(lambda: cells.all_inner_texts() == [f"#{id}" for id in ids])


def test_finished_jobs_are_listed_newest_first_and_searched(cluster, queue, open_page):
    queue.set_policy("exports", HISTORY)
    ids = list(queue.put_many("exports", [f"order {number} {MARKUP}" for number in range(60)]))
    for _ in ids:
        queue.reserve("exports").delete()
    page = open_page(get_origin(cluster, 1), "#/tube/exports")
    wait_for_ids(page, ids[:9:-1])
    assert find_violations(page) == []
    queue.cancel(cancelled := queue.put("exports", "order 70"))
    wait_for_ids(page, [cancelled, *ids[:10:-1]])
    press(page, "Next →")
    wait_for_ids(page, ids[10::-1])
    page.get_by_label("Body contains").fill("order 7")
    wait_for_ids(page, [cancelled, ids[7]])
    page.get_by_label("Outcome").select_option("done")
    wait_for_ids(page, [ids[7]])


@pytest.mark.parametrize("body", [f"{MARKUP}\r\n{'é' * 1_000}".encode(), b"\xff\x00"])
def test_finished_job_has_a_page_and_runs_again(cluster, queue, open_page, body):
    queue.set_policy("mail", HISTORY)
    options = {"headers": {"tenant": MARKUP}, "group": "ann", "priority": 3, "time_limit": 9}
    id = queue.put_unique("mail", body, "order-7", **options).id
    queue.reserve("mail").fail("no route", delay=0)
    queue.reserve("mail").delete(result=b"sent <b>")
    page = open_page(get_origin(cluster, 2), "#/tube/mail", **PHONE)
    press(page, "Find by unique key …")
    page.locator("dialog").get_by_label("Unique key").fill("order-7")
    confirm(page, "Find job")
    page.get_by_role("heading", name=f"Job {id} done").wait_for()
    assert all(text in page.inner_text("main") for text in (MARKUP, "no route", "sent <b>"))
    assert find_violations(page) == []
    press(page, "Run again …")
    confirm(page, "Put job")
    wait_for_message(page, f"Job {id + 1} created")
    press(page, "Run again …")
    confirm(page, "Put job")
    page.locator("dialog").get_by_text(f"Job {id + 1} already has this unique key").wait_for()
    copy = queue.peek(id + 1)
    assert copy.body == body
    assert {name: getattr(copy, name) for name in options} == options
    queue.cancel(copy.id)


def test_job_with_a_cut_body_cannot_run_again(cluster, queue, open_page):
    queue.set_policy("large", HISTORY)
    queue.cancel(id := queue.put("large", "x" + "é" * 5_000))
    page = open_page(get_origin(cluster, 3), f"#/job/{id}")
    page.get_by_text("The history has only the beginning of 9.8 KiB").wait_for()
    assert page.locator("pre.body").inner_text().startswith("xéé")
    assert page.get_by_role("button", name="Run again …").is_disabled()


def test_search_says_where_its_matches_are(cluster, queue, open_page):
    queue.set_policy("hidden", {**HISTORY, "dead_letter": "hidden-dead"})
    done, dead = queue.put_many("hidden", ["for Ann, done", "for Bob"])
    queue.reserve("hidden").delete()
    queue.reserve("hidden").dead_letter("no route")
    delayed = queue.put("hidden", "for Ann", delay=3_000, headers={"tenant": "17"})
    queue.put("hidden", "ready")
    page = open_page(get_origin(cluster, 1), "#/tube/hidden")
    page.get_by_label("Header").fill(" tenant = 17 ")
    page.get_by_text("The state “ready” hides jobs that match.").wait_for()
    press(page, "Show delayed jobs")
    wait_for_ids(page, [delayed])
    page.get_by_label("Header").fill("")
    page.get_by_label("Body contains").fill(" for Ann ")
    press(page, "all")
    page.get_by_role("region", name="finished jobs").get_by_text(f"#{done}").wait_for()
    page.get_by_text("1 unfinished job matches.").wait_for()
    press(page, "finished")
    page.get_by_label("Body contains").fill("Bob")
    page.get_by_text("only the first 4,096 bytes of its body").wait_for()
    press(page, "Show dead jobs")
    wait_for_ids(page, [dead])


def test_going_back_keeps_the_search_and_its_page(cluster, queue, open_page):
    ids = queue.put_many("back", ["needle"] * 51)
    queue.put("back", "hay")
    page = open_page(get_origin(cluster, 1), "#/tube/back")
    page.get_by_label("Body contains").fill("needle")
    page.get_by_text("51 jobs match.").wait_for()
    press(page, "Next →")
    page.get_by_role("link", name=f"#{ids[-1]}").click()
    page.get_by_role("heading", name=f"Job {ids[-1]}").wait_for()
    page.go_back()
    wait_for_ids(page, [ids[-1]])
    assert page.get_by_label("Body contains").input_value() == "needle"


def test_pattern_searches_and_replays_the_jobs_of_an_application(cluster, queue, open_page):
    queue.set_policy("app.a", HISTORY)
    tubes = "app.a", "app.a", "app.b", "apple"
    done, *dead, _ = (queue.put(tube, "", headers={"tenant": "17"}) for tube in tubes)
    queue.reserve("app.a").delete()
    for tube in tubes[1:]:
        queue.reserve(tube).dead_letter("KeyError: 'x'")
    page = open_page(get_origin(cluster, 1), "#/tubes")
    page.get_by_label("Name contains").fill("app.")
    page.get_by_role("link", name="app.*").click()
    page.get_by_label("Header").fill("tenant=17")
    wait_for_ids(page, [*dead, done])
    wait_for(lambda: page.locator(".errors li").count() == 2)
    assert find_violations(page) == []
    press(page, "Replay 2 jobs …")
    assert "of all tubes that match app.*" in page.inner_text("dialog")
    confirm(page, "Replay 2 jobs")
    wait_for_message(page, "Replayed 2 jobs.")
    assert [job.id for job in queue.find("app*", state="ready")] == dead
