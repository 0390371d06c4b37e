"""Tells whether the calling code works for an invocation, for modules that lie below the handler's runtime."""

from __future__ import annotations

from contextvars import ContextVar
from typing import Any

from holdfast_proto.system.asyncio_internals import running_loop

RUNNING: ContextVar[Any] = ContextVar("holdfast_invocation", default=(None, False, 0))
"""`invocation.CURRENT`, without its type."""
DESTINATION: ContextVar[Any] = ContextVar("holdfast_destination", default=None)
"""The `task_sends.Destination` of the app. Early journals depend on whether a context was empty, so they ignore it."""


def running_invocation_id() -> str | None:
    invocation = getattr(running_loop(), "invocation", None) or RUNNING.get()[0]
    return None if invocation is None else str(invocation.id)


def is_handler_code() -> bool:
    """Return whether a replay would run the calling code again. That is not so for a step."""
    return getattr(running_loop(), "invocation", None) is not None or bool(RUNNING.get()[1])
