"""Permits for threads that keep running after their step has timed out, or its invocation was cancelled or killed.

A thread can't be stopped, so it must still count. Before the step and its invocation release their permits, the thread
gets a copy of each, even if that exceeds the limit. The leader watches the thread and proposes `ReleasePermits` when it
has ended, or when its app can't be asked any more.
"""

from __future__ import annotations

from holdfast_partition_processor.machine import limits
from holdfast_partition_processor.machine.live import Live
from holdfast_partition_processor.machine.turn import Turn
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.action import PermitsRetained
from holdfast_partition_processor.model.flow import ALL_STEPS
from holdfast_partition_processor.model.ids import limit_id
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.framing import HEADER, HEADER_BYTES, MessageType
from holdfast_proto.identifiers import INVOCATION_ID_BYTES

STEP_BYTES = 4


def retain(turn: Turn, live: Live, step: int) -> None:
    """Copy the permits under which ``step`` runs: those of its invocation, and its own."""
    names = _permits(live, step)
    if not names:
        return
    for name in names:
        limits.send(turn, c.RetainPermit(limit_id(name)))
    key = _key(live.id, step)
    earlier = turn.storage.get(t.RETAINED_PERMITS, b"", key) or ()
    turn.storage.put(t.RETAINED_PERMITS, b"", key, (*earlier, names))


def retain_for_kill(turn: Turn, live: Live) -> None:
    """A kill does not wait for the app, which may be running a thread, even for a step whose command is not stored."""
    if turn.format >= 3 and _permits(live, ALL_STEPS):
        retain(turn, live, ALL_STEPS)
        turn.actions.append(PermitsRetained(live.id))


def apply_release(turn: Turn, command: c.ReleasePermits) -> None:
    """Release the oldest set of permits that was retained for the step. A retried step can have several."""
    if not 0 <= command.step < 1 << 8 * STEP_BYTES:
        return
    key = _key(command.id, command.step)
    retained = turn.storage.get(t.RETAINED_PERMITS, b"", key)
    if retained is None:
        return
    for name in retained[0]:
        limits.send(turn, c.LeaveLimit(limit_id(name)))
    if retained[1:]:
        turn.storage.put(t.RETAINED_PERMITS, b"", key, retained[1:])
    else:
        turn.storage.delete(t.RETAINED_PERMITS, b"", key)


def all_releases(storage: t.Reading) -> list[c.ReleasePermits]:
    """Return the commands that release everything retained in a partition."""
    return [
        c.ReleasePermits(key[:INVOCATION_ID_BYTES], int.from_bytes(key[INVOCATION_ID_BYTES:], "big"))
        for key, retained in storage.scan(t.RETAINED_PERMITS, b"")
        for _ in retained
    ]


def _permits(live: Live, step: int) -> tuple[str, ...]:
    own = () if live.row.flow is None else live.row.flow.uses[: live.row.room]
    of_steps = [room.name for room in live.steps if not room.waits_since_ms and step in (ALL_STEPS, room.step)]
    return (*(use.name for use in own), *of_steps)


def has_open_step(turn: Turn, live: Live) -> bool:
    """Return whether the journal has a step without a result."""
    frames = [frame.raw for _, frame in turn.storage.scan(t.JOURNAL, live.sub)]
    runs = (raw[HEADER_BYTES:] for raw in frames if HEADER.unpack_from(raw)[0] == MessageType.RUN)
    return not all(live.is_completed(turn, pb.RunCommandMessage.FromString(run).result_completion_id) for run in runs)


def _key(invocation_id: bytes, step: int) -> bytes:
    return invocation_id + step.to_bytes(STEP_BYTES, "big")
