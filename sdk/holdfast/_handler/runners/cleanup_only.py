"""Refuses work to a cancelled handler that is not cleaning up.

``except TerminalError`` and ``except Exception`` catch a cancellation, because refunds are written that way. A handler
that leaves such a clause gets the cancellation again, as a *refusal*: a `Cancelled` that is no Exception.

That would also pass a refund further out, as around a loop that skips failed items. So a refusal becomes an Exception,
once, for each ``try`` or ``with`` that the cancellation would have reached if nothing had caught it, and for each
clause that raises or returns. The interpreter reports each handler that an error is about to enter, and the error's
class is then changed.

Nothing is recorded for a refusal. It follows from the handler's code and the journal, so a replay repeats it.
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable, Sequence
from functools import cache
from types import CodeType, FrameType
from typing import Any, cast

from holdfast._handler.attempt.invocation import Invocation, current
from holdfast._handler.diagnostics.location import OWNERS, caller
from holdfast._handler.journal.journal import Journal
from holdfast._handler.runners.cleanup_code import is_handling, running_frames
from holdfast._handler.runners.control_flow import (
    Sequel,
    catching_lines,
    clause_entries,
    raising_lines,
    sequel_of_clause,
)
from holdfast._sdk_logger import SdkLogger
from holdfast._values.changes import cached_by_class
from holdfast.errors import Cancelled, FinalError, TerminalError

logger = SdkLogger()

_REFUSED = (
    "%s is cancelled and can only clean up, so its operation in %s is refused: put cleanup inside except or finally"
)
_INTERRUPTED = (
    "%s is cancelled while it handles an error, in %s, and skips the rest of that clause: if that is a refund, do it "
    "by hand, and let the clause end with raise"
)
_TASK_STOPPED = (
    "%s is cancelled, so a background task is stopped in %s: if the cleanup needs it, put the task under asyncio.shield"
)
_TOOL_IDS = (4, 3)
"""Those that `sys.monitoring` does not reserve."""

_Handler = tuple[int, CodeType, int]
"""A task's serial, and the code and offset of an exception handler."""


class CancellationIgnored(BaseException):
    """Ends a loop that goes on even after ``except Cancelled``. It is raised from the cancellation."""


class _Refusal(BaseException):
    """A base of both classes that a refusal can have."""

    classes: tuple[type[Any], type[Any]]
    """Without and with Exception among their bases."""
    number: int


class CleanupOnly:
    """Judges the running code of one attempt, once a cancellation has been raised in it."""

    def __init__(
        self, invocation: Invocation, journal: Journal, outermost: CodeType, task_serial: Callable[[], int | None]
    ) -> None:
        """The ``outermost`` code calls the handler's. ``task_serial`` identifies the running task, and returns None for
        one that has never been allowed to work."""
        self._outermost = outermost
        self._invocation = invocation
        self._journal = journal
        self._task_serial = task_serial
        self._entered: set[_Handler] = set()  # those that the cancellation has entered as an Exception
        self._around: set[_Handler] = set()  # those around the ones that have caught its first error
        self._refused: set[int] = set()  # the tasks whose latest refusal has entered none as an Exception
        self._passed_on: dict[_Handler, int] = {}  # the number of the first refusal that each has raised again
        self._refusals = 0
        self._warnings: set[str] = set()
        self._is_monitored = _monitor_handlers()

    def is_cleanup(self, frames: Sequence[FrameType]) -> bool:
        """`sys.exception` does not suffice: a coroutine that an error resumes does not see what its callers handle."""
        handled = sys.exception()
        is_in_clause = handled is not None and handled is not self._journal.outer_error
        return is_in_clause or is_handling(frames) or self._is_in_interceptor(frames)

    def _is_in_interceptor(self, frames: Sequence[FrameType]) -> bool:
        """An interceptor may record how the handler has ended. It can't make the handler itself go on."""
        if (attempt := self._invocation.active_attempt) is None or self._task_serial() != 0:
            return False
        function = attempt.definition.function
        own = [each.__code__ for each in (function, inspect.unwrap(function)) if hasattr(each, "__code__")]
        return bool(own and attempt.definition.interceptors) and not any(frame.f_code in own for frame in frames)

    def refuse(self, task: int, error: Cancelled, frames: Sequence[FrameType]) -> BaseException:
        """Return what to raise in a task that has got the cancellation before."""
        self._journal.cancellation.note_refused_work()
        self._warn(_REFUSED, caller())
        self._refusals += 1
        if task in self._refused:
            ignored = CancellationIgnored(error.message)
            ignored.__cause__ = error
            return ignored
        self._refused.add(task)
        classes = _refusal_classes(type(error))
        refusal = cast("Any", BaseException).__new__(classes[False], *error.args)
        refusal.__dict__ |= {**vars(error), "classes": classes, "number": self._refusals}
        if not self._is_monitored:  # Only the first clause can be served then.
            entries = ((it.f_code, at) for it in reversed(frames) for at in clause_entries(it.f_code, it.f_lasti))
            if (first := next((each for each in entries if _sequel(*each) is not None), None)) is not None:
                self.enter_handler(*first, refusal)
        return cast("BaseException", refusal)

    def enter_handler(self, code: CodeType, entry: int, error: BaseException) -> None:
        """Note that a cancellation is about to enter a handler. Give a refusal the class for that."""
        sequel, task = _sequel(code, entry), self._task_serial()
        handler = -1 if task is None else task, code, entry
        if not isinstance(error, _Refusal):
            self._entered.add(handler)
            self._note_handlers_around(handler)
            self._note_interrupted_clause(code)
            return
        is_due = handler in self._around or (sequel is Sequel.RETURNS and task is not None)
        if is_first := is_due and handler not in self._entered:
            self._entered.add(handler)
            self._refused.discard(handler[0])
        # Nested calls of one function share a handler, and one refusal must enter it in each of them.
        is_passed_on = sequel is Sequel.RAISES and self._passed_on.setdefault(handler, error.number) == error.number
        error.__class__ = error.classes[is_first or is_passed_on]

    def _note_handlers_around(self, handler: _Handler) -> None:
        task, code, entry = handler
        places = [(code, entry), *((frame.f_code, frame.f_lasti) for frame in running_frames(self._outermost))]
        for each, offset in places:
            if OWNERS[each.co_filename] is not None:
                self._around.update((task, each, at) for at in clause_entries(each, offset))

    def _note_interrupted_clause(self, code: CodeType) -> None:
        """Nothing tells a refund from a fallback there, so the user is told what did not run."""
        handled = sys.exception()
        trace = handled.__traceback__ if isinstance(handled, TerminalError) else None
        if trace is None or isinstance(handled, Cancelled) or OWNERS[code.co_filename] is None:
            return
        if trace.tb_frame.f_code is code and trace.tb_frame.f_lineno in catching_lines(code) - raising_lines(code):
            self._warn(_INTERRUPTED, caller())

    def note_stopped_task(self, place: str) -> None:
        """Report the first background task that is stopped, since the cleanup may be waiting for its work."""
        self._warn(_TASK_STOPPED, place)

    def _warn(self, message: str, place: str) -> None:
        invocation = self._invocation
        if not (message in self._warnings or invocation.replaying):
            logger.warning(message, invocation.path, place, extra={"holdfast": (invocation, True)})
        self._warnings.add(message)


def _sequel(code: CodeType, entry: int) -> Sequel | None:
    """The clauses of the SDK and of the frameworks that it adapts hold no refunds."""
    return None if OWNERS[code.co_filename] is None else sequel_of_clause(code, entry)


@cache
def _monitor_handlers() -> bool:
    """Have `_on_handler` called from now on, and return whether that is possible. It is not in Python 3.11."""
    monitoring: Any = getattr(sys, "monitoring", None)
    tool = monitoring and next((each for each in _TOOL_IDS if monitoring.get_tool(each) is None), None)
    if tool is None:
        return False
    monitoring.use_tool_id(tool, "holdfast")
    monitoring.register_callback(tool, monitoring.events.EXCEPTION_HANDLED, _on_handler)
    monitoring.set_events(tool, monitoring.events.EXCEPTION_HANDLED)
    return True


def _on_handler(code: CodeType, entry: int, error: BaseException, cancelled: type[Cancelled] = Cancelled) -> None:
    """The whole process pays for this at each error that it handles. The interpreter's exit clears the globals."""
    if isinstance(error, cancelled):
        invocation, is_handler = current()
        if is_handler and invocation is not None and (note := invocation.cancellation.on_handler) is not None:
            note(code, entry, error)


class _WithoutException(type):
    """``except`` matches by the method resolution order, so such a class is a `Cancelled`, but no TerminalError."""

    def mro(cls) -> list[type]:
        return [each for each in super().mro() if each not in (TerminalError, FinalError, Exception)]


@cached_by_class
def _refusal_classes(kind: type[Any]) -> tuple[type[Any], type[Any]]:
    name, bases, members = kind.__name__, (kind, _Refusal), {"__module__": kind.__module__}
    return _WithoutException(name, bases, members), type(name, bases, members)
