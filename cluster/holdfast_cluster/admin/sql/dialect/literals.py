"""Reads times, intervals, numbers and booleans from strings. Each function raises QueryError rather than guess."""

from __future__ import annotations

import math
import re
from datetime import UTC, datetime, timedelta

from holdfast_cluster.admin.sql.columns import QueryError

EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
MILLISECOND = timedelta(milliseconds=1)
DAY_MS = 86_400_000
MIDNIGHT = "T00:00:00.000Z"
"""The suffix that turns a formatted date into a formatted time."""

_TIME = re.compile(
    r"(\d{4}-\d\d-\d\d)(?:[T ](\d\d:\d\d(?::\d\d(?:\.\d+)?)?) ?(?:Z|UTC|GMT|([+-]\d\d(?::?\d\d)?))?)?",
    re.ASCII | re.IGNORECASE,
)
_INTEGER = re.compile(r"[+-]?[0-9]{1,30}")
_DECIMAL = re.compile(r"[+-]?(?:[0-9]++(?:\.[0-9]*+)?|\.[0-9]++)(?:[eE][+-]?[0-9]++)?")
_BOOLEANS = dict.fromkeys(("true", "t", "yes", "on", "1"), True) | dict.fromkeys(
    ("false", "f", "no", "off", "0"), False
)
_UNITS = {
    name: size
    for names, size in (
        ("millisecond milliseconds ms", (0, 1)),
        ("second seconds sec secs s", (0, 1_000)),
        ("minute minutes min mins m", (0, 60_000)),
        ("hour hours hr hrs h", (0, 3_600_000)),
        ("day days d", (0, DAY_MS)),
        ("week weeks w", (0, 7 * DAY_MS)),
        ("month months mon mons", (1, 0)),
        ("year years y", (12, 0)),
    )
    for name in names.split()
}
"""The length of each unit in months and milliseconds."""
_INTERVAL_PART = re.compile(r"\s*([+-]?[0-9]{1,12}(?:\.[0-9]+)?)\s*([a-zA-Z]+)\s*,?")
_CLOCK = re.compile(r"\s*([0-9]{1,6}):([0-5][0-9])(?::([0-5][0-9]))?")


def shown(value: object) -> str:
    """Format a value for an error message, cut to a bounded length."""
    return f"{value!r:.80}"


def time_text(moment: datetime) -> str:
    """Format a time as tables hold it. The order of these strings is the order of the times."""
    return moment.astimezone(UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")


def time_at(milliseconds: float) -> str:
    try:
        return time_text(EPOCH + round(milliseconds) * MILLISECOND)
    except OverflowError:
        raise QueryError("a time is outside the years 1 to 9999") from None


def milliseconds_of(time: str) -> int:
    """Convert a time to milliseconds; this is the inverse of `time_at`."""
    return (datetime.fromisoformat(time) - EPOCH) // MILLISECOND


def read_time(text: str) -> str:
    """Read an ISO 8601 date with an optional time and offset. Without an offset it is in UTC."""
    match = _TIME.fullmatch(text.strip())
    problem = "write '2026-01-31', '2026-01-31 08:00:00+01:00' or now() - INTERVAL '1 day'"
    if match is not None:
        try:
            return time_text(datetime.fromisoformat(f"{match[1]}T{match[2] or '00:00'}{match[3] or 'Z'}"))
        except (ValueError, OverflowError) as error:
            problem = str(error)
    raise QueryError(f"{shown(text)} is not a time: {problem}")


def read_date(text: str) -> str:
    """Read the date as it is written; a time of day after it is checked and dropped."""
    read_time(text)
    return text.strip()[:10]


def read_interval(text: str) -> tuple[int, int]:
    """Return the months and milliseconds of an interval such as ``1 day 2 hours`` or ``01:30:00``."""
    rest = text.strip()
    months = milliseconds = 0.0
    position = 0
    while (part := _INTERVAL_PART.match(rest, position)) and part[2] != "M" and part[2].lower() in _UNITS:
        unit_months, unit_ms = _UNITS[part[2].lower()]
        months += float(part[1]) * unit_months
        milliseconds += float(part[1]) * unit_ms
        position = part.end()
    if clock := _CLOCK.fullmatch(rest, position):
        milliseconds += ((int(clock[1]) * 60 + int(clock[2])) * 60 + int(clock[3] or 0)) * 1_000
        position = clock.end()
    if not rest or position < len(rest) or not months.is_integer():
        raise QueryError(
            f"{shown(text)} is not an INTERVAL: write numbers with units, such as '1 hour 30 minutes'; "
            "the units are milliseconds, seconds, minutes, hours, days, weeks, whole months and years"
        )
    return int(months), round(milliseconds)


def read_integer(text: str) -> int:
    if not _INTEGER.fullmatch(text.strip()):
        raise QueryError(f"{shown(text)} is not an integer")
    return int(text)


def read_number(text: str) -> int | float:
    if _INTEGER.fullmatch(text.strip()):
        return int(text)
    if not _DECIMAL.fullmatch(text.strip()):
        raise QueryError(f"{shown(text)} is not a number")
    if not math.isfinite(float(text)):
        raise QueryError(f"the number {shown(text)} is out of range")
    return float(text)


def read_boolean(text: str) -> bool:
    value = _BOOLEANS.get(text.strip().lower())
    if value is None:
        raise QueryError(f"{shown(text)} is not a boolean: write true or false")
    return value


def read_bytes(text: str) -> bytes:
    r"""Read ``\x`` followed by hexadecimal digits, or else take the UTF-8 of the text."""
    try:
        return bytes.fromhex(text[2:]) if text.startswith("\\x") else text.encode()
    except ValueError:
        raise QueryError(f"{shown(text)} is not a sequence of hexadecimal bytes") from None
