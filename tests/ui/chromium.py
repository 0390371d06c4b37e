"""Runs the system's Chromium. No test with its own event loop can run meanwhile, since Playwright's loop is active."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest

from tests.tools import tool


def run_chromium() -> Iterator[Any]:
    sync_api = pytest.importorskip("playwright.sync_api", reason="playwright is missing: `make install` brings it")
    path = tool("chromium")
    with sync_api.sync_playwright() as playwright:
        launched = playwright.chromium.launch(executable_path=path)
        yield launched
        launched.close()


@pytest.fixture(scope="module")
def browser() -> Iterator[Any]:
    """The browser for a module outside this package."""
    yield from run_chromium()
