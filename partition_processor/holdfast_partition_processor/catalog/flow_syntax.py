"""Parses and formats limits, rates, priorities and durations, as code, callers and operators write them."""

from __future__ import annotations

import re

import msgspec

from holdfast_partition_processor.model.limits.flow import (
    AT_ONCE_MAX,
    PERIOD_MS_MAX,
    PRIORITY_DEFAULT,
    PRIORITY_FIRST,
    PRIORITY_LAST,
    RATE_MAX,
    UNLIMITED,
    UNLIMITED_RATE,
    Limit,
)
from holdfast_proto.notation.quantity import BadQuantity, format_duration, parse_duration

_PRIORITIES = {"high": 2, "normal": PRIORITY_DEFAULT, "low": 4}
_RATE = re.compile(r"(\d{1,100})\s*(?:/|per)\s*(\d*)\s*([a-zA-Z]+)")


class BadFlow(ValueError):
    """A limit, priority, template or expiry is invalid. The message names the problem and the allowed form."""


class DeclaredLimit(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """A limit in its JSON form, as used in metadata and requests."""

    name: str = ""
    at_once: int | None = None
    rate: str = ""
    burst: int = 0

    def limit(self) -> Limit:
        """Validate and convert the numbers, or raise BadFlow."""
        if self.at_once is not None and not 0 <= self.at_once <= AT_ONCE_MAX:
            raise BadFlow(f"at_once must be between 0 and {AT_ONCE_MAX}, got {self.at_once}")
        rate, period_ms = parse_rate(self.rate) if self.rate else (0, 0)
        if self.burst and not self.rate:
            raise BadFlow(f"burst needs a rate, got burst {self.burst} without one")
        if not 0 <= self.burst <= rate:
            raise BadFlow(f"burst must be between 0 and {rate}, the count of the rate, got {self.burst}")
        return Limit(self.at_once, rate, period_ms, self.burst)


def parse_rate(text: str) -> tuple[int, int]:
    """Parse a rate such as ``300/m`` or ``5 per 10s`` into its count and period in ms. Raises BadFlow."""
    if text.strip() == UNLIMITED:
        return UNLIMITED_RATE
    found = _RATE.fullmatch(text.strip())
    if found is None:
        raise BadFlow(f"{text[:40]!r} is not a rate, as in 10/s, 300/m or 5/10s")
    try:
        period_ms = parse_duration(f"{found[2] or 1}{found[3]}")
    except BadQuantity:
        raise BadFlow(f"{text[:40]!r} is not a rate, as in 10/s, 300/m or 5/10s") from None
    rate = int(found[1])
    if not 0 < rate <= RATE_MAX or not 0 < period_ms <= PERIOD_MS_MAX:
        raise BadFlow(f"the rate {text[:40]!r} must have a count from 1 to {RATE_MAX} and a period of at most 31 days")
    return rate, period_ms


def format_rate(limit: Limit) -> str:
    """Return the limit's rate in the form that `parse_rate` reads, or an empty string if it has none."""
    if not limit.has_rate:
        return ""
    if (limit.rate, limit.period_ms) == UNLIMITED_RATE:
        return UNLIMITED
    period = format_duration(limit.period_ms)
    return f"{limit.rate}/{period[1:] if period[0] == '1' and not period[1].isdigit() else period}"


def format_limit(limit: Limit) -> str:
    """Describe a limit, as in ``20 at once, 300/m``."""
    parts = [] if limit.at_once is None else [f"{limit.at_once:,} at once"]
    if limit.has_rate:
        parts.append(format_rate(limit) + (f" in bursts of {limit.burst:,}" if limit.burst else ""))
    return ", ".join(parts) or "any number"


def parse_priority(text: str) -> int:
    """Parse a priority's name or number, or raise BadFlow."""
    text = text.strip().lower()
    number = _PRIORITIES.get(text) or (int(text) if text.isascii() and text.isdigit() else 0)
    if not PRIORITY_FIRST <= number <= PRIORITY_LAST:
        raise BadFlow(f"priority {text[:20]!r} must be high, normal, low, or a number from 1 (first) to 5 (last)")
    return number


def parse_expiry(text: str) -> int:
    """Parse a duration into milliseconds, or raise BadFlow."""
    try:
        return parse_duration(text)
    except BadQuantity as error:
        raise BadFlow(f"expires: {error}") from None


def parse_deadline(text: str) -> int:
    """Parse a duration into milliseconds, or raise BadFlow."""
    try:
        deadline_ms = parse_duration(text)
    except BadQuantity as error:
        raise BadFlow(f"deadline: {error}") from None
    return max(1, deadline_ms)  # In a Flow, 0 means never.
