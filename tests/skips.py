"""A pytest plugin that turns skipped tests into failures in CI, where a skip would pass unnoticed.

With ``CI=true`` a test may be skipped for two reasons only: a ``skipif`` mark excludes this platform or Python version,
or `needs_privileges` reports that the machine does not permit it. Every other skip means that a tool is missing.
"""

from __future__ import annotations

import os
from collections.abc import Generator
from typing import NoReturn

import pytest

_NEEDS_PRIVILEGES = "needs privileges: "


def needs_privileges(reason: str) -> NoReturn:
    """Skip a test that needs a mount or a namespace which this user may not create."""
    __tracebackhide__ = True
    pytest.skip(_NEEDS_PRIVILEGES + reason)


def _fail_in_ci(report: pytest.TestReport | pytest.CollectReport) -> None:
    if os.environ.get("CI", "").lower() in ("", "0", "false") or not isinstance(report.longrepr, tuple):
        return
    reason = report.longrepr[2]
    if report.skipped and _NEEDS_PRIVILEGES not in reason:
        report.outcome = "failed"
        report.longrepr = f"{reason} (with CI=true, a test that is skipped for a missing tool fails)"


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    if not any(mark.args[0] for mark in item.iter_markers("skipif")):
        _fail_in_ci(report)
    return report


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_make_collect_report() -> Generator[None, pytest.CollectReport, pytest.CollectReport]:
    report = yield
    _fail_in_ci(report)
    return report
