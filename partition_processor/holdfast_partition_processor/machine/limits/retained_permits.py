"""Permits for threads that keep running after their step has timed out, or its invocation was cancelled or killed.

``flow.uses`` lists the limits of an invocation.

A thread can't be stopped, so it must still count. Before the step and its invocation release their permits, the thread
gets a copy of each, even if that exceeds the limit. The leader watches the thread and proposes `ReleasePermits` when it
has ended, or when its app can't be asked any more.

Holds are not copied. They wait until the rows of their steps are gone, so such a row may name no limit.
"""

from __future__ import annotations

from collections.abc import Iterator

from holdfast_partition_processor.machine.context import ApplyContext
from holdfast_partition_processor.machine.invocation.update import InvocationUpdate
from holdfast_partition_processor.machine.limits import permits
from holdfast_partition_processor.model import command as c
from holdfast_partition_processor.model import tables as t
from holdfast_partition_processor.model.action import PermitsRetained
from holdfast_partition_processor.model.cluster.release import RETAINED_PERMITS_FORMAT
from holdfast_partition_processor.model.ids import limit_id
from holdfast_partition_processor.model.limits.flow import ALL_STEPS
from holdfast_proto import protocol_pb2 as pb
from holdfast_proto.journal.framing import DETACHED_STEP_MS, HEADER, HEADER_BYTES, MessageType
from holdfast_proto.names.identifiers import INVOCATION_ID_BYTES

STEP_BYTES = 4
UNWATCHED_STEPS = (1 << 8 * STEP_BYTES) - 1
"""In place of a step's completion id: steps under holds that no app can be asked about. A timer releases these."""


def retain(context: ApplyContext, update: InvocationUpdate, step: int) -> None:
    """Copy the permits under which ``step`` runs: those of its invocation, and its own."""
    names = _permits(update, step)
    if not names and not update.row.excludes_others:
        return
    for name in names:
        permits.send(context, c.RetainPermit(limit_id(name)))
    key = _key(update.id, step)
    earlier = context.storage.get(t.RETAINED_PERMITS, b"", key) or ()
    context.storage.put(t.RETAINED_PERMITS, b"", key, (*earlier, names))


def retain_for_kill(context: ApplyContext, update: InvocationUpdate) -> None:
    """Retain the permits of an invocation that is killed. A kill does not wait for the app, which may still be running
    a thread, even for a step whose command is not stored.
    """
    if context.format >= RETAINED_PERMITS_FORMAT and (_permits(update, ALL_STEPS) or update.row.excludes_others):
        retain(context, update, ALL_STEPS)
        context.actions.append(PermitsRetained(update.id))


def apply_release_permits(context: ApplyContext, command: c.ReleasePermits) -> None:
    """Release the oldest set of permits that was retained for the step. A retried step can have several."""
    if not 0 <= command.step < 1 << 8 * STEP_BYTES:
        return
    key = _key(command.id, command.step)
    retained = context.storage.get(t.RETAINED_PERMITS, b"", key)
    if retained is None:
        return
    for name in retained[0]:
        permits.send(context, c.LeaveLimit(limit_id(name)))
    if retained[1:]:
        context.storage.put(t.RETAINED_PERMITS, b"", key, retained[1:])
    else:
        context.storage.delete(t.RETAINED_PERMITS, b"", key)


def all_releases(storage: t.TableReader) -> list[c.ReleasePermits]:
    """Return the commands that release everything retained in a partition."""
    return [
        c.ReleasePermits(
            key[:INVOCATION_ID_BYTES], int.from_bytes(key[INVOCATION_ID_BYTES:], "big"), is_unconfirmed=True
        )
        for key, retained in storage.scan(t.RETAINED_PERMITS, b"")
        for _ in retained
        if key != _key(key[:INVOCATION_ID_BYTES], UNWATCHED_STEPS)
    ]


def note_unwatched_steps(context: ApplyContext, invocation_id: bytes) -> None:
    """Let the invocation's steps count as running for as long as an app lets a step run without an attempt."""
    key, due_ms = _key(invocation_id, UNWATCHED_STEPS), context.now_ms + DETACHED_STEP_MS
    timer = t.timer(t.TimerKind.HOLD, invocation_id)
    if context.storage.get(t.TIMERS, b"", t.timer_key(t.clamp_time(due_ms), timer)) is None:
        earlier = context.storage.get(t.RETAINED_PERMITS, b"", key) or ()
        context.storage.put(t.RETAINED_PERMITS, b"", key, (*earlier, ()))
        context.set_timer(due_ms, timer)


def has_threads(storage: t.TableReader, invocation_id: bytes, step: int) -> bool:
    return 0 <= step < UNWATCHED_STEPS and storage.get(t.RETAINED_PERMITS, b"", _key(invocation_id, step)) is not None


def running_steps(storage: t.TableReader, invocation_id: bytes) -> Iterator[int]:
    """Yield the steps of the invocation that may run without an attempt, including ALL_STEPS and UNWATCHED_STEPS."""
    for key, _ in storage.scan(t.RETAINED_PERMITS, b"", invocation_id):
        if not key.startswith(invocation_id):
            return
        yield int.from_bytes(key[INVOCATION_ID_BYTES:], "big")


def _permits(update: InvocationUpdate, step: int) -> tuple[str, ...]:
    """Return the names of the limits whose permits the invocation and ``step`` hold."""
    own = () if update.row.flow is None else update.row.flow.uses[: update.row.permits_held]
    of_steps = [
        permit.name for permit in update.steps if not permit.waits_since_ms and step in (ALL_STEPS, permit.step)
    ]
    return (*(use.name for use in own), *of_steps)


def has_open_step(context: ApplyContext, update: InvocationUpdate) -> bool:
    """Return whether the journal has a step without a result."""
    frames = [frame.raw for _, frame in context.storage.scan(t.JOURNAL, update.sub)]
    runs = (raw[HEADER_BYTES:] for raw in frames if HEADER.unpack_from(raw)[0] == MessageType.RUN)
    return not all(
        update.is_completed(context, pb.RunCommandMessage.FromString(run).result_completion_id) for run in runs
    )


def _key(invocation_id: bytes, step: int) -> bytes:
    return invocation_id + step.to_bytes(STEP_BYTES, "big")
