"""Groups, parent jobs, replacing, and the tasks and results of frameworks in the dashboard."""

import json
from collections.abc import Iterator
from typing import Any

import pytest

from tests.clusters.dashboard.conftest import get_origin
from tests.clusters.dashboard.harness import confirm, press, wait_for_message, wait_for_tile
from tests.clusters.harness import ProcessCluster

pytestmark = [pytest.mark.browser, pytest.mark.slow]

MARKUP = "<img src=x onerror=alert(1)>"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ProcessCluster]:
    with ProcessCluster(tmp_path_factory.mktemp("workflows"), 1) as running:
        running.leader()
        yield running


def put_job(page: Any, button: str, fields: dict[str, str], replace: bool = False) -> None:
    press(page, button)
    dialog = page.locator("dialog")
    for label, value in fields.items():
        dialog.get_by_label(label, exact=True).fill(value)
    if replace:
        dialog.get_by_role("checkbox").check()
    confirm(page, "Put job")
    dialog.wait_for(state="detached")


def test_held_group_links_to_the_job_that_blocks_it(cluster, queue, open_page):
    queue.set_policy("orders", {"ordered": True, "on_dead": "hold"})
    first, *_ = queue.put_many("orders", ["a", "b", "c"], group=MARKUP)
    queue.reserve("orders").bury()
    queue.put("orders", "d", group="other")
    page = open_page(get_origin(cluster, 1), "#/tube/orders")
    wait_for_tile(page, "Blocked", "2")
    wait_for_tile(page, "Ready", "1")
    page.get_by_text(f"The group “{MARKUP}” is held").wait_for()
    press(page, MARKUP)
    page.get_by_text("3 jobs match.").wait_for()
    assert page.locator(".jobs .mark", has_text="blocked").count() == 2
    assert page.locator("main img").count() == 0
    page.get_by_role("region", name="Groups").get_by_role("link").click()
    page.get_by_role("heading", name=f"Job {first}").wait_for()


def test_parent_is_built_in_dialogs_and_shows_what_it_waits_for(cluster, queue, open_page):
    queue.set_policy("photos", {"retain_s": 600})
    queue.set_policy("albums", {"retain_s": 600})
    page = open_page(get_origin(cluster, 1), "#/tube/albums")
    put_job(page, "Put a job …", {"Open for children (seconds)": "600"})
    press(page, "delayed 1")
    page.locator(".jobs tr", has_text="open parent").get_by_role("link").click()
    for _ in range(2):
        put_job(page, "Add a child …", {"Tube": "photos"})
    press(page, "Close parent …")
    confirm(page, "Close parent")
    wait_for_message(page, "Closed parent")
    queue.reserve("photos").delete(result=MARKUP)
    buried = queue.reserve("photos")
    buried.bury()
    page.get_by_text("Waiting for 1 buried child:").wait_for()
    children = page.get_by_role("region", name="Children")
    children.locator("tr", has_text="buried").get_by_role("link", name=f"#{buried.id}").wait_for()
    press(page, "results")
    children.get_by_text(MARKUP).wait_for()
    assert page.locator("main img").count() == 0


def test_job_is_replaced_and_found_by_its_unique_key(cluster, queue, open_page):
    id = queue.put_unique("index", "old", "a/b").id
    page = open_page(get_origin(cluster, 1), "#/tube/index")
    put_job(page, "Put a job …", {"Body": "new", "Unique key": "a/b"}, replace=True)
    wait_for_message(page, f"Job {id} replaced.")
    press(page, "Find by unique key …")
    page.locator("dialog").get_by_label("Unique key").fill("a/b")
    confirm(page, "Find job")
    assert page.locator("pre.body").inner_text() == "new"


def test_tasks_are_shown_as_calls_and_results_are_not_a_backlog(cluster, queue, open_page):
    arguments = {"args": [2**63 + 1, ["]"]], "kwargs": {"to": MARKUP}}
    call = f'({2**63 + 1}, ["]"], to="{MARKUP}")'
    celery = {"task": "shop.add", "argsrepr": "(1,)", "kwargsrepr": "{'a': 2}", "id": "x"}
    envelopes = {
        "shop.add(1, {'a': 2})": {"headers": celery, "body": "A" * 5_000},
        f"send{call}": {"queue_name": "q", "actor_name": "send", **arguments},
        f"m:f{call}": {"task_id": "x", "task_name": "m:f", "labels": {"args": 1}, **arguments},
        f'long("{"x" * 194}…': {"task_path": "long", "args": ["x" * 5_000], "kwargs": {}},
        '{"task_name": "plain"}': {"task_name": "plain"},
    }
    first, *_ = queue.put_many("tasks", [json.dumps(body) for body in envelopes.values()])
    queue.put("results;celery", "{}", delay=1e9)
    page = open_page(get_origin(cluster, 1), "#/tube/tasks")
    page.locator(".jobs .code").first.wait_for()
    assert page.locator(".jobs .code").all_text_contents() == list(envelopes)
    page.get_by_role("link", name=f"#{first}", exact=True).click()
    assert page.locator("pre.body").inner_text() == next(iter(envelopes))

    page.goto(f"{get_origin(cluster, 1)}/#/tubes")
    page.get_by_role("link", name="tasks", exact=True).wait_for()
    assert page.get_by_role("link", name="results;celery").count() == 0
    page.goto(f"{get_origin(cluster, 1)}/#/")
    parents = queue.stats("albums")
    wait_for_tile(page, "Delayed", str(parents.delayed if parents else 0))
    page.get_by_role("link", name="Results 1").click()
    page.get_by_role("link", name="results;celery").click()
    page.get_by_text("It needs no workers.").wait_for()
