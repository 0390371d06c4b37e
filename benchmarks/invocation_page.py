"""Measures how long the web UI takes to open the page of a large invocation, in Chromium with an empty cache.

journal   a completed invocation with a long journal, until its timeline is shown
done      a parent with one paused child, whose other children have returned
waiting   the same, but the other children sleep, so the node has to look up each

For a parent, "page" ends when the timeline is shown, and "cause" when the explanation and the tree show the failure.
"""

from __future__ import annotations

import argparse
import asyncio
import shutil
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from statistics import median
from typing import Any

import httpx

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from benchmarks.apps.large_invocations import FAILURE, parent, steps
from benchmarks.harness.cluster import Cluster
from benchmarks.harness.report import Row, show_rows
from holdfast import Client

SETUP_SECONDS_MAX = 600
TIMELINE = ".lane"
CAUSE = f"#main:has(.waiting :text('{FAILURE}')) .calls :text('{FAILURE}')"


async def create(options: argparse.Namespace, address: str, admin: str) -> tuple[str, str, str]:
    """Start the three invocations, and return their ids when nothing runs any more."""
    active = {"query": "SELECT id FROM sys_invocation WHERE status IN ('running', 'ready') LIMIT 1"}
    http = httpx.AsyncClient(base_url=admin, headers={"accept": "application/json"}, timeout=None)
    async with asyncio.timeout(SETUP_SECONDS_MAX), Client(address) as client, http:
        journal = await client.send(steps, options.entries)
        await journal.result()
        done, waiting = [await client.send(parent, options.children, waits) for waits in (False, True)]
        while True:
            await asyncio.sleep(1)
            if not (await http.post("/query", json=active)).json()["rows"]:
                return journal.id, done.id, waiting.id


def seconds_until(browser: Any, url: str, selectors: list[str], repeats: int) -> list[float]:
    """Return the median time from the navigation until each selector matches."""
    times: list[list[float]] = [[] for _ in selectors]
    for _ in range(repeats):
        with browser.new_context() as context:
            page = context.new_page()
            started = time.perf_counter()
            page.goto(url)
            for selector, found in zip(selectors, times, strict=True):
                page.locator(selector).first.wait_for()
                found.append(time.perf_counter() - started)
    return [median(each) for each in times]


def rows(options: argparse.Namespace, cluster: Cluster) -> Iterator[Row]:
    from playwright.sync_api import sync_playwright

    admin = f"http://127.0.0.1:{cluster.ports[0] + 2}"
    ids = asyncio.run(create(options, cluster.grpc[0], admin))
    journal, done, waiting = (f"{admin}/ui/invocations/{each}" for each in ids)
    with sync_playwright() as playwright, playwright.chromium.launch(executable_path=options.browser) as browser:
        [opened] = seconds_until(browser, journal, [TIMELINE], options.repeats)
        yield Row("journal", options.entries, opened, "s", "< 2 s")
        for name, url in (("done", done), ("waiting", waiting)):
            opened, explained = seconds_until(browser, url, [TIMELINE, CAUSE], options.repeats)
            yield Row(f"{name}: page", options.children, opened, "s")
            yield Row(f"{name}: cause", options.children, explained, "s")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--json", action="store_true", help="one JSON object per row on standard output")
    parser.add_argument("--children", type=int, default=10_000, metavar="N", help="children of a parent (10,000)")
    parser.add_argument("--entries", type=int, default=5_000, metavar="N", help="entries of the journal (5,000)")
    parser.add_argument("--repeats", type=int, default=3, metavar="N", help="how often each page is opened (3)")
    installed = shutil.which("chromium") or shutil.which("chromium-headless-shell")
    parser.add_argument("--browser", default=installed, metavar="PATH", help="Chromium's executable")
    options = parser.parse_args()
    app = "benchmarks.apps.large_invocations"
    show_rows("invocation-page", app, lambda cluster, _: rows(options, cluster), as_json=options.json)


if __name__ == "__main__":
    main()
