"""Postpones an invocation's cancellation while a saga's commit runs.

A *commit* is a step or a call that can't be undone; see `Saga.commit`. The handler gets a cancellation as if it had
arrived just after the commit's result, so no task, callee or retry needs a shield::

    journal     run ship     cancel     result of ship
    handler     run ship                result of ship     cancel

The new order follows from the journal alone, and is the same on replay. No commit begins while a cancellation is
postponed, or a loop of them could never be cancelled.

Nor does a new commit begin while a cancellation is queued behind other notifications, as after an outage of the app.
The journal's order does not tell whether the handler came first, so a marker records that it did not::

    journal     approval     cancel     marker
    handler     approval     marker     cancel

This takes a commit without a command for one that has not begun. So its step waits until the command is durable.
"""

from __future__ import annotations

from holdfast._handler.journal.journal import Journal
from holdfast._handler.journal.rules import CANCELLED_SAGA_RULES
from holdfast._handler.journal.waiter import Waiter
from holdfast.errors import Cancelled
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.endings import COMMITTED

COMMITTED_KEY = "committed"
"""The metadata of a cancellation that names the latest commit before it."""
OVERTAKEN_MARKER = "(cancelled before "
"""How the name of that marker begins."""


class Commits:
    """The commits of one attempt. It is the journal's `CancelGate`."""

    def __init__(self, journal: Journal) -> None:
        self._journal = journal
        self.postponed: list[pb.Notification] = []
        self._running = 0
        self._is_cancel_due = False  # From the postponement of a cancellation, or its marker, until it is delivered.
        self._decisions = 0, 0  # a value of `Journal.delivered`, and the number of marker names drawn at it
        self._refused: list[Waiter] = []
        self._latest = ""
        journal.gate_cancellations(self)

    def is_cancel_ahead(self, *, may_overtake: bool, is_end: bool = False) -> bool:
        """Return whether a saga must receive a cancellation before it begins a commit, or ends its block in success.

        A cancellation that is still queued counts if it ``may_overtake`` and nothing is recorded from here on. A marker
        records that. A block's end has no command, so an earlier attempt may have passed it long ago. That is ruled out
        only if the handler issues a command before its next notification, so this marker waits for one.
        """
        journal = self._journal
        if journal.cancel_requested or self._is_cancel_due:
            return True
        count = self._decisions[1] + 1 if self._decisions[0] == journal.delivered else 1
        self._decisions = journal.delivered, count
        marker = f"{OVERTAKEN_MARKER}{journal.delivered}.{count})"
        if not journal.has_marker(marker):
            may_overtake = may_overtake and not journal.commands_left and journal.rules >= CANCELLED_SAGA_RULES
            if not (may_overtake and journal.cancel_pending):
                return False
            # The marker is a reaction to the cancellation, so a reset drops both.
            fields = pb.IssuedAt(cancelled_after=None if journal.cancels else journal.position)
            if is_end:
                journal.mark_if_command_follows(marker, fields)
                return False
            with journal.annotated(fields):
                journal.patched(marker)
        self._is_cancel_due = True
        return True

    def refuse(self, future: Waiter) -> None:
        """Let the future wait for the cancellation that is ahead of it."""
        self._refused.append(future)

    def begin(self) -> None:
        self._running += 1

    def end(self, committed: str | None) -> None:
        """Take the name of a commit, or None if it has failed. After the last, the postponed signals come next."""
        self._running -= 1
        self._latest = committed or self._latest
        if self.postponed and not self._running:
            due, self.postponed = self.postponed, []
            self._journal.deliver_first(due)

    # ---------------------------------------------------------------- for the journal

    def postpones(self, signal: pb.Notification) -> bool:
        self._is_cancel_due = self._running > 0
        if self._is_cancel_due:
            self.postponed.append(signal)
        return self._is_cancel_due

    def cancellation_raised(self) -> None:
        """End the refused commits that the cancellation has not reached, such as shielded ones."""
        while self._refused:
            self._refused.pop().fail(self._journal.cancellation())

    def annotate(self, error: Cancelled) -> Cancelled:
        """Let the cancellation tell its reader what it has come too late for."""
        if self._latest:
            extend_message(error, f"too late for {self._latest}, {COMMITTED}")
            error.metadata = {**error.metadata, COMMITTED_KEY: self._latest}
        return error


def extend_message(error: Cancelled, note: str) -> None:
    """Add a note in place. Another error in its place would get past ``except Cancelled``.

    The message may have the note already, from a callee or an inner saga. Recorded commands may contain the result.
    """
    if note not in error.message:
        error.message = f"{error.message}; {note}"
        error.args = (error.message, *error.args[1:])
