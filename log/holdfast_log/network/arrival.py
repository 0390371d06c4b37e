"""Tells a peer whose message is still arriving over a narrow link from one that is silent."""

from __future__ import annotations

STILL_POLLS_MAX = 6
"""A message stops counting as arriving after this many ticks without a byte. TCP repeats a lost packet sooner."""


class Arrival:
    """Follows one connection. The counts are those of `BatchStream.arrived`."""

    def __init__(self, count: int) -> None:
        self.completed_at = count
        """The count at which the latest whole message or ping has arrived."""
        self._polled_at = count
        self._still_polls = 0

    def poll(self, count: int) -> bool:
        """Return whether a message is arriving, and none was completed since the last tick's call."""
        before, self._polled_at = self._polled_at, count
        self._still_polls = self._still_polls + 1 if count == before else 0
        return self.completed_at <= before and self.completed_at < count and self._still_polls < STILL_POLLS_MAX
