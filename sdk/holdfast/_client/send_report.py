"""What a `Task.send_each` had done when an exception ended it."""

from __future__ import annotations

from asyncio import CancelledError
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Any, cast

from holdfast._sdk_logger import SdkLogger

logger = SdkLogger()

RANGES_MAX = 10
"""How many ranges of positions a traceback lists for each outcome."""


@dataclass(frozen=True, slots=True)
class SendReport:
    """The outcome of each item of a `Task.send_each` that has raised::

        try:
            export.send_each(user_ids)
        except BaseException as error:
            if report := SendReport.of(error):
                not_sent = [*report.failed.values(), *user_ids[report.read :]]
            raise

    Its keys are the items' positions, from 0. With several iterables, an item is the tuple of their values.
    """

    sent: dict[int, Any]
    """The handles of the jobs that are durable."""
    unknown: dict[int, Any]
    """The items that got no answer. Each may have a job, so sending it again may run it twice."""
    failed: dict[int, Any]
    """The items that were read, and certainly have no job."""
    read: int
    """The number of items that were read. Those from this position on have no job either."""

    @staticmethod
    def of(error: BaseException) -> SendReport | None:
        """Return the report of an exception, or None if it does not come from ``send_each`` or ``asend_each``.

        It looks through ``raise ... from``, a group with only one report, and the `TimeoutError` or `KeyboardInterrupt`
        into which asyncio turns a cancellation.
        """
        reports = list(_reports(error, set()))
        return reports[0] if len(reports) == 1 else None

    def __str__(self) -> str:
        outcomes = {"sent": self.sent, "unknown": self.unknown, "not sent": self.failed}
        parts = [f"{name}: {_ranges(positions)}" for name, positions in outcomes.items() if positions]
        return "; ".join([*parts, f"not read or sent: any from {self.read} on"])


class _Note(str):
    """A line of a traceback that carries its report. It is pickled as text, since a handle belongs to its process."""

    __slots__ = ("report",)
    report: SendReport

    def __reduce__(self) -> tuple[type[str], tuple[str]]:
        return str, (str(self),)


def attach(report: SendReport, error: BaseException) -> None:
    """Keep the exception's class, so that Ctrl-C stays Ctrl-C. ``add_note`` would fail on a frozen dataclass."""
    note = _Note(f"The items of send_each, by position from 0: {report}. SendReport.of(error) has the details.")
    note.report = report
    vars(error).setdefault("__notes__", []).append(note)
    if isinstance(error, CancelledError) and report.read:  # asyncio often drops it, as after a second Ctrl-C.
        logger.warning("asend_each was cancelled. Its items, by position from 0: %s", report)


def _reports(error: BaseException, seen: set[int]) -> Iterator[SendReport]:
    """Any other ``__context__`` is left out, since it may be an earlier call's error that the program is handling."""
    if id(error) in seen:
        return
    seen.add(id(error))
    notes: list[object] = getattr(error, "__notes__", [])
    if own := [note.report for note in notes if isinstance(note, _Note)]:
        yield own[-1]
        return
    cancellation = error.__context__ if isinstance(error.__context__, CancelledError) else None
    members = (
        cast("BaseExceptionGroup[BaseException]", error).exceptions if isinstance(error, BaseExceptionGroup) else ()
    )
    for each in (error.__cause__, cancellation, *members):
        if each is not None:
            yield from _reports(each, seen)


def _ranges(positions: Iterable[int]) -> str:
    ranges: list[list[int]] = []
    for position in positions:
        if ranges and ranges[-1][1] == position - 1:
            ranges[-1][1] = position
        else:
            ranges.append([position, position])
    listed = ", ".join(str(first) if first == last else f"{first} to {last}" for first, last in ranges[:RANGES_MAX])
    left_out = sum(last - first + 1 for first, last in ranges[RANGES_MAX:])
    return f"{listed} and {left_out} more" if left_out else listed
