"""Formats values for operators: short and printable, with their size if they are not shown in full."""

from __future__ import annotations

from collections.abc import Sequence
from datetime import UTC, datetime

from holdfast_partition_processor.model.command import Failure
from holdfast_partition_processor.model.features.scope import split
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.features.gathering import ItemFailure, unpack_items, unpack_results
from holdfast_proto.values.notes import without_note

DETAIL_CHARACTERS_MAX = 200
LISTED_MAX = 5


def shortened(text: str, characters_max: int = DETAIL_CHARACTERS_MAX) -> str:
    return text if len(text) <= characters_max else text[: characters_max - 1] + "…"


def format_payload(value: bytes) -> str:
    """Return the value itself if it is short text, as JSON nearly always is, and otherwise its size."""
    if not value:
        return "(empty)"
    if items := unpack_items(value):
        return _format_batch([item.body for item in items])
    if results := unpack_results(value):
        return _format_batch(results)
    value = without_note(value)
    if len(value) > 4 * DETAIL_CHARACTERS_MAX:
        begin = _text(value[:DETAIL_CHARACTERS_MAX], cut=True)
        size = f"({len(value):,} bytes)"
        return size if begin is None else f"{size} {begin}"
    text = _text(value)
    return f"({len(value):,} bytes)" if text is None else text


def _format_batch(values: Sequence[bytes | ItemFailure]) -> str:
    """Show the first few items or results of a batch's run."""
    shown = [
        format_failure(each) if isinstance(each, ItemFailure) else _text(without_note(each)) or f"({len(each):,} bytes)"
        for each in values[:LISTED_MAX]
    ]
    return shortened(f"a batch of {len(values):,}: {', '.join(shown)}{', …' if len(values) > LISTED_MAX else ''}")


def _text(value: bytes, *, cut: bool = False) -> str | None:
    """Decode a value, or return None if it is not printable. A value that was ``cut`` may end within a character."""
    try:
        text = value.decode(errors="ignore" if cut else "strict")
    except UnicodeDecodeError:
        return None
    return text if all(character.isprintable() or character in "\n\r\t" for character in text) else None


def format_failure(failure: Failure | ItemFailure | pb.Failure) -> str:
    return f"failed with {failure.code}: {failure.message}"


def format_target(service: str, handler: str, key: str | None) -> str:
    """Format a target as `holdfast call` takes it. A key in a scope, which it can't call, is ``@scope/key``."""
    scope, name = split(key or "")
    key = f"@{scope}/{name}" if scope else key
    return f"{service}/{key}/{handler}" if key else f"{service}/{handler}"


def format_time(milliseconds: int) -> str:
    """Format a time in UTC, to the millisecond. A time that is out of range is shown as a number."""
    try:
        moment = datetime.fromtimestamp(milliseconds / 1000, UTC)
    except (OverflowError, ValueError, OSError):
        return f"{milliseconds:,} ms after 1970"
    return moment.strftime("%Y-%m-%d %H:%M:%S.") + f"{milliseconds % 1000:03} UTC"


def listed(names: Sequence[str]) -> str:
    """Join the first few names, and add how many more there are."""
    shown = ", ".join(names[:LISTED_MAX])
    return shown if len(names) <= LISTED_MAX else f"{shown} and {len(names) - LISTED_MAX} more"


def who_paused(invocation_id: str) -> str:
    """Say how to learn who holds an invocation. A pause by filter is recorded as its job, which need not name ids."""
    return (
        f"`holdfast audit --search {invocation_id}` shows who paused it; "
        "after a pause by filter, see `holdfast audit --operation CreateJob --search \"action='pause'\"`"
    )
