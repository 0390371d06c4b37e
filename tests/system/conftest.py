"""Fixtures for tests on real processes. Their logs are shown when a test fails."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.system.harness.site import Site, create


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    """Return a site whose node has not been started."""
    with create(tmp_path) as site:
        yield site


@pytest.fixture
def running(site: Site) -> Site:
    site.start_node()
    return site
