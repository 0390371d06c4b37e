"""Keeps a framework from catching the errors that must end an agent's run."""

from __future__ import annotations

from collections.abc import Generator
from contextlib import contextmanager

from holdfast import Cancelled, NotDurable, UsageError
from holdfast.agents._shared_data.late_changes import SharingRun
from holdfast.errors import FinalError

ENDING_RULES = 5
"""The SDK's rules from which a failed or cancelled run ends as it does without Holdfast."""
CLEANUP_RULES = 6
"""The SDK's rules from which a cancelled handler can only clean up."""


class FailureLatch:
    """Remembers a cancellation or a misuse, and raises it again for each later operation and at the end of the run.

    Frameworks pass exceptions to error handlers, or to the model as a tool's result, and then continue.
    """

    def __init__(self) -> None:
        self._failure: Exception | None = None
        self.run = SharingRun()

    @property
    def is_terminal(self) -> bool:
        """Whether the run has failed in a way that each replay repeats."""
        return isinstance(self._failure, FinalError)

    def check(self) -> None:
        if self._failure is not None:
            raise self._failure

    @contextmanager
    def watching(self, *kinds: type[Exception], is_cleanup: bool = False) -> Generator[None]:
        """Guard a durable operation. Errors of ``kinds`` end the run too.

        Cleanup may follow a terminal failure. It may not follow a misuse, as the corrected code would not repeat it.
        """
        if not (is_cleanup and self.is_terminal):
            self.check()
        try:
            yield
        except Exception as error:
            if self._failure is None and isinstance(error, (Cancelled, UsageError, NotDurable, *kinds)):
                self._failure = error
                self.run.note_error(error)  # The framework may store its history before it raises the error.
            raise
