"""Refuses work to a cancelled handler that is not cleaning up.

``except TerminalError`` and ``except Exception`` catch a cancellation, because refunds are written that way. A handler
that leaves such a clause gets the cancellation again, in a form that the clause does not catch. Nothing is recorded for
a refusal: it follows from the handler's code and the journal, so a replay repeats it.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from enum import IntEnum, auto
from types import FrameType
from typing import Any

from holdfast._handler.attempt.invocation import Invocation
from holdfast._handler.diagnostics.location import caller
from holdfast._handler.journal.journal import Journal
from holdfast._handler.runners.cleanup_code import is_handling, is_passed_on
from holdfast._sdk_logger import SdkLogger
from holdfast._values.changes import cached_by_class
from holdfast.errors import Cancelled, FinalError, TerminalError

logger = SdkLogger()


class Notice(IntEnum):
    """What a task, or a ``def`` handler, has been told of the cancellation."""

    NONE = auto()
    """Its first refusal is an ordinary `Cancelled`."""
    CANCELLED = auto()
    """It has got that error, or was created afterwards by a task that had."""
    REMINDED = auto()
    """It has got a second one, for a clause that cleans up and raises it again."""
    REFUSED = auto()
    """It has got one that ``except Exception`` does not catch."""


class CancellationIgnored(BaseException):
    """Ends a loop that goes on even after ``except Cancelled``. It is raised from the cancellation."""


def runs_cleanup(journal: Journal, frames: Sequence[FrameType]) -> bool:
    """Return whether the running code handles an error, or leaves a ``try`` or a ``with``.

    `sys.exception` does not suffice: a coroutine that is resumed with an error does not see what its callers handle."""
    handled = sys.exception()
    return (handled is not None and handled is not journal.outer_error) or is_handling(frames)


def refusal(
    invocation: Invocation, journal: Journal, notice: Notice, error: Cancelled, frames: Sequence[FrameType]
) -> tuple[Notice, BaseException]:
    """Return the next notice, and what to raise for it in the running ``frames``."""
    if notice is Notice.NONE:
        return Notice.CANCELLED, error
    if not (journal.cancellation.has_refused_work or invocation.replaying):
        logger.warning(
            "%s is cancelled and can only clean up, so its operation in %s is refused: put cleanup in except or finally",
            invocation.path,
            caller(),
            extra={"holdfast": (invocation, True)},
        )
    journal.cancellation.note_refused_work()
    if notice is Notice.CANCELLED and is_passed_on(frames):
        return Notice.REMINDED, error
    if notice is Notice.REFUSED:
        ignored = CancellationIgnored(error.message)
        ignored.__cause__ = error
        return notice, ignored
    final = BaseException.__new__(_not_an_exception(type(error)), *error.args)
    vars(final).update(vars(error))
    return Notice.REFUSED, final


class _WithoutException(type):
    """``except`` matches by the method resolution order, so such a class is a `Cancelled`, but no TerminalError."""

    def mro(cls) -> list[type]:
        return [each for each in super().mro() if each not in (TerminalError, FinalError, Exception)]


@cached_by_class
def _not_an_exception(kind: type[Any]) -> type[BaseException]:
    return _WithoutException(kind.__name__, (kind,), {"__module__": kind.__module__})
