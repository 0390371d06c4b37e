"""Gives randomized tests two sizes, and uses the `slow` mark to decide in which order tests run."""

from __future__ import annotations

from collections.abc import Sequence

import pytest

SECONDS_DEFAULT = 3.0
"""Assumed duration of a slow test whose mark has no argument."""


def short_and_long(name: str, short: object, long: object) -> pytest.MarkDecorator:
    """Parametrize a randomized test with a small size for `make test-all` and a large one for `make test-long`."""
    sizes = [pytest.param(short, id="short"), pytest.param(long, id="long", marks=pytest.mark.long)]
    return pytest.mark.parametrize(name, sizes)


def quick_and_slow(seeds: Sequence[int], quick_count: int) -> list[object]:
    """Return parameters of which the first few are quick, and the others slow."""
    return [*seeds[:quick_count], *(pytest.param(seed, marks=pytest.mark.slow) for seed in seeds[quick_count:])]


def longest_first(items: list[pytest.Item], workers: int) -> list[pytest.Item]:
    """Order the tests so that each worker starts with its share of the slow ones, the longest first.

    With ``--dist worksteal`` each worker receives an equal, contiguous part of the list, and an idle worker takes tests
    from the end of another's part. Those are fast tests, so all workers finish at about the same time."""
    shares: list[list[pytest.Item]] = [[] for _ in range(workers)]
    for group in sorted(_slow_groups(items), key=_seconds, reverse=True):
        min(shares, key=_seconds).extend(group)
    fast = [item for item in items if item.get_closest_marker("slow") is None]
    ordered: list[pytest.Item] = []
    for number, share in enumerate(shares):
        count = max(0, (len(items) - len(ordered)) // (workers - number) - len(share))
        ordered += share + fast[:count]
        fast = fast[count:]
    return ordered + fast


def _slow_groups(items: list[pytest.Item]) -> list[list[pytest.Item]]:
    """Return each slow test that states its duration alone, and the others by package or else by file.

    The tests of a group may share fixtures."""
    groups: dict[object, list[pytest.Item]] = {}
    for item in items:
        if (marker := item.get_closest_marker("slow")) is not None:
            scope = item.getparent(pytest.Package) or item.path
            groups.setdefault(item.nodeid if marker.args else scope, []).append(item)
    return list(groups.values())


def _seconds(slow_items: list[pytest.Item]) -> float:
    markers = (item.get_closest_marker("slow") for item in slow_items)
    return sum(marker.args[0] if marker.args else SECONDS_DEFAULT for marker in markers)
