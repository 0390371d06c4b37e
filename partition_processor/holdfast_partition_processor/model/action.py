"""Actions: what applying a command asks of the outside world. Only the leader of the current term carries them out.

An action never decides anything: whatever it leads to comes back as a command. Losing one is harmless, because the
tables hold what is needed to derive it again when a replica becomes leader (running invocations, timers, outbox).
"""

from __future__ import annotations

from enum import Enum
from typing import TypeAlias

import msgspec

from holdfast_partition_processor.model.command import Failure, Message, Target
from holdfast_partition_processor.model.invocation import Invocation
from holdfast_partition_processor.model.schedule import Schedule


class StartAttempt(msgspec.Struct, frozen=True, gc=False):
    """Run the next attempt of this invocation. ``journal`` holds its frames when they are at hand, so that a first
    attempt reads nothing; otherwise they are read from the tables. By then there may be more than the row says: those
    are notifications that ForwardNotifications hands over as well, see ``first_index`` there."""

    invocation: Invocation
    journal: bytes | None = None


class AbortAttempt(msgspec.Struct, frozen=True):
    """Whatever attempt of this invocation is under way is over: close its stream, forget it."""

    id: bytes


class InboxInterrupted(msgspec.Struct, frozen=True, gc=False):
    """Discard the speculative attempts of the calls that are queued on this object: `apply` will ignore them."""

    group: bytes


class SuspendAttempt(msgspec.Struct, frozen=True):
    """The invocation is to be paused: ask its attempt to leave as soon as it has to wait. Or, when it is not ``wanted``
    any more: the invocation was resumed before that."""

    id: bytes
    attempt: int
    wanted: bool = True


class ForwardNotifications(msgspec.Struct, frozen=True, gc=False):
    """These frames were appended to the journal: hand them to the attempt, if it is under way. ``first_index`` is the
    place of the first of them in the journal: an attempt that was sent that many frames at its start or more has it."""

    id: bytes
    attempt: int
    frames: bytes
    first_index: int = 0


class StepAdmitted(msgspec.Struct, frozen=True, gc=False):
    """A step has room under its limit: tell the attempt, if it is under way. One that begins later asks again."""

    id: bytes
    attempt: int
    step: int


class EffectsStored(msgspec.Struct, frozen=True, gc=False):
    """So many bytes of frames of this attempt are in the log now: give the endpoint credit for them."""

    id: bytes
    attempt: int
    size: int


class StreamGrew(msgspec.Struct, frozen=True, gc=False):
    """An invocation emitted something: tell those who read its stream on this node."""

    id: bytes


class InvocationCompleted(msgspec.Struct, frozen=True, gc=False):
    """Answer whoever waits for this invocation on this node. Exactly one of value and failure is set."""

    id: bytes
    value: bytes | None
    failure: Failure | None


class InvocationStopped(msgspec.Struct, frozen=True):
    """An invocation that belongs to a trace was ended from outside, not by its code. ``input``: see `trace`."""

    invocation: Invocation
    input: bytes
    failure: Failure


class InvocationTimed(msgspec.Struct, frozen=True, gc=False):
    """For the history: how long an invocation took, from its acceptance to its end."""

    target: Target
    took_ms: int
    failed: bool


class ScheduleChanged(msgspec.Struct, frozen=True):
    """A schedule's row before and after a command, for metrics and status. None means that there is no row."""

    before: Schedule | None
    after: Schedule | None


class LimitWaited(msgspec.Struct, frozen=True, gc=False):
    """For the metrics: how long an invocation waited for room under its limits."""

    service: str
    waited_ms: int


class LimitServed(msgspec.Struct, frozen=True, gc=False):
    """So many that waited for room got it, and others wait on."""

    limit: bytes
    count: int


class YieldPermits(msgspec.Struct, frozen=True, gc=False):
    """The attempt waits for a call that is queued under a limit: ask it to suspend, which releases its permits."""

    id: bytes
    attempt: int


class PermitsRetained(msgspec.Struct, frozen=True, gc=False):
    """A killed invocation's permits were retained: release them when the threads of its steps have ended."""

    id: bytes


class DetachedStepsKilled(msgspec.Struct, frozen=True, gc=False):
    """An invocation was killed between two attempts, while its app may still be running its steps."""

    invocation: Invocation


class Outcome(Enum):
    ACCEPTED = "accepted"
    PREVIOUSLY_ACCEPTED = "previously accepted"
    DONE = "done"
    APPENDED = "appended"
    NOT_FOUND = "not found"
    ALREADY_COMPLETED = "already completed"
    NOT_COMPLETED = "not completed"
    NOT_STARTED = "not started"
    RUNNING = "running"
    GONE = "gone"
    CONFLICT = "conflict"
    INVALID = "invalid"


class Reply(msgspec.Struct, frozen=True, gc=False):
    """The answer to a command that carried a correlation number."""

    request: int
    outcome: Outcome
    detail: str = ""


class SetTimer(msgspec.Struct, frozen=True, gc=False):
    due_ms: int
    timer: bytes


class Ship(msgspec.Struct, frozen=True):
    """A message was put into the outbox."""

    target: int
    sequence: int
    message: Message


class StallChanged(msgspec.Struct, frozen=True, gc=False):
    """An invocation fails or is paused, or was until now; or it is new and has to wait: see `stalled`."""

    invocation: Invocation


class DeploymentsChanged(msgspec.Struct, frozen=True):
    """Partition 0: read the rows of deployments again. Followers carry this out as well: it is only a view."""


Action: TypeAlias = (
    StartAttempt
    | AbortAttempt
    | InboxInterrupted
    | SuspendAttempt
    | ForwardNotifications
    | StepAdmitted
    | EffectsStored
    | StreamGrew
    | InvocationCompleted
    | InvocationStopped
    | InvocationTimed
    | LimitServed
    | LimitWaited
    | YieldPermits
    | PermitsRetained
    | DetachedStepsKilled
    | ScheduleChanged
    | Reply
    | SetTimer
    | Ship
    | StallChanged
    | DeploymentsChanged
)
