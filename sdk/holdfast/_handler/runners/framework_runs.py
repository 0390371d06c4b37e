"""Tells the steps that a framework has cancelled because its run failed from those that the handler has given up.

Both have a cancelled future. A ``TaskGroup`` shows the difference by its exception group, but a framework raises the
bare error, and cancels the siblings before any exception is in flight. So its adapter marks the code of each run.
"""

from __future__ import annotations

from collections.abc import Generator
from contextlib import contextmanager
from contextvars import ContextVar

from holdfast.errors import Cancelled


class FrameworkRun:
    """One run of a framework that starts steps in parallel tasks, and cancels the others if one of them fails::

        with FrameworkRun().entered():
            await graph.ainvoke(question)

    If the block raises an error, a handler that fails waits for those steps and records their successes, as it does
    for those of a ``TaskGroup``. That includes the steps of the runs inside it. This records nothing.
    """

    def __init__(self) -> None:
        self._outer = FRAMEWORK_RUN.get()
        self._has_failed = False

    @property
    def has_failed(self) -> bool:
        """Whether this run, or one around it, has failed."""
        return self._has_failed or (self._outer is not None and self._outer.has_failed)

    @contextmanager
    def entered(self) -> Generator[None]:
        """Run code of the framework. A stream enters its run once for each item."""
        token = FRAMEWORK_RUN.set(self)
        try:
            yield
        except Exception as error:
            self.note_error(error)
            raise
        finally:
            FRAMEWORK_RUN.reset(token)

    def note_error(self, error: Exception) -> None:
        """Note an error that will end the run. A cancellation or the handler's timeout is no failure of the run."""
        self._has_failed |= not isinstance(error, Cancelled | TimeoutError)


FRAMEWORK_RUN: ContextVar[FrameworkRun | None] = ContextVar("holdfast_framework_run", default=None)
"""The innermost run around the current code."""
