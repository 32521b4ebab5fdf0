"""The page of the workers."""

import socket
from contextlib import ExitStack

import pytest

from raftd.client import Client
from tests.clusters.dashboard.conftest import get_origin
from tests.clusters.dashboard.harness import (
    PHONE,
    confirm,
    find_violations,
    press,
    wait_for_message,
)

pytestmark = [pytest.mark.browser, pytest.mark.slow]

MARKUP = "<img src=x onerror=alert(x)><b>bold</b>"


def test_session_is_ended_after_a_confirmation(cluster, queue, open_page):
    id = queue.put("held", "x")
    with Client("raftd://{}:{}".format(*cluster.address(2, "client")), name=MARKUP) as worker:
        worker.reserve("held")
        page = open_page(get_origin(cluster, 1), "#/workers", **PHONE)
        row = page.locator("tbody tr", has_text=MARKUP)
        row.get_by_role("link", name=f"#{id}").wait_for()
        assert find_violations(page) == []
        row.get_by_role("button", name="End session").click()
        page.locator("dialog").get_by_text(MARKUP).wait_for()
        assert page.locator("#page img, #page b").count() == 0
        assert queue.peek(id).state == "reserved"
        confirm(page, "End session")
        wait_for_message(page, "Ended the session of worker")
        page.get_by_text("No workers.").wait_for()
        assert queue.peek(id).state == "ready"


def test_workers_are_paged(cluster, open_page):
    with ExitStack() as stack:
        for _ in range(101):
            connection = stack.enter_context(socket.create_connection(cluster.address(3, "line")))
            connection.sendall(b"reserve\r\n")
        page = open_page(get_origin(cluster, 1), "#/workers")
        page.locator(".page-next:enabled").wait_for()
        assert page.locator("tbody tr").count() == 100
        press(page, "Next →")
        page.locator("tbody tr").nth(1).wait_for(state="detached")
        assert "connection 3." in page.locator("tbody th").inner_text()
