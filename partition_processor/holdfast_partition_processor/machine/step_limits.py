"""Steps that run under a limit of their own: each has room there while it runs, and only as long as its attempt lasts.

::

    app                           partition of the invocation     partition of the limit
    StepLimit(step, limit) ─────▶ it waits ── TakeLimit ────────▶ room? else LIMIT_QUEUE
    the step begins ◀──────────── it has room ◀── LimitTaken ──── used + 1
    its outcome ────────────────▶ ─────────────── LeaveLimit ───▶ used - 1, and room for the next

When the attempt is over, however it ends, `Live.save` gives back what its steps have. The next attempt asks again.
"""

from __future__ import annotations

from msgspec.structs import replace

from holdfast_partition_processor.machine import limits, retained_permits
from holdfast_partition_processor.machine.live import Live, load
from holdfast_partition_processor.machine.turn import Turn
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model.action import LimitWaited, StepAdmitted
from holdfast_partition_processor.model.flow import BEGUN, Flow, StepRoom, Use
from holdfast_partition_processor.model.frame_body import InvalidFrame
from holdfast_partition_processor.model.ids import limit_id
from holdfast_proto import endpoint_pb2 as ep

AT_ONCE_MAX = 1_000
"""Of one attempt. They stand in the invocation's row. Our SDK asks for fewer, and for more when some have ended."""
_STEPS = "\0steps "
"""Prefix of the fairness keys of steps. Steps take turns with queued calls, rather than wait behind their backlog."""


def ask(turn: Turn, live: Live, message: ep.StepLimit, flow: Flow | None) -> None:
    """``flow`` has the one limit that is meant, as it is in force; None: nothing limits it. Raises InvalidFrame."""
    number = message.step
    if message.thread_runs and turn.format >= 3:
        retained_permits.retain(turn, live, number)
    if not message.limit:
        leave(turn, live, number)
        return
    use = flow.uses[0] if flow is not None and flow.uses else None
    asked = _of(live, number)
    if asked is not None and (use is None or asked.name != use.name):
        leave(turn, live, number)
        asked = None
    if use is not None and turn.format >= 3:
        _give_up_permit_without_numbers(turn, live, use)
    own = live.row.flow
    if asked is None and use is not None and not (own is not None and any(each.name == use.name for each in own.uses)):
        if len(live.steps) >= AT_ONCE_MAX:
            raise InvalidFrame(f"StepLimit: {AT_ONCE_MAX} steps of this attempt have room or wait for it already")
        wanted = c.TakeLimit(limit_id(use.name), live.id, use, *_queue_position(turn, own or Flow()), step=number)
        asked = StepRoom(number, use.name, 0 if limits.ask(turn, wanted) else max(turn.now_ms, 1))
        live.steps = (*live.steps, asked)
    if asked is None or not asked.waits_since_ms:
        turn.actions.append(StepAdmitted(live.id, live.row.attempt, number))


def _give_up_permit_without_numbers(turn: Turn, live: Live, use: Use) -> None:
    """A step needs no permit of a limit that its handler holds, unless only the step knows the limit's numbers.

    The handler was then admitted without a check, so it releases its permit and the step queues for one."""
    flow = live.row.flow
    if flow is None or use.declared.is_none:
        return
    kept = tuple(each for each in flow.uses if each.name != use.name or not each.limit.is_none)
    if len(kept) < len(flow.uses):
        live.row = replace(live.row, flow=replace(flow, uses=kept), room=len(kept))
        limits.send(turn, c.LeaveLimit(limit_id(use.name)))


def _queue_position(turn: Turn, flow: Flow) -> tuple[int, str]:
    """Return the priority and the fairness key with which a step of this invocation queues."""
    if turn.format < 3:
        return BEGUN, flow.key
    return flow.priority, _STEPS + flow.key


def leave(turn: Turn, live: Live, number: int) -> None:
    """The step has ended, or will be tried again later."""
    room = _of(live, number)
    if room is not None:
        live.steps = tuple([each for each in live.steps if each is not room])
        limits.leave_step(turn, live.id, room)


def apply_taken(turn: Turn, command: c.LimitTaken) -> None:
    live = load(turn, command.id)
    room = None if live is None else _of(live, command.step)
    if live is None or room is None or not room.waits_since_ms or limit_id(room.name) != command.limit:
        turn.send(c.LeaveLimit(command.limit))
        return
    has_room = replace(room, waits_since_ms=0)
    live.steps = tuple([has_room if each is room else each for each in live.steps])
    live.save(turn, live.row.status)
    turn.actions.append(LimitWaited(live.row.target.service, turn.now_ms - room.waits_since_ms))
    turn.actions.append(StepAdmitted(live.id, live.row.attempt, command.step))


def _of(live: Live, number: int) -> StepRoom | None:
    return next((room for room in live.steps if room.step == number), None)
