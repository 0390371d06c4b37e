"""Exponential back-off, for all that Holdfast itself retries or polls. Handlers and steps have retry policies instead.

The caller does the waiting and draws the jitter, so the same code serves tasks, threads, timers and simulations.
"""

from __future__ import annotations


class BackOff:
    """A series of pauses that starts at ``seconds_min`` and doubles up to ``seconds_max``.

    With ``immediate_first``, a pause of zero precedes the series.
    """

    __slots__ = ("_seconds_first", "_seconds_max", "_seconds_min", "pauses", "seconds")

    def __init__(self, seconds_min: float, seconds_max: float, *, immediate_first: bool = False) -> None:
        self._seconds_min = min(seconds_min, seconds_max)
        self._seconds_max = seconds_max
        self._seconds_first = 0.0 if immediate_first else self._seconds_min
        self.seconds = self._seconds_first
        """The length of the next pause, without jitter."""
        self.pauses = 0
        """The number of pauses since the last reset."""

    def next_pause(self, jitter: float = 1.0) -> float:
        """Return the seconds to wait now, multiplied by ``jitter``, and lengthen the following pause."""
        seconds = self.seconds
        self.seconds = min(2 * seconds or self._seconds_min, self._seconds_max)
        self.pauses += 1
        return seconds * jitter

    def reset(self) -> None:
        self.seconds, self.pauses = self._seconds_first, 0
