"""A pytest plugin that gives nodes small WAL segments, and deletes the large files of each test that passed.

By default each new node writes a segment of 64 MiB, so one run would write and leave about 20 GB. pytest's own
``tmp_path_retention_policy`` removes the whole directory and then gives its name to a later test, for which the caches
of imports and source lines would still hold the earlier test's files.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import pytest

LARGE_BYTES = 1 << 20


def pytest_configure() -> None:
    os.environ.setdefault("HOLDFAST_LOG_SEGMENT_SIZE", "8MiB")


@pytest.fixture
def tmp_path(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Path]:
    failures = request.session.testsfailed
    yield tmp_path
    if request.session.testsfailed != failures:
        return
    for directory, _, names in os.walk(tmp_path):
        for name in names:
            path = Path(directory, name)
            with suppress(FileNotFoundError):  # A process that is ending may still remove its own files.
                if path.lstat().st_size >= LARGE_BYTES:
                    path.unlink()
