"""Takes the pictures of the web UI for README.md and docs: ``python -m tests.ui.screenshots DIRECTORY``."""

from __future__ import annotations

import sys
import time
from pathlib import Path
from tempfile import TemporaryDirectory

from playwright.sync_api import Route, sync_playwright

from tests.cluster.real_node import start_node
from tests.repository.documents import blocks
from tests.repository.sources import ROOT
from tests.ui.conftest import chromium, open_page, populate_shop, send

CITIES = ("Oslo", "Lyon", "Kobe", "Turku")
CUSTOMERS = ("Ada", "Bjarne", "Chidi", "Mei", "Noor")


def main(into: Path) -> None:
    into.mkdir(parents=True, exist_ok=True)
    with (
        TemporaryDirectory(prefix="holdfast-shots-", ignore_cleanup_errors=True) as name,
        sync_playwright() as playwright,
    ):
        node = start_node(Path(name))
        app = node.app(Path(name) / "app.sock", "-m tests.ui.shop")
        browser = playwright.chromium.launch(executable_path=chromium())
        try:
            node.done("deployments", "register", f"unix:{name}/app.sock")
            waits = populate_shop(node, hostile="Solveig")
            for number in range(240):
                order = {"customer": CUSTOMERS[number % 5], "city": CITIES[number % 4], "items": ["kettle", "mug"]}
                send(node, "checkout/place", order)
                if number % 9 == 0:
                    send(node, "stock/teapot/reserve", 5_000)
                time.sleep(0.15)
            page = browser.new_page(viewport={"width": 1280, "height": 800}, device_scale_factor=1.5)
            for title, path in (("home", ""), ("invocation", f"invocations/{waits}")):
                open_page(page, node, path)
                page.wait_for_selector("h1")
                page.wait_for_timeout(1_500)
                page.screenshot(path=into / f"{title}.png")
        finally:
            browser.close()
            app.stop()
            node.process.stop()


def take_tutorial_picture(into: Path) -> None:
    """Run the tutorial's app until its faulty order is paused, and take a picture of that invocation."""
    app_code = next(block for block in blocks(ROOT / "docs" / "tutorial.md") if block.argument == "checkout.py")
    with (
        TemporaryDirectory(prefix="holdfast-shots-", ignore_cleanup_errors=True) as name,
        sync_playwright() as playwright,
    ):
        (Path(name) / "checkout.py").write_text(app_code.text)
        node = start_node(Path(name))
        app = node.app(Path(name) / "app.sock", f"{name}/checkout.py")
        browser = playwright.chromium.launch(executable_path=chromium())

        def shorten_paths(route: Route) -> None:
            """Remove this machine's directories from the traceback."""
            response = route.fetch()
            route.fulfill(response=response, body=response.text().replace(f"{ROOT}/sdk/", "").replace(f"{name}/", ""))

        try:
            node.done("deployments", "register", f"unix:{name}/app.sock")
            order = send(node, "checkout/place", {"id": "order-3", "cents": 4200, "country": "NL"})
            page = browser.new_page(viewport={"width": 1280, "height": 720}, device_scale_factor=1.5)
            page.route("**/journal*", shorten_paths)
            open_page(page, node, f"invocations/{order}")
            page.wait_for_selector("text=It is paused")
            page.wait_for_timeout(1_500)
            page.screenshot(path=into / "tutorial.png")
        finally:
            browser.close()
            app.stop()
            node.process.stop()


if __name__ == "__main__":
    main(Path(sys.argv[1]))
    take_tutorial_picture(Path(sys.argv[1]))
