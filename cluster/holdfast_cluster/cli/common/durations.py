"""Parsing and formatting of durations and timestamps for the command line."""

from __future__ import annotations

import re
from datetime import UTC, datetime
from typing import Any

import click

from holdfast_proto.notation.quantity import BadQuantity, parse_duration

_NUMBER = re.compile(r"[0-9]+(\.[0-9]+)?")


def duration_ms(text: str) -> int:
    """Parse a duration; a bare number is in seconds. Raise `BadQuantity` if it is malformed."""
    return parse_duration(with_unit(text))


def with_unit(text: str) -> str:
    """Return a duration with its unit: on the command line, a bare number is in seconds."""
    return f"{text}s" if _NUMBER.fullmatch(text.strip()) else text


class DurationType(click.ParamType):  # type: ignore[type-arg]  # generic since click 8.2 only
    """A duration parameter, converted to seconds."""

    name = "duration"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> float:
        if isinstance(value, int | float):
            return float(value)
        try:
            return duration_ms(str(value)) / 1_000
        except BadQuantity as error:
            self.fail(str(error), param, ctx)


class NoTimeZone(click.BadParameter):
    """A timestamp can be read, but lacks its time zone."""


class WhenType(DurationType):
    """A parameter that is either a duration in seconds or a timestamp with a time zone."""

    name = "when"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        try:
            at = datetime.fromisoformat(str(value).strip()) if "-" in str(value) else None
        except ValueError:
            at = None
        if at is None:
            return super().convert(value, param, ctx)
        if at.tzinfo is None:
            raise NoTimeZone(f"{value!r} has no time zone; append Z (UTC) or an offset such as +01:00", ctx, param)
        return at


def format_span(milliseconds: int) -> str:
    """Format a duration with at most two units: "12 ms", "3.4 s", "5m 10s", "2h 3m", "4d 1h"."""
    if milliseconds < 1_000:
        return f"{max(0, milliseconds)} ms"
    seconds = milliseconds / 1_000
    if seconds < 60:
        return f"{seconds:.1f} s"
    minutes, hours = int(seconds // 60), int(seconds // 3600)
    if minutes < 60:
        return f"{minutes}m {int(seconds % 60)}s"
    if hours < 48:
        return f"{hours}h {minutes % 60}m"
    return f"{hours // 24}d {hours % 24}h"


def local_time(milliseconds: int) -> str:
    """Format a timestamp in the local time zone, to the second."""
    return datetime.fromtimestamp(milliseconds / 1_000, UTC).astimezone().strftime("%Y-%m-%d %H:%M:%S")
