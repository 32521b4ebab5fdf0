"""Five incidents among 200 healthy tubes: the overview names each, and links to its cause."""

import re
from collections.abc import Iterator
from typing import Any

import pytest

from tests.clusters.dashboard.harness import PHONE, find_violations, press
from tests.clusters.dashboard.incidents import (
    ABANDONED,
    FAILING,
    FULL,
    HELD,
    HELD_GROUP,
    SLOW,
    serve_incidents,
)

pytestmark = [pytest.mark.browser, pytest.mark.slow]

LAPTOP = {"viewport": {"width": 1280, "height": 720}}


@pytest.fixture(scope="module")
def dashboard() -> Iterator[str]:
    with serve_incidents() as address:
        yield address


def assert_on_first_screen(locator: Any) -> None:
    page, box = locator.page, locator.first.bounding_box()
    assert page.evaluate("scrollY") == 0
    assert box["y"] + box["height"] <= page.viewport_size["height"]


def get_concern(page: Any, tube: str) -> Any:
    return page.locator(".concerns li", has=page.get_by_role("link", name=tube, exact=True))


@pytest.mark.parametrize("screen", [LAPTOP, PHONE], ids=["laptop", "phone"])
def test_first_screen_names_the_five_tubes_and_no_other(dashboard, open_page, screen):
    page = open_page(dashboard, **screen)
    symptoms = {
        FAILING: r"\d\d% of the attempts fail .* up from",
        ABANDONED: "No worker is taking jobs",
        SLOW: r"Jobs run more slowly: the median is [34]\.\d s, up from [23]\d\d ms",
        HELD: f"The group “{HELD_GROUP}” is held",
        FULL: r"The tube is full: \d+ of 200 jobs",
    }
    for tube, symptom in symptoms.items():
        assert_on_first_screen(get_concern(page, tube).locator("b", has_text=re.compile(symptom)))
    assert sorted(page.locator(".concerns .subject a").all_inner_texts()) == sorted(symptoms)
    busiest = page.get_by_role("region", name="Busiest tubes").locator("tbody th")
    assert FAILING in busiest.all_inner_texts()


def test_metric_has_the_levels_of_the_overview(dashboard, open_page):
    page = open_page(dashboard, **LAPTOP)
    text = page.request.get(f"{dashboard}/metrics").text()
    found = re.findall(r'raftd_symptom{.*level="(\w+)",name="(\w+)",subject="tube"}', text)
    worst = {name: level for level, name in sorted(found, reverse=True)}
    assert worst.keys() == {FAILING, ABANDONED, SLOW, HELD, FULL}
    for name, level in worst.items():
        assert get_concern(page, name).get_attribute("class") == level


@pytest.mark.parametrize(
    ("tube", "link", "causes"),
    [
        (FAILING, "Show the errors", ["task billing.charge", r'rates\[order\["currency"\]\]']),
        (
            ABANDONED,
            "Show the charts",
            [r"The last job was reserved \d+ min ago", "completed 0/s"],
        ),
        (SLOW, "Show the times", ["All workers are busy", r"^Running time.*\d s"]),
        (HELD, "Open job", [r"ValueError: entry \d+ does not balance", "Replay …"]),
        (FULL, "Show the charts", ["New jobs are rejected", r"Ready jobs.*(19\d|200)"]),
    ],
)
def test_cause_is_one_click_away(dashboard, open_page, tube, link, causes):
    page = open_page(dashboard, **LAPTOP)
    get_concern(page, tube).get_by_role("link", name=link).click()
    page.locator(".tiles, .facts").first.wait_for()
    for cause in causes:
        assert_on_first_screen(page.get_by_text(re.compile(cause)))


@pytest.mark.parametrize(
    "options", [{}, {"color_scheme": "dark"}, PHONE], ids=["light", "dark", "phone"]
)
def test_pages_of_incidents_are_accessible_and_fit_the_screen(dashboard, open_page, options):
    page = open_page(dashboard, **options)
    page.locator(".chart svg").first.wait_for()
    get_concern(page, FAILING).get_by_role("link", name=FAILING).wait_for()
    assert find_violations(page) == []
    get_concern(page, FAILING).get_by_role("link", name=FAILING).click()
    press(page, "recently ended")
    for selector in (".errors .traceback", ".chart svg", ".ended .mark"):
        page.locator(selector).first.wait_for()
    assert find_violations(page) == []
