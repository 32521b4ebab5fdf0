"""Actions on a page of the dashboard."""

from __future__ import annotations

import re
from typing import Any

from raftd.testing.local_cluster import wait_for


def get_tile(page: Any, name: str) -> str:
    return (
        page.locator(".tile", has=page.locator(".tile-name", has_text=re.compile(f"^{name}$")))
        .locator("b")
        .inner_text()
    )


def wait_for_tile(page: Any, name: str, value: str) -> None:
    wait_for(lambda: get_tile(page, name) == value, description=f"{name} being {value}")


def press(page: Any, text: str) -> None:
    page.get_by_role("button", name=text, exact=True).click()


def confirm(page: Any, text: str) -> None:
    page.locator("dialog").get_by_role("button", name=text, exact=True).click()


def wait_for_message(page: Any, text: str) -> None:
    page.locator(".toast", has_text=text).first.wait_for()
