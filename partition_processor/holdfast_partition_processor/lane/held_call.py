"""A call in the lane: what happened to it, instead of the rows that this makes."""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

import msgspec

from holdfast_partition_processor.model.command import ResponseSink, Target
from holdfast_partition_processor.model.flow import Flow

if TYPE_CHECKING:
    from holdfast_partition_processor.lane.recipe import Recipe, Row

HELD_BYTES = 1_500
"""Of memory beside its journal and its result, until its rows are on the disk."""


class HeldCall(msgspec.Struct, gc=False):
    id: bytes
    target: Target
    recipe: Recipe
    """Which way it went so far."""
    index: int
    """Entry of the log that began it."""
    times: tuple[int, ...]
    """When things happened to it; it began with the first."""
    journal: tuple[bytes, ...]
    """As it is stored."""
    flow: Flow | None = None
    """Under whose limits it has room."""
    by_id: bytes = b""
    """Who called it, if that was an invocation,"""
    sinks: tuple[ResponseSink, ...] = ()
    """and where its result goes."""
    idempotency_key: str | None = None
    value: bytes = b""
    """Its result, when it has ended."""
    logs: tuple[bytes, ...] = ()
    """What it has logged, each as in a row of LOGS."""
    saved: int = 0
    """How much of `times` the tables on the disk have."""
    shown: frozenset[str] = frozenset()
    """Tables that have its last rows already, since somebody read them from end to end."""

    @property
    def incarnation(self) -> int:
        """As its row has it."""
        return self.index

    def rows(self, only: str | None = None) -> Iterator[Row]:
        """Of all tables, or of ``only`` one."""
        return self.recipe.rows(self, only)
