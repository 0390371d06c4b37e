"""A pytest plugin that puts each test into exactly one tier. ``--tier NAME`` runs only that tier.

* ``quick`` is `make test`: five minutes on two cores, with no program but Python and make.
* ``slow`` is `make test-slow`: the folders below, and the tests that are marked ``slow`` or ``needs``.
* ``long`` is `make test-long`: the tests that are marked ``long``.
"""

from __future__ import annotations

from pathlib import Path

import pytest

TIERS = ("quick", "slow", "long")
SLOW_FOLDERS = (
    "tests/agents",
    "tests/cluster/admin",
    "tests/cluster/backup",
    "tests/cluster/cli",
    "tests/cluster/node",
    "tests/cluster/recovery",
    "tests/cluster/security",
    "tests/cluster/selection",
    "tests/cluster/sources",
    "tests/cluster/sql",
    "tests/cluster/workers",
    "tests/examples",
    "tests/installation",
    "tests/sdk/client",
    "tests/system",
    "tests/ui",
)
"""Their tests start processes or whole nodes, or import large frameworks."""


def tier_of(item: pytest.Item) -> str:
    marks = {mark.name for mark in item.iter_markers()}
    if "long" in marks:
        return "long"
    return "slow" if marks & {"slow", "needs"} or _is_in_slow_folder(item.path, item.config) else "quick"


def _is_in_slow_folder(path: Path, config: pytest.Config) -> bool:
    return f"{path}/".startswith(tuple(f"{config.rootpath}/{folder}/" for folder in SLOW_FOLDERS))


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--tier", choices=TIERS, help="run only the tests of this tier (see tests/tiers.py)")


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Spare the quick tier the imports of the slow folders, which take each worker up to 20 s."""
    return True if config.getoption("tier") == "quick" and _is_in_slow_folder(collection_path, config) else None


def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    if tier := config.getoption("tier"):
        config.hook.pytest_deselected(items=[item for item in items if tier_of(item) != tier])
        items[:] = [item for item in items if tier_of(item) == tier]
