"""The seed of a randomized test with real processes."""

from __future__ import annotations

import os
import random
import zlib

import pytest

SEED_MAX = 1_000_000


@pytest.fixture
def seed(request: pytest.FixtureRequest) -> int:
    """``HOLDFAST_SEED`` if it is set. Otherwise a long test searches with a new seed each time, and any other test
    always makes the same choices, so that its failure points to the latest change."""
    is_long = request.node.get_closest_marker("long") is not None
    drawn = random.SystemRandom().randrange(SEED_MAX) if is_long else zlib.crc32(request.node.name.encode()) % SEED_MAX
    chosen = int(os.environ.get("HOLDFAST_SEED", drawn))
    print(f"HOLDFAST_SEED={chosen} repeats the same choices")
    return chosen
