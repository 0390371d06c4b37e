"""What the SDK tells an app whose values or journals are too large."""

from __future__ import annotations

from functools import lru_cache

from holdfast._handler.journal.rules import SIZE_ADVICE_RULES, SIZE_RULES
from holdfast._sdk_logger import SdkLogger
from holdfast_proto.journal.framing import SIZE_ADVICE, SIZE_GUIDE

WARNING_DIVISOR = 4
"""The app is warned when a journal has a quarter of its limit."""
WARNED_INVOCATIONS_MAX = 1_024
LARGE_VALUE_BYTES = 8 * 1024 * 1024
"""The app is warned of a larger value, which has a quarter of the usual limit and already delays other calls."""
WARNED_SOURCES_MAX = 1_024

logger = SdkLogger()
_warned: set[tuple[str, str | None]] = set()
"""The handlers and their steps whose large values were announced."""


def worded_for(message: str, rules: int) -> str:
    """Return an error's message as the SDK of these rules words it, because the handler may have recorded it."""
    if rules < SIZE_ADVICE_RULES:
        message = message.replace(SIZE_ADVICE, SIZE_GUIDE)
    return message if rules >= SIZE_RULES else message.removesuffix(f"; {SIZE_GUIDE}")


def warn_of_large_value(handler: str, what: str, size: int, bytes_max: int, step: str | None = None) -> None:
    """Log the warning once in this process for each handler, and once for each of its steps."""
    if (handler, step) in _warned:
        return
    if len(_warned) >= WARNED_SOURCES_MAX:
        _warned.clear()
    _warned.add((handler, step))
    logger.warning(
        "%s: %s has %s bytes. Such values delay other calls, and are refused above %s bytes; %s",
        handler,
        what,
        f"{size:,}",
        f"{bytes_max:,}",
        SIZE_ADVICE,
    )


@lru_cache(maxsize=WARNED_INVOCATIONS_MAX)
def warn_of_large_journal(path: str, invocation_id: str, bytes_max: int) -> None:
    """Log the warning, which the cache limits to once for each invocation."""
    logger.warning(
        "%s (%s): its journal has passed %s bytes, and at %s (invoker.journal_max) the invocation will be paused. "
        "Keep large values in a store and pass their names, or continue after ctx.checkpoint; %s",
        path,
        invocation_id,
        f"{bytes_max // WARNING_DIVISOR:,}",
        f"{bytes_max:,}",
        SIZE_ADVICE,
    )
