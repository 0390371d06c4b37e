"""The metadata and headers with which SDKs and nodes agree on deadlines and failure handlers."""

from __future__ import annotations

from collections.abc import Mapping
from enum import IntFlag

import msgspec

DEADLINE, ON_FAILURE, EXPIRES = "holdfast.deadline", "holdfast.on_failure", "holdfast.expires"
"""Metadata keys of services and handlers. Their values are a duration, ``service/handler``, and a duration."""
DEADLINE_HEADER, EXPIRES_HEADER = "x-holdfast-deadline", "x-holdfast-expires"
FAILURE_HEADER = "x-holdfast-failure"
"""The header of a failure handler's input that holds a `FailureReport`, as JSON."""
RERUN_HEADER = "x-holdfast-rerun-failed"
"""With the value ``true``, a call of a workflow starts a new run if its key's run has failed."""
CRASH_CODES = frozenset({502, 503, 504})
"""The codes with which an attempt's connection is lost, or a proxy reports that its own was."""
DEADLINE_CODE = 408
DEADLINE_KEY = "deadline"
"""The metadata key that tells the failure of a passed deadline from others with its code. It holds the duration."""

CANCELLED_MESSAGE, KILLED_MESSAGE = "cancelled", "killed"
"""The messages, with the code 409, with which a node ends an invocation. Rows before format 8 have no other mark of
a kill or of a cancellation before the start, so the wording is fixed."""

UNDO_FAILED = "and this could not be undone"
UNDO_UNFINISHED = "and its handler could not finish, so its work may not be undone"
STEP_MAY_ACT = "a repeated cancellation ended the wait for a running step, which may still act after its undo"
COMMITTED = "which is committed"


class StandingWork(IntFlag):
    """Why work of an invocation, or of one of its callees, was not undone. The numbers are stored."""

    COMMIT = 1
    FAILED_UNDO = 2
    ABANDONED_STEP = 4
    """A saga was undone while one of its steps still ran."""
    UNFINISHED_RUN = 8
    """The node has ended a handler that had begun its work, as by a kill."""


ALL_STANDING_WORK = sum(StandingWork)
_NOTES = {
    COMMITTED: StandingWork.COMMIT,
    UNDO_FAILED: StandingWork.FAILED_UNDO,
    STEP_MAY_ACT: StandingWork.ABANDONED_STEP,
    UNDO_UNFINISHED: StandingWork.UNFINISHED_RUN,
}
"""What a failure's message gains. Before 0.5.0, SDKs and nodes recorded nothing else, so the wording is fixed."""
_REASONS = {
    StandingWork.COMMIT: "a saga has committed",
    StandingWork.FAILED_UNDO: "an undo has failed",
    StandingWork.ABANDONED_STEP: "a step may have acted after its undo",
    StandingWork.UNFINISHED_RUN: "a handler was ended before it could undo its work",
}

_GUARD = "needs a newer node;"


class FailureReport(msgspec.Struct, frozen=True):
    """The error with which an invocation has ended, and that invocation's id, ``service/handler`` and key."""

    code: int
    message: str
    metadata: dict[str, str]
    invocation_id: str
    handler: str
    key: str | None


def noted_in(message: str) -> StandingWork:
    """Return the flags that a failure's message stands for where none are recorded."""
    return StandingWork(sum(flag for note, flag in _NOTES.items() if note in message))


def reasons_for(flags: StandingWork) -> str:
    return ", and ".join(_REASONS[flag] for flag in flags)


def guarded(values: Mapping[str, str], expiry_key: str) -> dict[str, str]:
    """Return a handler's metadata with a prefix in its expiry, which nodes remove with `unguarded`.

    The prefix is part of registered manifests, and of the default versions that are computed from them.
    """
    return {**values, expiry_key: _GUARD + values.get(expiry_key, "")}


def unguarded(values: Mapping[str, str], expiry_key: str) -> Mapping[str, str]:
    """Undo `guarded`."""
    if not values.get(expiry_key, "").startswith(_GUARD):
        return values
    plain = dict(values)
    if expiry := plain.pop(expiry_key).removeprefix(_GUARD):
        plain[expiry_key] = expiry
    return plain
