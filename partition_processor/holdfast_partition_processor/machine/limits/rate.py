"""Enforces a limit's rate: no window of one period has more starts, and under load at least 95 % of it is used.

Recent starts are counted in slots that are 1/25 of the period long::

    now - period                                    now
        |  3 |    | 10 |  1 |    | ... |    |  2 |  4 |
     ^ a slot counts until its last possible start is one period old

If the limit has a burst size, that many may start together, and further starts are spaced evenly.
"""

from __future__ import annotations

from holdfast_partition_processor.model.flow import Limit, LimitState

SLOTS = 25
PACED_US_MAX = 2**63 - 1
"""The largest value that a row can hold. A log may hold any time."""


def due_ms(state: LimitState, limit: Limit, now_ms: int) -> int:
    """Return the earliest time of the next start, or 0 if it may start now."""
    if not limit.has_rate:
        return 0
    due = 0
    alive = [(expires, count) for expires, count in state.starts if expires > now_ms]
    over = sum(count for _, count in alive) - limit.rate
    for expires, count in alive:
        if over < 0:
            break
        due = expires
        over -= count
    if limit.burst > 0:
        due = max(due, -(-(state.paced_us - (limit.burst - 1) * _interval_us(limit)) // 1_000))
    return due if due > now_ms else 0


def started(state: LimitState, limit: Limit, now_ms: int) -> tuple[tuple[tuple[int, int], ...], int]:
    """Return the new ``starts`` and ``paced_us`` of the limit's row after one more start at ``now_ms``."""
    if not limit.has_rate:
        return (), 0
    slot_ms = max(1, limit.period_ms // SLOTS) if limit.rate > SLOTS else 1
    expires = now_ms // slot_ms * slot_ms + slot_ms - 1 + limit.period_ms
    alive = [entry for entry in state.starts if entry[0] > now_ms]
    if alive and alive[-1][0] >= expires:
        alive[-1] = (alive[-1][0], alive[-1][1] + 1)
    else:
        alive.append((expires, 1))
    paced_us = max(state.paced_us, now_ms * 1_000) + _interval_us(limit) if limit.burst > 0 else 0
    return tuple(alive), min(paced_us, PACED_US_MAX)


def _interval_us(limit: Limit) -> int:
    """Return the time between two evenly spaced starts, rounded up."""
    return -(-limit.period_ms * 1_000 // limit.rate)
