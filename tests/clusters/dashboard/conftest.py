"""Fixtures with a real browser and clusters. An error in the console of a page, including
violations of its content security policy, fails the test."""

import shutil
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from raftd.client import Client
from tests.clusters.harness import ProcessCluster


@pytest.fixture(scope="session")
def chromium() -> Iterator[Any]:
    """Start the Chromium of the distribution, as Playwright has no browser for some platforms."""
    from playwright.sync_api import sync_playwright

    path = shutil.which("chromium")
    assert path is not None, "chromium is not installed: apt-get install chromium"
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=path, args=["--no-sandbox"])
        yield browser
        browser.close()


@pytest.fixture
def open_page(chromium: Any) -> Iterator[Callable[..., Any]]:
    """Return a function that opens a page.

    With `allow_errors`, the test can cause requests that fail.
    """
    contexts: list[Any] = []
    errors: list[str] = []

    def open_new_page(
        address: str, view: str = "#/", allow_errors: bool = False, **options: Any
    ) -> Any:
        context = chromium.new_context(**{"viewport": {"width": 1280, "height": 900}, **options})
        contexts.append(context)
        page = context.new_page()
        page.set_default_timeout(20_000)
        page.on("pageerror", lambda error: errors.append(str(error)))
        page.on(
            "console",
            lambda message: (
                errors.append(message.text)
                if message.type == "error" and not allow_errors
                else None
            ),
        )
        page.on("dialog", lambda dialog: errors.append(f"a browser dialog: {dialog.message}"))
        page.goto(f"{address}/{view}")
        return page

    yield open_new_page
    for context in contexts:
        context.close()
    assert errors == []


def get_origin(cluster: ProcessCluster, node: int) -> str:
    host, port = cluster.address(node, "http")
    return f"http://{host}:{port}"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ProcessCluster]:
    """Start three nodes for tests that stop none of them."""
    with ProcessCluster(tmp_path_factory.mktemp("browser"), 3) as running:
        running.leader()
        yield running


@pytest.fixture(scope="module")
def queue(cluster: ProcessCluster) -> Iterator[Client]:
    addresses = ",".join("{}:{}".format(*cluster.address(node, "client")) for node in cluster.nodes)
    with Client(f"raftd://{addresses}", timeout=20) as running:
        yield running
