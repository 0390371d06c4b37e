"""Keeps a rate true for the starts that apps see, although it counts each start when it grants the permit.

A grant only *reserves* the start, because the call may still wait for another limit, a slot or its app. The call's row
has a `Reservation` until it has begun::

    granted ─┬─ it is sent within GRANT_VALID_MS ─────────────▶ the start stays counted
             ├─ it provably reaches no app ── ReturnGrant ────▶ the start is refunded
             └─ its turn comes later: RenewGrants ── ReturnGrant ──▶ the start is refunded. Is the rate free now?
                  it is sent, or withdrawn ◀──────── GrantRenewed ── If so, it is counted again.

A renewal never waits, so the call keeps its permits meanwhile. A call that is withdrawn releases them all, and acquires
them in the usual order, at its earlier places in their queues. `invoker.queue.renewals` makes the decisions.

This module has the invocation's side, and `permits` has the limit's.
"""

from __future__ import annotations

from collections.abc import Container

from msgspec.structs import replace

from holdfast_partition_processor.machine.context import ApplyContext
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.action import RenewalDecided
from holdfast_partition_processor.model.invocation import Invocation, Status
from holdfast_partition_processor.model.limits.flow import GRANT_VALID_MS, Grant, Reservation


def with_grant(context: ApplyContext, row: Invocation, grant: Grant) -> Invocation:
    """Return the row with a grant that has just arrived."""
    reservation = row.reservation or Reservation()
    if _is_old(context, grant):
        # Grants that a failover has held up arrive together. But if every grant is late, as between nodes that are slow
        # or whose clocks differ, their spacing is right, and the call would never start.
        earlier = reservation.grant_of(grant.limit)
        at_ms = context.now_ms if earlier is not None and earlier.was_late else grant.at_ms
        grant = replace(grant, at_ms=at_ms, was_late=True)
    return row.with_extras(reservation=reservation.with_grant(grant))


def _is_old(context: ApplyContext, grant: Grant) -> bool:
    """Half of a grant's time is left for the way from the log to the app."""
    return context.now_ms - grant.at_ms > GRANT_VALID_MS // 2


def refund(context: ApplyContext, row: Invocation, kept: Container[bytes] = ()) -> Invocation:
    """Return the starts that ``row`` has reserved, except at the ``kept`` limits. The caller stores the result."""
    if (reservation := row.reservation) is None:
        return row
    for grant in reservation.grants:
        if grant.limit not in kept:
            return_grant(context, grant)
            reservation = reservation.with_grant(grant.refunded)
    return row.with_extras(reservation=reservation)


def return_grant(context: ApplyContext, grant: Grant | None, weight: int | None = None) -> None:
    if grant is not None and grant.slot_ms:
        context.send(c.ReturnGrant(grant.limit, grant.slot_ms, weight=weight))


def after_change(context: ApplyContext, before: Invocation, row: Invocation) -> Invocation:
    """Update the reservation of a row that changes. Return the row that the caller must store."""
    if (reservation := row.reservation) is None:
        return row
    if before.status is not Status.INVOKED and row.status in (Status.LIMITED, Status.INVOKED):
        return row
    if row.status is before.status and (row.attempt, row.commands) == (before.attempt, before.commands):
        return row
    if before.status is Status.LIMITED or before.is_spilled:
        row = refund(context, row)
    elif reservation.granted_ms or row.commands != before.commands:
        return row.with_extras(reservation=None)  # It has used its start.
    return row.with_extras(reservation=None if row.status is Status.COMPLETED else Reservation())


def apply_renew_grants(context: ApplyContext, command: c.RenewGrants) -> None:
    sub = t.sortable_id(command.id)
    row = context.storage.get_invocation(sub)
    if row is None or row.status is not Status.INVOKED:
        return
    if (row.attempt, row.incarnation) != (command.attempt, command.incarnation):
        return
    reservation = row.reservation or Reservation()
    old = [each for each in reservation.grants if each.at_ms and (each.awaits_renewal or _is_old(context, each))]
    if not old:
        context.actions.append(RenewalDecided(row.id, row.attempt))
        return
    # Later calls that wait for a further limit keep a fast rate in use, and no invoker can withdraw those.
    early_ms = GRANT_VALID_MS if row.permits_held > 1 else 0
    for grant in old:
        context.send(c.ReturnGrant(grant.limit, grant.slot_ms, row.id, (grant.priority, grant.round), early_ms))
        reservation = reservation.with_grant(replace(grant, slot_ms=0))
    context.storage.put_invocation(sub, row.with_extras(reservation=reservation))


def apply_grant_renewed(context: ApplyContext, command: c.GrantRenewed) -> None:
    """Record a limit's answer, and tell the invoker once all have agreed or one has refused."""
    sub = t.sortable_id(command.id)
    row = context.storage.get_invocation(sub)
    reservation = None if row is None else row.reservation
    grant = None if reservation is None else reservation.grant_of(command.limit)
    if row is None or reservation is None or grant is None or not grant.awaits_renewal:
        return_grant(context, Grant(command.limit, slot_ms=command.slot_ms))
    elif command.is_refused:
        context.actions.append(RenewalDecided(row.id, row.attempt, refused_by=command.limit))
    else:
        at_ms = max(context.now_ms, 1) if command.slot_ms else 0
        reservation = reservation.with_grant(replace(grant, at_ms=at_ms, slot_ms=command.slot_ms))
        context.storage.put_invocation(sub, row.with_extras(reservation=reservation))
        if not any(each.awaits_renewal for each in reservation.grants):
            context.actions.append(RenewalDecided(row.id, row.attempt))
