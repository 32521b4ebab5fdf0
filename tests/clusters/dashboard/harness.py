"""Actions on a page of the dashboard."""

import re
from typing import Any

from raftd.testing.local_cluster import wait_for

PHONE = {"viewport": {"width": 390, "height": 780}, "has_touch": True, "is_mobile": True}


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


def wait_for_problem(page: Any, text: str) -> None:
    """Wait until the dialog shows an error that the user can see without scrolling."""
    problem = page.locator("dialog .problem", has_text=text)
    problem.wait_for()
    assert problem.evaluate(
        """(node) => {
            const { x, y, width, height } = node.getBoundingClientRect();
            return document.elementFromPoint(x + width / 2, y + height / 2) === node;
        }"""
    )


def find_violations(page: Any) -> list[str]:
    """Return the serious problems of accessibility, including a page that is too wide."""
    from axe_playwright_python.base import AXE_FILE_PATH

    page.evaluate(AXE_FILE_PATH.read_text())
    problems = [
        f"{violation['id']}: {violation['nodes'][0]['html']}"
        for violation in page.evaluate("axe.run()")["violations"]
        if violation["impact"] in ("serious", "critical")
    ]
    # A mobile browser widens `innerWidth` to fit the content.
    width = page.evaluate("document.documentElement.scrollWidth")
    return problems if width <= page.viewport_size["width"] else [*problems, f"{width} pixels wide"]
