"""The outcome of a task's attempt, as the journal records it, and the exception behind it."""

from __future__ import annotations

from dataclasses import dataclass
from threading import Lock
from traceback import format_exception

from holdfast._calls.wire import format_error, utf8_safe
from holdfast.errors import FinalError

SUMMARY_CHARACTERS_MAX = 1_000
EXCEPTIONS_MAX = 256
"""Exceptions that a process keeps, with their frames. Each is normally taken within milliseconds."""


@dataclass(frozen=True)
class Outcome:
    """The recorded outcome of one attempt of a task."""

    return_value: str = "null"
    """The task's return value, as JSON."""
    error: dict[str, str] | None = None
    """The fields of a TaskError, if the attempt failed."""
    summary: str = ""
    """The error's type and message."""
    is_terminal: bool = False
    needs_other_worker: bool = False
    """Whether the task was not called, and the error says why this worker can't."""

    @classmethod
    def of_error(cls, error: BaseException, *, needs_other_worker: bool = False, advice: str = "") -> Outcome:
        """``advice`` follows the error's message on the same line, since programs show a traceback's last line."""
        traceback, summary = "".join(format_exception(error)), utf8_safe(format_error(error))[:SUMMARY_CHARACTERS_MAX]
        if advice:
            traceback, summary = f"{traceback.rstrip()}. {advice}\n", f"{summary}. {advice}"
        fields = {
            "exception_class_path": f"{type(error).__module__}.{type(error).__qualname__}",
            "traceback": utf8_safe(traceback),
        }
        return cls(
            error=fields,
            summary=summary,
            is_terminal=isinstance(error, FinalError),
            needs_other_worker=needs_other_worker,
        )


class TaskFailed(Exception):
    """Stands in for an exception that this process does not have, such as one that was raised in another worker."""


class RecentExceptions:
    """Carries the exceptions of tasks from the step that runs a task to the step that stores its outcome."""

    def __init__(self) -> None:
        self._kept: dict[str, tuple[Outcome, BaseException]] = {}  # By the id of the record, oldest first.
        self._lock = Lock()

    def keep(self, result_id: str, outcome: Outcome, error: BaseException) -> None:
        with self._lock:
            self._kept[result_id] = outcome, error
            if len(self._kept) > EXCEPTIONS_MAX:
                del self._kept[next(iter(self._kept))]

    def take(self, result_id: str, outcome: Outcome) -> BaseException | None:
        """Return the exception of a failed outcome or a stand-in for it, and None for a success."""
        with self._lock:
            kept_outcome, error = self._kept.pop(result_id, (None, None))
        if outcome.error is None:
            return None
        if kept_outcome != outcome or error is None:
            error = TaskFailed(outcome.summary)
            error.add_note(outcome.error["traceback"])
        return error
