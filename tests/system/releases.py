"""Provides the code of earlier releases, which runs next to this one while a cluster or its apps are upgraded."""

from __future__ import annotations

import io
import os
import subprocess
import tarfile
from pathlib import Path

import pytest

from examples.demo.processes import ROOT

FIRST = "bf1521d"
"""The release that writes format 1. It has no schedules, limits or traces."""
SECOND = "f877f6e"
"""The release that writes format 2. It has no workers, jobs or backups."""
PREVIOUS = "26d8b732"
"""The release that writes format 3."""
RELEASES = (FIRST, SECOND, PREVIOUS)
PACKAGES = ("proto", "log", "partition_processor", "cluster", "sdk")


def code_of(commit: str, directory: Path) -> list[str]:
    """Extract the packages of a commit, and return their paths. They run with the dependencies of this release."""
    archive = subprocess.run(
        ["git", "archive", commit, *PACKAGES], cwd=ROOT, capture_output=True, check=False, timeout=60
    )
    if archive.returncode:
        pytest.skip(f"this checkout has no commit {commit}")
    code = directory / commit
    with tarfile.open(fileobj=io.BytesIO(archive.stdout)) as files:
        files.extraction_filter = getattr(tarfile, "data_filter", None)  # Python has it from 3.11.4 on
        files.extractall(code)
    # These releases read their version from the metadata of the distribution "holdfast", which is no longer installed.
    metadata = code / PACKAGES[0] / "holdfast-0.1.0.dist-info" / "METADATA"
    metadata.parent.mkdir(exist_ok=True)
    metadata.write_text("Metadata-Version: 2.1\nName: holdfast\nVersion: 0.1.0\n")
    return [str(code / package) for package in PACKAGES]


def environment_of(commit: str, directory: Path) -> dict[str, str]:
    """Return the environment variables that make a node or an app run the code of a commit."""
    return {"PYTHONPATH": os.pathsep.join(code_of(commit, directory))}
