"""Orders the waiters of a limit.

The queue is ordered by priority and then by round; each round serves one waiter of each fairness key. A key without
waiters joins the next round, so it waits for one or two calls of each other key, not for their whole backlog::

    tenant a  | round 7 | round 8 | round 9 | ... 100,000 more
    tenant b            | round 8 |

A key's turn goes to its oldest waiter. New waiters arrive in that order, but one that *returns*, because its app could
not start it, is older than those ahead of it. Moving them all back would take too long. So it is *listed* by
its age, and changes places with the waiter that has the key's next turn, which is then listed too.

Steps leave before their turn when their worker stops. Those that return fill the *vacant* rounds, or their key would
have no turn for a long time. That can put them ahead of older steps, so all steps are listed by their age.
"""

from __future__ import annotations

from hashlib import blake2b

from msgspec.structs import replace

from holdfast_partition_processor.machine.context import ApplyContext
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.cluster.release import RESERVED_STARTS_FORMAT
from holdfast_partition_processor.model.limits.flow import (
    PRIORITY_FIRST,
    PRIORITY_LAST,
    PRIORITY_RESUMED,
    FairShare,
    LimitState,
    Waiter,
)

NO_ROUNDS = (0,) * (PRIORITY_LAST + 1)
SORTED_AHEAD = 4
"""`LimitMaintenance` promotes up to this many of a priority's first waiters at once, so they must be the oldest."""
_ROUND_MAX = 2**62
"""A log may hold any round, and later ones must still fit a position."""


def waiter_key(requester: bytes, step: int) -> bytes:
    return requester + step.to_bytes(8, "big") if 0 < step < 1 << 64 else requester


def priority_of(request: c.TakeLimit) -> int:
    if request.priority == PRIORITY_RESUMED:
        return PRIORITY_RESUMED
    return min(max(request.priority, PRIORITY_FIRST), PRIORITY_LAST)


def with_round(state: LimitState, priority: int, served: int) -> LimitState:
    rounds = state.rounds or NO_ROUNDS
    return replace(state, rounds=(*rounds[:priority], served, *rounds[priority + 1 :]))


def add(context: ApplyContext, state: LimitState, request: c.TakeLimit) -> LimitState:
    """Add a request to the queue, in the next round of its fairness key or in its earlier one. Return the new row."""
    limit = request.id
    priority = priority_of(request)
    key = bytes((priority,)) + blake2b(request.key.encode(), digest_size=16).digest()
    share = context.storage.get(t.LIMIT_FAIR_SHARES, limit, key) or FairShare(waiting=0, last=0)
    served = (state.rounds or NO_ROUNDS)[priority]
    round_ = max(served, share.last) + 1
    if request.earlier_round is not None:
        earlier = min(max(request.earlier_round, 0), _ROUND_MAX) or served
        # Keys that were served one after another take turns now. A single key keeps its order across partitions.
        round_ = min(earlier, round_) if state.waiting > share.waiting else earlier
        state = with_round(state, priority, min(served, round_))
    elif request.since_ms > 0 and share.vacant:
        round_ = max(share.first_vacant, served + 1)
        share = replace(share, vacant=share.vacant - 1, first_vacant=round_ + 1)
    share = replace(share, waiting=share.waiting + 1, last=max(share.last, round_))
    context.storage.put(t.LIMIT_FAIR_SHARES, limit, key, share)
    number = state.last + 1
    position = bytes((priority,)) + round_.to_bytes(8, "big") + number.to_bytes(8, "big")
    waiter = Waiter(request.requester, context.now_ms, key, request.counts, request.step, request.weight, request.hold)
    if request.since_ms > 0:
        waiter = replace(waiter, since_ms=min(request.since_ms, context.now_ms), number=number)
        state = replace(state, has_returns=True)
    elif request.step and context.format >= RESERVED_STARTS_FORMAT:
        waiter = replace(waiter, number=number)
    _put(context, limit, position, waiter)
    return replace(state, waiting=state.waiting + 1, last=number)


def remove(context: ApplyContext, limit: bytes, position: bytes, waiter: Waiter) -> None:
    """Remove a waiter from the queue and its indexes. The caller must use `after_removals`."""
    share = context.storage.get(t.LIMIT_FAIR_SHARES, limit, waiter.key)
    assert share is not None, "every waiter is counted under its fairness key"
    if share.waiting == 1:
        context.storage.delete(t.LIMIT_FAIR_SHARES, limit, waiter.key)
    else:
        context.storage.put(t.LIMIT_FAIR_SHARES, limit, waiter.key, replace(share, waiting=share.waiting - 1))
    context.storage.delete(t.LIMIT_QUEUE, limit, position)
    context.storage.delete(t.LIMIT_POSITIONS, limit, waiter_key(waiter.id, waiter.step))
    if waiter.number:
        context.storage.delete(t.LIMIT_POSITIONS, limit, _age_key(waiter))


def leave(context: ApplyContext, limit: bytes, state: LimitState, position: bytes) -> LimitState:
    """Remove a waiter before its turn. Return the limit's new row."""
    waiter = _waiter_at(context, limit, position)
    remove(context, limit, position, waiter)
    if waiter.step and waiter.number and (share := context.storage.get(t.LIMIT_FAIR_SHARES, limit, waiter.key)):
        round_ = int.from_bytes(position[1:9], "big")
        first = min(share.first_vacant, round_) if share.vacant else round_
        context.storage.put(
            t.LIMIT_FAIR_SHARES, limit, waiter.key, replace(share, vacant=share.vacant + 1, first_vacant=first)
        )
    if state.has_returns:
        _sort_front(context, limit, priority=position[0])
    return after_removals(state, 1)


def after_removals(state: LimitState, count: int) -> LimitState:
    return replace(state, waiting=state.waiting - count, has_returns=state.has_returns and state.waiting > count)


def _sort_front(context: ApplyContext, limit: bytes, priority: int) -> None:
    """Give the first turns of a priority to the oldest waiters of their keys."""
    given: dict[bytes, bytes] = {}
    for position, holder in list(context.storage.scan(t.LIMIT_QUEUE, limit, bytes((priority,)), SORTED_AHEAD)):
        waiter = give_turn_to_oldest(context, limit, position, after=given.get(holder.key, b""))
        if waiter.number:
            given[holder.key] = _age_key(waiter)


def give_turn_to_oldest(context: ApplyContext, limit: bytes, position: bytes, after: bytes = b"") -> Waiter:
    """Return the waiter to which a turn belongs, and put it there. Those listed up to ``after`` have earlier turns."""
    holder = _waiter_at(context, limit, position)
    listed = context.storage.scan(t.LIMIT_POSITIONS, limit, (after or holder.key) + b"\0", limit=1)
    age_key, found_at = next(iter(listed), (b"", b""))
    numbered = replace(holder, number=holder.number or int.from_bytes(position[9:], "big"))
    if not age_key.startswith(holder.key) or _age_key(numbered) <= age_key:
        return holder
    oldest = _waiter_at(context, limit, found_at)
    _put(context, limit, position, oldest)
    _put(context, limit, found_at, numbered)
    return oldest


def _waiter_at(context: ApplyContext, limit: bytes, position: bytes) -> Waiter:
    waiter = context.storage.get(t.LIMIT_QUEUE, limit, position)
    assert waiter is not None, "every position refers to a row of the queue"
    return waiter


def _put(context: ApplyContext, limit: bytes, position: bytes, waiter: Waiter) -> None:
    context.storage.put(t.LIMIT_QUEUE, limit, position, waiter)
    context.storage.put(t.LIMIT_POSITIONS, limit, waiter_key(waiter.id, waiter.step), position)
    if waiter.number:
        context.storage.put(t.LIMIT_POSITIONS, limit, _age_key(waiter), position)


def _age_key(waiter: Waiter) -> bytes:
    return waiter.key + t.clamp_time(waiter.since_ms).to_bytes(8, "big") + waiter.number.to_bytes(8, "big")
