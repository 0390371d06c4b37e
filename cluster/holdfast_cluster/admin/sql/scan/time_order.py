"""Finds a page of invocations by creation time, anywhere in a long list.

No table is ordered by time, and sorting a million rows is slow. So the creation times are cached for each key range of
INVOCATIONS, in eight bytes per row, while queries use them and until the range is written to (see `count_cache`)::

    ranges   | 08:00 … 08:02 | 08:02 … 08:05 | 07:10 … 08:31 |      most ids start with their creation time
    request  the newest 100 created before 08:03: the cached times give the page's lower bound, and only the
             ranges that hold some of its rows are read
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

from holdfast_cluster.admin.sql.scan.grouping import RowGrouper, narrow
from holdfast_cluster.admin.sql.scan.pages import Filter, all_pass
from holdfast_cluster.admin.sql.scan.table import PartitionView
from holdfast_cluster.core.routing.admin_error import Unavailable
from holdfast_partition_processor.leader.tracking.recent import END_OF_TIME_MS, Creation
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.tables.count_cache import KindCounts

NO_MORE = -END_OF_TIME_MS
SECONDS_MAX = 3.0
"""The longest time for which one request may hold its view of the tables open."""
_created_ms = attrgetter("created_ms")


class TimeOrderRequest(msgspec.Struct, frozen=True, array_like=True):
    """Requests a partition's newest ``count`` invocations that were created before ``before_ms``.

    The filters must be on columns that `RowGrouper` supports. With ``oldest`` the order is reversed by negating all
    times in the request and the response, so that the same logic applies. `TimeOrderPage` explains ``until_ms`` and
    ``every``.
    """

    table: str
    before_ms: int
    count: int
    filters: tuple[Filter, ...] = ()
    until_ms: int = 0
    every: int = 0
    oldest: bool = False


class TimeOrderPage(msgspec.Struct, frozen=True, array_like=True):
    """A partition's response to a `TimeOrderRequest`.

    ``created`` holds about ``count`` invocations, unordered, and is complete for times after ``since_ms``, which is
    NO_MORE if no older ones exist. ``later`` counts the invocations created from ``before_ms`` until ``until_ms``.
    ``marks`` holds the creation time of each ``every``-th invocation before ``before_ms``, newest first.
    """

    since_ms: int
    created: list[Creation]
    later: int = 0
    marks: list[int] = []


class _CreationTimes(RowGrouper):
    """A grouper that also collects the sorted creation times of each group's rows."""

    def __init__(self, columns: frozenset[str]) -> None:
        super().__init__(columns)
        self.question |= {"created_ms"}
        self.type = narrow(self._read | {"id", "status", "created_ms"})
        self._decode = msgspec.msgpack.Decoder(self.type).decode

    def recognise(self, stored: list[tuple[bytes, bytes]]) -> tuple[KindCounts, list[tuple[bytes, bytes]]]:
        return [], stored

    def learn(self, rows: list[Any]) -> None:
        """Do nothing: every row must be decoded for its creation time."""

    def count(self, rows: list[Any]) -> KindCounts:
        keys = self.keys(rows)
        kinds = self.examples(keys, rows)
        if len(kinds) == 1:
            return [((kinds[keys[0]], array("Q", sorted(map(_created_ms, rows)))), len(rows))]
        created: dict[Any, list[int]] = {key: [] for key in kinds}
        for key, row in zip(keys, rows, strict=True):
            created[key].append(row.created_ms)
        return [((kinds[key], array("Q", sorted(times))), len(times)) for key, times in created.items()]


def read_time_order_page(part: PartitionView, request: TimeOrderRequest) -> TimeOrderPage:
    """Answer a request. Runs in a worker thread.

    Raises StoreCorrupted, or Unavailable if it takes too long. The times read so far stay cached, so that a retry gets
    further.
    """
    deadline = time.monotonic() + SECONDS_MAX
    kinds, passes = (
        _CreationTimes(frozenset(item.column for item in request.filters)),
        all_pass(part, request.table, request.filters),
    )
    # For each group of matching rows: its first time in the requested order, all its times, and its key range.
    ends: list[tuple[int, array[int], bytes, bytes]] = []
    place, later = b"", 0
    for next_place, found in kinds.counted(part.view, b""):
        if time.monotonic() > deadline:
            raise Unavailable(f"reading the creation times of the invocations in partition {part.number} took too long")
        for (row, times), _ in found:
            if passes(row):
                count = _before(times, request.before_ms, request.oldest)
                later += max(0, _before(times, request.until_ms, request.oldest) - count)
                if count:
                    created = times[len(times) - count :] if request.oldest else times[:count]
                    ends.append((-created[0] if request.oldest else created[-1], created, place, next_place))
        place = next_place
    marks: list[int] = []
    if request.every:
        every = sorted(chain.from_iterable(created for _, created, _, _ in ends))
        oldest, newest = every[request.every - 1 :: request.every], every[-request.every :: -request.every]
        marks = list(map(neg, oldest)) if request.oldest else newest
    if not request.count:
        return TimeOrderPage(request.before_ms, [], later, marks)
    ends.sort(key=itemgetter(0), reverse=True)
    since = _since(ends, request.count, request.oldest)
    among = {(place, next_place) for last, _, place, next_place in ends if last > since}
    rows: set[Creation] = set()
    for place, next_place in sorted(among):
        for end, some in part.view.bulk(t.INVOCATIONS, b"", place, kinds.type):
            moments = [-row.created_ms if request.oldest else row.created_ms for row in some]
            rows.update(
                (moment, row.id)
                for moment, row in zip(moments, some, strict=True)
                if since < moment < request.before_ms and passes(row)
            )
            if end >= next_place:
                break
    return TimeOrderPage(since, list(rows), later, marks)


def _before(times: array[int], moment: int, oldest: bool) -> int:
    """Return how many of the sorted ``times`` follow ``moment`` in the requested order."""
    return len(times) - bisect_right(times, -moment) if oldest else bisect_left(times, moment)


def _since(ends: Iterable[tuple[int, array[int], bytes, bytes]], count: int, oldest: bool) -> int:
    """Return the time after which the first ``count`` invocations were created, or NO_MORE if there are fewer."""
    newest: list[int] = []
    for last, created, _, _ in ends:
        if len(newest) == count and last <= newest[0]:
            break
        for moment in map(neg, created) if oldest else reversed(created):
            if len(newest) < count:
                heapq.heappush(newest, moment)
            elif moment > newest[0]:
                heapq.heapreplace(newest, moment)
            else:
                break
    return newest[0] - 1 if len(newest) == count else NO_MORE
