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
STOP_SECONDS = 300.0
"""The time for a step that was asked to stop. It outlasts the usual timeouts of HTTP clients."""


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
    """The invocation fails for good, and asks its steps to stop. A handler that has given one up answers on time."""
    GROUP_END = auto()
    """Likewise for a task group's error, or a cancellation that has not waited for the steps itself."""
    HAND_BACK = auto()
    """A busy process returns the attempt to the node."""
    SLOT_RELEASE = auto()
    """The attempt stops counting toward the concurrency of its process."""


class Row(NamedTuple):
    stages: frozenset[Stage]
    seconds: tuple[float, float, float]  # by `Demand`


_CALLED = frozenset((Stage.RUNNING,))
_BEGUN = _CALLED | {Stage.SCHEDULED}
_OPEN = _BEGUN | {Stage.WAITING, Stage.QUEUED, Stage.ASKING}
_AT_RISK = frozenset((Stage.ASKING, Stage.RUNNING, Stage.UNRECORDED))
_WORKING = _AT_RISK | {Stage.QUEUED, Stage.SCHEDULED}
_LOCAL = _OPEN | {Stage.SAGA_THREAD}  # In another process, the undos could not wait for that thread.

TABLE: dict[Event, Row] = {
    # event                  stages      wanted        needed by a saga  given up
    Event.SUSPENSION:    Row(_OPEN,     (UNLIMITED,    UNLIMITED,        UNLIMITED)),
    Event.REPLAY:        Row(_LOCAL,    (UNLIMITED,    UNLIMITED,        GIVEN_UP_SECONDS)),
    Event.PAUSE:         Row(_OPEN,     (UNLIMITED,    UNLIMITED,        GIVEN_UP_SECONDS)),
    Event.DRAIN:         Row(_LOCAL,    (UNLIMITED,    UNLIMITED,        UNLIMITED)),
    Event.FAILURE:       Row(_BEGUN,    (UNLIMITED,    0,                0)),
    Event.GROUP_FAILURE: Row(_BEGUN,    (UNLIMITED,    STOP_SECONDS,     STOP_SECONDS)),
    Event.END:           Row(_CALLED,   (STOP_SECONDS, 0,                0)),
    Event.GROUP_END:     Row(_CALLED,   (STOP_SECONDS, STOP_SECONDS,     STOP_SECONDS)),
    Event.HAND_BACK:     Row(_AT_RISK,  (UNLIMITED,    UNLIMITED,        UNLIMITED)),
    Event.SLOT_RELEASE:  Row(_WORKING,  (UNLIMITED,    UNLIMITED,        UNLIMITED)),
}  # fmt: skip

AS_FOR_GROUP = {Event.FAILURE: Event.GROUP_FAILURE, Event.END: Event.GROUP_END}
"""The rows that apply instead to a step of a framework's run that has failed; see `framework_runs`."""


def wait_seconds(event: Event, stage: Stage, demand: Demand) -> float:
    """Return for how long the event waits for such a step; 0 if it does not."""
    row = TABLE[event]
    return row.seconds[demand] if stage in row.stages else 0
