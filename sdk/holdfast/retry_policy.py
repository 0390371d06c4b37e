"""Retry policies, and the conversion of durations and points in time to milliseconds."""

from __future__ import annotations

import math
import warnings
from dataclasses import dataclass
from datetime import date, datetime, timedelta

from holdfast_proto.notation.quantity import parse_duration

Duration = float | timedelta | str
"""Seconds, a timedelta, or a string such as ``"90s"``, ``"5 min"``, ``"1h 30m"`` or ``"3d"``."""
When = Duration | datetime
"""A delay, or a point in time as a timezone-aware datetime."""


DURATION_SECONDS_LIMIT = 1e12
"""The exclusive upper bound of a duration, about thirty thousand years. A longer one is a mistake."""


def finite_or_none(timeout: Duration | None) -> Duration | None:
    """Return None in place of ``math.inf``, since both mean that there is no timeout."""
    return None if timeout == math.inf else timeout


def wait_ms(duration: Duration, what: str) -> int:
    """Like `to_ms`, but return 0 for a negative duration, because code often computes a wait as a difference
    of times."""
    seconds = _seconds(duration, what)
    return 0 if seconds < 0 else _rounded_ms(seconds, duration, what)


def to_ms(duration: Duration, what: str = "duration") -> int:
    """Convert a duration to milliseconds, rounding up so that a short wait never becomes zero.

    Raises ValueError if it is out of range, and TypeError if it is not a duration.
    """
    return _rounded_ms(_seconds(duration, what), duration, what)


def _rounded_ms(seconds: float, duration: Duration, what: str) -> int:
    if not 0 <= seconds < DURATION_SECONDS_LIMIT:  # also refuses nan
        raise ValueError(f"{what} must be from 0 to {DURATION_SECONDS_LIMIT:,.0f} seconds, not {duration!r}")
    milliseconds = int(seconds * 1000)
    return milliseconds + (milliseconds < seconds * 1000 - 1e-6)


def point_ms(at: datetime) -> int:
    """Convert a datetime to milliseconds since the epoch. Raises ValueError if it is naive, TypeError for
    other types."""
    if not isinstance(at, datetime):  # pyright: ignore[reportUnnecessaryIsInstance]
        raise TypeError(f"expected a datetime with a time zone, got {at!r}")
    if at.tzinfo is None or at.utcoffset() is None:
        raise ValueError(
            f"{at!r} has no time zone: start from ctx.now() or datetime.now(UTC), or call .astimezone() if it is in "
            "this machine's local time"
        )
    return round(at.timestamp() * 1000)


def deadline_text(deadline: When, delay: When | None, now_ms: int) -> str:
    """Return a call's deadline as the duration that nodes count from the end of its delay.

    Raises TypeError, ValueError.
    """
    if not isinstance(deadline, datetime):
        return f"{wait_ms(deadline, 'deadline')}ms"
    if isinstance(delay, datetime):
        start_ms = max(point_ms(delay), now_ms)
    else:
        start_ms = now_ms + wait_ms(delay or 0, "delay")
    return f"{max(0, point_ms(deadline) - start_ms)}ms"


def _seconds(duration: Duration, what: str) -> float:
    if isinstance(duration, timedelta):
        return duration.total_seconds()
    if isinstance(duration, str):
        try:
            return float(duration)  # A bare number, as in an HTTP header, means seconds.
        except ValueError:
            return parse_duration(duration) / 1000
    if duration is not True:  # False is allowed, as in `delay=is_early and 5`.
        try:
            return float(duration) if duration < DURATION_SECONDS_LIMIT else math.inf  # This also accepts Decimal.
        except TypeError:
            pass  # The value can't be compared with a number, as with numpy's timedelta64.
    advice = ", not a point in time" if isinstance(duration, date) else ""
    raise TypeError(f"{what} must be a duration{advice}: seconds, a timedelta or a string like '90s'; got {duration!r}")


class _Default(float):
    """A default value that can be distinguished from an equal argument."""


DEFAULT_MAX_INTERVAL = _Default(60.0)


@dataclass(frozen=True, slots=True)
class RetryPolicy:
    """Exponential backoff: the first retry after ``initial_interval``, each later interval ``factor`` times longer, up
    to ``max_interval``. That defaults to 60 seconds, or to ``initial_interval`` if that is longer.

    It ends after ``max_attempts`` executions (the first one counts) or when ``max_duration`` has passed, whichever
    comes first; a step that sets neither has its handler's limit. Then a step fails with a TerminalError, and an
    invocation follows its handler's ``on_max_attempts``. The last interval is shortened so that it ends with
    ``max_duration``.

    A handler's intervals get jitter, and its ``max_attempts`` defaults to its service's, or the node's 70; ``math.inf``
    retries forever.
    """

    initial_interval: Duration = 0.5
    factor: float = 2.0
    max_interval: Duration = DEFAULT_MAX_INTERVAL
    max_attempts: float | None = None
    max_duration: Duration | None = None

    def __post_init__(self) -> None:
        is_capped = to_ms(self.initial_interval, "initial_interval") > to_ms(self.max_interval, "max_interval")
        if isinstance(self.max_interval, _Default):
            object.__setattr__(self, "max_interval", self.initial_interval if is_capped else float(self.max_interval))
        for name, number in (("factor", self.factor), ("max_attempts", self.max_attempts)):
            if isinstance(number, str):  # pyright: ignore[reportUnnecessaryIsInstance]
                raise TypeError(f"{name} must be a number, got the string {number!r}")
        if not 1.0 <= self.factor <= 1e6:
            raise ValueError(f"factor must be from 1 to a million, not {self.factor!r}")
        if self.max_attempts is not None and not self.max_attempts >= 1:
            raise ValueError(
                f"max_attempts counts the first execution and must be at least 1, not {self.max_attempts!r}"
            )
        if self.max_attempts is not None and self.max_attempts != math.inf and self.max_attempts % 1:
            whole = int(self.max_attempts)
            warnings.warn(f"max_attempts={self.max_attempts} is not a whole number; {whole} is used", stacklevel=3)
            object.__setattr__(self, "max_attempts", whole)
        if self.max_duration is not None:
            to_ms(self.max_duration, "max_duration")

    def delay_ms(self, failures: int) -> int:
        """Return the delay before the next retry, after this many failures (at least 1)."""
        longest = to_ms(self.max_interval)
        growth = self.factor ** min(failures - 1, 64)
        return min(longest, int(to_ms(self.initial_interval) * growth))

    @property
    def ends(self) -> bool:
        """Whether the policy sets a limit of its own, including an explicit ``math.inf``."""
        return self.max_attempts is not None or self.max_duration is not None

    def exhausted(self, failures: int, elapsed_ms: int) -> bool:
        """Return whether this many failures, over ``elapsed_ms``, exhaust the policy."""
        if self.max_attempts is not None and failures >= self.max_attempts:
            return True
        return self.max_duration is not None and elapsed_ms >= to_ms(self.max_duration)
