"""Takes the pictures of the web UI for README.md and docs: ``python -m tests.ui.screenshots DIRECTORY``."""

from __future__ import annotations

import sys
import time
from pathlib import Path
from tempfile import TemporaryDirectory

from playwright.sync_api import sync_playwright

from tests.cluster.real_node import start_node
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
            for title, path in (("home", ""), ("invocation", f"invocations/{waits}"), ("invocations", "invocations")):
                open_page(page, node, path)
                page.wait_for_selector("h1")
                page.wait_for_timeout(1_500)
                page.screenshot(path=into / f"{title}.png")
        finally:
            browser.close()
            app.stop()
            node.process.stop()


if __name__ == "__main__":
    main(Path(sys.argv[1]))
