"""Who has room under a limit, and who of those that wait is next.

A limit is kept in one partition, whatever partitions its invocations live in. It counts whom it gave room, so it is
never exceeded, and room comes back by a message that arrives once::

    invocation's partition                       limit's partition
    LIMITED  ── TakeLimit ─────────────────────▶ room, and nobody before it? else LIMIT_QUEUE
    INVOKED  ◀──────────────────── LimitTaken ── used + 1
    at rest, completed ── LeaveLimit ──────────▶ used - 1, and room for the next

Where both are the same partition all of that is one entry. An invocation that was ended or paused while `LimitTaken`
was on its way gives the room back when it comes.

The queue is ordered by priority, then by round: of each fairness key one is served in each round. A key that had
nothing waiting joins the round that comes next, so it waits for one or two calls of each other key, not for all::

    tenant a  | round 7 | round 8 | round 9 | ... 100,000 more
    tenant b            | round 8 |
"""

from __future__ import annotations

from hashlib import blake2b

from msgspec.structs import replace

from holdfast_partition_processor.machine.context import ApplyContext
from holdfast_partition_processor.machine.limits import rate as rate
from holdfast_partition_processor.machine.limits.rules import record_step_declaration, with_current_rule
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.action import LimitServed
from holdfast_partition_processor.model.flow import (
    PRIORITY_FIRST,
    PRIORITY_LAST,
    PRIORITY_RESUMED,
    FairShare,
    Flow,
    Limit,
    LimitState,
    StepPermit,
    Use,
    Waiter,
)
from holdfast_partition_processor.model.ids import limit_id, partition_of_id
from holdfast_partition_processor.model.invocation import Invocation, Status
from holdfast_partition_processor.model.tables import TimerKind
from holdfast_proto.identifiers import INVOCATION_ID_BYTES

SERVED_AT_ONCE = 32
"""In one entry of the log. When a limit is lifted for many that wait, others have their turn in between."""
_NO_ROUNDS = (0,) * (PRIORITY_LAST + 1)


# ------------------------------------------------------------ for invocations


def take(context: ApplyContext, row: Invocation, room: int, *, counts: bool = True) -> int:
    """``row`` has room under so many of its limits: take the others, in order. Returns how many it has now; if that is
    not all, it waits for the next. ``counts``: for the rate; what was suspended only goes on."""
    flow = row.flow
    assert flow is not None
    # Attempts that found the app down don't count, or an outage would put a whole backlog ahead of all priorities.
    has_started = row.has_reached_app if context.format >= 3 else row.has_started
    priority = PRIORITY_RESUMED if has_started else flow.priority
    for use in flow.uses[room:]:
        if not ask(context, c.TakeLimit(limit_id(use.name), row.id, use, priority, flow.key, counts)):
            return room
        room += 1
    return room


def ask(context: ApplyContext, wanted: c.TakeLimit) -> bool:
    """False: it has to wait until `LimitTaken` comes."""
    if partition_of_id(wanted.id, context.partitions) == context.partition:
        return _admitted(context, wanted)
    context.send(wanted)
    return False


def leave(context: ApplyContext, row: Invocation) -> None:
    """``row`` runs no more, or does not want to."""
    flow = row.flow
    if flow is None:
        return
    for use in flow.uses[: row.permits_held]:
        send(context, c.LeaveLimit(limit_id(use.name)))
    if row.status is Status.LIMITED:
        send(context, c.LeaveLimit(limit_id(flow.uses[row.permits_held].name), row.id))


def keep_common(context: ApplyContext, row: Invocation, held: int, flow: Flow) -> int:
    """Of the first ``held`` permits of ``row``, keep those with which ``flow`` begins too, and release the others.

    Return how many are kept. Keeping any more would break the order in which permits are acquired."""
    assert row.flow is not None
    uses, kept = row.flow.uses[:held], 0
    while kept < min(len(uses), len(flow.uses)) and uses[kept].name == flow.uses[kept].name:
        kept += 1
    for use in uses[kept:]:
        send(context, c.LeaveLimit(limit_id(use.name)))
    return kept


def keep_until_stopped(context: ApplyContext, row: Invocation, held: int) -> int:
    """Of the first ``held`` permits of ``row``, keep those before the first limit that the current rules set to 0, and
    release the others. Return how many are kept.

    The last permit has just been granted, so it is not checked. The others may be as old as the wait for it."""
    assert row.flow is not None
    uses = row.flow.uses[:held]
    for kept, use in enumerate(uses[:-1]):
        if _is_stopped(context, use.name):
            for released in uses[kept:]:
                send(context, c.LeaveLimit(limit_id(released.name)))
            return kept
    return held


def holds_stopped_limit(context: ApplyContext, row: Invocation) -> bool:
    """Return whether ``row``, or one of its steps, holds a permit of a limit that the current rules set to 0."""
    uses = () if row.flow is None else row.flow.uses[: row.permits_held]
    names = [use.name for use in uses] + [room.name for room in row.steps if not room.waits_since_ms]
    return any(_is_stopped(context, name) for name in names)


def _is_stopped(context: ApplyContext, name: str) -> bool:
    return context.limit_rules is not None and context.limit_rules.use(name).limit.at_once == 0


def leave_step(context: ApplyContext, who: bytes, room: StepPermit) -> None:
    send(context, c.LeaveLimit(limit_id(room.name), who if room.waits_since_ms else b"", room.step))


def send(context: ApplyContext, command: c.LeaveLimit | c.RetainPermit) -> None:
    """Deliver a command to its limit: immediately if this partition keeps the limit, and otherwise as a message."""
    if partition_of_id(command.id, context.partitions) != context.partition:
        context.send(command)
    elif isinstance(command, c.LeaveLimit):
        apply_leave(context, command)
    else:
        apply_retain(context, command)


def waits_for(row: Invocation, limit: bytes) -> bool:
    flow = row.flow
    return (
        row.status is Status.LIMITED
        and flow is not None
        and row.permits_held < len(flow.uses)
        and limit_id(flow.uses[row.permits_held].name) == limit
    )


# ------------------------------------------------------------ the limit


def apply_take(context: ApplyContext, command: c.TakeLimit) -> None:
    if len(command.id) == len(command.who) == INVOCATION_ID_BYTES and _admitted(context, command):
        context.send(c.LimitTaken(command.who, command.id, command.step))


def _admitted(context: ApplyContext, wanted: c.TakeLimit) -> bool:
    """True: it has room. Else it waits."""
    use = wanted.use
    if wanted.step and context.limit_rules is not None:
        record_step_declaration(context, wanted.id, use)
        use = replace(use, version=0)  # The rules decide whether the step's numbers count.
    state = _state(context, wanted.id, use)
    if _admits(context, state, wanted.counts):
        context.storage.put(t.LIMITS, b"", wanted.id, _with_one_more(context, state, wanted.counts))
        return True
    asked = context.storage.get(t.LIMIT_POSITIONS, wanted.id, _asker(wanted.who, wanted.step))
    if asked is None:  # else it left and came back
        state = _line_up(context, state, wanted)
    _keep(context, wanted.id, state)
    return False


def _state(context: ApplyContext, limit: bytes, use: Use) -> LimitState:
    return _current(context, limit, _heard(context.storage.get(t.LIMITS, b"", limit), use))


def _current(context: ApplyContext, limit: bytes, state: LimitState) -> LimitState:
    return with_current_rule(context.limit_rules, context.storage, limit, state)


def _heard(state: LimitState | None, use: Use) -> LimitState:
    """What the limit is when somebody comes with ``use``."""
    if state is None:
        return LimitState(use.name, use.declared, use.rule, use.version)
    if use.version > state.version:
        return replace(state, declared=use.declared, rule=use.rule, version=use.version)
    return state


def apply_leave(context: ApplyContext, command: c.LeaveLimit) -> None:
    state = context.storage.get(t.LIMITS, b"", command.id)
    if state is None:
        return
    if command.who:
        place = context.storage.get(t.LIMIT_POSITIONS, command.id, _asker(command.who, command.step))
        if place is None:
            return  # it has room by now, and will give it back
        waiter = context.storage.get(t.LIMIT_QUEUE, command.id, place)
        assert waiter is not None, "who has a place is in the queue"
        _take_out(context, command.id, place, waiter)
        state = replace(state, waiting=state.waiting - 1)
    else:
        state = replace(state, used=max(0, state.used - 1))
    _keep(context, command.id, state)


def apply_retain(context: ApplyContext, command: c.RetainPermit) -> None:
    state = context.storage.get(t.LIMITS, b"", command.id)
    if state is not None:  # It exists while the sender holds the permit that is copied.
        context.storage.put(t.LIMITS, b"", command.id, replace(state, used=state.used + 1))


def apply_change(context: ApplyContext, command: c.ChangeLimit) -> None:
    state = context.storage.get(t.LIMITS, b"", command.id)
    if state is None:
        return
    if context.limit_rules is not None:
        _keep(context, command.id, _current(context, command.id, state))
    elif command.version > state.version:
        declared = state.declared if command.declared is None else command.declared
        _keep(context, command.id, replace(state, declared=declared, rule=command.rule, version=command.version))


def woken(context: ApplyContext, limit: bytes) -> None:
    """Its timer fired."""
    state = context.storage.get(t.LIMITS, b"", limit)
    if state is not None:
        _keep(context, limit, replace(state, wake_ms=0))


def _keep(context: ApplyContext, limit: bytes, state: LimitState) -> None:
    """Store it, and have `serve` look at it if there is something to do."""
    if not (state.used or state.waiting or state.starts or state.wake_ms):
        context.storage.delete(t.LIMITS, b"", limit)
        return
    context.storage.put(t.LIMITS, b"", limit, state)
    if _has_room(state, state.limit) if state.waiting else not state.used:
        context.freed[limit] = None


def serve(context: ApplyContext) -> None:
    """Room that became free goes to those who are next: when all of an entry is applied, so that many who leave
    together cost one look into the queue, and it does not matter in which order they left."""
    freed, context.freed = context.freed, {}
    for limit in freed:
        state = context.storage.get(t.LIMITS, b"", limit)
        if state is not None:
            _serve(context, limit, _current(context, limit, state))


def _serve(context: ApplyContext, limit: bytes, state: LimitState) -> None:
    in_force = state.limit
    room = SERVED_AT_ONCE
    if in_force.at_once is not None:
        room = min(room, in_force.at_once - state.used)
    if room > 1 and rate.due_ms(state, in_force, context.now_ms):
        room = 1  # who goes on does not count for the rate, and comes first
    due_ms = served = 0
    rounds = list(state.rounds or _NO_ROUNDS)
    next_ones = context.storage.scan(t.LIMIT_QUEUE, limit, limit=room) if state.waiting and room > 0 else ()
    for place, waiter in list(next_ones):
        if waiter.counts and in_force.has_rate:
            due_ms = rate.due_ms(state, in_force, context.now_ms)
            if due_ms:
                break
            starts, paced_us = rate.started(state, in_force, context.now_ms)
            state = replace(state, starts=starts, paced_us=paced_us)
        served += 1
        rounds[place[0]] = int.from_bytes(place[1:9], "big")
        _take_out(context, limit, place, waiter)
        context.send(c.LimitTaken(waiter.id, limit, waiter.step))
    if served:
        state = replace(state, used=state.used + served, waiting=state.waiting - served, rounds=tuple(rounds))
        if state.waiting:
            context.actions.append(LimitServed(limit, served))
    if not state.used and not state.waiting:
        if not state.starts or state.starts[-1][0] <= context.now_ms:
            if state.wake_ms:
                context.drop_timer(state.wake_ms, t.timer(TimerKind.LIMIT, limit))
            context.storage.delete(t.LIMITS, b"", limit)
            return
        due_ms = state.starts[-1][0]  # then it can be forgotten
    elif not due_ms and state.waiting and _has_room(state, in_force):
        due_ms = max(context.now_ms, 1)  # others have their turn first
    if due_ms and (not state.wake_ms or due_ms < state.wake_ms):
        if state.wake_ms:
            context.drop_timer(state.wake_ms, t.timer(TimerKind.LIMIT, limit))
        context.set_timer(due_ms, t.timer(TimerKind.LIMIT, limit))
        state = replace(state, wake_ms=due_ms)
    context.storage.put(t.LIMITS, b"", limit, state)


def _asker(who: bytes, step: int) -> bytes:
    return who + step.to_bytes(8, "big") if 0 < step < 1 << 64 else who


def _has_room(state: LimitState, limit: Limit) -> bool:
    return limit.at_once is None or state.used < limit.at_once


def _admits(context: ApplyContext, state: LimitState, counts: bool = True) -> bool:
    """Whoever comes now."""
    if state.waiting:
        return False
    limit = state.limit
    return _has_room(state, limit) and not (counts and limit.rate and rate.due_ms(state, limit, context.now_ms))


def _with_one_more(context: ApplyContext, state: LimitState, counts: bool) -> LimitState:
    limit = state.limit
    if counts and limit.rate and limit.has_rate:
        starts, paced_us = rate.started(state, limit, context.now_ms)
        return replace(state, used=state.used + 1, starts=starts, paced_us=paced_us)
    return replace(state, used=state.used + 1)


def _line_up(context: ApplyContext, state: LimitState, wanted: c.TakeLimit) -> LimitState:
    limit = wanted.id
    priority = (
        wanted.priority
        if wanted.priority == PRIORITY_RESUMED
        else min(max(wanted.priority, PRIORITY_FIRST), PRIORITY_LAST)
    )
    key = bytes((priority,)) + blake2b(wanted.key.encode(), digest_size=16).digest()
    turns = context.storage.get(t.LIMIT_FAIR_SHARES, limit, key)
    served = (state.rounds or _NO_ROUNDS)[priority]
    round_ = max(served, turns.last if turns is not None else 0) + 1
    context.storage.put(t.LIMIT_FAIR_SHARES, limit, key, FairShare(1 if turns is None else turns.waiting + 1, round_))
    number = state.last + 1
    place = bytes((priority,)) + round_.to_bytes(8, "big") + number.to_bytes(8, "big")
    context.storage.put(
        t.LIMIT_QUEUE, limit, place, Waiter(wanted.who, context.now_ms, key, wanted.counts, wanted.step)
    )
    context.storage.put(t.LIMIT_POSITIONS, limit, _asker(wanted.who, wanted.step), place)
    return replace(state, waiting=state.waiting + 1, last=number)


def _take_out(context: ApplyContext, limit: bytes, place: bytes, waiter: Waiter) -> None:
    """Whoever waited there does no more."""
    turns = context.storage.get(t.LIMIT_FAIR_SHARES, limit, waiter.key)
    assert turns is not None, "who waits has a turn"
    if turns.waiting == 1:
        context.storage.delete(t.LIMIT_FAIR_SHARES, limit, waiter.key)
    else:
        context.storage.put(t.LIMIT_FAIR_SHARES, limit, waiter.key, replace(turns, waiting=turns.waiting - 1))
    context.storage.delete(t.LIMIT_QUEUE, limit, place)
    context.storage.delete(t.LIMIT_POSITIONS, limit, _asker(waiter.id, waiter.step))
