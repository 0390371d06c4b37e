"""The system's real time, which may jump, and which simulations do not replace."""

from __future__ import annotations

import time


def wall_clock_ms() -> int:
    """Return the milliseconds since the Unix epoch."""
    return time.time_ns() // 1_000_000
