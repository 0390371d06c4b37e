"""The input of a task's invocation, and what its checkpoints add to that."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from holdfast._values.json import JSON
from holdfast.serde import JsonSerde, serde_for


@dataclass(frozen=True)
class TaskRequest:
    """The input of an invocation: the id of the task's record."""

    id: str


@dataclass(frozen=True)
class Progress(TaskRequest):
    """The input with what a checkpoint carries over."""

    attempt: int = 1
    running_ms: int = 0
    """The time that earlier attempts and their retries have taken, which counts against RETRY."""
    waits: int = 0
    """How many workers in a row could not run the task."""
    waiting_since_ms: int | None = None


@dataclass(frozen=True)
class ResetProgress(Progress):
    """The progress of an invocation that was reset."""

    earlier_attempts: int = 0
    """The attempts before the latest reset, which don't count against RETRY."""
    seed: int = 0
    """The seed of the failed run's references, which a checkpoint would replace."""


@dataclass(frozen=True)
class _Rerun:
    """The stored form of a `ResetProgress`. Its only member tells it from a `Progress`."""

    rerun: ResetProgress


class InputSerde:
    """Reads a `Progress`, but declares only the schema of a `TaskRequest`.

    Nodes refuse a worker whose schemas differ from those of its version, which a project may keep across upgrades.
    """

    content_type = JSON
    reads_models = False
    """Marks a serde that reads JSON with its note; see `for_reader`."""

    def json_schema(self) -> dict[str, Any] | None:
        return JsonSerde[TaskRequest](TaskRequest).json_schema()

    def serialize(self, value: Progress) -> bytes:
        stored = _Rerun(value) if isinstance(value, ResetProgress) else value
        return serde_for(type(stored)).serialize(stored)

    def deserialize(self, data: bytes) -> Progress:
        stored: _Rerun | Progress = serde_for(_Rerun if b'"rerun"' in data else Progress).deserialize(data)
        return stored.rerun if isinstance(stored, _Rerun) else stored
