"""Lets a loop of sends take one sync for each send.

Each send causes a second command, which parks or ends its job. Proposed at once, that command occupies the disk just
when the next send arrives. So during a loop it is *held*, and shares the sync of the node's next other command::

    without   send 1 ─ sync ─ answer   end 1 ─ sync ─────────── send 2 ─ sync ─ answer
    with      send 1 ─ sync ─ answer   end 1, send 2 ─ sync ─ answer

Only commands on which nothing depends are held, so no job waits for them. Holding commands outside a loop would delay
them without saving a sync.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from holdfast_partition_processor.model.command import AttemptFailed, Command, Effects, InvokedBy, ParsedFrame
from holdfast_partition_processor.model.invocation import Invocation
from holdfast_partition_processor.model.limits.spill import SpillAttempt
from holdfast_proto.journal.framing import MessageType as M

SENDS_MIN = 3
"""A loop begins with this many prompt sends in a row, so that a lone send and a pair are not affected."""
TURN_SECONDS = 0.0015
"""About the time in which a worker ends a short job. A send is *prompt* if it follows the previous answer within this
time and that of one commit, since it would then find the disk busy with the job's end."""
PATIENCE = 2
"""Commands are held this many times as long as a prompt send may take. Otherwise a send that is slightly late would
arrive just after their release, and wait for their sync."""
HOLD_SECONDS_MAX = 0.05
"""Counted from the send, whose partition may have lost its quorum."""

_RESULT, _OUTPUT, _END = int(M.PROPOSE_RUN_COMPLETION), int(M.OUTPUT), int(M.END)
_HELD_FRAMES = frozenset({M.RUN, _RESULT, M.LOG, _OUTPUT, _END})
"""The frames of a command that may be held. None of them reaches another invocation or a reader."""

Release = Callable[[], None]
"""Proposes the held commands of one partition."""


class SendLoop:
    """Detects a loop, and decides which commands are held. The partitions of a node share it, as they share syncs.

    ``limits_concurrency`` takes a deployment's id, and returns whether any of its processes has a limited concurrency.
    ``has_queue`` takes a partition, and returns whether any of its attempts waits to start.
    """

    def __init__(self, limits_concurrency: Callable[[str], bool], has_queue: Callable[[int], bool]) -> None:
        self.is_running = False
        """Whether the latest send belongs to a loop. Only a `hold` finds out that the next one is overdue."""
        self.held: dict[int, Release] = {}
        """The partitions that hold commands."""
        self._keeping_slots: set[int] = set()  # Those that hold a step's result.
        self._unended: set[bytes] = set()  # The jobs whose result is held without their end.
        self._limits_concurrency = limits_concurrency
        self._has_queue = has_queue
        self._loop = asyncio.get_running_loop()
        self._sends = 0  # How many have followed each other promptly.
        self._unanswered_in: int | None = None  # The partition of the latest send, until that is answered.
        self._sent_at = self._prompt_until = self._held_until = 0.0
        self._timer: asyncio.TimerHandle | None = None  # Set while commands are held.

    def on_send(self, partition: int) -> None:
        """Count a submitted send. One that overlaps another is no loop: such sends share their syncs anyway."""
        now = self._sent_at = self._loop.time()
        self._sends = self._sends + 1 if self._unanswered_in is None and now < self._prompt_until else 1
        self._unanswered_in, self._held_until = partition, now + HOLD_SECONDS_MAX
        self.is_running = self._sends >= SENDS_MIN
        if self.held:
            self.release()

    def on_answered(self, partition: int) -> None:
        """Begin to wait for the next send, because the latest one of this partition is answered."""
        if partition != self._unanswered_in:
            return
        now, self._unanswered_in = self._loop.time(), None
        prompt_seconds = now - self._sent_at + TURN_SECONDS
        self._held_until = min(self._held_until, now + PATIENCE * prompt_seconds)
        self._prompt_until = min(self._held_until, now + prompt_seconds)
        if self.held:
            self._set_timer()

    def end(self) -> None:
        """End the loop, because its next send is overdue, a client waits or reads, or a handler waits."""
        self._sends, self.is_running = 0, False
        if self.held:
            self.release()

    def may_hold(self, partition: int, command: Command, unattended: Callable[[bytes], Invocation | None]) -> bool:
        """Return whether the command parks or ends a job or stores its result, and no other work depends on that.

        ``unattended`` returns an invocation's row unless a client waits for it.
        """
        if type(command) is Effects:
            frames = {frame.type for frame in command.frames}
            if not frames <= _HELD_FRAMES or frames.isdisjoint((_RESULT, _END)):
                return False
            row = unattended(command.id)
            if row is None or not _stands_alone(row):
                return False
            if row.deadline_at_ms:
                return False  # If a crash lost its result, the deadline could fail a job that has done its work.
            if row.flow is not None and row.flow.on_failure is not None and _may_fail(command):
                return False
            if row.journal_length > row.commands:
                return False  # It has awaited a commit before. Such jobs keep the disk busy, so holding saves nothing.
            if _RESULT not in frames:
                return True
            # A job keeps its slots on the node and in its worker until its result is stored. This node can't see
            # whether the jobs of other nodes wait for the worker's.
            return not (self._has_queue(partition) or self._limits_concurrency(row.deployment or command.deployment))
        if type(command) is SpillAttempt or (type(command) is AttemptFailed and command.awaits_app):
            row = unattended(command.id)
            return row is not None and _stands_alone(row)
        return False

    def hold(self, partition: int, command: Command, release: Release) -> None:
        """Call ``release`` when the node submits a command that is not held, or when the loop ends.

        A step's result stays held only if its job's end follows in the same iteration of the event loop, as a task's
        does. Otherwise its handler waits for it, which ends the loop.
        """
        self.held[partition] = release
        if type(command) is Effects:
            if any(frame.type == _RESULT for frame in command.frames):
                self._keeping_slots.add(partition)
            if command.frames[-1].type == _END:
                self._unended.discard(command.id)
            else:
                self._unended.add(command.id)
                self._loop.call_soon(self._end_if_handler_waits)
        if self._timer is None:
            self._set_timer()

    def on_applied(self, partition: int) -> None:
        """Release the held results if the partition's latest entries have made a job wait for a slot."""
        if partition in self._keeping_slots and self._has_queue(partition):
            self.release()

    def release(self) -> None:
        held, self.held = self.held, {}
        self._unended.clear()
        self._keeping_slots.clear()
        self._cancel_timer()
        for release in held.values():
            release()

    def _end_if_handler_waits(self) -> None:
        if self._unended:
            self.end()

    def forget(self, partition: int) -> None:
        """Withdraw the partition's `hold`, because it has stopped leading."""
        self.held.pop(partition, None)
        if not self.held:
            self._cancel_timer()

    def _set_timer(self) -> None:
        self._cancel_timer()
        self._timer = self._loop.call_later(max(0.0, self._held_until - self._loop.time()), self.end)

    def _cancel_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None


def _stands_alone(row: Invocation) -> bool:
    """Return whether a client has sent the job, and it has no part in any other work.

    Limits are in `Invocation.flow`; holds and gatherings are in `Invocation.extras`.
    """
    flow = row.flow
    has_limits = row.steps or (flow is not None and (flow.uses or flow.is_batch))
    has_ties = has_limits or row.target.key is not None or row.sinks or row.extras is not None
    return row.by is InvokedBy.INGRESS and not has_ties


def _may_fail(command: Effects) -> bool:
    outputs = (frame for frame in command.frames if frame.type == _OUTPUT)
    return any(type(frame) is not ParsedFrame or frame.message.failure is not None for frame in outputs)
