"""Reads from the sentences of nodes and workers up to 0.6.0 what later releases send as fields.

Nodes of 0.6.0 read our sentences in the same way, so those must keep these phrases for now. Delete this module when no
supported node or worker is that old.
"""

from __future__ import annotations

import re

_CHECKED_COMMAND = re.compile(r"(?:The code does not match the journal at|The journal has recorded) command (\d{1,9})")
_QUOTED = r"""(?:'(?:[^'\\]|\\.)*'|"(?:[^"\\]|\\.)*")"""
_WAIT = re.compile(
    "|".join([
        r"(?:its start at|its object:|its next attempt at|a permit of|a step's permit of|an operator to) .*",
        r"(?:sleep|step|promise|result of|completion|awakeable|signal|event)\b.*",
        r"(?:id of the )?call of \S+ ",
        rf"updates$|the answer of the run of .*|receipt of the event [^\[]+\[{_QUOTED}\] ",
        r"its batch|the end of (?:its debounce|the call that it has cancelled)",
    ]),
    re.DOTALL,
)  # fmt: skip


def mismatched_command(difference: str) -> int:
    """Return the ``mismatched_command`` of a JournalChecked that has only its ``difference``."""
    found = _CHECKED_COMMAND.search(difference)
    return 0 if found is None else int(found[1])


def redacted_wait(text: str, marker: str) -> str:
    """Return a text of ``waiting_for`` with ``marker`` in place of all that may be a payload."""
    visible = found[0] if (found := _WAIT.match(text)) else ""
    return text if visible == text else visible + marker
