"""What both runners decide about a handler that is cancelled or has ended, before they wind its work down."""

from __future__ import annotations

from holdfast._handler.attempt.invocation import Invocation
from holdfast._handler.diagnostics.failure import final_cause
from holdfast._handler.journal.journal import Journal
from holdfast._handler.journal.rules import STOP_RULES
from holdfast._handler.runners.cleanup_code import interrupted_cleanup
from holdfast._handler.runners.open_calls import OpenCalls
from holdfast._handler.runners.runner import Outcome
from holdfast._sdk_logger import SdkLogger

logger = SdkLogger()


def is_retried(outcome: Outcome, journal: Journal) -> bool:
    """Return whether the outcome fails only the attempt. The next one continues the handler's calls and tasks."""
    return outcome.error is not None and final_cause(outcome.error, journal.rules) is None


def may_raise_cancellation(journal: Journal, invocation: Invocation, calls: OpenCalls) -> bool:
    """Return whether a requested cancellation is to be raised now. The first one waits for the open steps and calls."""
    cancellation = journal.cancellation
    if cancellation.stop is not None:
        return cancellation.stop.has_waited and calls.are_ids_known  # In this order, since the latter reads each call.
    if not calls.are_ids_known:
        return False
    attempt = invocation.active_attempt
    if cancellation.delivered > 1 or journal.rules < STOP_RULES or attempt is None or not attempt.stop_steps():
        return True
    return may_raise_cancellation(journal, invocation, calls)


def ends_as_cancelled(outcome: Outcome, journal: Journal, *, is_owed: bool) -> bool:
    """Return whether a handler counts as cancelled although it has ended before it got that error, or has caught it.

    A retry would only fail again, and a result would claim work that was refused."""
    stop, has_refused = journal.cancellation.stop, journal.cancellation.has_refused_work
    if outcome.error is None:
        return has_refused or (is_owed and stop is not None and stop.has_refused_call)
    return (has_refused or is_owed) and is_retried(outcome, journal)


def as_cancelled(outcome: Outcome, journal: Journal) -> Outcome:
    """Return the outcome of a handler that fails before its cancellation can be raised, as it would in each attempt."""
    cancelled = journal.cancellation.error().with_traceback(getattr(outcome.error, "__traceback__", None))
    cancelled.__cause__ = outcome.error
    return Outcome(error=cancelled)


def warn_of_interrupted_cleanup(cancelled: BaseException, invocation: Invocation) -> None:
    """Such cleanup has waited for work that the cancellation has stopped. Going on as if that work had succeeded would
    be worse: it might delete a file whose upload was stopped."""
    if not invocation.replaying and (place := interrupted_cleanup(cancelled)):
        logger.warning(
            "%s is cancelled, and skips the rest of its cleanup from %s: if that waits for a background task, put the "
            "task under asyncio.shield",
            invocation.path,
            place,
            extra={"holdfast": (invocation, True)},
        )
