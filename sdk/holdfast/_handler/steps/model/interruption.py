"""Tells whether Ctrl-C has reached a child process of the running step. Only a script looks for that.

Such a step may return as if it had finished, so nothing that it reports from then on is recorded.
"""

from __future__ import annotations

from contextvars import ContextVar
from typing import Protocol


class Interrupted(BaseException):
    """The outcome of such an execution, and of one that a stopping process hands over. The step runs again, and has
    not failed. Like KeyboardInterrupt, it passes the step's ``except Exception``."""


class Interruptible(Protocol):
    def is_interrupted(self) -> bool: ...


STEP_CHILDREN: ContextVar[Interruptible | None] = ContextVar("holdfast_step_children", default=None)


def raise_if_interrupted() -> None:
    """Call this in a step before anything is stored that says how far it has got."""
    if (children := STEP_CHILDREN.get()) is not None and children.is_interrupted():
        raise Interrupted("Ctrl-C has reached a child process of this step")
