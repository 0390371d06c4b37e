"""What all tests share: settings, and the order in which they run."""

from __future__ import annotations

import os
from collections.abc import Generator

import pytest
from hypothesis import settings

pytest_plugins = ["tests.skips"]

settings.register_profile("holdfast", deadline=None)  # else a busy machine fails a test that stood still for 0.2 s
settings.load_profile("holdfast")


def seconds(item: pytest.Item) -> float:
    """That a slow test says it takes."""
    marker = item.get_closest_marker("slow")
    return marker.args[0] if marker is not None and marker.args else 0.0


def longest_first(items: list[pytest.Item], workers: int) -> list[pytest.Item]:
    """Each of the ``workers`` begins with an equal part of the list (``--dist worksteal``), and in it with its share of
    the long tests. The others stay in their order: those of a file share what is started for them."""
    long = sorted(filter(seconds, items), key=seconds, reverse=True)
    short = [item for item in items if not seconds(item)]
    ordered: list[pytest.Item] = []
    for number in range(workers):
        mine = long[number::workers]
        end = max(0, (len(items) - len(ordered)) // (workers - number) - len(mine))
        ordered += mine + short[:end]
        short = short[end:]
    return ordered + short


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_collection_modifyitems(items: list[pytest.Item]) -> Generator[None]:
    """Start the longest tests first, so that no worker is left alone with one at the end."""
    yield
    items[:] = longest_first(items, int(os.environ.get("PYTEST_XDIST_WORKER_COUNT", "1")))
