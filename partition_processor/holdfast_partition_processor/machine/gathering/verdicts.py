"""Carries out what a gathering has decided about one of its members."""

from __future__ import annotations

from typing import assert_never

from msgspec.structs import replace

from holdfast_partition_processor.machine.context import ApplyContext
from holdfast_partition_processor.machine.gathering import members
from holdfast_partition_processor.machine.invocation import lifecycle, signals
from holdfast_partition_processor.machine.invocation.update import InvocationUpdate, load
from holdfast_partition_processor.model.command import GatheringVerdict
from holdfast_partition_processor.model.features.ending import Ending
from holdfast_partition_processor.model.invocation import Status
from holdfast_partition_processor.model.limits.gathering import MemberPhase, Membership, Verdict


def apply_verdict(context: ApplyContext, command: GatheringVerdict) -> None:
    """Ignore the verdict if the member has ended meanwhile. It has then told its gathering."""
    update = load(context, command.id)
    held = None if update is None or update.row.status is Status.COMPLETED else update.row.membership
    if update is None or held is None or held.ticket != command.ticket:
        return
    if command.verdict is not Verdict.SUPERSEDE and update.row.status is not Status.SCHEDULED:
        return  # A log may hold any command.
    match command.verdict:
        case Verdict.START:
            update.row = update.row.with_extras(membership=replace(held, phase=MemberPhase.RELEASED))
            lifecycle.enter(context, update)
        case Verdict.SUPERSEDE:
            # A second cancellation would interrupt a run while it undoes its work.
            if update.row.is_gathered or not update.row.cancelled_ms:
                _supersede(context, update, replace(held, phase=MemberPhase.CANCELLING, other=command.other))
        case Verdict.TAKE:
            taken = replace(held, phase=MemberPhase.IN_BATCH, other=command.other)
            update.row = update.row.with_extras(membership=taken)
            update.save(context, Status.SCHEDULED)
        case Verdict.END:
            value = None if command.failure else command.value
            is_taken = held.phase is MemberPhase.IN_BATCH  # Otherwise the failure is the node's, as for a cancellation.
            lifecycle.finish(
                context,
                update,
                value,
                command.failure,
                standing=command.standing_work,
                reported=command.ending or (Ending.ERROR if is_taken else Ending.UNRECORDED),
            )
        case Verdict.ALONE:
            update.row = update.row.with_extras(membership=None)
            lifecycle.enter(context, update)
        case _:
            assert_never(command.verdict)


def _supersede(context: ApplyContext, update: InvocationUpdate, held: Membership) -> None:
    is_running = update.row.has_started and update.row.status is not Status.SCHEDULED  # After a reset it may be both.
    update.row = update.row.with_extras(membership=held)
    if is_running:
        signals.request_cancel(context, update, signals.CANCEL)
    else:
        lifecycle.finish(context, update, None, members.superseded(held.other))
