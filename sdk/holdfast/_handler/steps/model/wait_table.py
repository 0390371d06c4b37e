"""What waits for an unfinished step, and for how long. `TABLE` is the only place that decides this.

A step has a `Stage`, which says how far it has got, and a `Demand`, which says who still needs its outcome. An `Event`
is something that its attempt is about to do. The event's row lists the stages that delay it, and has a limit for each
demand. When only steps with a limit are left, and that limit passes, those steps are cancelled or left behind.
"""

from __future__ import annotations

from enum import IntEnum, auto
from math import inf
from typing import NamedTuple

UNLIMITED = inf
GIVEN_UP_SECONDS = 60.0
"""A step that the handler has given up may hang, so it gets about as long as an HTTP client would give it."""
CLEANUP_SECONDS = 30.0
"""The time for a cancelled step to stop. The invocation's caller waits meanwhile."""


class Demand(IntEnum):
    WANTED = 0
    """The handler can still receive its result."""
    SAGA = 1
    """The handler has stopped waiting for it, but a saga's undos must not overtake it."""
    GIVEN_UP = 2
    """A timeout or a cancellation has ended the wait for it, and a replay would not start it again."""


def demand_of(*, is_settled: bool, is_of_saga: bool) -> Demand:
    if not is_settled:
        return Demand.WANTED
    return Demand.SAGA if is_of_saga else Demand.GIVEN_UP


class Stage(IntEnum):
    """A failed step that waits for the node to allow its retry has no stage, because it delays nothing."""

    WAITING = auto()
    """It waits for a cluster-wide permit, or for a retry that this process times."""
    QUEUED = auto()
    """It waits for a thread, a resource or an unnamed limit."""
    ASKING = auto()
    """It has asked the node whether it may begin."""
    SCHEDULED = auto()
    """Its task exists, but has not called the function yet."""
    RUNNING = auto()
    """Its function runs, or has an outcome that is not sent yet."""
    UNRECORDED = auto()
    """Its result is sent, and the handler has not received it."""
    SAGA_THREAD = auto()
    """It belongs to a saga and has timed out, but its thread still runs. `SagaThreads` limits this stage."""
    CANCELLED_TASK = auto()
    """It is cancelled, and its coroutine still cleans up."""
    CANCELLED_THREAD = auto()
    """It is cancelled or has timed out, and its thread still runs."""


class Event(IntEnum):
    SUSPENSION = auto()
    """The attempt ends only to free its resources, so nothing is lost by waiting."""
    REPLAY = auto()
    """The attempt ends so that the handler can go on, usually because a retry needs new arguments."""
    PAUSE = auto()
    """An operator pauses the invocation, or a step has used up its attempts."""
    DRAIN = auto()
    """The attempt leaves a stopping process. A deadline limits every wait, and `DrainWatch` that for given-up steps."""
    FAILURE = auto()
    """The attempt reports an error, after which the next one would have to repeat the unfinished steps."""
    GROUP_FAILURE = auto()
    """Likewise for a task group, which has given up its steps only because of the error."""
    END = auto()
    """The invocation ends, which cancels all its steps. A handler that has given one up must answer on time. This
    row also applies after a second cancellation."""
    CANCELLATION = auto()
    """It ends after a cancellation or a deadline. Threads don't delay that, and the node keeps their permits."""
    EXCLUSIVE_CANCELLATION = auto()
    """It was cancelled, but not by its deadline, and passes a key or a schedule on."""
    HAND_BACK = auto()
    """A busy process returns the attempt to the node."""
    SLOT_RELEASE = auto()
    """The attempt stops counting toward the concurrency of its process."""


class Row(NamedTuple):
    stages: frozenset[Stage]
    seconds: tuple[float, float, float]  # by `Demand`


_BEGUN = frozenset((Stage.SCHEDULED, Stage.RUNNING))
_OPEN = _BEGUN | {Stage.WAITING, Stage.QUEUED, Stage.ASKING}
_AT_RISK = frozenset((Stage.ASKING, Stage.RUNNING, Stage.UNRECORDED))
_WORKING = _AT_RISK | {Stage.QUEUED, Stage.SCHEDULED}
_LOCAL = _OPEN | {Stage.SAGA_THREAD}  # In another process, the undos could not wait for that thread.
_TASKS = frozenset((Stage.CANCELLED_TASK,))
_CANCELLED = _TASKS | {Stage.CANCELLED_THREAD}

TABLE: dict[Event, Row] = {
    # event                           stages       wanted           needed by a saga  given up
    Event.SUSPENSION:             Row(_OPEN,      (UNLIMITED,       UNLIMITED,        UNLIMITED)),
    Event.REPLAY:                 Row(_LOCAL,     (UNLIMITED,       UNLIMITED,        GIVEN_UP_SECONDS)),
    Event.PAUSE:                  Row(_OPEN,      (UNLIMITED,       UNLIMITED,        GIVEN_UP_SECONDS)),
    Event.DRAIN:                  Row(_LOCAL,     (UNLIMITED,       UNLIMITED,        UNLIMITED)),
    Event.FAILURE:                Row(_BEGUN,     (UNLIMITED,       0,                0)),
    Event.GROUP_FAILURE:          Row(_BEGUN,     (UNLIMITED,       GIVEN_UP_SECONDS, GIVEN_UP_SECONDS)),
    Event.END:                    Row(_CANCELLED, (0,               0,                0)),
    Event.CANCELLATION:           Row(_TASKS,     (CLEANUP_SECONDS, CLEANUP_SECONDS,  CLEANUP_SECONDS)),
    Event.EXCLUSIVE_CANCELLATION: Row(_CANCELLED, (CLEANUP_SECONDS, CLEANUP_SECONDS,  CLEANUP_SECONDS)),
    Event.HAND_BACK:              Row(_AT_RISK,   (UNLIMITED,       UNLIMITED,        UNLIMITED)),
    Event.SLOT_RELEASE:           Row(_WORKING,   (UNLIMITED,       UNLIMITED,        UNLIMITED)),
}  # fmt: skip


def wait_seconds(event: Event, stage: Stage, demand: Demand) -> float:
    """Return for how long the event waits for such a step; 0 if it does not."""
    row = TABLE[event]
    return row.seconds[demand] if stage in row.stages else 0
