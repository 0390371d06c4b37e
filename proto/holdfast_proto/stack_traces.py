"""Shortens stack traces for storage.

Both ends are kept. Java, Go and JavaScript name the failing line first and Python last, and the cause of a wrapped
exception is at the opposite end.
"""

from __future__ import annotations

END_CHARACTERS_MAX = 2_000
"""Kept from each end: about twenty frames, so that the handler's line survives below those of a library."""
MESSAGE_CHARACTERS_MAX = 300
OMISSION = "\n... (the middle of this stack trace is omitted)\n"
TRACE_CHARACTERS_MAX = 2 * END_CHARACTERS_MAX + len(OMISSION)


def shorten_trace(trace: str, message: str) -> str:
    """Return at most `TRACE_CHARACTERS_MAX` characters of a trace.

    The error's ``message`` is cut first, because it is stored separately and would displace the frames.
    """
    if len(trace) > END_CHARACTERS_MAX and len(message) > MESSAGE_CHARACTERS_MAX:
        trace = trace.replace(message, f"{message[:MESSAGE_CHARACTERS_MAX]}...")
    if len(trace) <= TRACE_CHARACTERS_MAX:
        return trace
    return trace[:END_CHARACTERS_MAX] + OMISSION + trace[-END_CHARACTERS_MAX:]
