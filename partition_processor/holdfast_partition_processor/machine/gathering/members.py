"""What a call tells its gathering: that it joins, that it would like to leave, and that it has ended."""

from __future__ import annotations

from msgspec.structs import replace

from holdfast_partition_processor.machine.context import ApplyContext
from holdfast_partition_processor.machine.ending import left_threads
from holdfast_partition_processor.machine.limits import retained_permits
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.command import Failure, JoinGathering, LeaveGathering
from holdfast_partition_processor.model.ids import gathering_id
from holdfast_partition_processor.model.invocation import Invocation
from holdfast_partition_processor.model.limits.gathering import Member, MemberPhase, Membership, Stamp
from holdfast_proto.features.gathering import SUPERSEDED_CODE, SUPERSEDED_KEY
from holdfast_proto.names.identifiers import encode_invocation_id


def join(context: ApplyContext, row: Invocation, input: bytes, stamp: Stamp | None) -> Invocation:
    """Make a call that is due a member, and return its new row. Without a ``stamp``, it counts as made now."""
    assert row.flow is not None
    assert row.flow.gather is not None
    now = context.stamp()
    gathering = gathering_id(row.target, row.flow, row.deployment)
    context.send_first(
        JoinGathering(
            id=gathering,
            member=Member(row.id, now.number),
            stamp=stamp or now,
            target=row.target,
            flow=row.flow,
            input=input if row.flow.gather.batch else b"",
            call_seed=row.call_seed,
            journal_retention_ms=row.journal_retention_ms,
            deployment=row.deployment,
            awaited_by=row.sinks[0].caller if row.sinks else b"",
        )
    )
    return row.with_extras(membership=Membership(gathering, now.number))


def withdraw(context: ApplyContext, row: Invocation, cause: Failure) -> bool:
    """Ask that an item of a batch ends with ``cause``. Return False if the invocation is none, and can simply be ended.

    Only the gathering knows whether the batch has closed. If it has, the item is processed, so its caller gets the
    result instead of being told that nothing happened.
    """
    held = row.membership
    if held is None or row.flow is None or row.flow.gather is None or not row.flow.gather.batch:
        return False
    if held.phase is MemberPhase.WAITING:
        context.send(LeaveGathering(held.gathering, Member(row.id, held.ticket), cause))
    return True


def leave(context: ApplyContext, row: Invocation) -> None:
    """Tell the gathering that a member has ended, unless it has no record of that member any more."""
    held = row.membership
    assert held is not None
    if held.phase is MemberPhase.IN_BATCH:
        return
    message = LeaveGathering(held.gathering, Member(row.id, held.ticket))
    if (row.excludes_others or row.awaits_threads) and _has_threads(context, row.id):
        context.storage.put(t.LEFT_MEMBERS, row.id, b"%d" % held.ticket, message)
        message = replace(message, has_threads=True)
    context.send(message)


def thread_ended(context: ApplyContext, invocation_id: bytes) -> None:
    """Let the next run start if this was the last thread that a member had left, as a killed one may."""
    left = list(context.storage.scan(t.LEFT_MEMBERS, invocation_id))
    if left and not _has_threads(context, invocation_id):
        context.storage.delete_group(t.LEFT_MEMBERS, invocation_id)
        for _, message in left:
            context.send(message)


def _has_threads(context: ApplyContext, invocation_id: bytes) -> bool:
    """The retained permits cover a killed run too, and the left threads outlast a change of leader."""
    has_permits = any(True for _ in retained_permits.running_steps(context.storage, invocation_id))
    return has_permits or left_threads.has_any(context.storage, invocation_id)


def superseded(by: bytes) -> Failure:
    """Return the failure of a call that the call ``by`` has replaced."""
    name = encode_invocation_id(by)
    return Failure(SUPERSEDED_CODE, f"superseded by the later call {name}", ((SUPERSEDED_KEY, name),))


def was_superseded(row: Invocation, failure: Failure) -> bool:
    """Return whether the invocation itself was replaced, which is no fault. It may also pass on a callee's failure."""
    held = row.membership
    return held is not None and held.phase is MemberPhase.CANCELLING and failure == superseded(held.other)
