"""What a test does when a program or package that it needs is not installed."""

from __future__ import annotations

import os
from typing import NoReturn

import pytest


def in_ci() -> bool:
    return os.environ.get("CI", "").lower() not in ("", "0", "false")


def missing(reason: str) -> NoReturn:
    """Skip the test on a developer's machine. In CI fail it, because a skipped test would pass unnoticed."""
    __tracebackhide__ = True
    if in_ci():
        pytest.fail(f"{reason} (a missing tool is a failure with CI=true)")
    pytest.skip(reason, allow_module_level=True)
