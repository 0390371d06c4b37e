"""Replaces the timestamps and ids that Pydantic AI creates in the handler with values that a replay repeats.

Otherwise a handler that stores a run's messages, or sends them to another handler, would fail with a journal mismatch.
The times come from the recorded responses, so they need no journal entries of their own.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from datetime import datetime, timedelta
from typing import Any
from uuid import NAMESPACE_OID, uuid5

from pydantic_ai.messages import ModelMessage, ModelResponse

from holdfast import Context


def stabilize(messages: Sequence[ModelMessage], ctx: Context) -> None:
    """Change the new messages of a run in place. Each request gets the time at which the model received it."""
    recorded = [each for each in messages if isinstance(each, ModelResponse) and each.request_timestamp is not None]
    at = recorded[-1].timestamp if recorded else ctx.now()
    for position, message in reversed(list(enumerate(messages))):
        if isinstance(message, ModelResponse) and message.request_timestamp is not None:
            at = message.request_timestamp
        else:
            message.timestamp = at
            for number, part in enumerate(message.parts):
                _stabilize_part(part, at, f"{message.run_id}/{position}/{number}")
        if isinstance(message, ModelResponse) and message.failed_attempts:
            message.failed_attempts = [
                replace(attempt, timestamp=at, duration=timedelta()) for attempt in message.failed_attempts
            ]


def _stabilize_part(part: Any, at: datetime, place: str) -> None:
    if hasattr(part, "timestamp"):
        part.timestamp = at
    if hasattr(part, "record_id"):
        part.record_id = str(uuid5(NAMESPACE_OID, place))
