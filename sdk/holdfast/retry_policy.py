"""Retry policies: how often and how soon to retry."""

from __future__ import annotations

import math
import warnings
from dataclasses import dataclass
from datetime import date, datetime, timedelta

from holdfast_proto.quantity import parse_duration

Duration = float | timedelta | str
"""Seconds, a timedelta, or a string such as ``"90s"``, ``"5 min"``, ``"1h 30m"`` or ``"3d"``."""
When = Duration | datetime
"""A delay, or a point in time as a timezone-aware datetime."""


SECONDS_END = 1e12
"""Some thirty thousand years: what is longer is a mistake."""


def wait_ms(duration: Duration, what: str) -> int:
    """As `to_ms`, but a time that is over is no reason to wait, nor to fail: code often says "until then" by a
    difference."""
    return 0 if _seconds(duration, what) < 0 else to_ms(duration, what)


def to_ms(duration: Duration, what: str = "duration") -> int:
    """Milliseconds, rounded up so that a short wait never becomes none. Raises ValueError for negative ones, TypeError
    for what is no length of time."""
    seconds = _seconds(duration, what)
    if not 0 <= seconds < SECONDS_END:  # also refuses nan
        raise ValueError(f"{what} must be from 0 to {SECONDS_END:,.0f} seconds, not {duration!r}")
    milliseconds = int(seconds * 1000)
    return milliseconds + (milliseconds < seconds * 1000 - 1e-6)


def point_ms(at: datetime) -> int:
    """Milliseconds since 1970. Raises ValueError for a datetime that may be one of many points in time, TypeError for
    anything else."""
    if not isinstance(at, datetime):  # pyright: ignore[reportUnnecessaryIsInstance]
        raise TypeError(f"a point in time is a datetime with a time zone, not {at!r}")
    if at.tzinfo is None or at.utcoffset() is None:
        raise ValueError(
            f"{at!r} does not say in which time zone it is: use ctx.now() or datetime.now(UTC) for the time from which "
            "you count, or .astimezone() if it is that of this machine"
        )
    return round(at.timestamp() * 1000)


def _seconds(duration: Duration, what: str) -> float:
    if isinstance(duration, timedelta):
        return duration.total_seconds()
    if isinstance(duration, str):
        try:
            return float(duration)  # just a number, such as an HTTP header's: seconds, as everywhere here
        except ValueError:
            return parse_duration(duration) / 1000
    if duration is not True:  # False is in order: `delay=is_early and 5`
        try:
            return float(duration) if duration < SECONDS_END else math.inf  # Decimal, too
        except TypeError:
            pass  # It can't be compared with a number, such as numpy's own lengths of time.
    advice = ", not a point in time" if isinstance(duration, date) else ""
    raise TypeError(f"{what} is a length of time{advice}: seconds, a timedelta or a text as '90s', not {duration!r}")


class _Default(float):
    """A default value that can be told from an argument with the same value."""


DEFAULT_MAX_INTERVAL = _Default(60.0)


@dataclass(frozen=True, slots=True)
class RetryPolicy:
    """Exponential backoff: the first retry after ``initial_interval``, each later interval ``factor`` times longer, up
    to ``max_interval``. That defaults to 60 seconds, or to ``initial_interval`` if that is longer.

    It ends after ``max_attempts`` executions (the first one counts) or when ``max_duration`` has passed, whichever
    comes first; None means no limit. Then a step fails with a TerminalError, and an invocation is paused or killed,
    according to its handler's ``on_max_attempts``. The last interval is shortened so that it ends with
    ``max_duration``.

    For a handler, None leaves ``max_attempts`` to the node, whose default is 70; ``math.inf`` retries forever.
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
                raise TypeError(f"{name} is a number, not the text {number!r}")
        if not 1.0 <= self.factor <= 1e6:
            raise ValueError(f"factor must be from 1 to a million, not {self.factor!r}")
        if self.max_attempts is not None and not self.max_attempts >= 1:
            raise ValueError(f"max_attempts counts the first execution too: at least 1, not {self.max_attempts!r}")
        if self.max_attempts is not None and self.max_attempts != math.inf and self.max_attempts % 1:
            whole = int(self.max_attempts)
            warnings.warn(f"max_attempts={self.max_attempts} is not a whole number; {whole} is used", stacklevel=3)
            object.__setattr__(self, "max_attempts", whole)
        if self.max_duration is not None:
            to_ms(self.max_duration, "max_duration")

    def delay_ms(self, failures: int) -> int:
        """How long to wait after this many failures (at least 1)."""
        longest = to_ms(self.max_interval)
        growth = self.factor ** min(failures - 1, 64)
        return min(longest, int(to_ms(self.initial_interval) * growth))

    @property
    def ends(self) -> bool:
        """Whether it sets when to give up, or explicitly never gives up."""
        return self.max_attempts is not None or self.max_duration is not None

    def exhausted(self, failures: int, elapsed_ms: int) -> bool:
        """Whether this many failures, over ``elapsed_ms``, exhaust the policy."""
        if self.max_attempts is not None and failures >= self.max_attempts:
            return True
        return self.max_duration is not None and elapsed_ms >= to_ms(self.max_duration)
