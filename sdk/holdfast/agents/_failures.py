"""Keeps a framework from catching the errors that must end an agent's run."""

from __future__ import annotations

from collections.abc import Generator
from contextlib import contextmanager

from holdfast import Cancelled, NotDurable, UsageError


class FailureLatch:
    """Remembers a cancellation or a misuse, and raises it again for each later operation and at the end of the run.

    Frameworks pass exceptions to error handlers, or to the model as a tool's result, and then continue.
    """

    def __init__(self) -> None:
        self._failure: Exception | None = None

    def check(self) -> None:
        if self._failure is not None:
            raise self._failure

    @contextmanager
    def watching(self, *kinds: type[Exception]) -> Generator[None]:
        """Guard a durable operation. Errors of ``kinds`` end the run too."""
        self.check()
        try:
            yield
        except Exception as error:
            if self._failure is None and isinstance(error, (Cancelled, UsageError, NotDurable, *kinds)):
                self._failure = error
            raise
