"""The options ``priority`` and ``expires``. A handler declares them in its metadata, and a call in its headers."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Literal, TypedDict

from holdfast.retry_policy import Duration, to_ms
from holdfast_proto.features.endings import EXPIRES_HEADER
from holdfast_proto.features.passed_headers import PRIORITY_HEADER

Priority = Literal["high", "normal", "low"] | int
_PRIORITIES = ("high", "normal", "low", 1, 2, 3, 4, 5)


class QueueOptions(TypedDict, total=False):
    """Only ``options(...)`` takes these. As keywords of a send or call, they may be meant for a task's ``**fields``."""

    priority: Priority | None
    """Replaces the handler's ``priority``: high, normal, low, or a number from 1 (first) to 5."""
    expires: Duration | None
    """Replaces the handler's ``expires``: fail with 408 if no app has got the call this long after its delay."""


def priority_text(priority: Priority) -> str:
    """Return the text that nodes read, also for an equal value such as an enum's member. Raises ValueError."""
    if priority not in _PRIORITIES:
        raise ValueError(f"priority must be high, normal, low or 1 (first) to 5 (last), got {priority!r}")
    return str(_PRIORITIES[_PRIORITIES.index(priority)])


def expiry_text(expires: Duration) -> str:
    """Raises TypeError, ValueError."""
    if (expires_ms := to_ms(expires, "expires")) == 0:
        raise ValueError("expires must be above zero; leave it out, or make it long, for calls that should wait")
    return f"{expires_ms}ms"


def with_queue_options(headers: Mapping[str, str], options: QueueOptions) -> Mapping[str, str]:
    """Return ``headers`` with those for the options, which take precedence. Raises TypeError, ValueError."""
    added: dict[str, str] = {}
    if (priority := options.get("priority")) is not None:
        added[PRIORITY_HEADER] = priority_text(priority)
    if (expires := options.get("expires")) is not None:
        added[EXPIRES_HEADER] = expiry_text(expires)
    return {name: value for name, value in headers.items() if name.lower() not in added} | added if added else headers
