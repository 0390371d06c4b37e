"""The next page of a long list, wherever it begins: no table is ordered by time, and to sort a million rows takes long.

When the invocations began is kept part by part of INVOCATIONS, in eight bytes each, as long as somebody asks and until
something is written there (`kept_counts`)::

    parts   | 08:00 … 08:02 | 08:02 … 08:05 | 07:10 … 08:31 |      ids mostly begin with their time
    asked   the newest 100 that began before 08:03: the parts tell since when they did, and the rows are read
            of those parts only that have some of them
"""

from __future__ import annotations

import heapq
import time
from array import array
from bisect import bisect_left, bisect_right
from collections.abc import Iterable
from itertools import chain
from operator import attrgetter, itemgetter, neg
from typing import Any

import msgspec

from holdfast_cluster.routing.admin_error import Unavailable
from holdfast_cluster.sql.beginnings import Alike, narrow
from holdfast_cluster.sql.pages import Filter, all_pass
from holdfast_cluster.sql.rows import Part
from holdfast_partition_processor.leader.recent import END_OF_TIME_MS, Creation
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.tables.count_cache import KindCounts

NO_MORE = -END_OF_TIME_MS
SECONDS_MAX = 3.0
"""So long the tables are held open."""
_began = attrgetter("created_ms")


class Older(msgspec.Struct, frozen=True, array_like=True):
    """The question to a partition: the newest ``count`` that began before ``before_ms``. The filters are of
    columns in which many rows are alike. ``oldest``: the oldest first, and all times are negative, so that nothing else
    changes."""

    table: str
    before_ms: int
    count: int
    filters: tuple[Filter, ...] = ()
    until_ms: int = 0
    every: int = 0
    oldest: bool = False


class Aged(msgspec.Struct, frozen=True, array_like=True):
    """The answer: about ``count`` if there are so many, in no order, and the time after which none of them is missing,
    NO_MORE: these are all. ``later``: how many began from ``before_ms`` on, but before ``until_ms``. ``marks``: of all
    that began before, the newest first, when each one did whose place is a multiple of ``every``."""

    since_ms: int
    began: list[Creation]
    later: int = 0
    marks: list[int] = []


class _Moments(Alike):
    """Each kind comes with the times at which its rows began, in order."""

    def __init__(self, columns: frozenset[str]) -> None:
        super().__init__(columns)
        self.question |= {"created_ms"}
        self.type = narrow(self._read | {"id", "status", "created_ms"})
        self._decode = msgspec.msgpack.Decoder(self.type).decode

    def recognise(self, stored: list[tuple[bytes, bytes]]) -> tuple[KindCounts, list[tuple[bytes, bytes]]]:
        return [], stored

    def learn(self, rows: list[Any]) -> None:
        """Each is read."""

    def count(self, rows: list[Any]) -> KindCounts:
        keys = self.keys(rows)
        kinds = self.examples(keys, rows)
        if len(kinds) == 1:
            return [((kinds[keys[0]], array("Q", sorted(map(_began, rows)))), len(rows))]
        began: dict[Any, list[int]] = {key: [] for key in kinds}
        for key, row in zip(keys, rows, strict=True):
            began[key].append(row.created_ms)
        return [((kinds[key], array("Q", sorted(times))), len(times)) for key, times in began.items()]


def read_older(part: Part, asked: Older) -> Aged:
    """In a worker thread. Raises StoreCorrupted, and Unavailable when there is too much to read at once. What was read
    until then is kept, so that the next one gets further."""
    deadline = time.monotonic() + SECONDS_MAX
    kinds, passes = (
        _Moments(frozenset(item.column for item in asked.filters)),
        all_pass(part, asked.table, asked.filters),
    )
    ends: list[tuple[int, array[int], bytes, bytes]] = []
    place, later = b"", 0
    for behind, found in part.view.counted(t.INVOCATIONS, b"", kinds):
        if time.monotonic() > deadline:
            raise Unavailable(f"it takes long to see when all invocations of partition {part.number} began")
        for (row, times), _ in found:
            if passes(row):
                count = _before(times, asked.before_ms, asked.oldest)
                later += max(0, _before(times, asked.until_ms, asked.oldest) - count)
                if count:
                    began = times[len(times) - count :] if asked.oldest else times[:count]
                    ends.append((-began[0] if asked.oldest else began[-1], began, place, behind))
        place = behind
    marks: list[int] = []
    if asked.every:
        every = sorted(chain.from_iterable(began for _, began, _, _ in ends))
        oldest, newest = every[asked.every - 1 :: asked.every], every[-asked.every :: -asked.every]
        marks = list(map(neg, oldest)) if asked.oldest else newest
    if not asked.count:
        return Aged(asked.before_ms, [], later, marks)
    ends.sort(key=itemgetter(0), reverse=True)
    since = _since(ends, asked.count, asked.oldest)
    among = {(place, behind) for last, _, place, behind in ends if last > since}
    rows: set[Creation] = set()
    for place, behind in sorted(among):
        for end, some in part.view.bulk(t.INVOCATIONS, b"", place, kinds.type):
            moments = [-row.created_ms if asked.oldest else row.created_ms for row in some]
            rows.update(
                (moment, row.id)
                for moment, row in zip(moments, some, strict=True)
                if since < moment < asked.before_ms and passes(row)
            )
            if end >= behind:
                break
    return Aged(since, list(rows), later, marks)


def _before(times: array[int], moment: int, oldest: bool) -> int:
    """How many of these come behind it."""
    return len(times) - bisect_right(times, -moment) if oldest else bisect_left(times, moment)


def _since(ends: Iterable[tuple[int, array[int], bytes, bytes]], count: int, oldest: bool) -> int:
    """After which time so many of them began."""
    newest: list[int] = []
    for last, began, _, _ in ends:
        if len(newest) == count and last <= newest[0]:
            break
        for moment in map(neg, began) if oldest else reversed(began):
            if len(newest) < count:
                heapq.heappush(newest, moment)
            elif moment > newest[0]:
                heapq.heapreplace(newest, moment)
            else:
                break
    return newest[0] - 1 if len(newest) == count else NO_MORE
