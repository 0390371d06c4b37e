"""The order in which a bulk kill or cancel ends invocations, so that none of them starts on the way.

An invocation that ends releases its object, its permits and its slot in the invoker, and the next one in each of those
queues starts. So the invocations are ended in waves, and an invocation is in an earlier wave than those that it can
wait behind. A wave is finished in all partitions and all requests before the next one begins.

Each request of a wave names all invocations that are left. The leader of a partition ends those that are due, judging
by their present state, and returns the wave of each other one. The state at the time of selection would not do: the
operator may have taken minutes to confirm.

Order alone does not protect a caller, which would receive the failure of its waiting callee and continue before it is
killed itself. So the first wave of a kill ends nothing, and freezes the invocations that have begun.

A *frozen* invocation makes no progress for a while.
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import IntEnum

from holdfast_partition_processor.invoker.attempt.attempt import Attempt, Phase
from holdfast_partition_processor.invoker.invoker import Invoker
from holdfast_partition_processor.leader.processor import PartitionProcessor
from holdfast_partition_processor.model.invocation import Invocation, Status

ENDING_METHODS = ("CancelInvocation", "KillInvocation")


class Wave(IntEnum):
    """The numbers travel between nodes and to clients, which only compare them."""

    FIRST = 1
    """Invocations that are completed or unknown; a kill freezes the others."""
    HOLDS_NOTHING = 2
    """Delayed invocations, and those in the inbox of an object."""
    WAITS_FOR_FIRST_PERMIT = 3
    """Invocations that wait for their first permit. They may hold their object."""
    WAITS_FOR_MORE_PERMITS = 4
    """Invocations that may hold their object and some permits, and wait for another permit."""
    WAITS_FOR_INVOKER = 5
    """Invocations that hold their object and all permits, and wait for a slot in the invoker."""
    WAITS_FOR_ENDPOINT = 6
    """Invocations that also hold a slot, and wait for capacity in a session or for the permit of a step."""
    LAST = 7


def later_waves(
    partition: PartitionProcessor, invoker: Invoker | None, method: str, rows: Sequence[Invocation], wave: int
) -> dict[bytes, int]:
    """Return the wave of each invocation that must not be ended in ``wave`` yet, and freeze those that will be killed.

    Wave 0 means that the request has no waves."""
    if not wave or method not in ENDING_METHODS:
        return {}
    waves = {row.id: _wave_of(row, None if invoker is None else invoker.attempt(row.id)) for row in rows}
    later = {invocation_id: int(own) for invocation_id, own in waves.items() if own > wave}
    if method == "KillInvocation":
        partition.freeze([row.id for row in rows if row.has_started and row.status is not Status.COMPLETED])
    return later


def _wave_of(row: Invocation, attempt: Attempt | None) -> Wave:
    match row.status:
        case Status.COMPLETED:
            return Wave.FIRST
        case Status.SCHEDULED | Status.INBOXED:
            return Wave.HOLDS_NOTHING
        case Status.LIMITED:
            return Wave.WAITS_FOR_MORE_PERMITS if row.permits_held else Wave.WAITS_FOR_FIRST_PERMIT
        case Status.INVOKED if row.is_spilled or (attempt is not None and attempt.phase is Phase.QUEUED):
            return Wave.WAITS_FOR_INVOKER
        case Status.INVOKED if attempt is not None and attempt.phase is Phase.WAITING:
            return Wave.WAITS_FOR_ENDPOINT
        case _:
            return Wave.WAITS_FOR_ENDPOINT if any(step.waits_since_ms for step in row.steps) else Wave.LAST
