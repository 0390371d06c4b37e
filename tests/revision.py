"""Derives random seeds from the source code, so that each revision tests new seeds and can be tested reproducibly."""

from __future__ import annotations

import hashlib
from pathlib import Path

ROOT = Path(__file__).parents[1]
SIMULATED = ("log", "partition_processor", "proto")


def first_seed(search: str) -> int:
    """Return the first seed of the named search, as a hash of the simulated code and of the simulator."""
    digest = hashlib.sha256(search.encode())
    for path in sorted(path for package in SIMULATED for path in (ROOT / package).rglob("*.py")):
        digest.update(path.relative_to(ROOT).as_posix().encode() + b"\0" + path.read_bytes())
    return int.from_bytes(digest.digest()[:4], "big")
