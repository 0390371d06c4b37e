"""Steps that run under a limit of their own: each has room there while it runs, and only as long as its attempt lasts.

::

    app                           partition of the invocation     partition of the limit
    StepLimit(step, limit) ─────▶ it waits ── TakeLimit ────────▶ room? else LIMIT_QUEUE
    the step begins ◀──────────── it has room ◀── LimitTaken ──── used + 1
    its outcome ────────────────▶ ─────────────── LeaveLimit ───▶ used - 1, and room for the next

When the attempt is over, however it ends, `InvocationUpdate.save` gives back what
its steps have. The next attempt asks again.
"""

from __future__ import annotations

from msgspec.structs import replace

from holdfast_partition_processor.machine.context import ApplyContext
from holdfast_partition_processor.machine.invocation.update import InvocationUpdate, load
from holdfast_partition_processor.machine.limits import permits as permits
from holdfast_partition_processor.machine.limits import retained_permits
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model.action import LimitWaited, StepAdmitted
from holdfast_partition_processor.model.flow import PRIORITY_RESUMED, Flow, StepPermit, Use
from holdfast_partition_processor.model.frame_body import InvalidFrame
from holdfast_partition_processor.model.ids import limit_id
from holdfast_proto import endpoint_pb2 as ep

AT_ONCE_MAX = 1_000
"""Of one attempt. They stand in the invocation's row. Our SDK asks for fewer, and for more when some have ended."""
_STEPS = "\0steps "
"""Prefix of the fairness keys of steps. Steps take turns with queued calls, rather than wait behind their backlog."""


def ask(context: ApplyContext, update: InvocationUpdate, message: ep.StepLimit, flow: Flow | None) -> None:
    """``flow`` has the one limit that is meant, as it is in force; None: nothing limits it. Raises InvalidFrame."""
    number = message.step
    if message.thread_runs and context.format >= 3:
        retained_permits.retain(context, update, number)
    if not message.limit:
        leave(context, update, number)
        return
    use = flow.uses[0] if flow is not None and flow.uses else None
    asked = _of(update, number)
    if asked is not None and (use is None or asked.name != use.name):
        leave(context, update, number)
        asked = None
    if use is not None and context.format >= 3:
        _give_up_permit_without_numbers(context, update, use)
    own = update.row.flow
    if asked is None and use is not None and not (own is not None and any(each.name == use.name for each in own.uses)):
        if len(update.steps) >= AT_ONCE_MAX:
            raise InvalidFrame(f"StepLimit: {AT_ONCE_MAX} steps of this attempt have room or wait for it already")
        wanted = c.TakeLimit(limit_id(use.name), update.id, use, *_queue_position(context, own or Flow()), step=number)
        asked = StepPermit(number, use.name, 0 if permits.ask(context, wanted) else max(context.now_ms, 1))
        update.steps = (*update.steps, asked)
    if asked is None or not asked.waits_since_ms:
        context.actions.append(StepAdmitted(update.id, update.row.attempt, number))


def _give_up_permit_without_numbers(context: ApplyContext, update: InvocationUpdate, use: Use) -> None:
    """A step needs no permit of a limit that its handler holds, unless only the step knows the limit's numbers.

    The handler was then admitted without a check, so it releases its permit and the step queues for one."""
    flow = update.row.flow
    if flow is None or use.declared.is_none:
        return
    kept = tuple(each for each in flow.uses if each.name != use.name or not each.limit.is_none)
    if len(kept) < len(flow.uses):
        update.row = replace(update.row, flow=replace(flow, uses=kept), permits_held=len(kept))
        permits.send(context, c.LeaveLimit(limit_id(use.name)))


def _queue_position(context: ApplyContext, flow: Flow) -> tuple[int, str]:
    """Return the priority and the fairness key with which a step of this invocation queues."""
    if context.format < 3:
        return PRIORITY_RESUMED, flow.key
    return flow.priority, _STEPS + flow.key


def leave(context: ApplyContext, update: InvocationUpdate, number: int) -> None:
    """The step has ended, or will be tried again later."""
    room = _of(update, number)
    if room is not None:
        update.steps = tuple([each for each in update.steps if each is not room])
        permits.leave_step(context, update.id, room)


def apply_taken(context: ApplyContext, command: c.LimitTaken) -> None:
    update = load(context, command.id)
    room = None if update is None else _of(update, command.step)
    if update is None or room is None or not room.waits_since_ms or limit_id(room.name) != command.limit:
        context.send(c.LeaveLimit(command.limit))
        return
    has_room = replace(room, waits_since_ms=0)
    update.steps = tuple([has_room if each is room else each for each in update.steps])
    update.save(context, update.row.status)
    context.actions.append(LimitWaited(update.row.target.service, context.now_ms - room.waits_since_ms))
    context.actions.append(StepAdmitted(update.id, update.row.attempt, command.step))


def _of(update: InvocationUpdate, number: int) -> StepPermit | None:
    return next((room for room in update.steps if room.step == number), None)
