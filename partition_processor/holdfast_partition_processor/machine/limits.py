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

from holdfast_partition_processor.machine import pace
from holdfast_partition_processor.machine.limit_rules import record_step_declaration, with_current_rule
from holdfast_partition_processor.machine.turn import Turn
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.action import LimitServed
from holdfast_partition_processor.model.flow import (
    BEGUN,
    PRIORITY_FIRST,
    PRIORITY_LAST,
    Flow,
    Limit,
    LimitState,
    StepRoom,
    Turns,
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


def take(turn: Turn, row: Invocation, room: int, *, counts: bool = True) -> int:
    """``row`` has room under so many of its limits: take the others, in order. Returns how many it has now; if that is
    not all, it waits for the next. ``counts``: for the rate; what was suspended only goes on."""
    flow = row.flow
    assert flow is not None
    # Attempts that found the app down don't count, or an outage would put a whole backlog ahead of all priorities.
    has_started = row.has_reached_app if turn.format >= 3 else row.has_begun
    priority = BEGUN if has_started else flow.priority
    for use in flow.uses[room:]:
        if not ask(turn, c.TakeLimit(limit_id(use.name), row.id, use, priority, flow.key, counts)):
            return room
        room += 1
    return room


def ask(turn: Turn, wanted: c.TakeLimit) -> bool:
    """False: it has to wait until `LimitTaken` comes."""
    if partition_of_id(wanted.id, turn.partitions) == turn.partition:
        return _admitted(turn, wanted)
    turn.send(wanted)
    return False


def leave(turn: Turn, row: Invocation) -> None:
    """``row`` runs no more, or does not want to."""
    flow = row.flow
    if flow is None:
        return
    for use in flow.uses[: row.room]:
        send(turn, c.LeaveLimit(limit_id(use.name)))
    if row.status is Status.LIMITED:
        send(turn, c.LeaveLimit(limit_id(flow.uses[row.room].name), row.id))


def keep_common(turn: Turn, row: Invocation, held: int, flow: Flow) -> int:
    """Of the first ``held`` permits of ``row``, keep those with which ``flow`` begins too, and release the others.

    Return how many are kept. Keeping any more would break the order in which permits are acquired."""
    assert row.flow is not None
    uses, kept = row.flow.uses[:held], 0
    while kept < min(len(uses), len(flow.uses)) and uses[kept].name == flow.uses[kept].name:
        kept += 1
    for use in uses[kept:]:
        send(turn, c.LeaveLimit(limit_id(use.name)))
    return kept


def keep_until_stopped(turn: Turn, row: Invocation, held: int) -> int:
    """Of the first ``held`` permits of ``row``, keep those before the first limit that the current rules set to 0, and
    release the others. Return how many are kept.

    The last permit has just been granted, so it is not checked. The others may be as old as the wait for it."""
    assert row.flow is not None
    uses = row.flow.uses[:held]
    for kept, use in enumerate(uses[:-1]):
        if _is_stopped(turn, use.name):
            for released in uses[kept:]:
                send(turn, c.LeaveLimit(limit_id(released.name)))
            return kept
    return held


def holds_stopped_limit(turn: Turn, row: Invocation) -> bool:
    """Return whether ``row``, or one of its steps, holds a permit of a limit that the current rules set to 0."""
    uses = () if row.flow is None else row.flow.uses[: row.room]
    names = [use.name for use in uses] + [room.name for room in row.steps if not room.waits_since_ms]
    return any(_is_stopped(turn, name) for name in names)


def _is_stopped(turn: Turn, name: str) -> bool:
    return turn.limit_rules is not None and turn.limit_rules.use(name).limit.at_once == 0


def leave_step(turn: Turn, who: bytes, room: StepRoom) -> None:
    send(turn, c.LeaveLimit(limit_id(room.name), who if room.waits_since_ms else b"", room.step))


def send(turn: Turn, command: c.LeaveLimit | c.RetainPermit) -> None:
    """Deliver a command to its limit: immediately if this partition keeps the limit, and otherwise as a message."""
    if partition_of_id(command.id, turn.partitions) != turn.partition:
        turn.send(command)
    elif isinstance(command, c.LeaveLimit):
        apply_leave(turn, command)
    else:
        apply_retain(turn, command)


def waits_for(row: Invocation, limit: bytes) -> bool:
    flow = row.flow
    return (
        row.status is Status.LIMITED
        and flow is not None
        and row.room < len(flow.uses)
        and limit_id(flow.uses[row.room].name) == limit
    )


# ------------------------------------------------------------ the limit


def apply_take(turn: Turn, command: c.TakeLimit) -> None:
    if len(command.id) == len(command.who) == INVOCATION_ID_BYTES and _admitted(turn, command):
        turn.send(c.LimitTaken(command.who, command.id, command.step))


def _admitted(turn: Turn, wanted: c.TakeLimit) -> bool:
    """True: it has room. Else it waits."""
    use = wanted.use
    if wanted.step and turn.limit_rules is not None:
        record_step_declaration(turn, wanted.id, use)
        use = replace(use, version=0)  # The rules decide whether the step's numbers count.
    state = _state(turn, wanted.id, use)
    if _admits(turn, state, wanted.counts):
        turn.storage.put(t.LIMITS, b"", wanted.id, _with_one_more(turn, state, wanted.counts))
        return True
    asked = turn.storage.get(t.LIMIT_PLACES, wanted.id, _asker(wanted.who, wanted.step))
    if asked is None:  # else it left and came back
        state = _line_up(turn, state, wanted)
    _keep(turn, wanted.id, state)
    return False


def _state(turn: Turn, limit: bytes, use: Use) -> LimitState:
    return _current(turn, limit, _heard(turn.storage.get(t.LIMITS, b"", limit), use))


def _current(turn: Turn, limit: bytes, state: LimitState) -> LimitState:
    return with_current_rule(turn.limit_rules, turn.storage, limit, state)


def _heard(state: LimitState | None, use: Use) -> LimitState:
    """What the limit is when somebody comes with ``use``."""
    if state is None:
        return LimitState(use.name, use.declared, use.rule, use.version)
    if use.version > state.version:
        return replace(state, declared=use.declared, rule=use.rule, version=use.version)
    return state


def apply_leave(turn: Turn, command: c.LeaveLimit) -> None:
    state = turn.storage.get(t.LIMITS, b"", command.id)
    if state is None:
        return
    if command.who:
        place = turn.storage.get(t.LIMIT_PLACES, command.id, _asker(command.who, command.step))
        if place is None:
            return  # it has room by now, and will give it back
        waiter = turn.storage.get(t.LIMIT_QUEUE, command.id, place)
        assert waiter is not None, "who has a place is in the queue"
        _take_out(turn, command.id, place, waiter)
        state = replace(state, waiting=state.waiting - 1)
    else:
        state = replace(state, used=max(0, state.used - 1))
    _keep(turn, command.id, state)


def apply_retain(turn: Turn, command: c.RetainPermit) -> None:
    state = turn.storage.get(t.LIMITS, b"", command.id)
    if state is not None:  # It exists while the sender holds the permit that is copied.
        turn.storage.put(t.LIMITS, b"", command.id, replace(state, used=state.used + 1))


def apply_change(turn: Turn, command: c.ChangeLimit) -> None:
    state = turn.storage.get(t.LIMITS, b"", command.id)
    if state is None:
        return
    if turn.limit_rules is not None:
        _keep(turn, command.id, _current(turn, command.id, state))
    elif command.version > state.version:
        declared = state.declared if command.declared is None else command.declared
        _keep(turn, command.id, replace(state, declared=declared, rule=command.rule, version=command.version))


def woken(turn: Turn, limit: bytes) -> None:
    """Its timer fired."""
    state = turn.storage.get(t.LIMITS, b"", limit)
    if state is not None:
        _keep(turn, limit, replace(state, wake_ms=0))


def _keep(turn: Turn, limit: bytes, state: LimitState) -> None:
    """Store it, and have `serve` look at it if there is something to do."""
    if not (state.used or state.waiting or state.starts or state.wake_ms):
        turn.storage.delete(t.LIMITS, b"", limit)
        return
    turn.storage.put(t.LIMITS, b"", limit, state)
    if _has_room(state, state.limit) if state.waiting else not state.used:
        turn.freed[limit] = None


def serve(turn: Turn) -> None:
    """Room that became free goes to those who are next: when all of an entry is applied, so that many who leave
    together cost one look into the queue, and it does not matter in which order they left."""
    freed, turn.freed = turn.freed, {}
    for limit in freed:
        state = turn.storage.get(t.LIMITS, b"", limit)
        if state is not None:
            _serve(turn, limit, _current(turn, limit, state))


def _serve(turn: Turn, limit: bytes, state: LimitState) -> None:
    in_force = state.limit
    room = SERVED_AT_ONCE
    if in_force.at_once is not None:
        room = min(room, in_force.at_once - state.used)
    if room > 1 and pace.due_ms(state, in_force, turn.now_ms):
        room = 1  # who goes on does not count for the rate, and comes first
    due_ms = served = 0
    rounds = list(state.rounds or _NO_ROUNDS)
    next_ones = turn.storage.scan(t.LIMIT_QUEUE, limit, limit=room) if state.waiting and room > 0 else ()
    for place, waiter in list(next_ones):
        if waiter.counts and in_force.has_rate:
            due_ms = pace.due_ms(state, in_force, turn.now_ms)
            if due_ms:
                break
            starts, paced_us = pace.started(state, in_force, turn.now_ms)
            state = replace(state, starts=starts, paced_us=paced_us)
        served += 1
        rounds[place[0]] = int.from_bytes(place[1:9], "big")
        _take_out(turn, limit, place, waiter)
        turn.send(c.LimitTaken(waiter.id, limit, waiter.step))
    if served:
        state = replace(state, used=state.used + served, waiting=state.waiting - served, rounds=tuple(rounds))
        if state.waiting:
            turn.actions.append(LimitServed(limit, served))
    if not state.used and not state.waiting:
        if not state.starts or state.starts[-1][0] <= turn.now_ms:
            if state.wake_ms:
                turn.drop_timer(state.wake_ms, t.timer(TimerKind.LIMIT, limit))
            turn.storage.delete(t.LIMITS, b"", limit)
            return
        due_ms = state.starts[-1][0]  # then it can be forgotten
    elif not due_ms and state.waiting and _has_room(state, in_force):
        due_ms = max(turn.now_ms, 1)  # others have their turn first
    if due_ms and (not state.wake_ms or due_ms < state.wake_ms):
        if state.wake_ms:
            turn.drop_timer(state.wake_ms, t.timer(TimerKind.LIMIT, limit))
        turn.set_timer(due_ms, t.timer(TimerKind.LIMIT, limit))
        state = replace(state, wake_ms=due_ms)
    turn.storage.put(t.LIMITS, b"", limit, state)


def _asker(who: bytes, step: int) -> bytes:
    return who + step.to_bytes(8, "big") if 0 < step < 1 << 64 else who


def _has_room(state: LimitState, limit: Limit) -> bool:
    return limit.at_once is None or state.used < limit.at_once


def _admits(turn: Turn, state: LimitState, counts: bool = True) -> bool:
    """Whoever comes now."""
    if state.waiting:
        return False
    limit = state.limit
    return _has_room(state, limit) and not (counts and limit.rate and pace.due_ms(state, limit, turn.now_ms))


def _with_one_more(turn: Turn, state: LimitState, counts: bool) -> LimitState:
    limit = state.limit
    if counts and limit.rate and limit.has_rate:
        starts, paced_us = pace.started(state, limit, turn.now_ms)
        return replace(state, used=state.used + 1, starts=starts, paced_us=paced_us)
    return replace(state, used=state.used + 1)


def _line_up(turn: Turn, state: LimitState, wanted: c.TakeLimit) -> LimitState:
    limit = wanted.id
    priority = wanted.priority if wanted.priority == BEGUN else min(max(wanted.priority, PRIORITY_FIRST), PRIORITY_LAST)
    key = bytes((priority,)) + blake2b(wanted.key.encode(), digest_size=16).digest()
    turns = turn.storage.get(t.LIMIT_TURNS, limit, key)
    served = (state.rounds or _NO_ROUNDS)[priority]
    round_ = max(served, turns.last if turns is not None else 0) + 1
    turn.storage.put(t.LIMIT_TURNS, limit, key, Turns(1 if turns is None else turns.waiting + 1, round_))
    number = state.last + 1
    place = bytes((priority,)) + round_.to_bytes(8, "big") + number.to_bytes(8, "big")
    turn.storage.put(t.LIMIT_QUEUE, limit, place, Waiter(wanted.who, turn.now_ms, key, wanted.counts, wanted.step))
    turn.storage.put(t.LIMIT_PLACES, limit, _asker(wanted.who, wanted.step), place)
    return replace(state, waiting=state.waiting + 1, last=number)


def _take_out(turn: Turn, limit: bytes, place: bytes, waiter: Waiter) -> None:
    """Whoever waited there does no more."""
    turns = turn.storage.get(t.LIMIT_TURNS, limit, waiter.key)
    assert turns is not None, "who waits has a turn"
    if turns.waiting == 1:
        turn.storage.delete(t.LIMIT_TURNS, limit, waiter.key)
    else:
        turn.storage.put(t.LIMIT_TURNS, limit, waiter.key, replace(turns, waiting=turns.waiting - 1))
    turn.storage.delete(t.LIMIT_QUEUE, limit, place)
    turn.storage.delete(t.LIMIT_PLACES, limit, _asker(waiter.id, waiter.step))
