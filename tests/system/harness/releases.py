"""Provides the code of earlier releases, which runs next to this one while a cluster or its apps are upgraded."""

from __future__ import annotations

import fcntl
import io
import os
import re
import subprocess
import tarfile
from collections.abc import Mapping
from pathlib import Path

from benchmarks.harness.processes import ROOT, Process
from tests.tools import PREVIOUS_RELEASE, tool

PREVIOUS = PREVIOUS_RELEASE
"""The only release whose nodes and apps work with this one's. `tests.stored_data` has the data of earlier ones."""
PACKAGES = ("proto", "log", "partition_processor", "cluster", "sdk")
EXTRACTED = ROOT / ".venv" / "releases"
"""All tests share these copies and their bytecode, because compiling a release takes longer than starting it."""


def code_of(commit: str, directory: Path) -> list[str]:
    """Link a commit's packages into a directory, and return their paths. They run with this release's dependencies."""
    revision = _git("rev-parse", "--verify", f"{commit}^{{commit}}").decode().strip()
    shared, code = EXTRACTED / revision, directory / commit
    shared.mkdir(parents=True, exist_ok=True)
    with (shared / ".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (shared / ".done").exists():
            _extract(revision, shared)
            (shared / ".done").touch()
    if not code.exists():
        code.parent.mkdir(parents=True, exist_ok=True)
        code.symlink_to(shared)
    return [str(code / package) for package in PACKAGES]


def _git(*arguments: str) -> bytes:
    command = [tool("git history"), *arguments]
    return subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, check=True, timeout=60).stdout


def _extract(commit: str, code: Path) -> None:
    with tarfile.open(fileobj=io.BytesIO(_git("archive", commit, *PACKAGES))) as files:
        files.extraction_filter = getattr(tarfile, "data_filter", None)  # Python has it from 3.11.4 on
        files.extractall(code)
    # Early releases read their version from the metadata of the distribution "holdfast", which is no longer installed.
    metadata = code / PACKAGES[0] / "holdfast-0.1.0.dist-info" / "METADATA"
    metadata.parent.mkdir(exist_ok=True)
    metadata.write_text("Metadata-Version: 2.1\nName: holdfast\nVersion: 0.1.0\n")


def environment_of(commit: str, directory: Path) -> dict[str, str]:
    """Return the environment variables that make a node or an app run the code of a commit."""
    return {"PYTHONPATH": os.pathsep.join(code_of(commit, directory))}


def _runs_earlier_release(environment: Mapping[str, str]) -> bool:
    paths = environment.get("PYTHONPATH", "").split(os.pathsep)
    return any(Path(path).resolve().is_relative_to(EXTRACTED.resolve()) for path in paths)


def log_of_this_release(process: Process) -> str:
    """Return a process's log, without what it wrote while it ran an earlier release, whose faults can't be fixed."""
    log = bytearray(process.log.read_bytes())
    end = len(log)
    for offset, environment in reversed(process.starts):
        if _runs_earlier_release(environment):
            del log[offset:end]
        end = offset
    return log.decode(errors="replace")


def unexpected_tracebacks(process: Process) -> list[str]:
    """Return the records with a traceback that a process has logged while it ran this release."""
    records = re.split(r"\n(?=\d{4}-\d\d-\d\d )", log_of_this_release(process))
    return [each for each in records if "Traceback" in each]
