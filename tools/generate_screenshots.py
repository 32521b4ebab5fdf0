"""Create the screenshots of the dashboard in `docs/images`: light, dark and on a phone.

python -m tools.generate_screenshots
"""

import shutil

import click

from tests.clusters.dashboard.harness import PHONE
from tests.clusters.dashboard.incidents import FAILING, serve_incidents
from tests.support.paths import ROOT

IMAGES = ROOT / "docs" / "images"
WIDE = {"viewport": {"width": 1280, "height": 960}}


@click.command()
def main() -> None:
    from playwright.sync_api import sync_playwright

    with serve_incidents(nodes=3) as address, sync_playwright() as playwright:
        browser = playwright.chromium.launch(
            executable_path=shutil.which("chromium"), args=["--no-sandbox"]
        )
        for name, view, options in (
            ("light", "#/", {**WIDE, "color_scheme": "light"}),
            ("dark", f"#/tube/{FAILING}/errors", {**WIDE, "color_scheme": "dark"}),
            ("phone", "#/", PHONE),
        ):
            page = browser.new_context(**options).new_page()
            page.goto(f"{address}/{view}")
            page.locator(".concerns").wait_for()
            page.wait_for_timeout(3_000)  # until all nodes have replied
            page.screenshot(path=IMAGES / f"dashboard-{name}.png")
            page.context.close()
            click.echo(f"{IMAGES / f'dashboard-{name}.png'}")
        browser.close()


if __name__ == "__main__":
    main()
