"""The directory for the data and logs of one run of a benchmark."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import grpc

from benchmarks.harness.processes import ROOT


@contextmanager
def work_directory(name: str, *, keep: bool = False) -> Iterator[Path]:
    """Create a directory, and delete it after a successful run. If the run fails, name the directory and exit."""
    directory = ROOT / ".bench" / f"{name}-{os.getpid()}"
    directory.mkdir(parents=True)
    try:
        yield directory
    except (RuntimeError, OSError, grpc.RpcError, subprocess.CalledProcessError) as error:
        sys.exit(f"benchmark failed: {error!r}\nlogs: {directory}")
    if not keep:
        shutil.rmtree(directory)
