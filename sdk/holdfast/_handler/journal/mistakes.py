"""Stops a handler whose code is visibly wrong, before that has an effect.

The invocation pauses with a UsageError. The handler itself gets `MistakeFound`, which ``except Exception`` does not
catch and for which no saga is undone, so that corrected code can continue from the same journal.
"""

from __future__ import annotations

from collections.abc import Callable
from threading import get_ident
from typing import Any

from holdfast._calls import wire
from holdfast._handler.diagnostics.location import caller
from holdfast._handler.journal.journal import Journal
from holdfast._handler.journal.rules import MISTAKE_RULES
from holdfast._values.changes import LossyValue
from holdfast._values.mode import Mode, in_mode
from holdfast.errors import AttemptStopped, UsageError
from holdfast.serde import Serde


class MistakeFound(AttemptStopped):
    """Ends an attempt whose handler has made a mistake."""

    def as_usage_error(self) -> UsageError:
        return UsageError(*self.args).with_traceback(self.__traceback__)


def stop_for_mistake(journal: Journal, problem: str) -> None:
    """Raise MistakeFound. Return if the journal has earlier rules or goes on past this point, or outside the handler.

    A handler that stops here can never receive a queued cancellation. That is then raised here, from the
    UsageError, so that its sagas are undone and its refunds run. A marker repeats that on replay.
    """
    if journal.rules < MISTAKE_RULES or journal.owner != get_ident():
        return
    marker = f"(mistake {journal.delivered})"
    is_new = not journal.commands_left
    if journal.markers.is_recorded(marker) or (is_new and journal.cancellation.is_pending and journal.patched(marker)):
        raise journal.cancellation.error() from UsageError(problem)
    if is_new:
        raise journal.stop_with(MistakeFound(problem))


def write_value(journal: Journal, serde: Serde[Any], value: Any, what: str) -> bytes:
    """Serialise what a handler writes. Raises TerminalError, and MistakeFound if a part would be lost."""
    try:
        try:
            return serde.serialize(value)
        except LossyValue as loss:
            return stop_for_loss(journal, what, loss, lambda: serde.serialize(value))
    except (ValueError, TypeError) as error:
        raise wire.unserialisable(what, error) from error


def stop_for_loss(journal: Journal, what: str, loss: Exception, write: Callable[[], bytes]) -> bytes:
    """Raise MistakeFound. If the journal has this write already, ``write`` it in spite of the loss."""
    journal.check()
    stop_for_mistake(journal, f"{what} would not arrive unchanged, in {caller()}: {loss}")
    with in_mode(Mode.accepting_losses):
        return write()
