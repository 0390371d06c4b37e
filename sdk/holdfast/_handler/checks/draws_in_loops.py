"""Warns about a plain ``ctx.uuid()`` in a loop over signals or events, which come in another order after a restore.

Many such loops are correct: one that charges each month until a signal stops it, for example. Deriving references from
the latest signal is no remedy. A signal has no identity but its value, and a run that charges after an approval or a
timeout would charge twice.
"""

from __future__ import annotations

from holdfast._handler.diagnostics.location import caller
from holdfast._handler.diagnostics.warnings import warn_once

_DRAWN_IN_LOOP = (
    "ctx.uuid() is drawn in a loop over events or signals, in %s: after a restore, another one may get its value. Name "
    "what it stands for, as in ctx.uuid(payment.id)"
)


class DrawsInLoops:
    """The lines at which one attempt has drawn after a wait for a signal or an event."""

    def __init__(self, *, follows_checkpoint: bool) -> None:
        self._follows_checkpoint = follows_checkpoint
        self._waits_by_line: dict[str, int] = {}

    def check(self, waits: int) -> None:
        """Check a draw after so many ``waits``."""
        if self._waits_by_line.setdefault(caller(), waits) != waits or self._follows_checkpoint:
            warn_once(_DRAWN_IN_LOOP)
