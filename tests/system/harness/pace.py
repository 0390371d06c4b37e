"""Slows down a test's clients while the test waits for something else, such as a node that starts."""

from __future__ import annotations

import time

FULL_SPEED_SECONDS = 0.3
PAUSE_SECONDS = 0.5


class Pace:
    """Clients run at full speed while the test waits for their progress, and a little longer, so that the fault which
    follows meets requests in flight. At other times they pause between requests."""

    def __init__(self) -> None:
        self._full_speed_until = 0.0

    def hurry(self) -> None:
        self._full_speed_until = time.monotonic() + FULL_SPEED_SECONDS

    @property
    def pause_seconds(self) -> float:
        return 0 if time.monotonic() < self._full_speed_until else PAUSE_SECONDS
