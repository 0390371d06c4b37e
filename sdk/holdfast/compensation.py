"""Sagas: undoing completed steps when a later step fails.

::

    async with saga(ctx) as steps:
        steps.undo(cancel_flight, trip.id)
        await ctx.run(book_flight, trip.id)
        steps.undo(cancel_hotel, trip.id)
        await ctx.run(book_hotel, trip.id)  # no rooms left: TerminalError

When a final error (a `TerminalError`, a cancellation, an ``asyncio.timeout``) leaves the block, the registered
compensations run in reverse order, each durably; then the error propagates. Any other error leads to a retry,
which continues where this attempt failed, so nothing is undone, unless the handler catches it and goes on or has been
cancelled.

Register a compensation before its step, because a failed step may still have done its work. A compensation must
therefore tolerate having nothing to undo and, like every step, running again. A transaction step needs neither: with
`Saga.pair`, its undo runs exactly if it has committed.

Nothing is undone until the work that the block began has ended: otherwise a room might be booked after its booking was
cancelled. Its tasks and calls are cancelled and awaited. Its running steps finish, and are not retried. A repeated
cancellation of the invocation is passed on to the calls, and gives a step that hangs five more minutes. No
cancellation or timeout interrupts a compensation.

Run a step that can't be undone with `Saga.commit`. Otherwise a cancellation would let it finish, and undo the rest.

A saga that a cancellation or a deadline has reached can only undo. If its block catches `Cancelled`, a commit and the
block's end raise it again. Other work still runs, since nothing tells a fallback from cleanup, and is undone too.
A cancellation that is recorded but not raised yet, as after an outage of the app, is raised at those two places too.
"""

from __future__ import annotations

from holdfast._handler.features.sagas.statement import SagaBase
from holdfast.context import Context


class Saga(SagaBase):
    """The context manager that `saga` returns. In a ``def`` handler, use a plain ``with``.

    Each step in a saga costs one more disk write, so that no crash can lose its undo.
    """


def saga(ctx: Context, *, undo_with_outer: bool | None = None) -> Saga:
    """Return a context manager that undoes its block's steps if the block fails; see `holdfast.compensation`.

    A block that succeeds inside another saga passes its undos to that one, and is undone if that fails. With
    ``undo_with_outer=False`` it is independent: its success is final, and its commits don't affect the outer saga.
    """
    return Saga(ctx, undo_with_outer=undo_with_outer)
