"""Actions: the side effects that applying a command requests. Only the leader of the current term carries them out.

An action never changes state directly; its consequences return as commands. Losing an action is harmless, because a new
leader derives it again from the tables (running invocations, queues, timers, outbox).
"""

from __future__ import annotations

from enum import Enum
from typing import TypeAlias

import msgspec

from holdfast_partition_processor.model.command import Failure, Message, Target
from holdfast_partition_processor.model.features.left_thread import LeftThread
from holdfast_partition_processor.model.features.schedule import Schedule
from holdfast_partition_processor.model.invocation import Invocation
from holdfast_partition_processor.model.limits.spill import QueueName


class StartAttempt(msgspec.Struct, frozen=True, gc=False):
    """Run the next attempt of an invocation.

    ``journal`` holds the frames if they are at hand, so that a first attempt reads nothing. Otherwise they are read
    from the tables, which may by then hold more notifications than the row counts. `ForwardNotifications` delivers
    those too, and its ``first_index`` lets the attempt skip them. ``is_inherited`` is true if an earlier leader may
    have run this attempt.
    """

    invocation: Invocation
    journal: bytes | None = None
    is_inherited: bool = False

    @property
    def id(self) -> bytes:
        return self.invocation.id


class CallSpilled(msgspec.Struct, frozen=True, gc=False):
    """A stored queue has calls to recall. ``key`` is the id of the new call's fairness key."""

    queue: QueueName
    key: bytes = b""


class AbortAttempt(msgspec.Struct, frozen=True):
    """Close the stream of the invocation's running attempt, if any, and discard the attempt."""

    id: bytes


class InboxInterrupted(msgspec.Struct, frozen=True, gc=False):
    """Discard the speculative attempts of the calls that are queued on a virtual object: `apply` will ignore them.

    ``group`` identifies the object; see `tables.object_group`.
    """

    group: bytes


class SuspendAttempt(msgspec.Struct, frozen=True):
    """Ask an attempt to suspend at its next wait, because its invocation is to be paused.

    If ``wanted`` is false, withdraw that request: the invocation was resumed first.
    """

    id: bytes
    attempt: int
    wanted: bool = True


class ForwardNotifications(msgspec.Struct, frozen=True, gc=False):
    """Send frames that were appended to the journal to the attempt, if it is running.

    ``first_index`` is the journal index of the first frame. An attempt whose replay went beyond it has that frame.
    """

    id: bytes
    attempt: int
    frames: bytes
    first_index: int = 0


class StepAdmitted(msgspec.Struct, frozen=True, gc=False):
    """Notify a running attempt that a step was granted its permit. A later attempt requests the permit again."""

    id: bytes
    attempt: int
    step: int
    valid_ms: int = 0  # As in the frame StepLimit, like the next field.
    delay_ms: int = 0


class StepStartDecided(msgspec.Struct, frozen=True, gc=False):
    """Answer a running attempt's request to start a step that runs at most once."""

    id: bytes
    attempt: int
    step: int
    token: int
    is_refused: bool


class EffectsStored(msgspec.Struct, frozen=True, gc=False):
    """Return flow-control credit to the endpoint, because ``size`` bytes of the attempt's frames are in the log."""

    id: bytes
    attempt: int
    size: int


class StreamGrew(msgspec.Struct, frozen=True, gc=False):
    """Wake the readers of an invocation's stream on this node."""

    id: bytes


class EventsDelivered(msgspec.Struct, frozen=True, gc=False):
    """Wake the publishers on this node that wait for the last page of a topic's events."""

    id: bytes


class InvocationCompleted(msgspec.Struct, frozen=True, gc=False):
    """Respond to the clients that wait for an invocation on this node. Exactly one of value and failure is set."""

    id: bytes
    value: bytes | None
    failure: Failure | None


class InvocationStopped(msgspec.Struct, frozen=True):
    """A traced invocation was ended from outside its code. ``input`` is its first frame, with the trace context."""

    invocation: Invocation
    input: bytes
    failure: Failure


class InvocationTimed(msgspec.Struct, frozen=True, gc=False):
    """Record the time from an invocation's acceptance to its completion, for the metrics history."""

    target: Target
    took_ms: int
    failed: bool
    failure: Failure | None = None
    is_withdrawn: bool = False
    """Whether it was cancelled, killed or superseded, which says nothing about its handler."""
    id: bytes = b""
    has_caller: bool = False
    """Whether another invocation waits for it. Clients still do, since `InvocationCompleted` follows this action."""


class ScheduleChanged(msgspec.Struct, frozen=True):
    """A schedule's row before and after a command, for metrics and status. None means that there is no row."""

    before: Schedule | None
    after: Schedule | None


class LimitWaited(msgspec.Struct, frozen=True, gc=False):
    """Record how long an invocation waited for its permits, for the metrics."""

    service: str
    waited_ms: int


class LimitServed(msgspec.Struct, frozen=True, gc=False):
    """A limit granted permits to ``count`` waiters, and its queue is not empty yet."""

    limit: bytes
    count: int


class RenewalDecided(msgspec.Struct, frozen=True, gc=False):
    """The rates have answered `RenewGrants`."""

    id: bytes
    attempt: int
    refused_by: bytes = b""  # The id of a limit that allows no start now.


class YieldPermits(msgspec.Struct, frozen=True, gc=False):
    """The attempt waits for a call that is queued under a limit: ask it to suspend, which releases its permits."""

    id: bytes
    attempt: int


class PermitsRetained(msgspec.Struct, frozen=True, gc=False):
    """A killed invocation's permits were retained: release them when the threads of its steps have ended."""

    id: bytes


class ThreadLeft(msgspec.Struct, frozen=True, gc=False):
    """A step has left a thread running: propose `ThreadEnded` when it has ended."""

    id: bytes
    thread: LeftThread


class DetachedStepsKilled(msgspec.Struct, frozen=True, gc=False):
    """An invocation was killed between two attempts, while its app may still be running its steps."""

    invocation: Invocation


class Outcome(Enum):
    """The result of a command, as reported in a `Reply`.

    DONE means that the command took full effect. IN_PROGRESS means that it was recorded and takes effect later, as when
    a running handler is cancelled. GONE means that the journal that the command needs has been purged.

    The values are stored in the items of jobs.
    """

    ACCEPTED = "accepted"
    PREVIOUSLY_ACCEPTED = "previously accepted"
    DONE = "done"
    IN_PROGRESS = "appended"
    NOT_FOUND = "not found"
    ALREADY_COMPLETED = "already completed"
    NOT_COMPLETED = "not completed"
    NOT_STARTED = "not started"
    RUNNING = "running"
    GONE = "gone"
    CONFLICT = "conflict"
    INVALID = "invalid"
    NAMESPACE_CLOSED = "namespace closed"
    """The command's namespace is being deleted, as the reply's detail says."""
    UNDER_WAY = "under way"
    """It is neither completed nor paused."""
    SUPERSEDED = "superseded"
    """It is an earlier run of the invocation whose id is the reply's detail."""


class Reply(msgspec.Struct, frozen=True, gc=False):
    """The response to a command that carried a correlation number."""

    request: int
    outcome: Outcome
    detail: str = ""


class SetTimer(msgspec.Struct, frozen=True, gc=False):
    """A row was added to TIMERS: propose a command when it is due."""

    due_ms: int
    timer: bytes


class Ship(msgspec.Struct, frozen=True):
    """Send a new outbox message to partition ``target``. ``sequence`` is its number in the outbox."""

    target: int
    sequence: int
    message: Message


class StallChanged(msgspec.Struct, frozen=True, gc=False):
    """An invocation's row, for the leader's tracking of stalled invocations.

    It is reported when the invocation is or just was failing or paused, and when it has to wait for its first
    attempt, or ends during that wait.
    """

    invocation: Invocation


class CodeAwaited(msgspec.Struct, frozen=True, gc=False):
    """MISSING_CALLS has a new row, or with ``is_retry``, one whose delivery must be proposed again."""

    is_retry: bool = False


class PauseChanged(msgspec.Struct, frozen=True):
    """The partition was paused or resumed: stop or continue starting attempts and firing timers."""

    paused: bool


class DeploymentsChanged(msgspec.Struct, frozen=True):
    """Reload the catalog from partition 0. Followers do this too, since the catalog is only a view of the tables."""


Action: TypeAlias = (
    StartAttempt
    | CallSpilled
    | AbortAttempt
    | InboxInterrupted
    | SuspendAttempt
    | ForwardNotifications
    | StepAdmitted
    | StepStartDecided
    | EffectsStored
    | StreamGrew
    | EventsDelivered
    | InvocationCompleted
    | InvocationStopped
    | InvocationTimed
    | LimitServed
    | LimitWaited
    | YieldPermits
    | RenewalDecided
    | PermitsRetained
    | ThreadLeft
    | DetachedStepsKilled
    | ScheduleChanged
    | Reply
    | SetTimer
    | Ship
    | StallChanged
    | CodeAwaited
    | PauseChanged
    | DeploymentsChanged
)
