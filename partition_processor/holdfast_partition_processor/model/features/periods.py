"""Sets of times, as sorted and disjoint periods that include their first and last millisecond."""

from __future__ import annotations

Periods = tuple[tuple[int, int], ...]


def includes(periods: Periods, time_ms: int) -> bool:
    return any(first <= time_ms <= last for first, last in periods)


def with_period(periods: Periods, first_ms: int, last_ms: int) -> Periods:
    if first_ms > last_ms:
        return periods
    apart = []
    for first, last in periods:
        if last + 1 < first_ms or last_ms + 1 < first:
            apart.append((first, last))
        else:
            first_ms, last_ms = min(first, first_ms), max(last, last_ms)
    return tuple(sorted([*apart, (first_ms, last_ms)]))


def without_period(periods: Periods, first_ms: int, last_ms: int) -> Periods:
    before = [(first, min(last, first_ms - 1)) for first, last in periods if first < first_ms]
    after = [(max(first, last_ms + 1), last) for first, last in periods if last > last_ms]
    return (*before, *after)


def with_fewer_gaps(periods: Periods, gaps_max: int) -> Periods:
    """Fill the shortest gaps between the periods, and of equal ones the oldest, until at most ``gaps_max`` are left."""
    while len(periods) > gaps_max + 1:
        _, index = min((periods[each + 1][0] - periods[each][1], each) for each in range(len(periods) - 1))
        periods = (*periods[:index], (periods[index][0], periods[index + 1][1]), *periods[index + 2 :])
    return periods
