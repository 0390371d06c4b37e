"""The pause between attempts to connect to an endpoint, over gRPC or HTTP."""

from __future__ import annotations

from random import Random


def reconnect_pause_s(earlier_failures: int, rng: Random, *, initial_s: float, max_s: float) -> float:
    """Return a pause that doubles with each failure up to ``max_s``, multiplied by a jitter of 0.5 to 1.5."""
    pause: float = min(initial_s * 2 ** min(earlier_failures, 16), max_s)
    return pause * (0.5 + rng.random())
