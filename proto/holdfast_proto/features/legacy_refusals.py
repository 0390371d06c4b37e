"""Reads from its message what a node before 0.5.0 does not send with a refusal; see `refusals`.

The clients and nodes of those releases match the same phrases, so the messages must keep them for now. Delete this
module when no supported node is that old.
"""

from __future__ import annotations

import re

from holdfast_proto.features.refusals import Reason

_PHRASES = {
    Reason.PRIVATE: "is private: only other handlers may",
    Reason.UNKNOWN_HANDLER: "has no handler",
    Reason.TAKES_NO_BODY: "takes no body",
    Reason.INVALID_INPUT: "the body does not match the input of",  # 0.6.0 does not send this reason either.
    Reason.NOTHING_CHANGED: "nothing was changed",
    Reason.UNKNOWN_METHOD: "this release does not know the method",
    Reason.UNKNOWN_COLUMNS: "this release does not know all columns",
}
_RECORD = re.compile(r"record at offset (\d{1,20}): ")


def has_reason(wanted: Reason, sent: str, message: str) -> bool:
    """Return whether a refusal has the reason ``wanted``. Its message counts only if no reason was ``sent``."""
    return sent == wanted if sent else _PHRASES[wanted] in message


def refused_offset(sent: int | None, message: str) -> int | None:
    """Return the offset of the record that a refusal is about, or None if it is about none."""
    found = _RECORD.match(message) if sent is None else None
    return sent if found is None else int(found[1])


def has_overlooked_start(message: str) -> bool:
    """Return whether a 404 for a signal that should start its workflow comes from a node that can't do that.

    Only such a node finds the workflow, and then no invocation."""
    return message.startswith("invocation ")
