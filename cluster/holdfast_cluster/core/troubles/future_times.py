"""Recognises times that were taken from a clock that was ahead.

Troubles are judged by the age of what was seen. Such a time would count as the latest news until the right clock
reaches it, which may be years later, and would hold back an alarm or an all-clear for that long.
"""

from __future__ import annotations

AHEAD_MS_MAX = 60_000
"""A smaller lead is left alone. It may only be the duration of a round, and delays nothing by more than itself."""


def is_from_future(time_ms: int, now_ms: int) -> bool:
    return time_ms - now_ms > AHEAD_MS_MAX


def not_from_future(time_ms: int, now_ms: int) -> int:
    """Return the time, or the present if it is from the future. The caller keeps the result, so that it ages."""
    return now_ms if is_from_future(time_ms, now_ms) else time_ms
