"""Shortens stack traces for storage.

Both ends are kept. Java, Go and JavaScript name the failing line first and Python last, and the cause of a wrapped
exception is at the opposite end.

The error output of failed subprocesses is quoted above a trace, and has a limit of its own. Below the trace, it would
displace the frames on nodes of release 0.6, which keep only the end.
"""

from __future__ import annotations

import re
from collections.abc import Iterable

from holdfast_proto.notation.text import escaped, one_line

END_CHARACTERS_MAX = 2_000
"""Kept from each end: about twenty frames, so that the handler's line survives below those of a library."""
MESSAGE_CHARACTERS_MAX = 300
OMISSION = "\n... (the middle of this stack trace is omitted)\n"
TRACE_CHARACTERS_MAX = 2 * END_CHARACTERS_MAX + len(OMISSION)
OUTPUT_BYTES_MAX = 2_048
"""Kept from the end of each subprocess's output."""
COMMAND_CHARACTERS_MAX = 120
QUOTES_BYTES_MAX = 9_000
"""Room for about four outputs, or for one in which each byte is escaped. With a trace, it fits a step's details."""
_HEADING = "Last error output of "
_QUOTES = re.compile(rf"(?:{_HEADING}.*\n(?:> .*\n)+)*")


def quote_outputs(outputs: Iterable[tuple[str, bytes]]) -> str:
    """Return the ends of the first commands' outputs, as lines that can't control a terminal or forge a log entry."""
    quotes = b""
    for command, output in outputs:
        lines = [f"{_HEADING}{one_line(command, COMMAND_CHARACTERS_MAX)}:"]
        for line in output[-OUTPUT_BYTES_MAX:].splitlines():
            lines.append("> " + escaped(line.decode(errors="replace"), keep="\t"))
        quote = "\n".join([*lines, ""]).encode(errors="replace")
        if len(quotes) + len(quote) > QUOTES_BYTES_MAX:
            break
        quotes += quote
    return quotes.decode()


def split_trace(trace: str) -> tuple[str, str]:
    """Return the outputs that are quoted above a trace, and the trace itself."""
    found = _QUOTES.match(trace, 0, QUOTES_BYTES_MAX)
    assert found is not None, "the pattern matches an empty text"
    return found[0], trace[found.end() :]


def shorten_trace(trace: str, message: str) -> str:
    """Return at most `TRACE_CHARACTERS_MAX` characters of a trace, below the outputs that it quotes.

    The error's ``message`` is cut first, because it is stored separately and would displace the frames.
    """
    quotes, trace = split_trace(trace)
    if len(trace) > END_CHARACTERS_MAX and len(message) > MESSAGE_CHARACTERS_MAX:
        trace = trace.replace(message, f"{message[:MESSAGE_CHARACTERS_MAX]}...")
    if len(trace) <= TRACE_CHARACTERS_MAX:
        return quotes + trace
    return quotes + trace[:END_CHARACTERS_MAX] + OMISSION + trace[-END_CHARACTERS_MAX:]
