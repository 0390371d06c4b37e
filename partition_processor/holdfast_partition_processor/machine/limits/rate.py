"""Enforces a limit's rate: no window of one period has more starts, and under load at least 95 % of it is used.

Recent starts are counted in slots that are 1/25 of the period long::

    now - period                                    now
        |  3 |    | 10 |  1 |    | ... |    |  2 |  4 |
     ^ a slot counts until its last possible start is one period old

If the limit has a burst size, that many may start together, and further starts are spaced evenly.

A step with a *weight* counts as that many starts, and may settle the difference to what it has used. A refund is taken
from the slot of its start. A debt goes into the current slot, because the provider may have counted it as late as that.
A weight above the whole rate starts when the window is empty. Nothing counts for longer than one period, so a wrong
weight can't block a limit for good.
"""

from __future__ import annotations

from msgspec.structs import replace

from holdfast_partition_processor.model.limits.flow import RATE_MAX, Limit, LimitState

SLOTS = 25
PACED_US_MAX = 2**63 - 1
"""The largest value that a row can hold. A log may hold any time."""


def due_ms(state: LimitState, limit: Limit, now_ms: int, weight: int | None = None) -> int:
    """Return the earliest time of the next start, or 0 if it may start now."""
    due = state.paused_until_ms
    if limit.has_rate:
        needed = 1 if weight is None else min(max(weight, 0), limit.rate)
        alive = [(expires, count) for expires, count in state.starts if expires > now_ms]
        over = sum(count for _, count in alive) + needed - limit.rate
        for expires, count in alive:
            if over <= 0:
                break
            due = max(due, expires)
            over -= count
        if limit.burst > 0:
            ahead_us = _span_us(limit, limit.burst - needed) if needed != 1 else (limit.burst - 1) * _span_us(limit, 1)
            due = max(due, -(-(state.paced_us - ahead_us) // 1_000))
    return due if due > now_ms else 0


def started(
    state: LimitState, limit: Limit, now_ms: int, weight: int | None = None
) -> tuple[tuple[tuple[int, int], ...], int]:
    """Return the new ``starts`` and ``paced_us`` of the limit's row after one more start at ``now_ms``."""
    if not limit.has_rate:
        return (), 0
    count = 1 if weight is None else min(weight, RATE_MAX)
    if count <= 0:
        return state.starts, state.paced_us
    slot_ms = max(1, limit.period_ms // SLOTS) if limit.rate > SLOTS else 1
    expires = now_ms // slot_ms * slot_ms + slot_ms - 1 + limit.period_ms
    alive = [entry for entry in state.starts if entry[0] > now_ms]
    if alive and alive[-1][0] >= expires:
        alive[-1] = (alive[-1][0], alive[-1][1] + count)
    else:
        alive.append((expires, count))
    paced_us = max(state.paced_us, now_ms * 1_000) + _span_us(limit, count) if limit.burst > 0 else 0
    return tuple(alive), min(paced_us, PACED_US_MAX)


def slot_of(state: LimitState, weight: int | None) -> int:
    """Return the slot to which `started` has just added this weight, or 0 if there is nothing to refund."""
    return state.starts[-1][0] if weight and state.starts else 0


def settled(state: LimitState, now_ms: int, change: int, slot_ms: int) -> LimitState:
    """Return the limit's row after a debt, or after a refund (a negative ``change``) from the slot ``slot_ms``."""
    limit = state.limit
    if change >= 0:
        starts, paced_us = started(state, limit, now_ms, change)
        return replace(state, starts=starts, paced_us=paced_us)
    counted = dict(state.starts).get(slot_ms, 0) if slot_ms > now_ms and limit.has_rate else 0
    if not counted:
        return state
    left = max(0, counted + change)
    slots = ((expires, left if expires == slot_ms else count) for expires, count in state.starts)
    paced_us = max(0, state.paced_us - _span_us(limit, counted) + _span_us(limit, left))
    return replace(state, starts=tuple(slot for slot in slots if slot[1]), paced_us=paced_us)


def booked(state: LimitState, now_ms: int, at_ms: int, weight: int | None = None) -> LimitState:
    """Return the limit's row with a start at ``at_ms``, which may be later than now."""
    if weight is not None and weight <= 0:
        return state
    starts, paced_us = started(state, state.limit, at_ms, weight)
    expiring = (slot for slot in state.starts if now_ms < slot[0] <= at_ms and state.limit.has_rate)
    return replace(state, starts=(*expiring, *starts), paced_us=paced_us)


def refunded(state: LimitState, now_ms: int, slot_ms: int, weight: int | None = None) -> LimitState:
    """Return the limit's row without starts of the slot ``slot_ms`` that have not happened.

    The spacing is derived from the remaining starts. Taking a span off it would let old grants add up to a burst."""
    limit, count = state.limit, 1 if weight is None else max(weight, 0)
    slots = ((expires, each - count if expires == slot_ms else each) for expires, each in state.starts)
    starts = tuple((expires, each) for expires, each in slots if each > 0 and expires > now_ms)
    paced_us = 0
    for expires, each in starts if limit.has_rate and limit.burst > 0 else ():
        paced_us = max(paced_us, min(expires - limit.period_ms, now_ms) * 1_000) + _span_us(limit, each)
    return replace(state, starts=starts, paced_us=min(state.paced_us, paced_us))


def used(state: LimitState, now_ms: int) -> int:
    """Return how much of the rate the starts within the last period have used."""
    return sum(count for expires, count in state.starts if expires > now_ms)


def _span_us(limit: Limit, count: int) -> int:
    """Return the time that this many evenly spaced starts take, rounded up, and at most one period."""
    return -(-min(max(count, 0), limit.rate) * limit.period_ms * 1_000 // limit.rate)
