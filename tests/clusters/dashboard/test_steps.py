"""The timeline of a job's steps in the dashboard."""

import asyncio
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from raftd.tasks import App, Signal, sleep, sleep_sync, step, step_sync
from raftd.testing import run_tasks
from tests.clusters.dashboard.conftest import get_origin
from tests.clusters.dashboard.harness import PHONE, confirm, find_violations, press
from tests.packages.client.harness import url

pytestmark = [pytest.mark.browser, pytest.mark.slow]

MARKUP = "<img src=x onerror=alert(1)>"


def run(app):
    with ThreadPoolExecutor() as pool:  # Playwright runs an event loop in this thread
        pool.submit(run_tasks, app.url, app, raise_errors=False).result()


@pytest.mark.parametrize("screen", [{}, PHONE], ids=["desktop", "phone"])
def test_steps_are_drawn_and_their_waits_can_be_ended(cluster, queue, open_page, screen):
    app = App("shop", url=url(cluster))

    @app.task(max_attempts=1)
    def order() -> None:
        step_sync(MARKUP, time.sleep, 0.1)
        sleep_sync("pause", 3600)
        step_sync("ship", int, Signal("approval", str).wait_sync())

    id = order.put_sync().id
    run(app)
    page = open_page(get_origin(cluster, 2), f"#/job/{id}", **screen)
    steps = page.get_by_role("region", name="Steps")
    steps.get_by_text(MARKUP).wait_for()
    press(page, "End the sleep …")
    confirm(page, "End the sleep")
    steps.get_by_text("elapsed").wait_for()
    run(app)
    page.get_by_role("heading", name="waiting for the signal “approval”").wait_for()
    assert "Ready in" not in page.inner_text("main")
    assert find_violations(page) == []
    press(page, "Send signal …")
    page.get_by_label("Value (JSON)").fill("yes")
    page.locator("dialog").get_by_role("button", name="Send signal").click()
    page.get_by_text("The value must be JSON").wait_for()
    page.get_by_label("Value (JSON)").fill('"yes"')
    confirm(page, "Send signal")
    steps.get_by_text("received").wait_for()
    run(app)
    steps.get_by_role("row", name="ship step failed").wait_for()
    assert find_violations(page) == []


def test_concurrent_waits_and_a_remedy_are_shown(cluster, queue, open_page):
    app = App("branches", url=url(cluster))
    stock = []

    @app.task
    async def review() -> None:
        await sleep("nap", 3600)

    @app.task
    async def order() -> None:
        child = await review.spawn("review")
        pack = step.using(backoff=[3600])("pack", lambda: stock.pop())
        await asyncio.gather(child.wait(), pack, Signal("paid", int).wait())

    id = order.put_sync().id
    run(app)
    page = open_page(get_origin(cluster, 2), f"#/job/{id}")
    steps = page.get_by_role("region", name="Steps")
    for row in f"review child #{id + 1} waiting", "pack try 2 waiting", "paid wait waiting":
        steps.get_by_role("row", name=row).wait_for()
    page.get_by_text("1 child has not ended.").wait_for()
    stock.append("tea")
    press(page, "Kick")
    page.get_by_text(f"Kicked job {id}.").wait_for()
    run(app)
    steps.get_by_role("row", name="pack try 2 done").wait_for()
    queue.send_signal(id, "paid", json="five")
    run(app)
    page.get_by_text(f"raftd signal {id} paid VALUE --replace && raftd replay {id}").wait_for()
    assert find_violations(page) == []


def test_signal_keeps_large_numbers(cluster, queue, open_page):
    app = App("exact", url=url(cluster))
    received = []

    @app.task
    def order() -> None:
        received.append(Signal("paid", dict[str, int]).wait_sync())

    id = order.put_sync().id
    run(app)
    page = open_page(get_origin(cluster, 2), f"#/job/{id}")
    press(page, "Send signal …")
    page.get_by_label("Value (JSON)").fill('{"ref": 1234567890123456789}')
    confirm(page, "Send signal")
    page.get_by_role("region", name="Steps").get_by_text("received").wait_for()
    run(app)
    assert received == [{"ref": 1234567890123456789}]
