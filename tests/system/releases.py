"""The code of earlier releases, which work together with this one while a cluster or its apps are upgraded."""

from __future__ import annotations

import io
import subprocess
import tarfile
from pathlib import Path

import pytest

from examples.demo.processes import ROOT

RELEASES = ("bf1521d0aa55d069795eb20fd49ae384471f653e", "bd0094c", "03ae7f8")
"""The first knows neither the lane nor schedules nor traces; with the others no call that is traced takes the lane."""
PACKAGES = ("proto", "log", "partition_processor", "cluster", "sdk")


def code_of(commit: str, directory: Path) -> list[str]:
    """Where its packages are now, for ``sys.path``; they run with the dependencies of this release."""
    archive = subprocess.run(
        ["git", "archive", commit, *PACKAGES], cwd=ROOT, capture_output=True, check=False, timeout=60
    )
    if archive.returncode:
        pytest.skip(f"this checkout has no commit {commit[:7]}")
    code = directory / commit
    with tarfile.open(fileobj=io.BytesIO(archive.stdout)) as files:
        files.extraction_filter = getattr(tarfile, "data_filter", None)  # Python 3.11.4 and later have it.
        files.extractall(code)
    return [str(code / package) for package in PACKAGES]
