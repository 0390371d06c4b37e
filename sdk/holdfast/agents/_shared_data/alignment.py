"""Finds out which items of a list a step has inserted, removed, moved and overwritten, from two of its contents."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable
from itertools import takewhile
from operator import is_
from typing import Any

from holdfast.agents._shared_data.changes import NUMBERS


def align(before: list[Any], after: list[Any]) -> tuple[list[int | None], set[int]]:
    """Return the earlier index of each item of ``after``, or None for a new one, and the earlier indexes of those
    that have moved. Items are compared by identity. One that is overwritten counts as the same item."""
    if len(after) < len(before):  # Of equal neighbours, the first is taken as removed, and the last as added.
        tail = _common(reversed(before), reversed(after))
        head = min(_common(before, after), len(after) - tail)
    else:
        head = _common(before, after)
        tail = min(_common(reversed(before), reversed(after)), len(before) - head)
    old, new = range(head, len(before) - tail), range(head, len(after) - tail)
    unused: dict[int, list[int]] = {}
    for index in reversed(old):
        unused.setdefault(id(before[index]), []).append(index)
    found = [indexes.pop() if (indexes := unused.get(id(after[index]))) else None for index in new]
    if old == new and _is_overwritten(before, after, old, found):
        return [*range(len(after))], set()
    removed = set(old).difference(found)
    found = [index if each is None and index in removed else each for index, each in zip(new, found, strict=True)]
    return [*range(head), *found, *range(old.stop, len(before))], _moved(found)


def _common(one: Iterable[Any], other: Iterable[Any]) -> int:
    return sum(takewhile(bool, map(is_, one, other)))


def _is_overwritten(before: list[Any], after: list[Any], indexes: range, found: list[int | None]) -> bool:
    """Return whether assignments to indexes explain a change better than ``found`` does, as for a list of counters."""
    changed = [index for index in indexes if before[index] is not after[index]]
    are_numbers = all(type(before[index]) in NUMBERS and type(after[index]) in NUMBERS for index in changed)
    if None not in found:
        return are_numbers and len(changed) <= 2
    return len(changed) < 2 * (found.count(None) + len(_moved(found))) + are_numbers


def _moved(found: list[int | None]) -> set[int]:
    """Return the indexes outside of a longest rising subsequence."""
    ends: list[int] = []  # the lowest end of a subsequence of each length
    previous: dict[int | None, int | None] = {}
    for index in (each for each in found if each is not None):
        length = bisect_left(ends, index)
        previous[index] = ends[length - 1] if length else None
        ends[length : length + 1] = [index]
    last = ends[-1] if ends else None
    while last is not None:
        last = previous.pop(last)
    return {index for index in previous if index is not None}
