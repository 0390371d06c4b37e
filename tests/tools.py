"""A pytest plugin for the tests that need a tool: something that `make tools` installs, or the git history.

``@pytest.mark.needs("nginx")`` keeps a test out of `make test`, and skips it if nginx is missing. ``tool("nginx")``
returns the path. It skips in the same way, so a test that is slow anyway can leave the matter to its fixture.
The tools are listed in tests/toolbox/table.py.
"""

from __future__ import annotations

import subprocess
from collections.abc import Generator
from functools import cache

import pytest

from tests.tiers import tier_of
from tests.toolbox.inventory import ROOT, Inventory
from tests.toolbox.table import TABLE

PREVIOUS_RELEASE = "2d813e53a"
"""The commit of version 0.10.0."""
_INVENTORY = Inventory(TABLE)
_running_test: pytest.Item | None = None


def tool(name: str) -> str:
    """Return the path of a tool, or skip the test."""
    __tracebackhide__ = True
    tier = None if _running_test is None else tier_of(_running_test)
    if tier == "quick":
        pytest.fail(f'`make test` must not depend on {name}; mark the test with pytest.mark.needs("{name}")')
    if name == "git history":
        git = _INVENTORY.find("git")
        return git if git and _has_history(git) else pytest.skip("needs git, and a clone with the whole history")
    is_long = _INVENTORY.providers[name].long
    if is_long and tier not in (None, "long"):
        pytest.fail(f"CI does not install {name}; mark the test with pytest.mark.long")
    target = "tools-long" if is_long else "tools"
    return _INVENTORY.find(name) or pytest.skip(f"needs {name}, which `make {target}` installs")


@cache
def _has_history(git: str) -> bool:
    command = [git, "cat-file", "-e", f"{PREVIOUS_RELEASE}^{{commit}}"]
    return subprocess.run(command, cwd=ROOT, capture_output=True, check=False, timeout=60).returncode == 0


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    global _running_test
    _running_test = item
    try:
        return (yield)
    finally:
        _running_test = None


def pytest_runtest_setup(item: pytest.Item) -> None:
    for mark in item.iter_markers("needs"):
        for name in mark.args:
            tool(name)
