"""Warns when a transaction step commits changes of its caller that were meant for a call which has failed.

Only the caller knows what a change was meant for. A loop that marks a row *before* each call needs both or neither. A
loop that marks a row *after* each call is correct, although that mark is pending in the next call too. The first call
tells them apart. So only a model that had changes at every call of a function counts as prepared for that function.

There is no warning if the caller then sets the same attribute again, or repeats the same call. A change that it has
undone with SQL still counts as pending.
"""

from __future__ import annotations

from collections.abc import Hashable
from dataclasses import dataclass, field
from typing import NamedTuple, Protocol

from holdfast._sdk_logger import SdkLogger
from holdfast._transactions.calls import Record

logger = SdkLogger()


class Row(NamedTuple):
    model: str
    key: Hashable


UNNAMED = Row("rows that were flushed or written with SQL", None)
"""Stands for writes of which the session has no object."""

Changes = dict[Row, frozenset[str]]
"""The changed attributes of each row. None are listed if the row is new or deleted, or if they are unknown."""


class Left(NamedTuple):
    """A change that was pending when a call failed."""

    step: str
    call: Record
    attributes: frozenset[str]
    savepoints: tuple[object, ...]  # those of the caller that were open


@dataclass
class LeftChanges:
    """What failed calls have left in one transaction of a session."""

    rows: dict[Row, Left | None] = field(default_factory=dict[Row, Left | None])
    """None marks a row that the caller has dealt with, so that the next failure does not count it again."""

    def note_write(self, changes: Changes) -> None:
        """Setting an attribute again, as from "paid" to "declined", deals with the failure."""
        for row, attributes in changes.items():
            if (left := self.rows.get(row)) and (attributes & left.attributes or not (attributes and left.attributes)):
                self.rows[row] = None

    def note_rollback(self, savepoint: object) -> None:
        self.rows = {row: left for row, left in self.rows.items() if not (left and savepoint in left.savepoints)}


class CallersChanges(Protocol):
    """The uncommitted changes that one call has found."""

    models: set[str]
    is_unnamed: bool
    """Whether the transaction may have writes, although the session has no object for any of them."""

    @property
    def left(self) -> LeftChanges | None:
        """None unless a call has failed in this transaction. A commit or a rollback starts another one."""
        ...

    def leave(self, step: str, call: Record, models: set[str]) -> None:
        """Note that the call has failed, and that the changes to these models were prepared for it."""
        ...


@dataclass
class Habits:
    """What one execution of a calling step has done before its calls of one function."""

    prepared: set[str] | None = None
    """The models that had changes at each call. None before the first."""
    has_warned: bool = False

    def note_call(self, models: set[str]) -> None:
        self.prepared = models if self.prepared is None else self.prepared & models

    def note_commit(self, changes: LeftChanges, step: str, call: Record, invocation: str) -> None:
        """A call that the caller repeats after its failure is the one for which the changes were meant."""
        found = [
            (row.model, left.step)
            for row, left in changes.rows.items()
            if left and not (left.step == step and call.matches(left.call))
        ]
        if found and not self.has_warned:
            self.has_warned = True
            models, failed = (", ".join(sorted(set(names))) for names in zip(*found, strict=True))
            logger.warning(
                "the transaction step %s in %s has also committed its caller's changes to %s, which a failed call of "
                "%s had left pending. Check those rows. Call the session's rollback() where you catch that failure, "
                "or its commit() if you mean to keep the changes; see "
                "docs/integrations/databases.md#share-a-session-with-the-calling-step",
                step, invocation, models, failed,
            )  # fmt: skip
