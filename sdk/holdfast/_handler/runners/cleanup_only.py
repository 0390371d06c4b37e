"""Refuses work to a cancelled handler that is not cleaning up.

``except TerminalError`` and ``except Exception`` catch a cancellation, because refunds are written that way. A handler
that leaves such a clause gets the cancellation again, in a form that the clause does not catch.

That form would also pass a refund further out. So while a clause that ends the handler lies ahead, a refusal is a
*reminder*: an ordinary `Cancelled`, for which only such a clause and other cleanup may begin work.

Nothing is recorded for a refusal. It follows from the handler's code and the journal, so a replay repeats it.
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Sequence
from enum import IntEnum, auto
from types import CodeType, FrameType
from typing import Any, cast

from holdfast._handler.attempt.invocation import Invocation
from holdfast._handler.diagnostics.location import caller
from holdfast._handler.journal.journal import Journal
from holdfast._handler.runners.cleanup_code import is_ending, is_handling, meets_ending_clause
from holdfast._sdk_logger import SdkLogger
from holdfast._values.changes import cached_by_class
from holdfast.errors import Cancelled, FinalError, TerminalError

logger = SdkLogger()

REMINDERS_MAX = 10_000
"""Most reminders in one attempt. A loop that catches them may be endless, and does not yield to other handlers."""
_IS_REMINDER = "_is_reminder"


class Notice(IntEnum):
    """What a task, or a ``def`` handler, has been told of the cancellation."""

    NONE = auto()
    """Its first refusal is an ordinary `Cancelled`."""
    CANCELLED = auto()
    """It has got that error, or was created afterwards by a task that had."""
    REFUSED = auto()
    """It has got one that ``except Exception`` does not catch."""


class CancellationIgnored(BaseException):
    """Ends a loop that goes on even after ``except Cancelled``. It is raised from the cancellation."""


class CleanupOnly:
    """Judges the running code of one attempt, once a cancellation has been raised in it."""

    def __init__(self, invocation: Invocation, journal: Journal) -> None:
        self._invocation = invocation
        self._journal = journal
        assert invocation.active_attempt is not None, "the handler runs"
        function = invocation.active_attempt.definition.function
        self._handler: CodeType | None = getattr(inspect.unwrap(function), "__code__", None)
        self._refusals = 0

    def is_cleanup(self, frames: Sequence[FrameType]) -> bool:
        """`sys.exception` does not suffice: a coroutine that an error resumes does not see what its callers handle."""
        handled = sys.exception()
        if getattr(handled, _IS_REMINDER, False):
            return is_ending(frames, self._handler)
        return (handled is not None and handled is not self._journal.outer_error) or is_handling(frames)

    def refuse(self, notice: Notice, error: Cancelled, frames: Sequence[FrameType]) -> tuple[Notice, BaseException]:
        """Return the next notice, and what to raise. ``frames`` are all that the error may pass through."""
        if notice is Notice.NONE:
            return Notice.CANCELLED, error
        self._note_refusal()
        if notice is Notice.REFUSED:
            ignored = CancellationIgnored(error.message)
            ignored.__cause__ = error
            return notice, ignored
        if self._refusals <= REMINDERS_MAX and meets_ending_clause(frames, self._handler):
            setattr(error, _IS_REMINDER, True)
            return notice, error
        final = BaseException.__new__(_not_an_exception(type(error)), *error.args)
        vars(final).update(vars(error))
        return Notice.REFUSED, final

    def _note_refusal(self) -> None:
        invocation = self._invocation
        if not (self._refusals or invocation.replaying):
            logger.warning(
                "%s is cancelled and can only clean up, so its operation in %s is refused: "
                "put cleanup inside except or finally",
                invocation.path,
                caller(),
                extra={"holdfast": (invocation, True)},
            )
        self._refusals += 1
        self._journal.cancellation.note_refused_work()


class _WithoutException(type):
    """``except`` matches by the method resolution order, so such a class is a `Cancelled`, but no TerminalError."""

    def mro(cls) -> list[type]:
        return [each for each in super().mro() if each not in (TerminalError, FinalError, Exception)]


@cached_by_class
def _not_an_exception(kind: type[Any]) -> type[BaseException]:
    return cast("type[BaseException]", _WithoutException(kind.__name__, (kind,), {"__module__": kind.__module__}))
