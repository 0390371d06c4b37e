"""Permits for steps with a limit of their own. A step holds its permit while it runs.

::

    app                           partition of the invocation     partition of the limit
    StepLimit(step, limit) ─────▶ waiting ── TakeLimit ─────────▶ a free permit? Otherwise LIMIT_QUEUE
    the step starts ◀──────────── granted ◀── LimitTaken ──────── used + 1
    the step's result ──────────▶ ─────────────── LeaveLimit ───▶ used - 1, and the next waiter is served

When the attempt ends, `InvocationUpdate.save` releases the permits of its steps, unless they are detached. The next
attempt requests them again, and those requests keep their age.

A step with a weight counts as that much against the limit's rate, and sends a StepSettlement before its permit is
released. Without one, as after a crash, the weight stays counted.

A step may still wait in its app, for a slot or a thread. If it then has an old grant of a rate, it asks for a new time,
and keeps its permit and its thread until then. Releasing only the permit could deadlock, and releasing both could
starve it. See `reservations` for the same rule for invocations.
"""

from __future__ import annotations

from msgspec.structs import replace

from holdfast_partition_processor.catalog.limit_names import stored_name
from holdfast_partition_processor.machine.context import ApplyContext
from holdfast_partition_processor.machine.invocation import failed_steps
from holdfast_partition_processor.machine.invocation.update import InvocationUpdate, load
from holdfast_partition_processor.machine.journal import last_words
from holdfast_partition_processor.machine.limits import permits, reservations, retained_permits
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model.action import LimitWaited, StepAdmitted
from holdfast_partition_processor.model.cluster.release import (
    RESERVED_STARTS_FORMAT,
    RETAINED_PERMITS_FORMAT,
    STEP_QUEUEING_FORMAT,
)
from holdfast_partition_processor.model.frame_body import InvalidFrame
from holdfast_partition_processor.model.ids import limit_id
from holdfast_partition_processor.model.invocation import Status
from holdfast_partition_processor.model.limits.flow import (
    GRANT_VALID_MS,
    NAME_CHARACTERS_MAX,
    PAUSE_MS_MAX,
    PRIORITY_RESUMED,
    RATE_MAX,
    Flow,
    Grant,
    StepPermit,
    Use,
)
from holdfast_partition_processor.model.tables import LastWord
from holdfast_proto import endpoint_pb2 as ep
from holdfast_proto.names.namespaces import qualify

STEP_PERMITS_MAX = 1_000
"""Maximum number of step permits that one attempt holds or awaits; they are in its row. Our SDK stays below it."""
_STEPS = "\0steps "
"""Prefix of the fairness keys of steps, so that steps alternate with queued calls instead of following them."""


def apply_step_limit(context: ApplyContext, update: InvocationUpdate, message: ep.StepLimit, flow: Flow | None) -> None:
    """Apply a StepLimit frame: request or release a step's permit. Raise InvalidFrame if there are too many.

    ``flow`` holds the step's one limit with its current numbers, or is None if the step is unlimited.
    """
    number = message.step
    if message.thread_runs and context.format >= RETAINED_PERMITS_FORMAT:
        retained_permits.retain(context, update, number)
    if (message.renews or message.unused) and context.format >= RESERVED_STARTS_FORMAT:
        _return_start(context, update, number, renews=message.renews)
        if message.renews:
            return
    if not message.limit:
        release(context, update, number)
        return
    use = flow.uses[0] if flow is not None and flow.uses else None
    existing = _permit_of(update, number)
    weight = min(message.weight, RATE_MAX) if message.HasField("weight") else None
    # A permit that is retained from a lost attempt covers the weight of that execution only.
    is_spent = weight is not None and existing is not None and not (existing.waits_since_ms or message.adopted)
    if existing is not None and (use is None or existing.name != use.name or is_spent):
        release(context, update, number)
        existing = None
    if use is not None and context.format >= STEP_QUEUEING_FORMAT:
        _give_up_permit_without_numbers(context, update, use)
    own = update.row.flow
    granted_ms = context.now_ms if existing is None else 0  # A permit of a lost attempt may have any age.
    if (
        existing is None
        and use is not None
        and not (own is not None and (use.name in own.held or any(each.name == use.name for each in own.uses)))
    ):
        if len(update.steps) >= STEP_PERMITS_MAX:
            raise InvalidFrame(f"StepLimit: {STEP_PERMITS_MAX} steps of this attempt have room or wait for it already")
        position = queue_position(context, own or Flow())
        since_ms = update.row.due_since_ms if _asks_again(context, update, number) else 0
        request = c.TakeLimit(
            limit_id(use.name), update.id, use, *position, step=number, weight=weight, since_ms=since_ms
        )
        if permits.acquire(context, request):
            grant = permits.grant_for(context, request)
            slot_ms = permits.granted_slot(context, request) if grant is None else grant.slot_ms
            existing = StepPermit(number, use.name, waits_since_ms=0, weight=weight, slot_ms=slot_ms)
        else:
            existing = StepPermit(number, use.name, max(context.now_ms, 1), weight)
        update.steps = (*update.steps, existing)
    if existing is not None and existing.waits_since_ms:
        last_words.note(context, update, number, LastWord.LOST if message.adopted else LastWord.WAITING)
    else:
        if update.row.has_step_records:
            last_words.note(context, update, number, LastWord.NONE)
        context.actions.append(
            StepAdmitted(update.id, update.row.attempt, number, _valid_ms(context, existing, granted_ms))
        )


def _asks_again(context: ApplyContext, update: InvocationUpdate, number: int) -> bool:
    """Return whether a replay makes the request, for a step that was recorded earlier and has not failed."""
    row = update.row
    is_replayed = update.commands == row.commands and not row.steps and context.format >= RESERVED_STARTS_FORMAT
    return is_replayed and failed_steps.read(context.storage, row, number) is None


def _valid_ms(context: ApplyContext, permit: StepPermit | None, granted_ms: int) -> int:
    if permit is None or not permit.slot_ms or context.format < RESERVED_STARTS_FORMAT:
        return 0
    return min(max(granted_ms + GRANT_VALID_MS - context.now_ms, -1), GRANT_VALID_MS) or -1


def _return_start(context: ApplyContext, update: InvocationUpdate, number: int, *, renews: bool) -> None:
    """Refund the start of a step that has not begun. With ``renews``, ask for another."""
    permit = _permit_of(update, number)
    if permit is not None and permit.slot_ms:
        requester = update.id if renews else b""
        context.send(c.ReturnGrant(limit_id(permit.name), permit.slot_ms, requester, step=number, weight=permit.weight))
        update.steps = tuple([replace(each, slot_ms=0) if each is permit else each for each in update.steps])
    elif renews:
        context.actions.append(StepAdmitted(update.id, update.row.attempt, number))


def apply_step_grant_renewed(context: ApplyContext, command: c.GrantRenewed) -> None:
    """Tell a step its new time. Refund that start if the step no longer waits for it."""
    update = load(context, command.id)
    permit = None if update is None else _permit_of(update, command.step)
    if update is None or permit is None or permit.waits_since_ms or permit.slot_ms:
        reservations.return_grant(context, Grant(command.limit, slot_ms=command.slot_ms), command.weight)
        return
    update.steps = tuple([replace(each, slot_ms=command.slot_ms) if each is permit else each for each in update.steps])
    update.save(context, update.row.status)
    context.actions.append(StepAdmitted(update.id, update.row.attempt, command.step, delay_ms=max(command.delay_ms, 0)))


def _give_up_permit_without_numbers(context: ApplyContext, update: InvocationUpdate, use: Use) -> None:
    """Release the handler's permit of a limit whose numbers only its step knows.

    A step normally needs no permit of a limit that its handler holds. But here the handler was admitted without a
    check, so it releases its permit and the step queues for one.
    """
    flow = update.row.flow
    if flow is None or use.declared.is_none:
        return
    kept = tuple(each for each in flow.uses if each.name != use.name or not each.limit.is_none)
    if len(kept) < len(flow.uses):
        update.row = replace(update.row, flow=replace(flow, uses=kept), permits_held=len(kept))
        permits.send(context, c.LeaveLimit(limit_id(use.name)))


def queue_position(context: ApplyContext, flow: Flow) -> tuple[int, str]:
    """Return the priority and the fairness key with which a step of this invocation queues."""
    if context.format < STEP_QUEUEING_FORMAT:
        return PRIORITY_RESUMED, flow.key
    return flow.priority, _STEPS + flow.key


def release(context: ApplyContext, update: InvocationUpdate, number: int) -> None:
    """Release the permit of a step that has ended or waits for a retry."""
    permit = _permit_of(update, number)
    if permit is not None:
        update.steps = tuple([each for each in update.steps if each is not permit])
        permits.leave_step(context, update.id, permit)


def settle(context: ApplyContext, update: InvocationUpdate, message: ep.StepSettlement) -> None:
    """Pass the weight that a step has used, and the pause that it requests, on to its limit.

    The permit remembers the new weight, so an attempt that adopts the step may repeat the settlement.
    """
    permit, change, slot_ms = _permit_of(update, message.step), 0, 0
    name = qualify(update.row.target.namespace, message.limit[:NAME_CHARACTERS_MAX])
    if permit is None or permit.name != name:  # Otherwise the name is short, or the permit is of an earlier format.
        name = qualify(update.row.target.namespace, stored_name(message.limit, context.format))
    if message.HasField("weight"):
        weight = min(message.weight, RATE_MAX)
        if permit is None or permit.weight is None or permit.waits_since_ms or permit.name != name:
            change = max(0, weight - message.reserved)  # The permit was lost with an attempt, and so was its slot.
        else:
            change, slot_ms = weight - permit.weight, permit.slot_ms
            update.steps = tuple([replace(each, weight=weight) if each is permit else each for each in update.steps])
    if change or message.pause_ms:
        pause_ms = min(message.pause_ms, PAUSE_MS_MAX)
        permits.send(context, c.SettleLimit(limit_id(name), change, slot_ms, pause_ms))


def apply_step_limit_taken(context: ApplyContext, command: c.LimitTaken) -> None:
    """Let a waiting step start with its granted permit. Release the permit if the step no longer waits for it."""
    update = load(context, command.id)
    permit = None if update is None else _permit_of(update, command.step)
    if update is None or permit is None or not permit.waits_since_ms or limit_id(permit.name) != command.limit:
        _return_unused(context, command)
        return
    if update.row.status is Status.BACKING_OFF and context.format >= RESERVED_STARTS_FORMAT:
        # The attempt was lost, so no app can use the permit now. The next attempt asks again.
        update.steps = tuple([each for each in update.steps if each is not permit])
        update.save(context, Status.BACKING_OFF)
        _return_unused(context, command)
        return
    grant = command.grant or Grant(command.limit, context.now_ms, command.slot_ms)
    granted = replace(permit, waits_since_ms=0, slot_ms=grant.slot_ms)
    update.steps = tuple([granted if each is permit else each for each in update.steps])
    last_words.note(context, update, command.step, LastWord.NONE)
    update.save(context, update.row.status)
    context.actions.append(LimitWaited(update.row.target.service, context.now_ms - permit.waits_since_ms))
    context.actions.append(
        StepAdmitted(update.id, update.row.attempt, command.step, _valid_ms(context, granted, grant.at_ms))
    )


def _return_unused(context: ApplyContext, taken: c.LimitTaken) -> None:
    if taken.grant is not None:
        reservations.return_grant(context, taken.grant, taken.weight)
    elif taken.weight:
        context.send(c.SettleLimit(taken.limit, -min(max(taken.weight, 0), RATE_MAX), taken.slot_ms))
    context.send(c.LeaveLimit(taken.limit))


def _permit_of(update: InvocationUpdate, number: int) -> StepPermit | None:
    return next((permit for permit in update.steps if permit.step == number), None)
