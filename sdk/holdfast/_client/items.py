"""Reads the items of one `Task.send_each`, and keeps the outcome of each."""

from __future__ import annotations

from collections.abc import AsyncIterable, AsyncIterator, Iterable, Iterator, Sequence, Sized
from dataclasses import dataclass
from itertools import count, cycle, repeat
from typing import Any, Self

from holdfast._client.send_report import SendReport, attach

Arguments = tuple[Any, ...]

_ENDED: Any = object()
_ENDLESS = (repeat, count, cycle)
"""As with `map`, these may have more items than the other iterables."""


@dataclass(slots=True)
class _Open:
    """An item that has no handle yet."""

    arguments: Arguments
    may_have_job: bool = False


class Items:
    """An item is unsent once it has been read, unknown from `begin`, and sent from `record`.

    Each change is one assignment, so an interrupt at any moment leaves a true state. A sent item is not kept.
    """

    def __init__(self, iterables: Sequence[Iterable[Any] | AsyncIterable[Any]]) -> None:
        self._iterables: Sequence[Any] = iterables
        self.outcomes: list[Any] = []
        """By position, an `_Open` or the job's handle."""

    def __enter__(self) -> Self:
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        """Give an exception its `SendReport`. By now, no further item may begin."""
        if error is not None:
            attach(self._report(), error)

    def __iter__(self) -> Iterator[tuple[int, Arguments]]:
        """Yield each position with its arguments. Raises TypeError, ValueError, and what an iterable raises."""
        self._check()
        iterators: list[Iterator[Any]] = []
        for each in self._iterables:
            if hasattr(each, "__aiter__") and not hasattr(each, "__iter__"):
                raise TypeError("an async iterable needs `await task.asend_each(...)`")
            iterators.append(iter(each))
        while arguments := self._accept([next(each, _ENDED) for each in iterators]):
            yield len(self.outcomes) - 1, arguments

    async def __aiter__(self) -> AsyncIterator[tuple[int, Arguments]]:
        """Like `__iter__`. An object of both kinds is read asynchronously, as a query of Django must be here."""
        self._check()
        iterators: list[Any] = [aiter(each) if hasattr(each, "__aiter__") else iter(each) for each in self._iterables]
        while arguments := self._accept(
            [await anext(each, _ENDED) if hasattr(each, "__anext__") else next(each, _ENDED) for each in iterators]
        ):
            yield len(self.outcomes) - 1, arguments

    def _check(self) -> None:
        for each in self._iterables:
            if isinstance(each, str | bytes | bytearray):
                kind = type(each).__name__
                raise TypeError(f"send_each would send a job for each element of this {kind}: pass a list, or use send")
        if len(self._iterables) > 1:  # The length of a query that async code reads is not available here.
            lengths = [len(each) for each in self._iterables if _has_length(each)]
            if len(set(lengths)) > 1:
                raise ValueError(f"the iterables of send_each differ in length: {', '.join(map(str, lengths))}")

    def _accept(self, values: list[Any]) -> Arguments:
        """Record the next value of each iterable as an item. Return an empty tuple at their end."""
        if all(value is not _ENDED for value in values):
            self.outcomes.append(_Open(arguments := tuple(values)))
            return arguments
        for number, (value, iterable) in enumerate(zip(values, self._iterables, strict=True), 1):
            if value is not _ENDED and not isinstance(iterable, _ENDLESS):
                raise ValueError(f"argument {number} of send_each has more items than another one")
        return ()

    def begin(self, position: int) -> None:
        """Call this before the item's request can leave the process."""
        self.outcomes[position].may_have_job = True

    def refuse(self, position: int) -> None:
        """Call this when the item's request has certainly started nothing."""
        self.outcomes[position].may_have_job = False

    def record(self, position: int, handle: object) -> None:
        self.outcomes[position] = handle

    def _report(self) -> SendReport:
        report = SendReport(sent={}, unknown={}, failed={}, read=len(self.outcomes))
        for position, outcome in enumerate(self.outcomes):
            if isinstance(outcome, _Open):
                item = outcome.arguments[0] if len(self._iterables) == 1 else outcome.arguments
                (report.unknown if outcome.may_have_job else report.failed)[position] = item
            else:
                report.sent[position] = outcome
        return report


def _has_length(iterable: Any) -> bool:
    return isinstance(iterable, Sized) and not isinstance(iterable, AsyncIterable)
