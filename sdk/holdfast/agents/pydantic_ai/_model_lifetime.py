"""Keeps handlers from opening and closing models.

A run enters each model that a fallback or a selector chooses, and exits it at its end. In a handler that would close an
HTTP client that the steps of other invocations use, and take the provider's lock on the handler's event loop, where an
attempt that ends never releases it. Pydantic AI has no hook between choosing a model and entering it, so the two
methods are wrapped. They behave as before in steps and outside of handlers.
"""

from __future__ import annotations

from functools import wraps
from typing import Any

from pydantic_ai.models import Model
from pydantic_ai.models.fallback import FallbackModel

from holdfast.adapters import current_context


def guard_models() -> None:
    """Make ``async with model`` do nothing in a handler, for the whole process. Call it once."""
    _guard(Model)
    _guard(FallbackModel)


def _guard(kind: Any) -> None:
    enter, leave = kind.__aenter__, kind.__aexit__

    @wraps(enter)
    async def guarded_enter(model: object) -> object:
        return await enter(model) if current_context() is None else model

    @wraps(leave)
    async def guarded_exit(model: object, *error: object, **named: object) -> object:
        return await leave(model, *error, **named) if current_context() is None else None

    kind.__aenter__, kind.__aexit__ = guarded_enter, guarded_exit
